"""Follow the printed remedies and the manual through changes that could cause an outage.

The faster test of the rollout is in tests/protocol/test_rollout_faults.py.
"""

import json
import re
import time

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.cluster import run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.os_updates import offer_updates, read_patch_steps, wait_for_patch_steps
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

CONFIG = """\
ports = ["8080"]
start_seconds = 30
setup = ["setup.sh"]
[service]
packages = ["nginx"]
units = ["nginx"]
check = "http://localhost:8080/"
files = { "/etc/nginx/sites-available/default" = "site.conf" }
"""
SITE = "server { listen 8080; if (-f /run/upgrading) { return 503; } return 200; }\n"
DEFAULT_SITE = "/etc/nginx/sites-available/default"
FIREWALL_RULE = "ipproto tcp sport 8001 blackhole"
LONGER_THAN_ALL_LIMITS_SECONDS = 50


@pytest.fixture
def nginx_lab(tmp_path):
    (tmp_path / "cluster.toml").write_text(CONFIG)
    (tmp_path / "site.conf").write_text(SITE)
    (tmp_path / "setup.sh").write_text("#!/bin/sh\n")
    return ServiceLab(tmp_path)


def operate(*args):
    return run_slow_command(*args, f"--cluster={LAB_STATE_DIR}")


def read_server_pid(lab):
    return run_script(lab, "node1", "systemctl show --value -p MainPID nginx")


def assert_server_is_left_alone(lab):
    pid = read_server_pid(lab)
    since = time.time()
    time.sleep(LONGER_THAN_ALL_LIMITS_SECONDS)
    assert read_server_pid(lab) == pid != "0", lab.format_diagnostics()
    assert lab.get_active_nodes() == {"node1"}, lab.format_diagnostics()
    lab.assert_served(since)


@with_no_lab
def test_application_upgrades_itself_while_its_check_is_stopped(nginx_lab):
    with nginx_lab.run() as lab:
        since = time.time()
        operate("drain", "node2")
        operate("drain", "node3")
        run_script(lab, "node1", "systemctl stop service-check; touch /run/upgrading")
        assert_server_is_left_alone(lab)

        # A restart of the server starts the check again, and the operator stops it again.
        run_script(lab, "node1", "systemctl restart nginx; sleep 5")
        assert run_script(lab, "node1", "systemctl is-active service-check || :") == "activating"
        run_script(lab, "node1", "systemctl stop service-check")
        assert_server_is_left_alone(lab)
        run_script(lab, "node1", "rm /run/upgrading; systemctl start service-check")

        # Otherwise the service is restarted, but on no other node.
        run_script(lab, "node1", "systemctl stop service-check; touch /run/upgrading; sleep 5")
        run_script(lab, "node1", "systemctl restart nginx")
        pid = read_server_pid(lab)
        lab.wait_for("a restart", lambda: read_server_pid(lab) not in (pid, "0"), SLOW_SECONDS)
        run_script(lab, "node1", "rm /run/upgrading")
        lab.wait_until_active("node1")
        assert set(lab.list_role_holders(since)) == {"node1"}
        operate("undrain", "node2")
        operate("undrain", "node3")
        assert "stopped_by_hand" not in lab.list_warning_codes()


def publish_script(lab, script, until):
    """Publish a setup script, and return the first line of output that contains `until`."""
    lab.config.with_name("setup.sh").write_text(f"#!/bin/sh\n{script}\n")
    with lab.start_publishing() as process:
        line = next((line for line in process.stdout if until in line), "")
        process.terminate()
    assert line, lab.format_diagnostics()
    return line


@with_no_lab
def test_second_version_with_a_firewall_does_not_cost_the_majority(nginx_lab):
    with nginx_lab.run() as lab:
        since = time.time()
        firewall = f"ip rule add {FIREWALL_RULE}"
        publish_script(lab, firewall, until="unreachable")
        advice = publish_script(lab, f"{firewall} # again", until="drain")
        assert_server_is_left_alone(lab)
        assert FIREWALL_RULE not in run_script(lab, "node3", "ip rule")
        lab.assert_served(since)
        for text in (advice, " ".join(run_slow_command("status").split())):
            assert_names(text, "cluster_port", "active-passive drain node2", "majority")

        publish_script(lab, "touch /etc/corrected", until="is published")
        operate("drain", "node2")
        lab.wait_until_active("node3")
        assert (lab.get_root("node3") / "etc/corrected").exists()


@with_no_lab
def test_nginx_beside_apache_starts_after_the_printed_remedy(nginx_lab):
    nginx_lab.edit(DEFAULT_SITE, "/etc/nginx/conf.d/site.conf")
    output = run_slow_command("lab", "up", f"--config={nginx_lab.config}", code=1)
    assert_names(" ".join(output.split()), "Apache", "cluster.toml", DEFAULT_SITE)
    nginx_lab.edit("/etc/nginx/conf.d/site.conf", DEFAULT_SITE)
    with nginx_lab.run() as lab:
        run_script(lab, "node1", "curl -fsS localhost:8080; systemctl is-active apache2")
        assert_server_is_left_alone(lab)


@with_no_lab
def test_witness_is_updated_by_its_remedy_and_a_due_reboot_takes_its_turn(nginx_lab):
    with nginx_lab.run() as lab:
        operate("drain", "node3")
        offer_updates(lab, "hostname")
        for name in ("node1", "node2"):  # Unattended upgrades have come first.
            run_script(lab, name, "apt-get update; apt-get -y upgrade; touch /run/reboot-required")
        failures = json.dumps([time.time(), {"updates": time.time() - 9 * 86_400}])
        backdate = (
            f"echo '{failures}' | tee /etc/bootstrap/overdue.json /run/bootstrap/overdue.json"
        )
        run_script(lab, "node3", f"{backdate}; systemctl kill --signal=KILL loader")

        def is_overdue():
            return "updates_overdue" in lab.list_warning_codes("node3")

        lab.wait_for("node3 overdue", is_overdue, SLOW_SECONDS)
        remedy = re.search(r"shell node3 -- (.*apt-get.*)", run_cli("status"))[1]
        run_script(lab, "node3", f"systemd-run {remedy}")
        lab.wait_for("node3 rebooting", lambda: not lab.fetch_status("node3"), SLOW_SECONDS)
        # A container stays off after a reboot, until `read_patch_steps` powers it on.
        lab.wait_for("node3 back", lambda: read_patch_steps(lab) and is_overdue(), SLOW_SECONDS)

        operate("patch")
        wait_for_patch_steps(lab, {"node1": "waits", "node2": "done", "node3": "done"})
        lab.wait_until_active("node2")
        run_script(lab, "node2", "test ! -e /run/reboot-required")
        run_script(lab, "node1", "test -e /run/reboot-required")
        wait_for_patch_steps(lab, dict.fromkeys(lab.nodes, "done"))
        run_script(lab, "node1", "test ! -e /run/reboot-required")
        assert lab.fetch_status("node3")
        assert not is_overdue()
