"""Cut the power of a node whose application pulls in a database that then has to recover.

The faster test is tests/protocol/test_database_recovery.py, whose model of systemd this one checks.
"""

import time

import pytest

from tests.lab.support.cluster import run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab

pytestmark = pytest.mark.long

CONFIG = """\
ports = ["9000"]
cluster_port = 8001
disk_gib = 8
start_seconds = 300
[service]
units = ["app"]
[service.files]
"/etc/systemd/system/db.service" = "db.unit"
"/usr/local/bin/db" = "db.sh"
"""
APPLICATION_UNIT = """\
[Unit]
Requires=db.service
After=db.service
[Service]
ExecStart=/bin/sh -ec 'sleep 1; test -e /run/db/ready; exec python3 -m http.server -d /mnt 9000'
Restart={restart}
"""
# With the default `KillMode=`, SIGTERM can also hit the `rm` that records a clean stop.
DATABASE_UNIT = """\
[Service]
Type={kind}
NotifyAccess=all
KillMode=mixed
RuntimeDirectory=db
ExecStart=/usr/local/bin/db
"""
# The recovery takes longer than systemd's default start timeout of 90 seconds.
DATABASE_SCRIPT = """\
#!/bin/sh
if [ -e /srv/active/unclean ]; then
    uname -n >> /srv/active/recoveries
    sleep 95 || exit
fi
trap 'rm /srv/active/unclean; exit 0' TERM
touch /srv/active/unclean /run/db/ready
sync -f /srv/active
systemd-notify --ready
sleep infinity &
wait
"""


@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize(
    ("kind", "restart", "suite"),
    [("simple", "no", "trixie"), ("simple", "always", "bookworm"), ("notify", "no", "trixie")],
)
def test_pulled_in_database_recovers_after_power_cut(tmp_path, kind, restart, suite):
    (tmp_path / "cluster.toml").write_text(CONFIG)
    (tmp_path / "app.service").write_text(APPLICATION_UNIT.format(restart=restart))
    (tmp_path / "db.unit").write_text(DATABASE_UNIT.format(kind=kind))
    (tmp_path / "db.sh").write_text(DATABASE_SCRIPT)
    with ServiceLab(tmp_path, suite).run() as lab:
        cut_at = time.monotonic()
        lab.power_off("node1")
        lab.wait_for("node1 gone", lambda: not lab.get_active_nodes(), SLOW_SECONDS)

        def read_status():
            return " ".join(run_cli("status", code=3).split())

        lab.wait_for("a deadline", lambda: "left in its turn" in read_status(), SLOW_SECONDS)
        lab.wait_for("clients served", lab.get_active_nodes, 300)
        active = lab.wait_until_active("node2", "node3")
        recoveries = run_script(lab, active, "cat /srv/active/recoveries").split()
        print(f"Served after {time.monotonic() - cut_at:.0f} s. Recoveries began on {recoveries}.")
        # A node may hand over to a peer that has not failed yet, but none needs a second turn.
        assert recoveries in (["node2"], ["node2", "node3"])
        assert run_script(lab, active, "systemctl is-active app") == "active"
