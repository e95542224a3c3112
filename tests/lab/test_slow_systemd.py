"""A slow systemd on the last voter costs the active node nothing."""

import json

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command

FILES = {
    "cluster.toml": """\
ports = ["8080"]

[service]
units = ["db", "web"]
check = "http://localhost:8080/"
files = { "/srv/web/index.html" = "index.html" }
""",
    "db.service": "[Service]\nExecStart=/usr/bin/sleep infinity\nRestart=always\n",
    "web.service": """\
[Unit]
After=db.service
[Service]
ExecStart=/usr/bin/python3 -m http.server -d /srv/web 8080
Restart=on-failure
""",
    "index.html": "first\n",
}
# systemd waits for its generators at each daemon-reload, and answers nothing meanwhile.
SLOW_DOWN_RELOADS = r"""
cd /etc/systemd/system-generators
printf '#!/bin/sh\nsleep 6\n' > slow
chmod +x slow
"""
SURVIVORS = ("node2", "node3")


def list_losses(lab):
    """Return the events in which a survivor has lost the role or killed a unit."""
    lines = [
        line
        for name in SURVIVORS
        for line in lab.shell(name, "cat", "/var/www/bootstrap/history.jsonl").splitlines()
    ]
    codes = {line: json.loads(line).get("codes", {}).get("reason", {}) for line in lines}
    return {line for line in lines if codes[line].get("code") in ("lost_role", "stop_killed")}


# Faster tests are in tests/agent/test_slow_systemd.py.
@with_no_lab
@pytest.mark.long
def test_rollouts_with_slow_reloads_and_one_node_off_cost_no_node_its_role(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path).run() as lab:
        lab.power_off("node1")
        lab.wait_until_active(*SURVIVORS)
        for name in SURVIVORS:
            lab.shell(name, "sh", "-ec", SLOW_DOWN_RELOADS)
        earlier_losses = list_losses(lab)

        # Only a reload at the end of a period is dangerous, so one rollout may not show a fault.
        for version in ("second", "third"):
            (tmp_path / "index.html").write_text(version)
            lab.publish()
            run_slow_command("history", f"--cluster={LAB_STATE_DIR}")
            assert list_losses(lab) <= earlier_losses, lab.format_diagnostics()
            for name in SURVIVORS:
                assert lab.shell(name, "cat", "/srv/web/index.html") == version
