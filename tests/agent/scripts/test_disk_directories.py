"""Test how directories get onto the shared disk, follow the role, and get off the disk again."""

import os
import subprocess
from pathlib import Path

import pytest

from agent.directories.conf import DirectoriesConf
from agent.directories.conf_writer import render_directories_conf
from agent.directories.layout import decode_directory_name, encode_directory_name
from agent.util.refusal import parse_refusal
from tests.agent.support.disk_nodes import DATA, STORE, boot_disk_nodes, move_role
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

WITH_LOCAL = ("python3", "/etc/bootstrap/disk.py", "with-local")
FORGET_SCRIPT = "rm -rf /var/lib/lab-disk/* /etc/systemd/system/active-disk.service.d"


@pytest.fixture
def nodes(tmp_path):
    with boot_disk_nodes(tmp_path) as pair:
        yield pair


@pytest.fixture
def running(nodes):
    """Return two nodes, of which the first is active and has the service's data on its own disk."""
    for node in nodes:
        node.shell("touch /etc/bootstrap/service-has-run")
    nodes[0].disk("take")
    nodes[0].write("orders")
    return nodes


@pytest.fixture
def sharing(running):
    """Return two nodes that share the directory, of which the first is active."""
    running[0].disk(f"copy {DATA}")
    running[0].write("more orders")
    running[1].disk("refresh")
    return running


@pytest.mark.parametrize("record", ['{"unfinished": true}', '{"unfinis'])
def test_half_of_a_backup_is_mounted_only_while_the_service_is_held(sharing, record):
    node1, node2 = sharing
    path = "/var/lib/lab-disk/cluster-backups/restore.json"
    node1.shell(f"mkdir {Path(path).parent}; echo '{record}' > {path}")
    node1.disk("leave")
    assert node2.refuse("take").code == "restore_unfinished"
    assert node2.is_covered()
    node2.shell("mkdir -p /etc/tmpfiles.d; touch /etc/tmpfiles.d/stop-of-cluster.conf")
    node2.disk("take")
    assert node2.read() == "more orders"


def test_new_shared_directory_keeps_data_and_owner_after_failover(nodes):
    node1, node2 = nodes
    for node in nodes:
        node.disk(f"bind {DATA}")
    node1.disk("take")
    assert node1.read() == "package of node1"
    node1.write("orders")
    assert node2.read() == "package of node2"
    move_role(node1, node2)
    assert node2.read() == "orders"
    assert node2.shell(f"stat -c %u:%g:%a {DATA}") == "544:545:2750"
    assert node1.is_covered()
    assert node1.read_local() == "package of node1"
    assert node1.shell("ls -A /srv/active") == ""


@pytest.mark.time_limit(300)  # It starts disk.py several times for each step of the copy.
def test_initial_copy_of_directory_to_shared_disk_is_atomic(nodes):
    node1, node2 = nodes
    for node in nodes:
        node.disk(f"bind {DATA}")
        node.shell(f"cp {DATA}/table {DATA}/index")
    sources = set()
    step = 0
    while node1.was_killed(step, "take"):
        move_role(node1, node2)
        assert node2.shell(f"cat {DATA}/index") == node2.read()
        sources.add(node2.read())
        node2.disk("leave")
        for node in nodes:
            node.shell(FORGET_SCRIPT)
            node.disk(f"bind {DATA}")
            node.reboot()
        step += 1
    assert sources == {"package of node1", "package of node2"}


@pytest.mark.parametrize("ending", ["exit 1", "kill -9 $PPID"], ids=["disk full", "crash"])
def test_half_copied_directory_is_discarded(nodes, ending):
    node1, node2 = nodes
    for node in nodes:
        node.disk(f"bind {DATA}")
    node1.fake_program("cp", f'mkdir "$4"; touch "$4/half"; {ending}')
    assert node1.call("python3", "/etc/bootstrap/disk.py", "take").returncode
    move_role(node1, node2)
    assert node2.shell(f"ls {DATA}") == "table"


@pytest.mark.parametrize(
    "evidence",
    [
        "touch /etc/bootstrap/service-has-run",
        "touch /etc/bootstrap/joined",
        "rm /etc/bootstrap/setup.sha256",
        "mkdir /var/lib/lab-disk/shop",
    ],
)
def test_possibly_stale_local_data_is_not_copied_to_shared_disk(nodes, evidence):
    node = nodes[0]
    node.disk(f"bind {DATA}")
    assert node.disk("check") == ""
    node.shell(evidence)
    assert f"disk.py add {DATA}" in node.disk("check")
    assert f"disk.py add {DATA}" in node.disk("take", code=2)
    assert node.shell("find /srv/active -name table") == ""


def test_directory_copied_to_shared_disk_is_mounted_after_failover(running):
    node1, node2 = running
    node2.disk(f"bind {DATA}")
    node1.disk("leave")
    node2.disk("take", code=2)
    move_role(node2, node1)
    assert node1.refuse(f"bind {DATA}").code == "local_copy_has_data"
    node1.disk(f"copy {DATA}")
    node1.write("more orders")
    move_role(node1, node2)
    assert node2.read() == "more orders"
    node1.shell("rm -r /etc/systemd/system/active-disk.service.d")
    move_role(node2, node1)
    assert node1.read() == "more orders"


def assert_only_current_data_is_served(nodes, expected):
    """Crash the first node, and check that each node has the data after a promotion, or refuses."""
    node1, node2 = nodes
    node1.reboot()
    if not node1.is_covered():  # Any program may write there, so this must be the current copy.
        node1.write(expected := f"{expected} and more")
    has_promised = not any(failure == "certain" for _, failure in node2.refresh())
    has_taken = node2.call("python3", "/etc/bootstrap/disk.py", "take").returncode == 0
    assert has_taken == has_promised
    if has_taken:
        assert node2.read() == expected
    move_role(node2, node1)
    assert node1.read() == expected
    return has_taken


def start_again(nodes):
    """Return to the state of the fixture `running`."""
    for node in nodes:
        node.shell(f"{FORGET_SCRIPT} /etc/bootstrap/paused-*")
        node.reboot()
    nodes[0].disk("take")
    nodes[0].write("orders")


@pytest.mark.long
@pytest.mark.parametrize("command", ["copy", "copy-back"])
def test_crash_at_any_step_of_a_move_never_serves_stale_data(running, command):
    node1, node2 = running
    outcomes = set()
    for step in range(100):
        start_again(running)
        node2.disk(f"bind {DATA}")
        if command == "copy-back":
            node1.disk(f"copy {DATA}")
        node1.write(f"step {step}")
        if not node1.was_killed(step, command, DATA):
            break
        outcomes.add(assert_only_current_data_is_served(running, f"step {step}"))
    assert outcomes == {True, False}


@pytest.mark.parametrize("command", ["copy", "copy-back"])
@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.long)])
def test_killed_move_is_finished_by_repeating_the_command(running, command, stride):
    node1, _ = running
    for step in range(0, 100, stride):
        start_again(running)
        if command == "copy-back":
            node1.disk(f"copy {DATA}")
        node1.write(expected := f"step {step}")
        if not node1.was_killed(step, command, DATA):
            break
        if not node1.is_covered():
            assert node1.read() == expected
            node1.write(expected := "written in between")
        retry = node1.call("python3", "/etc/bootstrap/disk.py", command, DATA)
        if retry.returncode:
            was_finished = "already_shared" if command == "copy" else "not_shared"
            assert parse_refusal(retry.stdout).code == was_finished, retry.stdout
        assert node1.read() == expected
        assert node1.shell(f"ls {STORE}") == ("var-lib-shop" if command == "copy" else "")
        assert node1.disk("check") == ""
    assert step > 10


def test_no_other_node_takes_over_while_a_copy_is_unfinished(running):
    node1, node2 = running
    node1.fake_program("cp", "kill -9 $PPID")
    assert node1.call("python3", "/etc/bootstrap/disk.py", "copy", DATA).returncode == -9
    assert node1.read() == "orders"
    assert node1.refresh() == [("disk_copy_unfinished", "none")]
    node1.shell(f"rm {node1.directory}/bin/cp")
    assert not assert_only_current_data_is_served(running, "orders")
    move_role(node1, node2)
    assert node2.read() == "orders and more"


def test_data_on_disk_is_never_overwritten(running):
    node1, _ = running
    node1.disk(f"copy {DATA}")
    node1.write("more orders")
    node1.shell("mkdir /srv/active/other; touch /srv/active/other/table")
    for arguments in (f"copy {DATA}", f"adopt {DATA} /srv/active/other", f"allow-fill {DATA}"):
        assert node1.refuse(arguments).code == "already_shared"
    assert node1.refuse(f"unbind {DATA}").code == "already_shared"
    assert node1.read() == "more orders"


def test_unsafe_copy_to_shared_disk_is_refused(running):
    node1, node2 = running
    assert node2.refuse(f"copy {DATA}").code == "node_is_passive"
    with node1.start_user(DATA) as user:
        refusal = node1.refuse(f"copy {DATA}")
    assert refusal.code == "directory_in_use"
    assert_names(refusal, user.pid)
    node1.fake_program("cp", f'/bin/cp "$@"; sleep 0.05; echo late >> {DATA}/table')
    assert node1.refuse(f"copy {DATA}").code == "changed_during_copy"
    node1.shell(f"mkdir {DATA}/logs; mount -t tmpfs none {DATA}/logs")
    refusal = node1.refuse(f"copy {DATA}")
    assert refusal.code == "contains_mount_point"
    assert_names(refusal, f"{DATA}/logs")
    assert node1.shell(f"ls -A {STORE}") == ""
    assert node1.read() == "orders\nlate\nlate"


def test_copy_includes_a_write_that_was_made_while_it_ran(running):
    node1, node2 = running
    write_once = f"if mkdir /run/once; then sleep 0.05; echo late > {DATA}/table; fi"
    node1.fake_program("cp", f'/bin/cp "$@"; {write_once}')
    node1.disk(f"copy {DATA}")
    move_role(node1, node2)
    assert node2.read() == "late"


def test_adopt_command_reuses_existing_directory_on_shared_disk(running):
    node1, node2 = running
    node1.shell("mkdir /srv/active/shop")
    assert_names(node1.disk(f"adopt {DATA} /srv/active/shop", code=2), f"copy {DATA}`")
    for source in ("/srv/active", "/etc", "/srv/active/missing", "/srv/active/../../etc"):
        assert_names(node1.disk(f"adopt {DATA} {source}", code=2), STORE)
    node1.shell("echo invoices > /srv/active/shop/table")
    node1.disk(f"adopt {DATA} /srv/active/shop")
    move_role(node1, node2)
    assert node2.read() == "invoices"
    node2.write("more invoices")
    assert node2.shell("cat /srv/active/shop/table") == "more invoices"
    node2.shell("mv /srv/active/shop /srv/active/moved")
    node2.disk("leave")
    assert_names(node1.disk("take", code=2), f"{STORE}/var-lib-shop")


def test_allow_fill_command_lets_peer_supply_initial_data_for_shared_disk(running):
    node1, node2 = running
    assert_names(node1.disk(f"allow-fill {DATA}", code=2), f"copy {DATA}`")
    node1.shell(f"rm -r {DATA}")
    node1.disk(f"allow-fill {DATA}")
    node2.disk(f"bind {DATA}")
    move_role(node1, node2)
    assert node2.shell(f"ls -A {STORE}").split() == [".shared-var-lib-shop", "var-lib-shop"]
    move_role(node2, node1)
    assert node1.read() == "package of node2"


def test_one_named_command_adds_existing_and_new_directories_to_running_cluster(running):
    node1, node2 = running
    node1.shell(f"echo invoices > {DATA}/table")
    node2.shell("mkdir /var/lib/queue && echo initial > /var/lib/queue/state")
    node2.disk(f"bind {DATA}")
    node2.disk("bind /var/lib/queue")
    command = f"add /var/lib/queue {DATA}"
    assert f"disk.py {command}`" in node2.disk("check")
    node1.disk(command)
    node1.disk(command)  # The operator may repeat it.
    move_role(node1, node2)
    assert node2.read() == "invoices"
    move_role(node2, node1)
    assert node1.shell("cat /var/lib/queue/state") == "initial"


def test_shared_disk_is_not_seeded_from_peer_if_active_node_has_newer_data(running):
    """The operator has published the package, but has forgotten its `bind` line."""
    node1, node2 = running
    node1.shell(f"rm -r {DATA}")
    node1.disk(f"allow-fill {DATA}")
    node1.disk("refresh")
    assert node1.shell(f"ls -A {STORE}") == ".fill-var-lib-shop"
    node1.shell(f"mkdir {DATA} && echo invoices > {DATA}/table")
    node1.disk("refresh")
    node2.disk(f"bind {DATA}")
    node1.disk("leave")
    assert_names(node2.disk("take", code=2), f"add {DATA}`", "`adopt`")


def test_unbind_command_removes_directory_from_shared_disk_config(running):
    node1, node2 = running
    node2.disk(f"bind {DATA}")
    node2.disk(f"unbind {DATA}")
    move_role(node1, node2)
    assert node2.shell("find /etc/bootstrap /etc/systemd -name '*directories*'") == ""


def test_unbind_of_mistyped_path_names_the_bound_directories(running):
    _, node2 = running
    node2.disk(f"bind {DATA}")
    assert DATA in node2.disk("unbind /var/lib/shpo", code=2)
    assert DATA in node2.disk("unbind /var/lib")
    assert node2.read_findings() == [("disk_directory_missing", "certain")]


def test_copy_back_keeps_the_data_on_the_active_node_only(sharing):
    node1, node2 = sharing
    with node1.start_user(DATA) as user:
        refusal = node1.refuse(f"copy-back {DATA}")
    assert refusal.code == "directory_in_use"
    assert_names(refusal, user.pid)
    assert node2.refuse(f"copy-back {DATA}").code == "node_is_passive"
    node1.disk(f"copy-back {DATA}")
    assert node1.refuse(f"copy-back {DATA}").code == "not_shared"
    assert node1.shell(f"stat -c %u:%g:%a {DATA}") == "544:545:2750"
    assert node1.shell(f"cat {DATA}.stale-*/table /srv/active/*.old-*/shop/table").split("\n") == [
        "orders",
        "more orders",
    ]
    assert node1.shell("find /etc/bootstrap /etc/apt -name dpkg -o -name '*-directories*'") == ""
    assert not assert_only_current_data_is_served(sharing, "more orders")
    assert node2.read_findings() == [("disk_directory_gone", "certain")]
    assert node2.is_covered()
    node2.disk(f"unbind {DATA}")
    assert node2.read_findings() == []
    assert node2.read() == "package of node2"


def test_old_copy_that_is_moved_back_after_copy_back_is_never_served(sharing):
    node1, node2 = sharing
    node1.disk(f"copy-back {DATA}")
    node1.write("later orders")
    assert f'disk.py copy {DATA}"' in node2.disk("check")
    node1.shell(f"mv /srv/active/*.old-*/shop {STORE}/var-lib-shop")
    assert node1.refresh() == [("disk_unknown_name", "none")]
    assert node2.refresh() == [("disk_directory_gone", "certain")]
    assert not assert_only_current_data_is_served(sharing, "later orders")
    node1.shell(f"rm -r {STORE}/var-lib-shop")
    node1.disk(f"copy {DATA}")
    assert assert_only_current_data_is_served(sharing, node1.read())


def test_copy_back_is_discarded_if_the_directory_changes_meanwhile(sharing):
    node1, _ = sharing
    node1.fake_program("cp", f'/bin/cp "$@"; sleep 0.05; echo late > {STORE}/var-lib-shop/table')
    assert node1.refuse(f"copy-back {DATA}").code == "changed_during_copy"
    assert assert_only_current_data_is_served(sharing, "late")


def test_shared_copy_that_was_moved_by_hand_never_exposes_the_stale_copy(sharing):
    node1, _ = sharing
    node1.shell(f"mv {STORE}/var-lib-shop /srv/active/old")
    assert node1.refuse(f"unbind {DATA}").code == "already_shared"
    node1.shell(f"umount {DATA}")
    assert node1.refuse(f"unbind {DATA}").code == "local_copy_is_stale"
    assert node1.refuse(f"copy {DATA}").code == "disk_directory_gone"
    assert node1.is_covered()


@pytest.mark.parametrize("parent", [DATA, "/srv/active"])
def test_mounts_below_the_shared_disk_do_not_keep_it_on_the_old_node(sharing, parent):
    node1, node2 = sharing
    node1.shell(f"cd {parent}; for d in a a/b; do mkdir $d; mount -t tmpfs foreign $d; done")
    with node1.start_user(f"{parent}/a/b"):
        move_role(node1, node2)
    node1.shell("! grep -e foreign -e /srv/active -e cluster-directories /proc/self/mountinfo")
    assert node1.refresh() == []
    assert node2.read() == "more orders"


def test_shared_directory_that_somebody_has_unmounted_is_mounted_again(sharing):
    node1, node2 = sharing
    node1.shell(f"umount {DATA}")
    assert node1.refresh() == []
    assert node1.read() == "more orders"
    assert node2.refresh() == []
    assert node2.is_covered()


def test_exposed_local_copy_is_replaced_by_the_shared_one_and_keeps_its_writes(sharing):
    node1, node2 = sharing
    node1.shell(f"umount {DATA}; umount {DATA}")
    node1.write("newer")
    for _ in range(2):
        assert node1.refresh() == [("disk_local_copy_exposed", "none")]
        assert node1.read() == "more orders"
    node1.write("latest")
    move_role(node1, node2)
    assert (node1.read_local(), node2.read()) == ("newer", "latest")
    assert node1.is_covered()
    node1.shell(node1.disk("check").split("`")[-2])
    assert node1.refresh() == []


def test_service_is_restarted_if_it_may_have_read_the_local_copy(sharing):
    node1, _ = sharing
    node1.shell("ln -s ../shop.service /etc/systemd/system/active.target.wants/")
    node1.fake_program(
        "systemctl",
        f"""case $1 in
        show) for unit; do case $unit in *.service)
            printf 'Id=%s\\nActiveState=active\\n\\n' $unit; esac; done ;;
        stop | start) echo $1 $3 $(cat {DATA}/table 2> /dev/null) >> /run/restarts ;;
        esac""",
    )
    node1.shell(f"umount {DATA}; : > /run/restarts")
    node1.refresh()
    assert node1.shell("cat /run/restarts") == ""
    node1.shell(f"umount {DATA}; umount {DATA}")
    node1.refresh()
    assert node1.shell("cat /run/restarts") == "stop shop.service\nstart shop.service more orders"


def test_operator_cannot_mount_or_unmount_the_disk_behind_the_cluster(sharing):
    node1, node2 = sharing
    by_hand = "env -u CLUSTER_TERM -u SERVICE_RESULT python3 /etc/bootstrap/disk.py"
    node1.shell("touch /run/bootstrap/starts")
    node1.write("served")
    node1.shell(f"{by_hand} leave", code=2)
    node1.shell(f"{by_hand} take", code=2)
    assert "switchover --to NODE" in node2.shell(f"{by_hand} take", code=2)
    node2.shell(f"{by_hand} leave")
    assert node1.read() == "served"
    assert node2.is_covered()


def test_busy_directory_is_flushed_reported_and_closed_to_new_writers(sharing):
    node1, _ = sharing
    node1.fake_program("sync", 'echo "$@" >> /run/synced')
    with node1.start_user(DATA) as user:
        assert_names(node1.disk("leave", code=1), f"sh (process {user.pid})")
        assert node1.shell("cat /run/synced") == "--file-system /srv/active"
        assert node1.is_covered()
        assert node1.refresh() == [("disk_still_mounted", "certain")]
        assert node1.refuse(f"copy-back {DATA}").code == "node_is_passive"
        node1.disk("take", code=1)
    node1.disk("take")
    assert node1.read() == "more orders"
    node1.disk("leave")
    assert node1.shell("grep shop /proc/self/mountinfo | grep -o cluster-.*r") == "cluster-cover r"


@pytest.mark.wording
@pytest.mark.parametrize(
    "holder",
    [
        "unshare --mount --propagation private",
        "unshare --mount --propagation slave sh -c 'mount -o bind,ro $0 $0; exec \"$@\"' $DIR",
    ],
    ids=["container", "ReadOnlyPaths="],
)
def test_leave_flushes_ext4_that_another_mount_namespace_holds(nodes, holder):
    """A copy of the loop device's image is what the next node would find."""
    node = nodes[0]
    node.shell("""
        umount /var/lib/lab-disk
        truncate -s 32M /run/image
        mkfs.ext4 -q /run/image
        mkdir /srv/active
        mount -o loop /run/image /srv/active
        mkdir /srv/active/data
    """)
    script = f"DIR=/srv/active/data; exec {holder} sh -c 'echo; read -r _'"
    # Keep the loop device open. Otherwise another test could get it, and mount its own ext4.
    with node.start("exec 3< $(findmnt --noheadings --output SOURCE /srv/active); echo; read -r _"):
        with node.start(script) as process:
            node.shell("echo unsynced > /srv/active/data/upload")
            output = node.disk("leave", code=1)
            assert f"container or sandbox of sh (process {process.pid})" in output
            node.shell("cp /run/image /run/next; fsck.ext4 -p /run/next")
            assert node.shell("debugfs -R 'cat data/upload' /run/next 2> /dev/null") == "unsynced"
        node.disk("leave")


def test_local_copy_is_out_of_use_once_the_shared_copy_is_complete_and_not_before(nodes):
    node1, node2 = nodes
    for node in nodes:
        node.disk(f"bind {DATA}")
        assert node.refresh() == []
        node.reboot()
        assert not node.is_covered()
    node1.disk("take")
    node2.shell("rm /etc/bootstrap/setup.done")
    node2.disk("refresh")
    assert not node2.is_covered()  # Its package is still being installed.
    node2.shell("touch /etc/bootstrap/setup.done")
    assert node2.refresh() == []
    assert node2.is_covered()
    assert "denied" in node2.shell(f"setpriv --reuid=544 ls {DATA}", code=2)
    for node in nodes:
        node.reboot()
        assert node.is_covered()


def test_only_the_given_command_sees_the_local_copy(sharing):
    _, node2 = sharing
    script = f"echo new > {DATA}/table; mount -t tmpfs share /srv; echo; read -r _"
    with node2.start(script, *WITH_LOCAL) as process:
        assert node2.is_covered()
        assert node2.refresh() == []
        assert node2.shell("findmnt -no SOURCE /srv | tail -n 1") == "share"
        process.kill()
    assert node2.is_covered()
    assert node2.read_local() == "new"
    assert node2.disk(f"with-local {' '.join(WITH_LOCAL)} sh -c 'cat {DATA}/*; exit 7'", 7) == "new"


def test_command_without_the_right_to_mount_sees_no_local_files(sharing):
    _, node2 = sharing
    command = f"setpriv --bounding-set=-sys_admin {' '.join(WITH_LOCAL)} cat {DATA}/table"
    assert "No such file" in node2.shell(command, code=1)
    assert_names(node2.disk("with-local typo", code=2), "typo")


def test_upgrade_can_go_on_while_the_role_moves(sharing):
    node1, node2 = sharing
    wait = f"timeout 20 sh -c 'until [ -e {DATA}/table ]; do sleep 0.05; done'"
    script = f"echo; while read -r _; do {wait}; cat {DATA}/table; touch {DATA}/table; done"

    def ask(process):
        print(file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    with node1.start(script, *WITH_LOCAL) as first, node2.start(script, *WITH_LOCAL) as second:
        assert [ask(first), ask(second)] == ["more orders", "package of node2"]
        move_role(node1, node2)
        assert [ask(first), ask(second)] == ["orders", "package of node2"]
        assert node1.is_covered()
    assert node2.read() == "more orders"


def test_uncover_leaves_nothing_behind_and_keeps_the_shared_copy(sharing):
    node1, node2 = sharing
    for node in sharing:
        node.disk("uncover")
        assert "bootstrap" not in node.shell("apt-config dump Dir::Bin::dpkg")
        assert node.shell("find /etc/bootstrap /usr/local/sbin -name 'dpkg*'") == ""
    assert node1.read() == "more orders"
    assert node2.read() == "package of node2"


@pytest.mark.parametrize(
    "script",
    [
        f"exec 3>> {DATA}/table; echo; read -r _",
        f"exec unshare --mount sh -c 'mount --bind {DATA} /srv; umount -l /var; echo; read -r _'",
    ],
    ids=["open file", "container's volume"],
)
def test_process_that_still_holds_the_local_copy_is_reported(running, script):
    node1, node2 = running
    with node2.start(script) as holder:
        node1.disk(f"copy {DATA}")
        assert node2.refresh() == [("disk_local_copy_in_use", "none")]
        move_role(node1, node2)
        assert_names(node2.disk("check"), DATA, f"sh (process {holder.pid})")
    with node2.start_user(DATA):
        assert node2.refresh() == []


@pytest.mark.parametrize("name", ["var-lib-shop.bak", "var-lib-shop-old", "backup", "a b"])
def test_safety_copy_among_shared_copies_is_only_reported(sharing, name):
    node1, node2 = sharing
    node1.shell(f"cp -a {STORE}/var-lib-shop '{STORE}/{name}'")
    node2.shell(f"mkdir {DATA}.bak")
    assert node1.refresh() == [("disk_unknown_name", "none")]
    assert node2.refresh() == []
    move_role(node1, node2)
    node2.shell(f"rm -r '{STORE}/{name}'")
    move_role(node2, node1)
    move_role(node1, node2)
    assert node2.refresh() == []


def test_safety_copy_does_not_hide_local_directory_of_that_name(sharing):
    node1, node2 = sharing
    node2.shell("mkdir /srv/backup; touch /srv/backup/dump")
    node1.shell(f"cp -a {STORE}/var-lib-shop {STORE}/srv-backup")
    node2.refresh()
    move_role(node1, node2)
    assert node2.shell("ls /srv/backup") == "dump"


def test_shared_copy_that_was_added_during_a_downgrade_counts(sharing):
    node1, node2 = sharing
    node2.shell("mkdir /srv/files")
    node2.disk("bind /srv/files")
    node1.shell(f"cp -a {STORE}/var-lib-shop {STORE}/srv-files")
    move_role(node1, node2)
    assert node2.shell("ls /srv/files") == "table"


@pytest.mark.parametrize("directory", ["/home", "/etc/ssh", "/srv/anna"])
def test_directory_that_logins_need_is_refused(running, directory):
    node1, node2 = running
    for node in running:
        node.shell("""
            mount -t tmpfs none /home
            mkdir -p /etc/ssh /srv/anna
            echo anna:x:4000:4000::/srv/anna:/bin/sh >> /etc/passwd
            echo admin:x:4000:anna >> /etc/group
        """)
    assert_names(node1.disk(f"add {directory}", code=2), directory)
    assert_names(node2.disk(f"bind {directory}", code=2), directory)


def test_cluster_that_already_shares_home_keeps_working(sharing):
    node1, node2 = sharing
    for node in sharing:
        node.shell("mount -t tmpfs none /home")
    node1.shell(f"mkdir {STORE}/home; touch {STORE}/home/mail {STORE}/.shared-home")
    node2.disk("bind /home")  # A replaced node has no directories.conf yet.
    move_role(node1, node2)
    assert node2.shell("ls /home") == "mail"
    node2.disk("copy-back /home")
    assert node2.shell("ls /home") == "mail"


def test_copy_of_an_older_agent_is_mounted_but_a_backup_that_it_configured_is_not(running):
    node1, node2 = running
    node1.shell(f"mkdir {STORE}; cp -a {DATA} {STORE}/var-lib-shop")
    node2.shell(f"""
        mkdir /etc/systemd/system/active-disk.service.d
        echo X-Directory={DATA}.bak > /etc/systemd/system/active-disk.service.d/directories.conf
    """)
    move_role(node1, node2)
    assert node2.read() == "orders"
    node2.disk("leave")
    node1.shell(f"rm -r {DATA}")
    node1.disk("take")
    assert node1.read() == "orders"


@pytest.mark.parametrize(
    ("damage", "code"),
    [
        (f"cd {STORE}; mv var-lib-shop ..", "disk_directory_gone"),
        (f"cd {STORE}; mv var-lib-shop ..; ln -s ../typo var-lib-shop", "disk_entry_broken"),
        (f"cd {STORE}; mkdir var-lib-shop-a; touch .shared-var-lib-shop-a", "disk_path_invalid"),
    ],
)
def test_passive_node_knows_that_its_promotion_would_fail(sharing, damage, code):
    node1, node2 = sharing
    assert node2.read_findings() == []
    node1.shell(damage)
    assert (code, "certain") in node2.refresh()
    node1.disk("leave")
    assert str(node2.refuse("take")) in node2.shell("cat /run/*/disk_warnings")


def test_bind_without_a_copy_is_a_finding_at_once(running):
    _, node2 = running
    node2.disk(f"bind {DATA}")
    assert node2.read_findings() == [("disk_directory_missing", "certain")]
    node2.disk(f"unbind {DATA}")
    assert "reset-failed -- active-disk.service" in node2.shell("cat /run/systemctl-calls")


def test_service_that_a_killed_command_has_stopped_starts_after_the_promotion(sharing):
    node1, _ = sharing
    node1.shell("echo shop.service > /etc/bootstrap/paused-for-var-lib-shop")
    node1.shell("mkdir /run/bootstrap/held; touch /run/bootstrap/held/shop.service")
    node1.disk("refresh")
    assert "shop.service" not in node1.shell("cat /run/systemctl-calls")
    node1.shell("rm /run/bootstrap/held/shop.service")
    for _ in range(2):
        node1.disk("refresh")
    assert node1.shell("grep shop.service /run/systemctl-calls") == "start -- shop.service"


def test_shared_directory_stays_mounted_if_service_cannot_be_killed(running):
    node1, _ = running
    node1.disk(f"copy {DATA}")
    cgroup = "/sys/fs/cgroup/active.slice"
    node1.shell(f"mkdir {cgroup}; echo populated 1 > {cgroup}/cgroup.events")
    node1.disk("leave", code=1)
    assert node1.shell(f"cat {DATA}/table {cgroup}/cgroup.kill").split() == ["orders", "1"]


def test_unmounting_shared_directory_keeps_underlying_local_mount(running):
    node1, _ = running
    node1.shell(f"mount -t tmpfs none {DATA}")
    node1.write("partition")
    node1.disk(f"copy {DATA}")
    node1.write("shared")
    for _ in range(2):
        node1.disk("leave")
    assert node1.read_local() == "partition"
    node1.disk("take")
    node1.disk(f"copy-back {DATA}")
    assert node1.shell(f"mountpoint -q {DATA}; cat {DATA}/table") == "shared"


def test_shared_directory_is_still_mounted_after_agent_downgrade(running):
    node1, node2 = running
    node1.disk(f"copy {DATA}")
    node1.disk("leave")
    node2.disk("refresh")
    node2.disk("uncover")
    node2.shell(
        "rm /etc/bootstrap/disk.py; mkdir /srv/active; mount -B /var/lib/lab-disk /srv/active"
    )
    commands = "sed -n s/^{}=//p /etc/systemd/system/active-disk.service.d/*.conf | sh -e"
    node2.shell(commands.format("ExecStartPre"))
    assert node2.read() == "orders"
    node2.shell(commands.format("ExecStopPost"))
    assert node2.read() == "package of node2"


def test_passive_node_warns_if_its_uids_or_gids_differ_from_active_node(running):
    node1, node2 = running
    node1.shell("echo shop:x:544:545::/: >> /etc/passwd; echo drop:x:546: >> /etc/group")
    node2.shell("echo shop:x:543:545::/: >> /etc/passwd; echo drop:x:547: >> /etc/group")
    node1.shell(f"install -d -g 546 {DATA}/a/queue")
    node1.disk(f"copy {DATA}")
    record = "names = {}; resolve_owner_names(record_file_owners(names), names)"
    record += "; record_file_owners(names)"
    node1.shell(f"cd /etc/bootstrap; python3 -B -c 'from disk import *; {record}'")
    assert node1.disk("check") == ""
    assert node2.refresh() == [("disk_owner_differs", "likely")] * 2
    warnings = node2.shell("cat /run/bootstrap/disk_warnings")
    assert_names(warnings, "shop (ID 544)", 543)
    assert_names(warnings, "drop (ID 546)", 547)


def test_disk_monitor_notices_failure_while_owner_scan_hangs(running):
    """Opening a FIFO blocks, like a read from a disk that hangs."""
    node1, _ = running
    node1.shell("mkfifo /srv/active/.owners")
    node1.fake_program("touch", "exit 9")
    output = node1.shell("timeout 20 python3 /etc/bootstrap/disk.py watch", code=1)
    assert "`touch /srv/active`" in output


def test_owner_scan_records_names_and_ends_when_disk_monitor_is_killed(running):
    """A scan that outlived the monitor could keep the disk from being unmounted."""
    node1, _ = running
    node1.shell("echo shop:x:544:545::/: >> /etc/passwd")
    node1.disk(f"copy {DATA}")
    # The call returns only when every process has closed the output pipe.
    owners = node1.shell("""
        python3 /etc/bootstrap/disk.py watch &
        timeout 30 sh -c 'until [ -s /srv/active/.owners ]; do sleep 0.1; done' || :
        kill -KILL $!
        cat /srv/active/.owners
    """)
    assert owners == "544 shop"


def test_bind_command_refuses_invalid_reserved_or_overlapping_paths(nodes):
    node = nodes[0]
    node.shell(f"ln -s shop /var/lib/link; mkdir {DATA}/logs")
    node.disk(f"bind {DATA}/")
    refusals = {
        "var/lib/shop": ("path_not_allowed", "absolute"),
        "/": ("path_not_allowed", "absolute"),
        "'/var/my shop'": ("path_not_allowed", "absolute"),
        "/var/lib/../../etc": ("path_not_allowed", "absolute"),
        "/etc": ("path_not_allowed", "/etc/bootstrap"),
        "/var/www": ("path_not_allowed", "/var/www/html"),
        "/srv/active/shop": ("path_not_allowed", "/srv/active."),
        "/var/lib/link": ("path_has_symlink", DATA),
        f"{DATA}/logs": ("paths_overlap", f"{DATA}."),
        "/var/lib/typo": ("no_such_directory", "/var/lib/typo"),
    }
    for directory, (code, named) in refusals.items():
        refusal = node.refuse(f"bind {directory}")
        assert refusal.code == code
        assert_names(refusal, named)
    assert node.shell("grep -rh X-Directory /etc/systemd/system") == f"X-Directory={DATA}"
    node.shell("rm /etc/systemd/system/active.target.wants/active-disk.service")
    assert "disk_gib" in node.disk(f"bind {DATA}", code=2)


@pytest.mark.parametrize("path", ["/var/lib/mysql", "/opt/my-app/c++/.data_1"])
def test_directory_path_escaping_is_reversible_and_matches_systemd(path):
    assert decode_directory_name(encode_directory_name(Path(path))) == Path(path)
    unit = subprocess.check_output(["systemd-escape", "--path", "--suffix=mount", path], text=True)
    assert f"\nAfter={unit}" in render_directories_conf(DirectoriesConf({Path(path)}, (), ()))
