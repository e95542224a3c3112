"""Confined units leave a real shared disk free for the next node, in a move and after a crash.

Each such unit has its own copy of the disk's mounts. A container's disk is only a directory.
"""

import time

import pytest

from deploy.cli.lab import lab_command
from deploy.release.edit import set_failback, set_preferred_node
from tests.lab.support.cluster import BootedLab, publish_release_change
from tests.lab.support.defaults import SUITE, add_init_settings
from tests.lab.support.disk_lab import run_script, succeeds
from tests.lab.support.guests import find_skip_reason
from tests.lab.support.marks import with_no_lab
from tests.lab.test_vm_database import (
    CYCLE_SECONDS,
    OTHER_VM,
    STEP_TIMEOUT_SECONDS,
    WITNESS_SETTING,
    has_ready_successor,
    prioritize_election,
)
from tests.support.builds import write_tree
from tests.support.scsi_target import find_target_daemon

# A writable parent of the disk's mount point gives each unit one more copy of the mount.
PROJECT = {
    "cluster.toml": f"""\
{WITNESS_SETTING}disk_gib = 1
start_seconds = 300
[service]
units = ["ledger", "job.timer"]
directories = ["/var/lib/ledger"]
local_directories = ["/srv"]
""",
    "ledger.service": """\
[Service]
WorkingDirectory=/var/lib/ledger
ExecStart=/bin/sh -ec 'if touch /opt/unlisted; then exit 1; fi; \\
    echo %H >> starts; sync starts .; touch /run/confirmed; exec sleep infinity >> starts'
""",
    "job.timer": "[Timer]\nOnActiveSec=1\n",
    "job.service": "[Service]\nType=oneshot\nExecStart=touch /srv/active/job\n",
}
# The kernel lists a device in /sys/fs/ext4 for as long as any mount namespace has it mounted.
IS_DISK_MOUNTED = "test -e /sys/fs/ext4/$(basename $(realpath -e /dev/disk/azure/scsi1/lun*))"


@pytest.fixture
def vms(no_lab, tmp_path):  # noqa: ARG001 - `no_lab` takes the lab down
    write_tree(tmp_path, PROJECT)
    add_init_settings(tmp_path / "cluster.toml")
    arguments = ["up", f"--config={tmp_path / 'cluster.toml'}", f"--suite={SUITE}"]
    arguments += [f"--vm={name}" for name in OTHER_VM]
    arguments += [f"--period-seconds={CYCLE_SECONDS}", f"--look-seconds={CYCLE_SECONDS}"]
    exit_code = lab_command.main(arguments, standalone_mode=False)
    cluster = BootedLab(3, CYCLE_SECONDS, CYCLE_SECONDS, machines=tuple(OTHER_VM), poll_seconds=2)
    cluster.start_sampling()
    try:
        assert not exit_code, cluster.format_diagnostics()
        for name in OTHER_VM:
            prioritize_election(cluster, name)
        publish_release_change(lambda release: set_failback(release, "never"))
        yield cluster
    finally:
        cluster.stop_sampling()
    cluster.assert_never_two()


def wait_for_starts(cluster, name):
    """Wait until a node has confirmed its start, and return all starts that the disk records."""

    def has_confirmed():
        is_active = cluster.get_active_nodes() == {name}
        return is_active and succeeds(cluster, name, "rm /run/confirmed")

    cluster.wait_for(f"the service on {name}", has_confirmed, STEP_TIMEOUT_SECONDS)
    assert succeeds(cluster, name, IS_DISK_MOUNTED)
    return run_script(cluster, name, "cat /var/lib/ledger/starts").split()


@pytest.mark.long
@with_no_lab
@pytest.mark.skipif(
    not find_target_daemon() or bool(find_skip_reason()), reason=find_skip_reason() or "needs tgtd"
)
@pytest.mark.vm
def test_confined_units_release_the_disk_in_a_move_and_keep_their_writes_in_a_crash(vms):
    vms.wait_for("a ready passive VM", has_ready_successor, STEP_TIMEOUT_SECONDS)
    vms.wait_for("an active VM", vms.get_active_nodes, STEP_TIMEOUT_SECONDS)
    (first,) = vms.get_active_nodes()
    second = OTHER_VM[first]
    starts = wait_for_starts(vms, first)

    until = int(time.time()) + STEP_TIMEOUT_SECONDS
    publish_release_change(lambda release: set_preferred_node(release, second, until))
    assert wait_for_starts(vms, second) == [*starts, second]
    run_script(vms, first, f"! {IS_DISK_MOUNTED}")

    vms.wait_for("a ready passive VM", has_ready_successor, STEP_TIMEOUT_SECONDS)
    vms.power_off(second)
    assert wait_for_starts(vms, first) == [*starts, second, first]
