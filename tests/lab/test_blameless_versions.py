"""A good version passes its trial, and a busy systemd starts the service in the end."""

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.many_units import create_large_service
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, start_command
from tests.support.builds import write_tree

# Faster tests are in tests/agent/test_slow_start.py.
pytestmark = pytest.mark.long

WEB_UNIT = "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n"
LOGS_ITS_TERM = "[Service]\nExecStart=/bin/sh -c 'echo $$CLUSTER_TERM >> /var/log/%N; sleep 9'\n"
LEFTOVERS = ("job", "on-demand", "helper")
FILES = {
    "cluster.toml": """\
ports = ["8080"]

[service]
units = ["web", "job.timer", "on-demand.socket"]

[service.files]
"""
    + "".join(f'"/etc/systemd/system/{name}.service" = "leftover"\n' for name in LEFTOVERS),
    "web.service": f"[Unit]\nWants=helper.service\n{WEB_UNIT}",
    "job.timer": "[Timer]\nOnActiveSec=1\nAccuracySec=1s\n",
    "on-demand.socket": "[Socket]\nListenStream=127.0.0.1:7000\n",
    "leftover": LOGS_ITS_TERM,
}
RELOAD_EVERY_SECOND = "while sleep 1; do systemctl daemon-reload; done"


@with_no_lab
def test_version_that_drops_units_but_keeps_their_files_passes_its_trial(tmp_path):
    write_tree(tmp_path, FILES)
    with ServiceLab(tmp_path).run() as lab:
        lab.edit(', "job.timer", "on-demand.socket"', "")
        (tmp_path / "web.service").write_text(WEB_UNIT)
        lab.publish()
        active = lab.wait_until_active(*lab.nodes)
        term = str(lab.fetch_status(active)["term"])
        for name in LEFTOVERS:
            log = lab.get_root(active) / "var/log" / name
            assert not log.exists() or term not in log.read_text().split()


@with_no_lab
def test_node_whose_systemd_keeps_reloading_starts_a_large_service(tmp_path):
    with create_large_service(tmp_path, 17).run() as lab:
        lab.shell("node3", "systemd-run", "timeout", "300", "sh", "-c", RELOAD_EVERY_SECOND)

        def move():
            with start_command("switchover", f"--cluster={LAB_STATE_DIR}", "--to=node3") as command:
                print(command.stdout.read())
            return command.returncode == 0

        assert move() or move() or move()
        print(*lab.search_logs("Could not start the service"), sep="\n")
        assert lab.wait_until_active(*lab.nodes) == "node3"
