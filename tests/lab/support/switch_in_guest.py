"""Runs `setup.py switch` below /mnt in a guest that has neither systemd nor a release web site.

Usage: switch_in_guest.py order BUILD | undo | run [CUT_AFTER_LINKS] | show
"""

import json
import os
import shutil
import sys
import time
import zipfile
from pathlib import Path

from agent.util.files import hash_file, sync_directory
from agent.util.state_file import StateFile
from agent.version.install.description import NodeService
from agent.version.install.setup_state import SetupPaths
from agent.version.switch import staging, switch
from agent.version.switch.order import SwitchOrder, Verdict

PATHS = SetupPaths("/mnt")
SITE = Path("/run/site")
BUILD = Path("/mnt/opt/shop")
FILE_COUNT = 300


def order_build(name):
    SITE.mkdir(exist_ok=True)
    with zipfile.ZipFile(SITE / "build.zip", "w") as archive:
        for number in range(FILE_COUNT):
            archive.writestr(f"{name if number % 3 else 'both'}/{number}", f"{name}\n" * 999)
    service = NodeService([], [], [], "", {}, {"/opt/shop": "build.zip"}, "", False, False)
    (SITE / "service.json").write_text(json.dumps(service._asdict()))
    if not PATHS.files_dir.exists():
        PATHS.files_dir.mkdir(parents=True)
        shutil.copy(SITE / "service.json", PATHS.files_dir)
    checksums = "".join(f"{hash_file(path)}  {path.name}\n" for path in SITE.iterdir())
    order = SwitchOrder(name, checksums, attempt=time.time_ns() % 10**9, is_open=True)
    StateFile(PATHS.switch_order, SwitchOrder()).commit(order._replace(verdict=Verdict.KEEP))


def run_switch(cut_after_links=None):
    real_link = os.link
    links = []

    def link(source, target, **options):
        real_link(source, target, **options)
        if str(target).endswith(".next"):
            links.append(target)
        if len(links) == cut_after_links:
            sync_directory(BUILD)  # ext4 commits its journal every five seconds by itself.
            print("CUT-NOW", flush=True)
            time.sleep(600)

    os.link = link
    staging.download_file = lambda paths, _, name, __: shutil.copy(SITE / name, paths.files_dir)
    switch.open_gate = lambda: None
    PATHS.switch_report = Path("/run/switch.json")
    switch.Switch(PATHS, "").run()


def show_build():
    files = [path for path in BUILD.rglob("*") if path.is_file()]
    contents = {path.read_text() for path in files}
    names = sorted(text.split()[0] if text.count("\n") == 999 else "damaged" for text in contents)
    print(len(files), *names, PATHS.version.read_text().strip(), PATHS.switch_journal.exists())


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["order", name]:
            order_build(name)
        case ["undo"]:
            saved = StateFile(PATHS.switch_order, SwitchOrder())
            saved.commit(saved.value._replace(verdict=Verdict.UNDO, problem="the term has ended"))
        case ["run", *count]:
            run_switch(*map(int, count))
        case ["show"]:
            show_build()
