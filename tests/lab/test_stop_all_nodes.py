"""Follow "Stop and start all nodes" in docs/disk.md, with a service that saves when it stops."""

import shlex
import sys

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.status.reading.fetch import fetch_url
from tests.docs.support.documents import FENCED_BLOCK, read_document
from tests.lab.support.cluster import run_and_check
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ROLLOUT_SECONDS, ServiceLab, run_slow_command

FILES = {
    "cluster.toml": """\
ports = ["8080"]
disk_gib = 1

[service]
units = ["counter"]
directories = ["/var/lib/counter"]
check = "http://localhost:8080/"
files = { "/opt/counter.py" = "counter.py" }
""",
    "counter.service": """\
[Service]
WorkingDirectory=/var/lib/counter
ExecStartPre=/bin/sh -c 'echo started >> runs'
ExecStart=/usr/bin/python3 /opt/counter.py
""",
    # Saving takes longer than a node without a quorum waits, but less than `stop_seconds`.
    "counter.py": """\
import os
import signal
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

saved = Path("count")
count = int(saved.read_text()) if saved.exists() else 0

def save_and_exit(*_):
    time.sleep(5)
    saved.write_text(str(count))
    with open("runs", "a") as runs:
        print("saved", file=runs)
    os._exit(0)

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        global count
        count += self.path == "/add"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % count)

signal.signal(signal.SIGTERM, save_and_exit)
ThreadingHTTPServer(("", 8080), Handler).serve_forever()
""",
}
# Azure needs a minute or more to deallocate a VM. The pause is long enough for all that can happen
# meanwhile: a lease expires, or another node takes over.
SHELL_PRELUDE = f"""
active-passive() {{
    {shlex.quote(sys.executable)} -m deploy "${{@/#NAME/{LAB_STATE_DIR}}}"
}}
az() {{
    case "$*" in
    "vm deallocate --resource-group NAME --name $6")
        active-passive shell "$6" -- systemctl --no-block poweroff || true
        while active-passive shell "$6" -- true 2> /dev/null; do sleep 2; done
        sleep 15
        ;;
    "vm start --resource-group NAME --name $6") active-passive lab on "$6" ;;
    *) return 2 ;;
    esac
}}
"""


def read_steps(node_count):
    """Return the section's commands, with all nodes listed as the manual demands."""
    section = read_document("docs/disk.md").split("### Stop and start all nodes")[1]
    commands = "".join(FENCED_BLOCK.findall(section.split("\n#")[0]))
    further_nodes = " ".join(f"node{number}" for number in range(3, node_count + 1))
    return commands.replace("node3", further_nodes)


def request_count(lab, path="/"):
    """Wait until the service answers through the load balancer, and return its count."""
    url = f"http://{LOAD_BALANCER_IP}:8080"
    lab.wait_for("the service answers", lambda: fetch_url(url).is_success, SLOW_SECONDS)
    return int(fetch_url(f"{url}{path}").body)


@with_no_lab
@pytest.mark.long
@pytest.mark.parametrize(("node_count", "active"), [(3, "node1"), (3, "node3"), (5, "node2")])
def test_stopping_and_starting_all_nodes_never_kills_the_service(tmp_path, node_count, active):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    lab = ServiceLab(tmp_path, period_seconds=6)
    lab.count = node_count
    with lab.run(options=[f"--nodes={node_count}"]):
        run_slow_command("order", active, *(name for name in lab.nodes if name != active))
        lab.wait_until_active(active)
        runs_before = lab.shell(active, "cat", "/var/lib/counter/runs")
        count = request_count(lab, "/add")

        script = SHELL_PRELUDE + read_steps(node_count)
        print(run_and_check(["bash", "-ec", script], timeout_seconds=ROLLOUT_SECONDS), flush=True)

        lab.wait_until_active(active)
        assert request_count(lab) == count, "the service was killed before it had saved"
        # A node that takes over during the shutdown would start the service, and then kill it.
        runs = lab.shell(active, "cat", "/var/lib/counter/runs").removeprefix(runs_before).split()
        assert runs == ["saved", "started"] * (len(runs) // 2)
        for name in lab.nodes:
            status = lab.fetch_status(name)
            assert not status["drained"], name
            assert not status["unfit"], name
            assert not (lab.get_root(name) / "etc/bootstrap/killed_stop.json").exists(), name
