"""A slow or hung systemd on booted nodes. tests/agent/test_slow_start.py has the quick tests."""

import time

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.cluster import list_test_suites, publish_agent
from tests.lab.support.many_units import create_large_service, list_boot_job_terms
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import run_slow_command
from tests.lab.support.upgrades import AGENT, UPGRADE_TIMEOUT_SECONDS
from tests.lab.test_many_units import LATER_AGENT, list_errors, move_to, wait_for_agent

pytestmark = pytest.mark.long

CLUSTER = f"--cluster={LAB_STATE_DIR}"
WRAPPER_PATH = "/usr/local/bin/systemctl"  # The agent finds this before the real program.
WRAPPER = """\
#!/bin/sh
case "$*" in {pattern}) {action} ;; esac
exec /usr/bin/systemctl "$@"
"""
START = '"start --no-block active.target"*'
ANY_START = '"start --no-block "*'
DELIVER_LATE = """
setsid -f sh -c 'sleep 15; /usr/bin/systemctl "$@"; : > /run/bootstrap/sent' sh "$@" >&- 2>&-
exec sleep 60
"""
START_ON_STANDBY = """
echo 10 > /run/bootstrap/starts
systemctl start --job-mode=ignore-dependencies worker1
rm /run/bootstrap/starts
systemctl is-active worker1
"""
KEEPER_DROP_IN = """
mkdir -p /run/systemd/system/keeper-0.service.d
printf '[Service]\\n%s\\n' "$0" > /run/systemd/system/keeper-0.service.d/test.conf
"""
IGNORE_LEASE = "ExecStart=\nExecStart=/bin/sh -c 'echo 0 $$$$ > /run/bootstrap/keeper; sleep 10'"
# systemd waits for its generators at each daemon-reload, and answers nothing meanwhile.
INSTALL_SLOW_GENERATOR = """
cd /etc/systemd/system-generators
printf '#!/bin/sh\\n[ ! -e /run/bootstrap/hang ] || sleep 40\\n' > slow
chmod +x slow
"""
HANG_SYSTEMD = """
: > /run/bootstrap/hang
setsid -f /usr/bin/systemctl daemon-reload > /dev/null 2>&1
sleep 0.3
"""


def intercept_systemctl(lab, name, pattern, action):
    """Run a shell command before each matching call of systemctl on a node."""
    script = WRAPPER.format(pattern=pattern, action=action)
    lab.shell(name, "sh", "-ec", 'printf %s "$0" > "$1"; chmod +x "$1"', script, WRAPPER_PATH)


def is_web_running(lab, name):
    return bool(lab.shell(name, "sh", "-c", "systemctl is-active -q web && echo yes || :"))


def assert_boot_timer_fires_once_after_move(lab, name):
    earlier_terms = list_boot_job_terms(lab, name)
    move_to(lab, name)
    lab.wait_for("OnBootSec=", lambda: list_boot_job_terms(lab, name) != earlier_terms)
    assert list_boot_job_terms(lab, name) == [*earlier_terms, str(lab.fetch_status(name)["term"])]


@with_no_lab
@pytest.mark.parametrize("suite", list_test_suites())
def test_timers_fire_in_each_term_and_standby_runs_no_unit(tmp_path, suite):
    with create_large_service(tmp_path, 5, suite).run() as lab:
        for name in ("node2", "node1"):
            assert_boot_timer_fires_once_after_move(lab, name)

        # A failed unit can keep all others loaded until the next promotion resets it.
        lab.shell("node1", "sh", "-c", "touch /run/jobs-fail; ! systemctl start job1")
        assert_boot_timer_fires_once_after_move(lab, "node2")
        assert_boot_timer_fires_once_after_move(lab, "node1")

        # Somebody opens the start guard on a standby.
        lab.shell("node3", "sh", "-ec", START_ON_STANDBY)
        state = ("systemctl", "show", "--value", "--property=ActiveState", "worker1")
        lab.wait_for("worker1 stopped", lambda: lab.shell("node3", *state) == "inactive\n", 10)


@with_no_lab
def test_slow_start_keeps_the_lease_but_late_or_hung_start_does_not(tmp_path):
    with create_large_service(tmp_path, 5).run() as lab:
        began_at = time.time()
        intercept_systemctl(lab, "node2", ANY_START, "sleep 3")
        move_to(lab, "node2")
        assert len(lab.find_log_lines("Starting the service", began_at)) == 1

        # The request reaches systemd only after node3 has given up.
        intercept_systemctl(lab, "node3", START, DELIVER_LATE)
        run_slow_command("switchover", "--to", "node3", CLUSTER, code=1)
        sent = ("sh", "-c", "ls /run/bootstrap | grep -x sent || :")
        lab.wait_for("the late start", lambda: lab.shell("node3", *sent))
        journal = lab.shell("node3", "journalctl", "--unit=web", "--unit=active.target")
        assert "Reached target" in journal
        assert "Started" not in journal


@with_no_lab
def test_node_whose_systemd_hangs_during_the_start_hands_over_and_says_why(tmp_path):
    with create_large_service(tmp_path, 5).run() as lab:
        lab.shell("node2", "sh", "-ec", INSTALL_SLOW_GENERATOR)
        intercept_systemctl(lab, "node2", START, HANG_SYSTEMD)
        crashed_at = time.time()
        lab.power_off("node1")
        lab.wait_until_active("node3")
        starts = lab.find_log_lines("Starting the service", crashed_at)
        print(f"The next node started {starts[1][0] - starts[0][0]:.1f} s after the hung one")
        assert starts[0][1] == "node2"
        history = (lab.get_root("node2") / "var/www/bootstrap/history.jsonl").read_text()
        assert "systemd did not respond to the start" in history
        assert not is_web_running(lab, "node2")


@with_no_lab
def test_rehearsal_accepts_late_keeper_but_not_one_that_ignores_its_lease(tmp_path):
    with create_large_service(tmp_path, 5).run() as lab:
        intercept_systemctl(lab, "node2", "show*", "[ $(($(date +%s) % 20)) -lt 4 ] || sleep 9")
        lab.shell("node3", "sh", "-ec", KEEPER_DROP_IN, "ExecStartPre=/bin/sleep 1.2")
        lab.wait_for("a warning", lambda: "systemd_slow" in lab.list_warning_codes("node2"), 90)
        assert "systemd often does not answer" in run_slow_command("status", CLUSTER)
        lab.shell("node2", "rm", WRAPPER_PATH)

        published_at = time.time()
        publish_agent(LATER_AGENT)
        wait_for_agent(lab, LATER_AGENT, list(lab.nodes))
        assert list_errors(lab, published_at) == [], lab.format_diagnostics()

        lab.shell("node3", "sh", "-ec", KEEPER_DROP_IN, IGNORE_LEASE)
        publish_agent(AGENT + b"\n# a third version\n")
        refused = lab.get_root("node3") / "etc/bootstrap/files.refused"
        lab.wait_for("a rollback", refused.exists, UPGRADE_TIMEOUT_SECONDS)
        assert "ignored an expired lease" in lab.read_log("node3")
