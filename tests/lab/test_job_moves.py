"""Jobs on booted nodes, through a crash and a failback.

tests/agent/test_missed_jobs.py and tests/protocol/test_jobs.py have the quick tests.
"""

import re
import time
from pathlib import Path

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.cluster import run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, boot_with_setup, run_script, wait_until_active
from tests.lab.support.marks import with_no_lab

DISK = Path(LAB_STATE_DIR, "disk")
SETUP = r"""#!/bin/sh
set -eu
mkdir -p package/DEBIAN package/lib/systemd/system
printf 'Package: poller\nVersion: 1\nArchitecture: all\n' > package/DEBIAN/control
printf '[Timer]\nOnCalendar=2199-01-01\n' > package/lib/systemd/system/poll.timer
printf '[Service]\nExecStart=true\n' > package/lib/systemd/system/poll.service
dpkg-deb --build package poller.deb
apt-get install -y ./poller.deb
systemctl add-wants timers.target poll.timer

cat > /usr/local/bin/job <<'END'
#!/bin/sh
echo "$(hostname) $1 began" >> /srv/active/log
while [ -e "/srv/active/hold-$1" ]; do sleep 0.2; done
echo "$(hostname) $1 ended" >> /srv/active/log
END
chmod +x /usr/local/bin/job
cd /etc/systemd/system
tie='[Install]\nWantedBy=active.target\n[Unit]\nPartOf=active.target\n'
printf "$tie[Service]\nExecStart=sleep infinity\n" > app.service
systemctl enable app.service
add_job() {
    printf '[Service]\nType=oneshot\nExecStart=/usr/local/bin/job %s\n' "$1" > "$1.service"
    printf "$tie$2\n" > "$1.timer"
    systemctl enable "$1.timer"
}
add_job backup '[Timer]\nOnCalendar=2199-01-01'
add_job billing '[Timer]\nOnCalendar=2199-01-01\nAccuracySec=1s'
add_job export '[Timer]\nOnActiveSec=1d\nOnUnitActiveSec=1d'
add_job queue 'Requires=queue.service\n[Timer]\nOnUnitInactiveSec=10\nAccuracySec=1s'
"""
SCHEDULE_BILLING = r"""cd /etc/systemd/system
printf 'OnCalendar=%s UTC\n' "$(date -u -d @{due_at} +%T)" >> billing.timer
systemctl daemon-reload
systemctl try-restart billing.timer
"""


def read_runs(job, event):
    """Return the node of each run of a job that has begun, or that has ended."""
    lines = (DISK / "log").read_text().splitlines() if (DISK / "log").exists() else []
    return [line.split()[0] for line in lines if line.endswith(f" {job} {event}")]


def start_held_job(cluster, name, job):
    (DISK / f"hold-{job}").touch()
    run_script(cluster, name, f"systemctl start --no-block {job}.service")
    cluster.wait_for(job, lambda: f"{job}.service" in cluster.fetch_status(name).get("jobs", ()))


def is_export_reported(cluster, name):
    warnings = cluster.fetch_status(name).get("warnings", ())
    return any(w["code"] == "job_interrupted" and "export" in w["message"] for w in warnings)


def wait_for_reason(cluster, name, text):
    cluster.wait_for(text, lambda: text in cluster.fetch_status(name)["reason"], SLOW_SECONDS)


@pytest.mark.long
@with_no_lab
def test_crash_reports_its_job_and_failback_costs_none(tmp_path):
    with boot_with_setup(tmp_path, SETUP) as cluster:
        cluster.wait_for("the queue", lambda: len(read_runs("queue", "ended")) >= 2, SLOW_SECONDS)
        advice = run_script(cluster, "node1", "python3 /etc/bootstrap/loader.py check")
        assert re.search(r"poll\.timer .* poller", advice)
        assert re.search(r"export\.timer .* OnCalendar=", advice)
        assert advice.count("Warning: ") == 2

        start_held_job(cluster, "node1", "export")
        seen_at = time.time()
        cluster.wait_for("a cycle", lambda: cluster.has_cycled_since(seen_at + 4, cluster.nodes))
        cluster.power_off("node1")
        wait_until_active(cluster, "node2")
        cluster.wait_for("the warning", lambda: is_export_reported(cluster, "node2"))
        assert re.search(r"node2: .*export\.service", run_cli("history"))

        start_held_job(cluster, "node2", "backup")
        cluster.power_on("node1")
        wait_for_reason(cluster, "node2", "backup.service")
        script = SCHEDULE_BILLING.format(due_at=int(time.time()) + 28)
        for name in ("node2", "node1"):
            run_script(cluster, name, script)
        (DISK / "hold-backup").unlink()
        wait_for_reason(cluster, "node2", "billing.timer")
        wait_until_active(cluster, "node1")
        assert read_runs("backup", "ended") == read_runs("billing", "ended") == ["node2"]

        cluster.wait_for("the inherited warning", lambda: is_export_reported(cluster, "node1"))
        (DISK / "hold-export").unlink()
        run_script(cluster, "node1", "systemctl start export.service")
        cluster.wait_for("no warning", lambda: not cluster.fetch_status("node1")["warnings"])
        assert read_runs("billing", "began") == ["node2"]
