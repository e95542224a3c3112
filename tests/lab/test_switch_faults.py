"""A deploy in place ends with one whole version on every node, whatever happens meanwhile."""

import time
from contextlib import contextmanager

import pytest

from tests.lab.support.cluster import repeat_in_background, run_lab
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.switching_shop import (
    ANSWERS_500,
    CRASHES,
    EXITS_LATER,
    SwitchingShop,
    fetch,
)

pytestmark = pytest.mark.long

SLOW_MIGRATION = "SELECT pg_sleep(12);\n"
KILL_DATABASE = "pkill -KILL -u postgres"


@contextmanager
def expect_no_move(lab):
    """Assert that the block neither moves the service nor restarts the database."""
    began_at = time.time()
    database = lab.identify_database()
    yield
    assert lab.list_role_holders(began_at) == ["node1"]
    assert lab.identify_database() == database


@contextmanager
def interrupt_deploy(lab, name, phase="restarting"):
    """Run the block while a good build migrates or is on trial. The deploy must then fail."""
    lab.write_build(name, sql=SLOW_MIGRATION)
    publisher = lab.start_publishing()
    lab.wait_for_phase_of_switch(phase)
    installed = lab.get_root("node1") / "opt/shop/shop.py"
    lab.wait_for("the new files", lambda: f'"{name}"' in installed.read_text())
    yield
    lab.finish_publishing(publisher, code=1)


def deploy_good_build(lab, name):
    with expect_no_move(lab):
        lab.write_build(name)
        lab.publish()
    return name


def deploy_bad_build(lab, name, cause, fault=("", ""), sql=""):
    with expect_no_move(lab):
        lab.write_build(name, fault, sql)
        assert cause in lab.publish(code=1)


def deploy_crashing_build(lab, name):
    deploy_bad_build(lab, name, "shop.service", CRASHES)


def deploy_build_with_errors(lab, name):
    deploy_bad_build(lab, name, "HTTP status 500", ANSWERS_500)


def deploy_build_that_exits_later(lab, name):
    deploy_bad_build(lab, name, "shop.service", EXITS_LATER)


def deploy_failing_migration(lab, name):
    deploy_bad_build(lab, name, "shop.service", sql="SELECT no_such_function();\n")


def kill_switch(lab, name):
    with expect_no_move(lab), interrupt_deploy(lab, name):
        lab.shell("node1", "systemctl", "kill", "--signal=KILL", "cluster-switch.service")


def freeze_switch(lab, name):
    with expect_no_move(lab), interrupt_deploy(lab, name):
        lab.shell("node1", "systemctl", "kill", "--signal=STOP", "cluster-switch.service")


def cut_power(lab, name):
    with interrupt_deploy(lab, name):
        lab.power_off("node1")
        lab.wait_until_active("node2", "node3")
        lab.power_on("node1")


def partition(lab, name):
    with interrupt_deploy(lab, name, "serving"):
        lab.isolate("node1")
        lab.wait_until_active("node2", "node3")
        run_lab("heal")


def drain(lab, name):
    with interrupt_deploy(lab, name):
        lab.command("drain", "node1")
        lab.wait_until_active("node2", "node3")
    lab.command("undrain", "node1")


def kill_kept_unit(lab, name):
    with interrupt_deploy(lab, name, "serving"):
        lab.shell("node1", "sh", "-c", KILL_DATABASE)
        killed_at = time.time()
        lab.wait_until_active("node2", "node3")
        assert time.time() - killed_at < 60
    lab.shell("node1", "systemctl", "reset-failed")


def break_old_build_too(lab, name):
    """The new build damages the node, so that only a failover brings the old one back."""
    with interrupt_deploy(lab, name, "serving"):
        script = "mount --bind /dev/null /usr/bin/psql; systemctl kill --signal=KILL shop"
        lab.shell("node1", "sh", "-c", script)
        broken_at = time.time()
        lab.wait_until_active("node2", "node3")
        assert time.time() - broken_at < 90
        lab.shell("node1", "umount", "/usr/bin/psql")
    lab.shell("node1", "systemctl", "reset-failed")


def publish_newer_build(lab, name):
    with expect_no_move(lab):
        lab.write_build(f"{name}-overtaken")
        first = lab.start_publishing()
        lab.wait_for_phase_of_switch("serving")
        lab.write_build(name)
        lab.publish()
        lab.finish_publishing(first, code=1)
    return name


def stop_and_start(lab, name):
    """`start` finds a version that has not had its trial, and tries it."""
    lab.write_build(name, sql=SLOW_MIGRATION)
    publisher = lab.start_publishing()
    lab.wait_for_phase_of_switch("restarting")
    lab.command("stop")
    journal = lab.get_root("node1") / "etc/bootstrap/switch.journal"
    lab.wait_for("the old files", lambda: not journal.exists())
    assert not lab.shell("node1", "sh", "-c", "pgrep -u shop || :")
    publisher.terminate()
    publisher.communicate()
    lab.write_build(f"{name}-corrected")
    assert "has not been tried yet" in lab.publish(code=1)
    lab.command("start")
    return f"{name}-corrected"


TWENTY_DEPLOYS = (
    *(deploy_crashing_build, kill_switch, cut_power, deploy_failing_migration, partition),
    *(deploy_build_that_exits_later, drain, kill_kept_unit, freeze_switch, break_old_build_too),
    *(publish_newer_build, deploy_build_with_errors, stop_and_start, deploy_crashing_build),
    *(deploy_good_build, deploy_failing_migration, deploy_good_build, deploy_crashing_build),
    *(cut_power, deploy_good_build),
)


@with_no_lab
def test_twenty_deploys_with_faults_lose_no_confirmed_write(tmp_path, monkeypatch):
    lab = SwitchingShop(tmp_path, monkeypatch)
    proven = "first"
    with lab.run(), repeat_in_background(lab.client.write, 0.2):
        lab.wait_for("the shop answers", lambda: fetch(8080, "/latest"), SLOW_SECONDS)
        for number, deploy in enumerate(TWENTY_DEPLOYS, start=1):
            print(f"==== {time.strftime('%X')} deploy {number}: {deploy.__name__}", flush=True)
            proven = deploy(lab, f"build{number}") or proven
            lab.wait_for_build(proven)
            lab.client.assert_no_writes_lost(lab, SLOW_SECONDS)
        print(f"{len(lab.client.confirmed)} confirmed writes")
