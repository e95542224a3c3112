"""The cluster that `init mariadb` writes loses no confirmed write on virtual machines.

Containers cannot show this. They keep unsynced writes in a crash, and their disk fences nobody.
"""

import time
from pathlib import Path

import pytest

from deploy.cli.lab import lab_command
from deploy.lab import LAB_STATE_DIR
from deploy.lab import node as lab_node
from deploy.lab.lab_record import require_lab
from deploy.lab.variants import qemu, vm_image
from deploy.release.edit import set_failback, set_preferred_node
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.lab.support import applications
from tests.lab.support.cluster import BootedLab, publish_release_change
from tests.lab.support.guests import find_skip_reason
from tests.lab.support.marks import with_no_lab
from tests.lab.support.vm_database import DatabaseClient, ensure_image_built
from tests.support.scsi_target import find_target_daemon

# Three emulated VMs starve each other on two cores, so node3 is a container that only votes.
OTHER_VM = {"node1": "node2", "node2": "node1"}
WITNESS_SETTING = 'witness_size = "Standard_B2ats_v2"\n'
# An emulated VM is slow. The longest cycle lets it renew its lease up to 11 s late.
CYCLE_SECONDS = 60
# `mariadb-admin` alone can take more than the 5 s that one check gets by default.
SILENCE_SETTING = f"silence_seconds = {2 * CYCLE_SECONDS}\n"
# The database and its check keep an emulated processor busy. These units must not wait for it.
ELECTION_UNITS = (
    "init.scope",
    "system.slice",
    "loader.service",
    "system-apache2.slice",
    "dbus.service",
)
STEP_TIMEOUT_SECONDS = 20 * CYCLE_SECONDS
FENCED_WRITE_TIMEOUT_SECONDS = 60
WRITES_PER_STEP = 100
DISABLE_FLUSH_SQL = (
    "SET GLOBAL innodb_flush_log_at_trx_commit = 2, GLOBAL innodb_flush_log_at_timeout = 600"
)


@pytest.fixture
def client(monkeypatch, tmp_path):
    """Enter a copy of the example, give lab VMs its packages, and return a client for it."""
    monkeypatch.chdir(applications.copy_example("mariadb", tmp_path))
    image = ensure_image_built()
    monkeypatch.setattr(vm_image, "get_cache_path", lambda _suite: image)
    return DatabaseClient(image)


def prioritize_election(cluster, name):
    """Give the agent, its Apache and systemd most of a VM's processor, also after a power cut."""
    for unit in ELECTION_UNITS:
        cluster.shell(name, "systemctl", "set-property", unit, "CPUWeight=1000")
    cluster.shell(name, "sync")


@pytest.fixture
def vms(no_lab, client):  # noqa: ARG001 - `no_lab` takes the lab down
    """Yield the example's cluster while the client writes to it."""
    config = Path("cluster.toml")
    text = config.read_text(encoding="utf-8")
    text = text.replace("[service]\n", f"[service]\n{SILENCE_SETTING}")
    config.write_text(WITNESS_SETTING + text, encoding="utf-8")
    arguments = applications.read_lab_arguments("mariadb")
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
        with client.keep_writing():
            cluster.set_patch_window()
            yield cluster
    finally:
        cluster.stop_sampling()


def fetch_node_views():
    """Return what `status` knows about each node, by name."""
    view = fetch_cluster_view(load_cluster_endpoints(LAB_STATE_DIR))
    return {node.node: node for node in view.nodes}


def has_ready_successor():
    """Return whether a passive VM could take over, and reports no failure."""
    nodes = fetch_node_views().values()
    if any(node.no_failover or node.failed_units for node in nodes):
        return False
    return any(node.can_take_over for node in nodes)


def wait_for_writes(cluster, client, names=tuple(OTHER_VM)):
    """Wait until the given nodes have confirmed more writes, and return the node that serves."""
    first = len(client.writes)
    cluster.wait_for(
        f"writes on {' or '.join(names)}",
        lambda: sum(write.node in names for write in client.writes[first:]) >= WRITES_PER_STEP,
        STEP_TIMEOUT_SECONDS,
    )
    return client.writes[-1].node


def crash(cluster, client):
    """Cut the active VM's power amid writes, and boot it again during the failover."""
    active = wait_for_writes(cluster, client)
    successor = OTHER_VM[active]
    cluster.power_off(active)
    cluster.wait_for(
        f"the election of {successor}",
        lambda: fetch_node_views()[successor].is_elected,
        STEP_TIMEOUT_SECONDS,
    )
    lab_node.power_on(require_lab().get_node(active))
    wait_for_writes(cluster, client, [successor])


def move(cluster, client):
    """Prefer the passive VM, and assert that the active one hands over to it at the first try."""
    active = wait_for_writes(cluster, client)
    handovers = cluster.count_handovers(active)
    until = int(time.time()) + STEP_TIMEOUT_SECONDS
    publish_release_change(lambda release: set_preferred_node(release, OTHER_VM[active], until))
    wait_for_writes(cluster, client, [OTHER_VM[active]])
    assert cluster.count_handovers(active) == handovers + 1, cluster.format_diagnostics()
    publish_release_change(lambda release: release._replace(preferred=None))


def pause(cluster, client):
    """Pause the active VM until the other one serves, and assert that it then commits nothing.

    Its clocks have stood still, so its lease seems valid, and only the disk can stop it.
    """
    active = wait_for_writes(cluster, client)
    guest = lab_node.get_container(require_lab().get_node(active))
    with client.connect(cluster.nodes[active]) as connection:
        client.send_write(connection)
        assert client.receive_confirmation(connection, STEP_TIMEOUT_SECONDS)
        with qemu.connect_monitor(guest) as execute:
            execute("stop")
            wait_for_writes(cluster, client, [OTHER_VM[active]])
            client.send_write(connection)
            execute("cont")
        assert not client.receive_confirmation(connection, FENCED_WRITE_TIMEOUT_SECONDS)
    with qemu.prepare_clock_step(guest, STEP_TIMEOUT_SECONDS) as set_clock:
        set_clock()


def crash_without_flush(cluster, client):
    """Let the active VM confirm writes that are only in its page cache, and cut its power."""
    active = wait_for_writes(cluster, client)
    cluster.shell(active, "mariadb", "--execute", DISABLE_FLUSH_SQL)
    crash(cluster, client)


def find_writes_lost_in(change, cluster, client):
    """Apply a change once both VMs are ready, and return the confirmed numbers that are gone."""
    cluster.wait_for("a ready passive VM", has_ready_successor, STEP_TIMEOUT_SECONDS)
    started_at = time.monotonic()
    change(cluster, client)
    active = wait_for_writes(cluster, client)
    lost = client.find_lost_numbers(cluster.nodes[active])
    print(
        f"{change.__name__} took {time.monotonic() - started_at:.0f} s."
        f" {active} lacks {len(lost)} of {len(client.writes)} confirmed writes."
    )
    return lost


@pytest.mark.long
@with_no_lab
@pytest.mark.skipif(
    not find_target_daemon() or bool(find_skip_reason()), reason=find_skip_reason() or "needs tgtd"
)
@pytest.mark.vm
def test_mariadb_on_vms_loses_confirmed_writes_only_without_flush_at_commit(vms, client):
    assert vms.shell("node1", "cat", "/etc/debian_version").startswith("13.")
    for change in (crash, crash, move):
        assert find_writes_lost_in(change, vms, client) == []
    vms.assert_never_two()  # The guarantee for the probe does not cover a long pause.
    # The crash returns the role to the VM that the disk has fenced.
    for change in (pause, crash):
        assert find_writes_lost_in(change, vms, client) == []
    assert find_writes_lost_in(crash_without_flush, vms, client), "this test cannot see a loss"
