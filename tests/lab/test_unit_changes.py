"""Versions that add, move and drop units, and a unit that is too slow to stop, on real nodes."""

import re
import tarfile

import pytest

from tests.lab.support.cluster import run_cli
from tests.lab.support.defaults import CLUSTER_PORT, INIT_SETTINGS
from tests.lab.support.host import wait_for
from tests.lab.support.marks import with_no_lab
from tests.lab.test_rollout import Rollout

UNIT = """[Unit]
PartOf=active.target
[Service]
ExecStart=/usr/bin/tail -f /dev/null
[Install]
WantedBy=active.target {also}
"""
SETUP = """#!/bin/sh
set -e
tar -C /etc/systemd/system -xf units.tar
systemctl daemon-reload
for unit in {enabled}; do
    systemctl is-enabled --quiet $unit || systemctl enable $unit
done
"""
CONFIG = f"""\
name = "shop"
image = "{INIT_SETTINGS["image"]}"
cluster_port = {CLUSTER_PORT}
setup = ["setup.sh", "units.tar"]
"""
QUICK = ("--nodes=3", "--period-seconds=6", "--look-seconds=2")
SLOW_TO_STOP = "[Service]\nExecStop=/bin/sleep 60\nTimeoutStopSec=infinity\n"


def write_version(folder, units, enabled):
    """Write an application that brings its units in an archive."""
    with tarfile.open(folder / "units.tar", "w") as archive:
        for name, text in units.items():
            (folder / name).write_text(text)
            archive.add(folder / name, name)
    (folder / "setup.sh").write_text(SETUP.format(enabled=enabled))
    (folder / "cluster.toml").write_text(CONFIG)


def wait_until_active(cluster, name):
    wait_for(f"{name} is active", lambda: cluster.fetch_status(name).get("role") == "active", 90)


@pytest.mark.long
@with_no_lab
def test_application_update_disables_removed_systemd_units(tmp_path):
    rollout = Rollout(tmp_path)
    cluster = rollout.cluster
    unit = UNIT.format(also="")

    def read_states(node, *units):
        return cluster.shell(
            node, "sh", "-c", f"systemctl is-active {' '.join(units)} || :"
        ).split()

    # Like the unit of a package, the worker is also enabled for multi-user.target.
    units = {"web.service": unit, "worker.service": UNIT.format(also="multi-user.target")}
    write_version(rollout.folder, units, "web worker")
    rollout.publish(*QUICK)

    units = {"web.service": unit, "mail-worker.service": unit}
    write_version(rollout.folder, units, "web mail-worker")
    rollout.publish()
    wait_until_active(cluster, "node1")
    assert read_states("node1", "web", "mail-worker", "worker") == ["active", "active", "inactive"]
    cluster.shell("node3", "sh", "-c", "systemctl daemon-reload; systemctl start worker web")
    assert read_states("node3", "worker", "web") == ["inactive", "inactive"]
    assert [cluster.fetch_status(name)["warning"] for name in cluster.nodes] == [""] * 3

    write_version(rollout.folder, units | {"exporter.service": unit}, "web mail-worker")
    rollout.publish(code=1)
    assert "exporter.service" in cluster.fetch_status("node1")["application_due"]


@pytest.mark.long
@with_no_lab
def test_unit_killed_for_stopping_too_slowly_is_shown_in_status_and_history(tmp_path):
    rollout = Rollout(tmp_path)
    cluster = rollout.cluster
    unit = UNIT.format(also="")
    units = {"web.service": unit, "store.service": unit + SLOW_TO_STOP}
    write_version(rollout.folder, units, "web store")
    rollout.publish(*QUICK, "--stop-seconds=3")
    wait_until_active(cluster, "node1")
    checked = cluster.shell("node2", "python3", "/etc/bootstrap/loader.py", "check")
    assert re.search(r"store\.service .* infinity", checked)
    for command in (("switchover", "--to", "node2"), ("status", "--verbose"), ("history",)):
        output = " ".join(run_cli(*command).split())
        assert re.search(r"node1[:,] store\.service ", output)
        assert "`stop_seconds` (3 s)" in output
    assert "killed on node1" in " ".join(run_cli("status").split())
