"""No process of the service outlives its term, whenever systemd hangs.

The test watches the nodes' processes from the host, and believes no report of a node.
"""

import os
import re
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from deploy.lab import LAB_STATE_DIR, process
from tests.lab.support.cluster import repeat_in_background, run_lab
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, start_command
from tests.support.builds import write_tree

# Faster tests are in tests/agent/scripts/test_keeper.py and tests/agent/test_slow_start.py.
pytestmark = pytest.mark.long

WRITER = "ExecStart=/bin/sh /opt/writer.sh %n\n"
IN_OWN_SLICE = ("own.service", "needed.service", "worker@.service", "job.service", "late.service")
FILES = {
    "cluster.toml": """\
ports = ["8080"]
start_seconds = 20
stop_seconds = 5

[service]
units = ["web", "own", "worker@1", "job.timer", "late", "echo.socket"]

[service.files]
"/opt/writer.sh" = "writer.sh"
"/etc/systemd/system/needed.service" = "needed.service"
"""
    + "".join(
        f'"/etc/systemd/system/{name}.d/slice.conf" = "slice.conf"\n'
        for name in (*IN_OWN_SLICE, "echo@.service")
    ),
    "writer.sh": """\
trap '' TERM
echo $1 >> /var/log/writers
until rm /run/end-$1 2> /dev/null; do sleep 0.5; done
""",
    "slice.conf": "[Service]\nSlice=shop-writers.slice\n",
    "web.service": "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n",
    "own.service": f"[Unit]\nRequires=needed.service\n[Service]\nRestart=always\n{WRITER}",
    "needed.service": f"[Service]\n{WRITER}",
    "worker@.service": f"[Service]\n{WRITER}",
    "job.timer": "[Timer]\nOnActiveSec=1\nAccuracySec=10ms\n",
    "job.service": f"[Service]\n{WRITER}",
    "late.service": f"[Service]\nExecStartPre=/bin/sleep 3\n{WRITER}",
    "echo.socket": """\
[Socket]
ListenStream=127.0.0.1:7000
Accept=yes
ExecStartPost=/bin/bash -c ': > /dev/tcp/127.0.0.1/7000'
""",
    "echo@.service": f"[Service]\n{WRITER}",
}
WRITER_COUNT = len(IN_OWN_SLICE) + 1
LONG_HANG_SECONDS = 25
"""This is longer than any one stop, with all its retries."""


def list_writers(name):
    """Return the unit of each writer process on a node."""
    units = set()
    for pid in list_pids(process.find_parent_cgroup() / name):
        with suppress(OSError):
            command = Path(f"/proc/{pid}/cmdline").read_text()
            units.update(re.findall(r"^/bin/sh\0/opt/writer.sh\0(.*)\0", command))
    return units


def list_pids(cgroup):
    pids = []
    for directory, _, _ in os.walk(cgroup):
        with suppress(OSError):
            pids += Path(directory, "cgroup.procs").read_text().split()
    return pids


def find_systemd(name):
    scopes = (process.find_parent_cgroup() / name).glob("**/init.scope")
    scope = min(scopes, key=lambda path: len(path.parts))  # A login has a systemd of its own.
    return min(map(int, list_pids(scope)))


def has_runtime_file(pid, name):
    return Path(f"/proc/{pid}/root/run/bootstrap", name).exists()


class Hangs:
    """Makes systemd hang on a node, and records the writers that then run beside another node's."""

    def __init__(self, lab):
        self.lab = lab
        self.overlaps = []  # Each entry has a time, and the writers by node.

    def sample(self):
        writers = {name: units for name in self.lab.nodes if (units := list_writers(name))}
        if len(writers) > 1:
            self.overlaps.append((time.ctime(), writers))

    def read_starts(self, name):
        """Return the writers that have ever started on a node, even if only for a moment."""
        log = self.lab.get_root(name) / "var/log/writers"
        return log.read_text().split() if log.exists() else []

    def wait_until_served(self, names):
        def find_server():
            active = self.lab.get_active_nodes() & set(names)
            return next((name for name in active if len(list_writers(name)) == WRITER_COUNT), None)

        self.lab.wait_for(f"one of {names} serves", find_server, 120)
        return find_server()

    def choose_nodes(self):
        """Return the active node and a standby, once the standby could take over."""
        active = self.wait_until_served(self.lab.nodes)
        # A planned move would wait for the job.
        self.lab.shell(active, "touch", "/run/end-job.service")
        return active, max(set(self.lab.nodes) - {active})

    @contextmanager
    def move_to(self, name):
        with start_command("switchover", f"--cluster={LAB_STATE_DIR}", "--to", name) as command:
            try:
                yield
            finally:
                command.terminate()

    def hang(self, name, is_due, *, meanwhile=lambda: None, extra_seconds=2):
        """Suspend systemd as soon as `is_due(pid)`, until after another node has taken over."""
        pid = find_systemd(name)
        deadline = time.monotonic() + 90
        while not is_due(pid):
            assert time.monotonic() < deadline, self.lab.format_diagnostics()
            time.sleep(0.005)
        os.kill(pid, signal.SIGSTOP)
        try:
            print(f"systemd hangs on {name}, which runs {sorted(list_writers(name))}")
            meanwhile()
            self.wait_until_served(set(self.lab.nodes) - {name})
            time.sleep(extra_seconds)
            starts = self.read_starts(name)
        finally:
            os.kill(pid, signal.SIGCONT)
        self.lab.wait_for("the stop has ended", lambda: not has_runtime_file(pid, "stops"), 60)
        assert self.overlaps == []
        assert self.read_starts(name) == starts, "systemd has started a writer after the hang"

    def hang_in_start(self, is_due, **options):
        _, standby = self.choose_nodes()
        with self.move_to(standby):
            self.hang(standby, lambda pid: is_due(standby, pid), **options)

    def hang_in_stop(self, is_due):
        active, standby = self.choose_nodes()
        with self.move_to(standby):
            self.hang(active, is_due)


def is_web_server_gone(pid):
    cgroup = Path(f"/proc/{pid}/root/sys/fs/cgroup/active.slice/web.service")
    return has_runtime_file(pid, "stops") and not cgroup.exists()


@with_no_lab
def test_no_writer_runs_on_two_nodes_whenever_systemd_hangs(tmp_path):
    write_tree(tmp_path, FILES)
    with ServiceLab(tmp_path).run() as lab:
        hangs = Hangs(lab)
        with repeat_in_background(hangs.sample, 0.1):
            hangs.hang_in_start(lambda _, pid: has_runtime_file(pid, "starts"))
            hangs.hang_in_start(lambda name, _: list_writers(name))
            hangs.hang_in_start(
                lambda name, _: "job.service" in list_writers(name), extra_seconds=LONG_HANG_SECONDS
            )
            hangs.hang_in_stop(lambda pid: has_runtime_file(pid, "stops"))
            hangs.hang_in_stop(is_web_server_gone)
            active, _ = hangs.choose_nodes()
            hangs.hang(active, lambda _: True, meanwhile=lambda: lab.isolate(active))
            run_lab("heal")
