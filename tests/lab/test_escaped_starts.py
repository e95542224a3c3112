"""What a start leaves outside the service's cgroups ends with the term. The tests watch processes.

tests/agent/test_escaped_starts.py has the quick tests.
"""

import pytest

from tests.lab.support.cluster import boot_lock, list_test_suites
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command, start_command
from tests.lab.test_escaping_processes import find_daemons
from tests.lab.test_many_units import CLUSTER
from tests.support.builds import write_tree
from tests.support.messages import assert_names

pytestmark = [pytest.mark.long, pytest.mark.parametrize("suite", list_test_suites())]

DAEMON = """#!/bin/bash
trap '' TERM
exec -a "daemon-$1" bash -c 'while date +%s.%N >> "/run/beats-$0"; do sleep 0.3; done' "$1"
"""
ESCAPES = """
systemd-run --unit=worker --property=Restart=always /opt/daemon worker
# Docker and snapd name their scopes like this.
systemd-run --scope --unit=docker-0123abcd /opt/daemon docker &
systemd-run --scope --unit=snap.shop.shop-0123 /opt/daemon snap &
"""
ESCAPED = {"worker", "docker", "snap"}
INSIDE = "systemd-run --collect --slice=active.slice /opt/daemon inside\n"
# These appear during each start, as if by coincidence.
COINCIDENCES = """
systemd-run --unit=brief true
systemd-run --unit=timed --on-active=0.1 --timer-property=AccuracySec=0.1 /opt/daemon timed
systemd-run --unit=extension --slice=azure-vmextensions.slice /opt/daemon extension
systemd-run --unit=login --slice=user-0.slice /opt/daemon login
systemctl restart older
sleep 1
"""
BYSTANDERS = {"timed", "extension", "login", "older"}
START = f"""#!/bin/sh
date +%s.%N > /run/began
{COINCIDENCES}{INSIDE}
[ ! -e /run/hang ] || systemctl kill --signal=STOP loader.service
if [ -e /run/escape ]; then{ESCAPES}fi
[ ! -e /run/hang ] || sleep 60
"""
FILES = {
    "daemon": DAEMON,
    "start.sh": START,
    "setup.sh": "#!/bin/sh\nsystemctl is-active older ||"
    " systemd-run --unit=older --property=KillSignal=KILL /opt/daemon older\n",
    "web.service": "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n"
    "ExecStartPost=/opt/start.sh\n",
    "cluster.toml": 'ports = ["8080"]\nstop_seconds = 5\nsetup = ["setup.sh"]\n[service]\n'
    'units = ["web"]\nlocal_directories = []\n'
    'files = { "/opt/daemon" = "daemon", "/opt/start.sh" = "start.sh" }\n',
}


def assert_escapes_ended_before_successor(lab, old_node):
    """Wait for the next active node, assert that no process overlapped with it, and return it."""
    successor = lab.wait_until_active(*lab.nodes.keys() - {old_node})
    daemons = find_daemons(lab, old_node).keys()
    assert daemons >= BYSTANDERS
    assert not daemons & {*ESCAPED, "inside"}
    began_at = float(lab.shell(successor, "cat", "/run/began"))
    for name in ESCAPED:
        assert float(lab.shell(old_node, "tail", "-1", f"/run/beats-{name}")) < began_at
    run_script(lab, old_node, "rm -f /run/beats-* /run/escape /run/hang")
    return successor


@with_no_lab
def test_escape_fails_a_trial(tmp_path, suite):
    write_tree(tmp_path, FILES)
    with ServiceLab(tmp_path, suite).run() as lab:
        (tmp_path / "start.sh").write_text(START.replace("[ -e /run/escape ]", "true"))
        assert_names(lab.publish(code=1), "docker-0123abcd.scope", "--cgroups=disabled")
        (canary,) = (node for node in lab.nodes if succeeds(lab, node, "ls /run/beats-worker"))
        assert_escapes_ended_before_successor(lab, canary)


@with_no_lab
def test_stop_ends_what_has_escaped(tmp_path, suite):
    write_tree(tmp_path, FILES)
    with ServiceLab(tmp_path, suite).run() as lab:
        run_script(lab, "node2", "touch /run/escape")
        run_slow_command("switchover", "--to", "node2", CLUSTER)
        lab.wait_until_active("node2")
        assert find_daemons(lab, "node2").keys() >= ESCAPED | BYSTANDERS
        run_slow_command("stop", CLUSTER)
        daemons = find_daemons(lab, "node2").keys()
        assert daemons >= BYSTANDERS
        assert not daemons & ESCAPED


@with_no_lab
def test_escape_of_a_proven_version_ends_with_the_term(tmp_path, suite):
    write_tree(tmp_path, FILES)
    with ServiceLab(tmp_path, suite).run() as lab:
        run_script(lab, "node2", "touch /run/escape")
        run_slow_command("switchover", "--to", "node2", CLUSTER)
        lab.wait_until_active("node2")
        run_script(lab, "node2", "systemd-run /opt/daemon operator")
        lab.wait_for("the warning", lambda: "start_escaped" in lab.list_warning_codes(), 60)
        assert find_daemons(lab, "node2").keys() >= ESCAPED | BYSTANDERS
        assert lab.fetch_status("node2")["application"]
        assert lab.get_active_nodes() == {"node2"}

        run_script(lab, "node2", "systemctl kill --signal=STOP loader.service")
        assert assert_escapes_ended_before_successor(lab, "node2") == "node1"
        assert "operator" in find_daemons(lab, "node2")
        run_script(lab, "node2", "systemctl kill --signal=CONT loader.service || true")

        # This time the agent hangs in the middle of the start, before anything has escaped.
        run_script(lab, "node3", "touch /run/escape /run/hang")
        with start_command("switchover", "--to", "node3", CLUSTER) as switchover:
            has_escaped = "ls /run/beats-worker /run/beats-docker /run/beats-snap"
            try:
                lab.wait_for("escapes", lambda: succeeds(lab, "node3", has_escaped), SLOW_SECONDS)
            finally:
                switchover.terminate()
        assert_escapes_ended_before_successor(lab, "node3")


@with_no_lab
def test_escape_fails_a_first_start_and_the_remedy_works(tmp_path, suite):
    start = "#!/bin/sh\nsystemd-run --collect --unit=worker /opt/daemon worker\n"
    write_tree(tmp_path, FILES | {"start.sh": start})
    lab = ServiceLab(tmp_path, suite)
    with boot_lock():
        output = run_slow_command("lab", "up", f"--config={lab.config}", f"--suite={suite}", code=1)
    assert_names(output, "worker.service", "--slice=active.slice")

    (tmp_path / "start.sh").write_text(start.replace("--collect", "--collect --slice=active.slice"))
    lab.publish()
    groups = [find_daemons(lab, node).get("worker") for node in lab.nodes]
    (group,) = filter(None, groups)
    assert "active.slice" in group
