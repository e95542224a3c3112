#!/usr/bin/python3
"""Runs on each node of the `azure prove` cluster and publishes local measurements as prove.json.

This is that cluster's setup script. Without arguments it installs itself as a systemd service. It
finds the shared disk with the node's own `disk.py`. Each node that becomes active also runs it with
the argument `store`, which leaves a value on the shared disk.
"""

import errno
import importlib
import itertools
import json
import mmap
import os
import secrets
import subprocess
import sys
import time
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

CONFIG_DIR = Path("/etc/bootstrap")
RUNTIME_DIR = Path("/run/bootstrap")
STATUS_FILE = Path("/var/www/html/status.json")
RESULTS_FILE = STATUS_FILE.with_name("prove.json")
VALUES_PAGE = STATUS_FILE.with_name("prove-values.json")
SHARED_VALUES_FILE = Path("/var/lib/prove/values")
DEDICATED_PAGES_DIR = Path("/var/www/bootstrap")  # It exists if `cluster_port` is not 80.
BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
EVENTS_URL = "http://169.254.169.254/metadata/scheduledevents?api-version=2020-07-01"
MAX_EVENTS_BYTES = 1 << 20
COMMAND = f"/usr/bin/python3 -B {CONFIG_DIR.as_posix()}/setup/{Path(__file__).name}"
UNIT_FILE = Path("/etc/systemd/system/prove.service")
UNIT_TEXT = f"""\
[Service]
ExecStart={COMMAND} tell
Restart=always
RestartSec=1

[Install]
WantedBy=multi-user.target
"""
# The agent's saved clock offset lags behind a drift, so a punctual run can seem this early.
MAX_EARLY_SECONDS = 0.1
BLOCK_BYTES = 4096
POLL_INTERVAL_SECONDS = 0.5  # This is short enough to see every election cycle of the agent.
POLLS_PER_SLOW_CHECK = 20
STAT_STARTTIME_INDEX = 19  # This counts the fields of /proc/PID/stat after the command name.


def install_unit() -> None:
    """Install this script as a systemd service, start it, and enable it at boot."""
    UNIT_FILE.write_text(UNIT_TEXT, encoding="utf-8")
    subprocess.run(["systemctl", "enable", "--now", UNIT_FILE.name], check=True)


def link_cluster_pages() -> None:
    """Let the Apache on port 80 tell clients the node's name and role, if the agent does not."""
    if not DEDICATED_PAGES_DIR.is_dir():
        return
    for name in ("status.json", "probe.html"):
        link = STATUS_FILE.with_name(name)
        link.unlink(missing_ok=True)
        link.symlink_to(DEDICATED_PAGES_DIR / name)


def store_new_value() -> None:
    """Flush a random value to the shared disk, and then publish it with those that were there."""
    value = secrets.token_hex(6)
    with SHARED_VALUES_FILE.open("a+", encoding="utf-8", errors="replace") as file:
        file.seek(0)
        found = file.read().split()
        file.write(f"{value}\n")
        file.flush()
        os.fsync(file.fileno())
    directory = os.open(SHARED_VALUES_FILE.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    publish_page(VALUES_PAGE, {"flushed": value, "found": found})


def publish_page(path: Path, content: dict[str, Any]) -> None:
    """Replace a JSON page atomically."""
    staged = path.with_name(f".{path.name}")
    staged.write_text(json.dumps(content), encoding="utf-8")
    staged.replace(path)


def read_json(path: Path) -> Any:
    """Read a JSON file, raising `OSError` or `ValueError` on failure."""
    return json.loads(path.read_text(encoding="utf-8"))


def record_run_delay(results: dict[str, Any]) -> None:
    """Record in `results` how long after its scheduled time the agent's current run started."""
    state = read_json(RUNTIME_DIR / "state.json")
    period_seconds = read_json(STATUS_FILE)["period_seconds"]
    cycle_started_at = state["began_seconds"] + state["wall_offset_seconds"]
    delay_seconds = (cycle_started_at + MAX_EARLY_SECONDS) % period_seconds - MAX_EARLY_SECONDS
    scheduled_at = round(cycle_started_at - delay_seconds)
    # The first run competes with the boot, so it does not count.
    first_run_at = results.setdefault("first_run_at", scheduled_at)
    if scheduled_at > first_run_at:
        delays = results.setdefault("late_seconds", {})
        # A run has several election cycles, and only the first one shows the delay.
        delays.setdefault(str(scheduled_at), round(max(0.0, delay_seconds), 2))


def read_init_start_seconds() -> float:
    """Return when PID 1 started on the boot clock, which a lab container shares with its host."""
    init_stat = Path("/proc/1/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return int(init_stat[STAT_STARTTIME_INDEX]) / os.sysconf("SC_CLK_TCK")


def record_boot(results: dict[str, Any]) -> None:
    """Record in `results` a text that changes at every boot."""
    boot = f"{BOOT_ID_FILE.read_text(encoding='utf-8').strip()} {read_init_start_seconds()}"
    if results.get("boot", boot) != boot:
        results.setdefault("events_seconds", None)  # The VM is not new any more.
    results["boot"] = boot


def record_scheduled_events_delay(results: dict[str, Any]) -> None:
    """Record in `results` how long after boot Azure's Scheduled Events service first answered."""
    if "events_seconds" in results or not (RUNTIME_DIR / "announced.json").exists():
        return
    # The agent has had a response, but it takes a 404 for an empty list of events.
    request = Request(EVENTS_URL, headers={"Metadata": "true"})
    with build_opener(ProxyHandler({})).open(request, timeout=1) as response:
        document = json.loads(response.read(MAX_EVENTS_BYTES))
    if isinstance(document["Events"], list):
        seconds = time.clock_gettime(time.CLOCK_BOOTTIME) - read_init_start_seconds()
        results["events_seconds"] = round(seconds)


def record_disk_state(results: dict[str, Any]) -> None:
    """Record the shared disk's reservation key, and try a write if another node holds it."""
    importlib.import_module("disk")  # The node's disk.py makes the modules in it importable.
    from agent.disk import device as disk  # noqa: PLC0415
    from agent.disk import reservation  # noqa: PLC0415

    disk.DEVICE_WAIT_SECONDS = 1  # Do not wait long for the disk, since this check is repeated.
    try:
        results["disk"] = device = disk.wait_for_device()
        with open(device, "rb", buffering=0) as file:  # noqa: PTH123
            disk_class = reservation.NvmeDisk if "/nvme" in device else reservation.ScsiDisk
            results["reserved"] = key = disk_class(file.fileno()).read_reservation_key()
    except reservation.DiskError as error:
        results["disk"] = str(error)
        return
    if is_foreign_reservation(key):
        outcome = rewrite_last_block(device)
        if is_foreign_reservation(key):  # This node did not become active during the write.
            write_counts = results.setdefault("late_writes", {})
            write_counts[outcome] = write_counts.get(outcome, 0) + 1


def is_foreign_reservation(key: int) -> bool:
    """Return whether another node made the disk reservation with this key.

    The key is an election term, and at most one node wins each term.
    """
    try:
        highest_term, candidate, _ = read_json(CONFIG_DIR / "term")
    except FileNotFoundError:
        return key > 0
    if key > highest_term:
        return True
    if key == highest_term and highest_term > 0:
        own_name: str = read_json(RUNTIME_DIR / "identity.json")["name"]
        return bool(candidate != own_name)
    return False


def rewrite_last_block(device: str) -> str:
    """Test write access by rewriting the device's last block unchanged, with direct I/O.

    Return "taken" if the write succeeded, and otherwise the errno name.
    """
    block = mmap.mmap(-1, BLOCK_BYTES)  # O_DIRECT needs an aligned buffer.
    try:
        descriptor = os.open(device, os.O_RDWR | os.O_DIRECT)
        try:
            offset = os.lseek(descriptor, -BLOCK_BYTES, os.SEEK_END)
            os.preadv(descriptor, [block], offset)
            os.pwritev(descriptor, [block], offset)
        finally:
            os.close(descriptor)
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, "unknown")
    return "taken"


def publish_results_forever() -> None:
    """Keep updating prove.json with new measurements, preserving those from earlier boots."""
    results: dict[str, Any] = {}
    with suppress(OSError, ValueError):
        results = read_json(RESULTS_FILE)
    results.pop("first_run_at", None)  # Each boot has its own.
    record_boot(results)
    for count in itertools.count():
        recorders = [record_run_delay]
        if count % POLLS_PER_SLOW_CHECK == 0:
            recorders += [record_scheduled_events_delay, record_disk_state]
        for record in recorders:
            # The agent may not have written its files yet.
            with suppress(OSError, HTTPException, ValueError, KeyError, TypeError):
                record(results)
        publish_page(RESULTS_FILE, results)
        time.sleep(POLL_INTERVAL_SECONDS)


if __name__ == "__main__":
    sys.path.append(str(CONFIG_DIR))
    if sys.argv[1:] == ["store"]:
        store_new_value()
    elif sys.argv[1:]:
        publish_results_forever()
    else:
        link_cluster_pages()
        install_unit()
