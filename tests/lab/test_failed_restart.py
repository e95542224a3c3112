"""Restart the database on the active node, beside standbys that are in backoff.

The faster test is tests/protocol/test_outage_table.py, whose model of systemd this one checks.
"""

import json
import time

import pytest

from deploy.status.reading.reason_codes import collect_reason_codes
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab

pytestmark = pytest.mark.long

NODES = {"node1", "node2", "node3"}
FILES = {
    "cluster.toml": """\
ports = ["9000"]
disk_gib = 8
start_seconds = 300
[service]
units = ["ledger-db", "ledger-web"]
check = "http://localhost:9000/ledger/ready"
""",
    # Like Debian's PostgreSQL, the database has no `Restart=`.
    "ledger-db.service": """\
[Service]
RuntimeDirectory=ledger
ExecStartPre=/usr/bin/test ! -e /etc/typo
ExecStart=/bin/sh -c 'test ! -e /etc/slow || sleep 60; touch /run/ledger/ready; exec sleep infinity'
""",
    # The web server cannot start without the database, but outlives it.
    "ledger-web.service": """\
[Unit]
After=ledger-db.service
[Service]
ExecStartPre=/usr/bin/test -d /run/ledger
ExecStart=/usr/bin/python3 -m http.server -d /run 9000
""",
}
RESTART = "systemctl --no-block restart ledger-db"


def read_failure_count(lab, name):
    return json.loads(run_script(lab, name, "cat /run/bootstrap/state.json"))["failures"]


def put_standbys_into_backoff(lab):
    """Break the database on all nodes, repair it, and return the node that then serves."""
    for name in NODES:
        run_script(lab, name, "touch /etc/typo")
    run_script(lab, "node1", RESTART)
    lab.wait_for(
        "two failures on each node, which cost 15 minutes of backoff",
        lambda: all(read_failure_count(lab, name) >= 2 for name in NODES),
        SLOW_SECONDS,
    )
    for name in NODES:
        run_script(lab, name, "rm /etc/typo")
    active = lab.wait_until_active(*NODES)
    for name in NODES:
        run_script(lab, name, "systemctl reset-failed")
    return active


@with_no_lab
def test_slow_restart_moves_nothing_and_failed_restart_moves_the_service_soon(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path).run() as lab:
        active = put_standbys_into_backoff(lab)
        standbys = NODES - {active}

        def has_restarted_in_place():
            assert lab.get_active_nodes() == {active}
            return run_script(lab, active, "systemctl is-active service-check || :") == "active"

        run_script(lab, active, "touch /etc/slow; systemctl restart ledger-db")
        began_at = time.monotonic()
        lab.wait_for("the slow restart", has_restarted_in_place, SLOW_SECONDS)
        assert time.monotonic() - began_at > 55
        lab.wait_for("the end of the outage", lambda: not lab.fetch_status(active).get("outage"))
        for name in standbys:
            assert "resting" in collect_reason_codes(lab.fetch_status(name)["codes"]["reason"])

        run_script(lab, active, f"touch /etc/typo; {RESTART}")
        began_at = time.monotonic()
        lab.wait_for("a standby active", lambda: lab.get_active_nodes() & standbys, 45)
        print(f"A standby served after {time.monotonic() - began_at:.0f} s.")
