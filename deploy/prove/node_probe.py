#!/usr/bin/python3
"""Tells on a page of a node's Apache what only the node can know.

The cluster of `azure prove` has this as its application (`setup`): run without a word, it installs
itself. It finds the disk with the node's own `disk.py`.
"""

import errno
import importlib
import itertools
import json
import mmap
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

CONFIG_DIR, RUNTIME_DIR = Path("/etc/bootstrap"), Path("/run/bootstrap")
STATUS_FILE = Path("/var/www/html/status.json")
RESULTS_FILE = STATUS_FILE.with_name("prove.json")
UNIT_FILE = Path("/etc/systemd/system/prove.service")
UNIT_TEXT = f"""\
[Service]
ExecStart=/usr/bin/python3 -B {CONFIG_DIR}/setup/{Path(__file__).name} tell
Restart=always
RestartSec=1

[Install]
WantedBy=multi-user.target
"""
STARTED_AT = time.time()
BLOCK_BYTES = 4096


def install_unit() -> None:
    """Have systemd run it from now on, and after each boot."""
    UNIT_FILE.write_text(UNIT_TEXT, encoding="utf-8")
    subprocess.run(["systemctl", "enable", "--now", UNIT_FILE.name], check=True)


def read_json(path: Path) -> Any:
    """A JSON file. Raises `OSError`, `ValueError`."""
    return json.loads(path.read_text(encoding="utf-8"))


def record_run_delay(page: dict[str, Any]) -> None:
    """How late the first look of this run began, by its tick."""
    state, period_seconds = (
        read_json(RUNTIME_DIR / "state.json"),
        read_json(STATUS_FILE)["period_seconds"],
    )
    began = state["began_seconds"] + state["wall_offset_seconds"]
    late_seconds = began % period_seconds
    tick = round(began - late_seconds)
    if tick > STARTED_AT:  # not the first run after a boot, which no tick has begun
        page.setdefault("late_seconds", {}).setdefault(str(tick), round(late_seconds, 2))


def record_scheduled_events_delay(page: dict[str, Any]) -> None:
    """How long after its first boot the machine was told of scheduled events."""
    if "events_seconds" not in page and (RUNTIME_DIR / "announced.json").exists():
        began = Path("/proc/1/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[19]
        boot_seconds = int(began) / os.sysconf("SC_CLK_TCK")  # 0, but for a container's
        page["events_seconds"] = round(time.clock_gettime(time.CLOCK_BOOTTIME) - boot_seconds)


def record_disk_state(page: dict[str, Any]) -> None:
    """Who has the disk reserved; and what comes of a write while another node has it."""
    if TYPE_CHECKING:
        from agent.disk import disk, reservation  # noqa: PLC0415
    else:
        # On a node, both modules are bundled into disk.py.
        disk = reservation = importlib.import_module("disk")
    disk.ATTACHED_SECONDS = 1  # we come back
    try:
        page["disk"] = device = disk.attached()
        with open(device, "rb", buffering=0) as file:  # noqa: PTH123 - a device
            kind = reservation.NvmeDisk if "/nvme" in device else reservation.ScsiDisk
            page["reserved"] = key = kind(file.fileno()).holder()
    except reservation.DiskError as error:
        page["disk"] = str(error)
        return
    if is_foreign_reservation(key):
        came = rewrite_last_block(device)
        if is_foreign_reservation(key):  # it was all the time
            writes = page.setdefault("late_writes", {})
            writes[came] = writes.get(came, 0) + 1


def is_foreign_reservation(key: int) -> bool:
    """Whether another node has made that reservation: its key is a term, and each has one node."""
    term, candidate = 0, ""
    with suppress(FileNotFoundError):
        term, candidate, _ = read_json(CONFIG_DIR / "term")  # the greatest that this node knows
    return key > term or (
        key == term > 0 and candidate != read_json(RUNTIME_DIR / "identity.json")["name"]
    )


def rewrite_last_block(device: str) -> str:
    """Write the last block as it is, past all caches: "taken", or the error's name."""
    block = mmap.mmap(-1, BLOCK_BYTES)  # aligned, as a disk wants it
    try:
        file = os.open(device, os.O_RDWR | os.O_DIRECT)
        try:
            place = os.lseek(file, -BLOCK_BYTES, os.SEEK_END)
            os.preadv(file, [block], place)
            os.pwritev(file, [block], place)
        finally:
            os.close(file)
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, "unknown")
    return "taken"


def publish_results_forever() -> None:
    """Write the page again and again. What it says of earlier boots stays."""
    page: dict[str, Any] = {}
    with suppress(OSError, ValueError):
        page = read_json(RESULTS_FILE)
    for count in itertools.count():
        notes = [
            record_run_delay,
            record_scheduled_events_delay,
            *([] if count % 20 else [record_disk_state]),
        ]
        for note in notes:
            with suppress(OSError, ValueError, KeyError, TypeError):  # not there yet
                note(page)
        draft = RESULTS_FILE.with_name(f".{RESULTS_FILE.name}")
        draft.write_text(json.dumps(page), encoding="utf-8")
        draft.replace(RESULTS_FILE)
        time.sleep(0.5)  # so it sees each look


if __name__ == "__main__":
    sys.path.append(str(CONFIG_DIR))
    publish_results_forever() if sys.argv[1:] else install_unit()
