"""A job's failure on booted nodes, through every kind of move.

tests/agent/test_failed_jobs.py and tests/protocol/test_failed_jobs.py have the quick tests.
"""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from deploy.lab import OPERATOR_IP
from tests.lab.support.cluster import run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.job_warnings import expect_failures, list_job_warnings, wait_for_cycles
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command

WEBHOOK_PORT = 9001
BACKUP = "backup.service"
EXPORT = "export.service"
REPORT = "report.service"
TIMER = "[Timer]\nOnCalendar=2199-01-01\n"
FILES = {
    "cluster.toml": f"""\
ports = ["8080"]
notify = "http://{OPERATOR_IP}:{WEBHOOK_PORT}/"
[service]
units = ["web", "backup.timer", "export.timer", "report.timer"]
check = "http://localhost:8080/"
""",
    "web.service": "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n",
    BACKUP: "[Service]\nType=oneshot\nExecStart=/bin/sh /run/backup.sh\n",
    # Without its file, this job fails before it has a process.
    EXPORT: "[Service]\nType=oneshot\nEnvironmentFile=/run/export.env\nExecStart=/bin/true\n",
    REPORT: "[Service]\nExecStart=/bin/sh /run/report.sh\n",
    "backup.timer": TIMER,
    "export.timer": TIMER,
    "report.timer": TIMER,
}


@contextmanager
def serve_webhook():
    """Yield the list of the messages that the lab's nodes send."""
    messages = []

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self):
            messages.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer((OPERATOR_IP, WEBHOOK_PORT), Webhook) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield messages
        finally:
            server.shutdown()


def start_endless_run(lab, node, unit):
    script = f"/run/{unit.removesuffix('.service')}.sh"
    run_script(lab, node, f"echo sleep 999 > {script}; systemctl start --no-block {unit}")
    lab.wait_for(unit, lambda: unit in lab.fetch_status(node).get("jobs", ()))


@pytest.mark.long
@with_no_lab
def test_failed_job_is_reported_through_all_moves_until_it_succeeds(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path).run() as lab, serve_webhook() as messages:
        assert not succeeds(lab, "node1", f"systemctl start {BACKUP} {EXPORT} {REPORT}")
        expect_failures(lab, "node1", BACKUP, EXPORT, REPORT)
        run_script(lab, "node1", f"systemctl reset-failed {EXPORT}")
        expect_failures(lab, "node1", BACKUP, REPORT)
        assert run_cli("check", code=2).count(f"{BACKUP} has failed") == 1

        run_slow_command("switchover", "--to", "node2")
        expect_failures(lab, "node2", BACKUP, REPORT)
        assert f"{BACKUP} has failed" in run_slow_command("status")
        assert run_slow_command("check", code=2).count(f"{BACKUP} has failed") == 1
        assert 'code="unit_failed"' in run_script(lab, "node2", "cat /var/www/bootstrap/metrics*")
        assert "Failed with result" in run_script(lab, "node1", f"journalctl -n 50 -u {BACKUP}")

        # systemd calls this run a success.
        start_endless_run(lab, "node2", REPORT)
        run_script(lab, "node2", f"systemctl stop {REPORT}; systemctl daemon-reload")
        expect_failures(lab, "node2", BACKUP, REPORT)
        lab.wait_for("the webhook", lambda: f"{BACKUP} has failed" in str(messages), SLOW_SECONDS)

        run_slow_command("switchover", "off")
        lab.fail_back()
        lab.edit(', "report.timer"', "")
        for name in (REPORT, "report.timer"):
            (tmp_path / name).unlink()
        lab.publish()
        lab.fail_back()
        expect_failures(lab, "node1", BACKUP)

        # `stop` resets all units, which must not pass for an operator's reset of this new failure.
        assert not succeeds(lab, "node1", f"systemctl start {BACKUP}")
        wait_for_cycles(lab)
        run_slow_command("stop")
        expect_failures(lab, "node1", BACKUP)
        run_slow_command("start")
        expect_failures(lab, lab.wait_until_active(*lab.nodes), BACKUP)

        lab.power_off(*lab.nodes)
        lab.power_on("node2", "node3")
        active = lab.wait_until_active("node2", "node3")
        expect_failures(lab, active, BACKUP)

        # node1 returns with a record that still has the failure.
        run_script(lab, active, f"echo true > /run/backup.sh; systemctl start {BACKUP}")
        expect_failures(lab, active)
        lab.power_on("node1")
        lab.fail_back()
        expect_failures(lab, "node1")
        assert run_slow_command("history").count(f"{BACKUP} failed at") == 1

        # The fence kills this run, which is an interruption and no failure.
        start_endless_run(lab, "node1", BACKUP)
        wait_for_cycles(lab)
        lab.isolate("node1")
        successor = lab.wait_until_active("node2", "node3")
        wait_for_cycles(lab)
        assert list_job_warnings(lab) == [(successor, "job_interrupted", BACKUP)]
