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

ETC, RUN = Path("/etc/bootstrap"), Path("/run/bootstrap")
STATUS = Path("/var/www/html/status.json")
PAGE = STATUS.with_name("prove.json")
UNIT = Path("/etc/systemd/system/prove.service")
TEXT = f"""\
[Service]
ExecStart=/usr/bin/python3 -B {ETC}/setup/{Path(__file__).name} tell
Restart=always
RestartSec=1

[Install]
WantedBy=multi-user.target
"""
STARTED = time.time()
BLOCK_BYTES = 4096


def run_always() -> None:
    """Have systemd run it from now on, and after each boot."""
    UNIT.write_text(TEXT, encoding="utf-8")
    subprocess.run(["systemctl", "enable", "--now", UNIT.name], check=True)


def json_of(path: Path) -> Any:
    """A JSON file. Raises `OSError`, `ValueError`."""
    return json.loads(path.read_text(encoding="utf-8"))


def note_run(page: dict[str, Any]) -> None:
    """How late the first look of this run began, by its tick."""
    state, period_seconds = json_of(RUN / "state.json"), json_of(STATUS)["period_seconds"]
    began = state["began_seconds"] + state["wall_offset_seconds"]
    late_seconds = began % period_seconds
    tick = round(began - late_seconds)
    if tick > STARTED:  # not the first run after a boot, which no tick has begun
        page.setdefault("late_seconds", {}).setdefault(str(tick), round(late_seconds, 2))


def note_events(page: dict[str, Any]) -> None:
    """How long after its first boot the machine was told of scheduled events."""
    if "events_seconds" not in page and (RUN / "announced.json").exists():
        began = Path("/proc/1/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[19]
        boot_seconds = int(began) / os.sysconf("SC_CLK_TCK")  # 0, but for a container's
        page["events_seconds"] = round(time.clock_gettime(time.CLOCK_BOOTTIME) - boot_seconds)


def note_disk(page: dict[str, Any]) -> None:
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
    if is_anothers(key):
        came = write(device)
        if is_anothers(key):  # it was all the time
            writes = page.setdefault("late_writes", {})
            writes[came] = writes.get(came, 0) + 1


def is_anothers(key: int) -> bool:
    """Whether another node has made that reservation: its key is a term, and each has one node."""
    term, candidate = 0, ""
    with suppress(FileNotFoundError):
        term, candidate, _ = json_of(ETC / "term")  # the greatest that this node knows
    return key > term or (key == term > 0 and candidate != json_of(RUN / "identity.json")["name"])


def write(device: str) -> str:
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


def tell() -> None:
    """Write the page again and again. What it says of earlier boots stays."""
    page: dict[str, Any] = {}
    with suppress(OSError, ValueError):
        page = json_of(PAGE)
    for count in itertools.count():
        notes = [note_run, note_events, *([] if count % 20 else [note_disk])]
        for note in notes:
            with suppress(OSError, ValueError, KeyError, TypeError):  # not there yet
                note(page)
        draft = PAGE.with_name(f".{PAGE.name}")
        draft.write_text(json.dumps(page), encoding="utf-8")
        draft.replace(PAGE)
        time.sleep(0.5)  # so it sees each look


if __name__ == "__main__":
    sys.path.append(str(ETC))
    tell() if sys.argv[1:] else run_always()
