"""Follow docs/upgrade-os.md with the MariaDB example, while a client writes."""

import re
import shlex
from pathlib import Path

import pytest

from tests.lab.support import applications
from tests.lab.support.applications import Client
from tests.lab.support.cluster import list_test_suites, repeat_in_background
from tests.lab.support.marks import with_no_lab
from tests.lab.support.release_upgrade import NEW_SUITE, OLD_SUITE, offer_new_release
from tests.lab.support.service_lab import (
    ROLLOUT_SECONDS,
    ServiceLab,
    run_slow_command,
    start_command,
)
from tests.lab.test_package_updates import run_on_node

MANUAL = Path(__file__).parents[2] / "docs/upgrade-os.md"
UPGRADE_SCRIPT = "apt-get update; apt-get --yes --no-install-recommends dist-upgrade"


def list_commands(step, heading="Steps"):
    """Return the arguments of the commands in a numbered step of the manual."""
    section = MANUAL.read_text().partition(f"\n## {heading}\n")[2]
    text = re.search(rf"^{step}\. .*?(?=^\d\. )", section, re.MULTILINE | re.DOTALL)[0]
    lines = re.findall(r"^ {7}active-passive (.*)", text, re.MULTILINE)
    return [shlex.split(line, comments=True) for line in lines]


def is_stop_confirmed():
    """Return whether `status` names the manual stop. Its exit code only reports the outage."""
    output, _ = start_command("status").communicate()
    return "an operator stopped mariadb" in " ".join(output.split())


def upgrade_node(lab, name):
    run_on_node(name, f"{UPGRADE_SCRIPT}; sync", seconds=2 * ROLLOUT_SECONDS)
    assert NEW_SUITE in lab.shell(name, "cat", "/etc/os-release")
    lab.power_off(name)
    lab.power_on(name)
    lab.wait_for(f"{name} back", lambda: lab.fetch_status(name).get("drained"), ROLLOUT_SECONDS)


@pytest.mark.long
@pytest.mark.skipif(OLD_SUITE not in list_test_suites(), reason="needs a Debian 12 host")
@with_no_lab
def test_mariadb_example_moves_to_the_next_release_without_losing_a_write(tmp_path, monkeypatch):
    directory = applications.copy_example("mariadb", tmp_path)
    monkeypatch.chdir(directory)
    lab = ServiceLab(directory, OLD_SUITE)
    client = Client("mariadb")
    with lab.run(), repeat_in_background(client.write, 0.5):
        client.assert_no_writes_lost(lab, ROLLOUT_SECONDS)
        # The client is that of node3. Its new version insists on TLS, which the old server lacks.
        (lab.get_root("node3") / "etc/mysql/conf.d/client.cnf").write_text("[client]\nskip-ssl\n")
        offer_new_release()
        drain_node3, drain_node2 = list_commands(2)
        run_slow_command(*drain_node3)
        upgrade_node(lab, "node3")
        lab.wait_for("a warning", lambda: "os_differs" in lab.list_warning_codes(), ROLLOUT_SECONDS)

        lab.power_off("node1")
        assert lab.wait_until_active("node2", "node3") == "node2"
        client.assert_no_writes_lost(lab, ROLLOUT_SECONDS)
        lab.power_on("node1")
        lab.fail_back()

        run_slow_command(*drain_node2)
        upgrade_node(lab, "node2")
        for command in list_commands(3):
            if command == ["status"]:
                lab.wait_for("the confirmed stop", is_stop_confirmed, ROLLOUT_SECONDS)
            else:
                run_slow_command(*command)
        client.assert_no_writes_lost(lab, ROLLOUT_SECONDS)
        assert lab.get_active_nodes() == {"node2"}
        # `start` must not end the manual stop, which keeps the old server off the converted data.
        assert "active-passive start" not in run_slow_command("status")
        assert "nothing to undo" in run_slow_command("start")

        upgrade_node(lab, "node1")
        for command in list_commands(4):
            run_slow_command(*command)
        client.assert_no_writes_lost(lab, ROLLOUT_SECONDS)
        assert lab.shell("node1", "mariadb", "-Ne", "SELECT version()").startswith("11.")
        lab.wait_for("no warning", lambda: not lab.list_warning_codes(), ROLLOUT_SECONDS)
        run_slow_command("status")
    print(f"{len(client.confirmed)} writes, longest gap {client.measure_gap_seconds(0):.0f} s")
