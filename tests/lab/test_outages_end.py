"""Stop units and break servers on booted nodes that have a shared disk.

The faster test is tests/protocol/test_outages_end.py, whose model of systemd this one checks.
"""

import pytest

from tests.lab.support.cluster import run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

FILES = {
    "cluster.toml": """\
ports = ["9000"]
cluster_port = 8001
disk_gib = 8
start_seconds = 3600
[service]
units = ["db", "nightly.timer"]
""",
    "db.service": """\
[Service]
ExecStartPre=/usr/bin/test ! -e /etc/broken
ExecStart=/usr/bin/python3 -m http.server -d /mnt 9000
""",
    "nightly.service": "[Service]\nType=oneshot\nExecStart=/usr/bin/true\n",
    "nightly.timer": "[Timer]\nOnCalendar=yearly\n",
}
CRASH = "systemctl kill --signal=KILL db"


def read_recorded_stops(lab, name):
    path = lab.get_root(name) / "etc/bootstrap/stopped"
    return path.read_text().split()[1:] if path.exists() else []


def stop_unit(lab, name, unit):
    run_script(lab, name, f"systemctl stop {unit}")
    lab.wait_for(f"{unit} recorded", lambda: unit in read_recorded_stops(lab, name), SLOW_SECONDS)


@with_no_lab
def test_forgotten_timer_and_broken_peers_do_not_prolong_an_outage(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path, "trixie").run() as lab:
        stop_unit(lab, "node1", "nightly.timer")
        assert_names(run_cli("status"), "nightly.timer", "successor")

        # The other nodes get their turns and fail. node1 then serves again, without its timer.
        for name in ("node2", "node3"):
            run_script(lab, name, "touch /etc/broken")
        run_script(lab, "node1", CRASH)
        lab.wait_for("node1 demoted", lambda: not lab.get_active_nodes(), SLOW_SECONDS)
        lab.wait_until_active("node1")
        for name in ("node2", "node3"):
            assert run_script(lab, name, "systemctl is-failed db") == "failed"
        assert read_recorded_stops(lab, "node1") == ["nightly.timer"]
        assert run_script(lab, "node1", "systemctl is-active nightly.timer || :") == "inactive"

        stop_unit(lab, "node1", "db.service")
        assert_names(" ".join(run_cli("status", code=3).split()), "db.service", "no failover")

        # The agent never sees these starts.
        suspend_agent = "systemctl kill --signal=STOP loader"
        run_script(lab, "node1", f"{suspend_agent}; systemctl start db nightly.timer")
        lab.power_off("node1")
        assert read_recorded_stops(lab, "node1") == []
        lab.power_on("node1")
        lab.wait_until_active("node1")
        assert run_script(lab, "node1", "systemctl is-active db") == "active"
