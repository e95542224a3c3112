"""Run commands on the lab's host, and inspect what a lab has left there."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path

from deploy.lab import LAB_CACHE_DIR, LAB_STATE_DIR, process
from tests.lab.support.cluster import CHECKOUT

CURL = ["curl", "--silent", "-o/dev/null", "--max-time", "1", "--write-out", "%{http_code}"]


def find_lab_leftovers():
    """Return the lab's files, namespaces, routes, mounts and processes on this host.

    A lab inside a container on this host does not count.
    """

    def read_lines(*command):
        return process.run_checked(command).splitlines()

    groups = [
        Path("/sys/fs/cgroup", kind, process.PARENT_CGROUP) for kind in ("", "unified", "systemd")
    ]
    boxes = Path("/run/systemd/nspawn").rglob("aap-*")
    found = [str(path) for path in (LAB_STATE_DIR.parent, *groups, *boxes) if path.exists()]
    found += [line for line in read_lines("ip", "netns") if "aap-" in line]
    found += [line for line in read_lines("ip", "-brief", "link") if "aap-" in line]
    found += [
        line for line in read_lines("ip", "route") if "198.51.100" in line or "203.0.113" in line
    ]
    found += [
        line
        for line in read_lines("cat", "/proc/mounts")
        if "aap-" in line or str(LAB_STATE_DIR) in line
    ]
    nested_lab = re.compile(f"0::/.+/{process.PARENT_CGROUP}")
    paths = (str(LAB_STATE_DIR), str(LAB_CACHE_DIR))
    for line in read_lines("ps", "-ww", "-eo", "cgroup:300,args"):
        if any(path in line for path in paths) and not nested_lab.search(line):
            found.append(line)
    return found


def build_shell_command(prepare, *args):
    """Return a command that runs the shell code `prepare` and then `lab` with `args`."""
    command = [sys.executable, "-m", "deploy", "lab", *args]
    return ["sh", "-c", f'{prepare}; exec "$@"', "sh", *command]


def start_lab_up(step, prepare=":", *args):
    """Start `lab up`, and return its process once it has printed the given step."""
    up = subprocess.Popen(
        build_shell_command(prepare, "up", *args),
        cwd=CHECKOUT,
        stdout=subprocess.PIPE,
        text=True,
    )
    output = up.stdout
    for line in output:
        if line.startswith(step):
            return up
    raise AssertionError(f"`lab up` ended before {step!r}")


def write_lab_state(lab_dir, **settings):
    """Write the state files that `lab up` leaves for a running lab."""
    content = {"checkout": str(CHECKOUT), **settings}
    (lab_dir / "settings.json").write_text(json.dumps(content))
    (lab_dir / "nodes_info.json").write_bytes((CHECKOUT / "nodes_info.json").read_bytes())
    (lab_dir / "endpoints.json").write_text("{}")


def wait_for(description, condition, seconds=60):
    """Poll until `condition` returns true, or fail after `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, (
            f"timed out after {seconds:g} s waiting for: {description}"
        )
        time.sleep(0.2)


def fetch_cluster_status():
    """Return the parsed output of `status --json`."""
    command = [sys.executable, "-m", "deploy", "status", "--json"]
    result = subprocess.run(command, cwd=CHECKOUT, capture_output=True, timeout=30, check=False)
    return json.loads(result.stdout)
