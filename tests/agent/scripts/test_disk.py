"""Test the shared disk: reservations in every interleaving, and the safety of its data."""

import ctypes
import os
import pwd
import re
import socket
import struct
import subprocess
import threading
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from agent.config.identity import find_shared_disk_lun
from agent.directories import directory_state, owners, validation
from agent.disk import device, disk, reservation
from agent.util.paths import Paths
from deploy import CommandError
from deploy.lab import lab_disk as shared
from deploy.lab.lab_record import Lab, build_lab_plan
from tests.support.messages import assert_names, raises_naming
from tests.support.scsi_target import find_target_daemon, serve_disk

pytestmark = pytest.mark.slow

CONFLICT = 24


class DiskModel(NamedTuple):
    """A model of persistent reservations as SPC-4 defines them, for the commands in use."""

    keys: tuple[int, ...]  # The registered key of each node, or 0.
    holder: int | None = None

    def key(self):
        return 0 if self.holder is None else self.keys[self.holder]

    def execute(self, node, request, sent):
        """Execute a command, and return the new disk state and the node's response."""
        code, action, kind, length = struct.unpack(">BBBxxIx", request)
        if code == 0x5E:
            assert action == 1
            assert kind == 0
            assert length == 24
            found = self.holder is not None
            return self, (0, struct.pack(">IIQ8x", 7, 16 * found, self.key()))
        assert code == 0x5F
        assert kind == 1
        assert length == len(sent)
        key, other = struct.unpack(">QQ8x", sent)
        after = self.apply_action(node, action, key, other)
        return after or self, (0 if after else CONFLICT, b"")

    def apply_action(self, node, action, key, other):
        """Return the disk state after a reservation action, or None on a conflict."""
        if action == 6:  # REGISTER AND IGNORE EXISTING KEY
            assert other
            return DiskModel((*self.keys[:node], other, *self.keys[node + 1 :]), self.holder)
        if self.keys[node] != key:
            return None
        if action == 1:  # RESERVE
            return self._replace(holder=node) if self.holder in (None, node) else None
        assert action == 4, "preempt; `tgt` and Azure offer no other form"
        gone = {n for n, known in enumerate(self.keys) if known == other and n != node}
        keys = tuple(0 if n in gone else known for n, known in enumerate(self.keys))
        return DiskModel(keys, node if self.holder in gone else self.holder) if gone else None


class NextCommand(Exception):  # noqa: N818 - no error
    """Interrupts a replay and carries the node's next command."""


class ReplayDisk(disk.ScsiDisk):
    """Replays recorded responses, and raises `NextCommand` when they run out."""

    def __init__(self, answers):
        self.answers = iter(answers)

    def send_command(self, request, sent=b"", **_):
        if request[:2] == b"\x5f\x05":  # PREEMPT AND ABORT
            return 2, b""
        for answer in self.answers:
            return answer
        raise NextCommand(request, sent)


@cache
def find_next_step(term, answers):
    """Return the command that a node sends after these responses, or its final result."""
    try:
        disk.reserve_disk(ReplayDisk(answers), term)
    except NextCommand as command:
        return command.args
    except disk.DiskError as error:
        return str(error)
    return "reserved"


def explore_interleavings(shared, terms):
    """Yield the final disk state and the nodes' results for every interleaving."""
    initial = shared, tuple(() for _ in terms)
    known = {initial}
    todo = [initial]
    while todo:
        shared, replies = todo.pop()
        steps = [
            find_next_step(term, answers) for term, answers in zip(terms, replies, strict=True)
        ]
        if all(isinstance(step, str) for step in steps):
            yield shared, steps
        for node, step in enumerate(steps):
            if isinstance(step, str):
                continue
            after, answer = shared.execute(node, *step)
            assert after.key() >= shared.key(), f"{shared} -> {after}: a newer term was driven out"
            state = after, (*replies[:node], (*replies[node], answer), *replies[node + 1 :])
            if state not in known:
                known.add(state)
                todo.append(state)


@pytest.mark.parametrize(
    ("shared", "terms"),
    [
        (DiskModel((0, 0)), (5, 6)),
        (DiskModel((0, 0, 4), 2), (5, 6)),  # A crashed node holds the disk.
        (DiskModel((4, 0), 0), (5, 6)),  # The first node held it in an earlier term.
        (DiskModel((0, 4), 1), (5, 6)),
        (DiskModel((3, 4, 0), 1), (5, 6, 7)),
    ],
)
def test_node_with_highest_term_wins_race_to_reserve_shared_disk(shared, terms):
    found = list(explore_interleavings(shared, terms))
    assert found
    for after, results in found:
        assert after.key() == terms[-1]
        assert results[-1] == "reserved"


class FakeDriver:
    """A fake Linux SCSI driver, which may add a host error to the disk's response."""

    def __init__(self, host_error):
        self.host_error = host_error
        self.shared = DiskModel((0, 0))

    def ioctl(self, node, _call, block):
        length, size, data, words = struct.unpack_from("@8xB3xIPP", block)
        request = ctypes.string_at(words, length)
        sent = ctypes.string_at(data, size)
        status = 2
        answer = b""
        if request[:2] != b"\x5f\x05":  # PREEMPT AND ABORT
            self.shared, (status, answer) = self.shared.execute(node, request, sent)
        answer = answer[: 8 + 16 * (self.shared.holder is not None)]
        ctypes.memmove(data, answer, len(answer))
        missing = 0 if request[0] == 0x5F and not status else size - len(answer)
        struct.pack_into("@B3xHHi", block, 64, status, self.host_error * bool(missing), 0, missing)


@pytest.mark.parametrize("host_error", [0, 7], ids=["virtio", "Hyper-V"])
def test_disk_reservation_succeeds_despite_scsi_host_error(host_error, monkeypatch):
    driver = FakeDriver(host_error)
    monkeypatch.setattr(reservation, "ioctl", driver.ioctl)
    for node, term in ((0, 5), (1, 6), (0, 7)):
        disk.reserve_disk(disk.ScsiDisk(node), term)
        assert driver.shared.holder == node
        assert driver.shared.key() == term


@pytest.mark.parametrize("missing", [0, 24])  # Drivers differ in the residual count.
def test_scsi_timeout_is_not_mistaken_for_unreserved_disk(missing, monkeypatch):
    def time_out(_node, _call, block):
        struct.pack_into("@B3xHHi", block, 64, 0, 3, 0, missing)

    monkeypatch.setattr(reservation, "ioctl", time_out)
    with raises_naming(OSError, "SCSI", 3):
        disk.reserve_disk(disk.ScsiDisk(0), 5)


# ---- A real iSCSI target


class Initiator(disk.ScsiDisk):
    """A minimal iSCSI initiator in user space (RFC 7143)."""

    def __init__(self, port, name):
        self.link = socket.create_connection(("127.0.0.1", port), timeout=10)
        self.number = 0
        words = {"InitiatorName": f"iqn.2026-12.test:{name}", "TargetName": shared.ISCSI_TARGET}
        words |= {"SessionType": "Normal", "ImmediateData": "Yes", "InitialR2T": "Yes"}
        text = "".join(f"{key}={value}\0" for key, value in words.items()).encode()
        # Go from the operational stage to the full feature phase. The name is the session ID.
        head = struct.pack(">BB6x6s2xIxxxxI", 0x43, 0x87, name.encode().ljust(6)[:6], 0, 0)
        answer, _ = self.exchange(head, text)
        assert answer[36:38] == b"\0\0", "the target refuses the login"

    def exchange(self, head, data):
        """Send one PDU, and read one."""
        head = head[:5] + len(data).to_bytes(3, "big") + head[8:].ljust(40, b"\0")
        self.link.sendall(head + data + bytes(-len(data) % 4))
        return self.read()

    def read(self):
        answer = self.link.recv(48, socket.MSG_WAITALL)
        length = int.from_bytes(answer[5:8], "big")
        padded = self.link.recv(length + -length % 4, socket.MSG_WAITALL) if length else b""
        return answer, padded[:length]

    def send_command(self, request, sent=b"", response_bytes=0):
        while True:
            self.number += 1
            flags = 0x80 | (0x20 if sent else 0x40) | 1
            length = len(sent) or response_bytes
            numbers = self.number, length, self.number - 1, 0
            head = struct.pack(">BBxx4xQIIII", 1, flags, 1 << 48, *numbers) + request.ljust(
                16, b"\0"
            )
            answer, data = self.exchange(head, sent)
            sense = data
            if answer[0] == 0x25 and not answer[1] & 1:  # The status follows the data.
                answer, sense = self.read()
            if answer[3] != 2 or sense[4] & 15 != 6:  # Retry only on a unit attention.
                return answer[3], data.ljust(response_bytes, b"\0")


def can_write(node):
    """Return whether the disk accepts a write from this node."""
    status, _ = node.send_command(struct.pack(">BxIxHx", 0x2A, 2048, 1), bytes(512))
    assert status in (0, CONFLICT)
    return status == 0


def test_iscsi_target_accepts_writes_only_from_newest_term(tmp_path):
    if not find_target_daemon():
        pytest.skip("needs the package tgt")
    with serve_disk(tmp_path, 1 << 24) as port:
        node1, node2 = (Initiator(port, name) for name in ("node1", "node2"))
        assert node1.read_reservation_key() == 0
        assert can_write(node1)
        assert can_write(node2)
        for node, other, term in ((node1, node2, 5), (node2, node1, 6), (node1, node2, 7)):
            disk.reserve_disk(node, term)
            assert other.read_reservation_key() == term
            assert can_write(node)
            assert not can_write(other)
        with raises_naming(disk.DiskError, 7, 6):
            disk.reserve_disk(node2, 6)
        assert node2.register(6)  # A node that was frozen resumes here.
        assert node2.reserve(6) is False
        assert node2.preempt(6, 5) is False
        assert not can_write(node2)
        again = Initiator(port, "again1")  # This is node1 after a detach and attach.
        disk.reserve_disk(again, 8)
        assert can_write(again)
        assert not can_write(node1)
        assert not can_write(node2)


# ---- Finding and monitoring the disk


GROUP = "/subscriptions/1/resourceGroups/billing/providers/Microsoft.Compute"
DISKS = {
    f"{GROUP}/disks/active": "2",
    f"{GROUP}/disks/active".upper(): "2",  # Azure varies the letter case of IDs.
    f"{GROUP}/disks/other": "",
    f"{GROUP}/disks/active".replace("billing", "others"): "",
}


@pytest.mark.parametrize(("disk_id", "lun"), DISKS.items(), ids=DISKS)
def test_lun_lookup_matches_only_own_cluster_disk(disk_id, lun):
    attached = [
        {"lun": "0", "managedDisk": {"id": ""}},
        {"lun": "2", "managedDisk": {"id": disk_id}},
    ]
    machine = {"resourceId": f"{GROUP}/virtualMachines/node1"}
    assert find_shared_disk_lun(machine | {"storageProfile": {"dataDisks": attached}}) == lun
    assert find_shared_disk_lun(machine) == ""


@pytest.fixture
def image(tmp_path):
    """Return an empty disk image."""
    path = tmp_path / "image"
    with path.open("wb") as file:
        file.truncate(1 << 26)
    return path


def test_disk_script_and_agent_use_same_paths():
    paths = Paths()
    assert paths.identity == device.IDENTITY_PATH
    assert paths.disk_check_flag == disk.SLOW_START_FLAG_PATH
    assert Path(disk.MOUNT_POINT) == paths.shared_disk
    assert paths.setup_checksums == validation.SETUP_CHECKSUMS_PATH
    assert shared.LAB_DISK_DIR == device.LAB_DISK_DIR


@pytest.mark.parametrize("has_errors", [False, True])
def test_fsck_in_progress_flag_exists_only_during_full_fsck(
    image, monkeypatch, fake_program, has_errors
):
    disk.create_filesystem(str(image))
    monkeypatch.setattr(disk, "SLOW_START_FLAG_PATH", image.parent / "checks")
    announced = image.parent / "announced"
    fake_program("fsck.ext4", f"ls {disk.SLOW_START_FLAG_PATH} > {announced} 2> /dev/null\nexit 1")
    if has_errors:
        disk.run_disk_command("debugfs", "-w", "-R", "set_super_value state 2", str(image))
    disk.repair_filesystem(str(image))
    assert bool(announced.read_text()) == has_errors
    assert not disk.SLOW_START_FLAG_PATH.exists()


@pytest.mark.wording
@pytest.mark.parametrize(
    ("read", "touch", "reason"),
    [
        ("import time; time.sleep(9)", "exit 0", "is not responding"),
        (device.READ_BLOCK_SCRIPT, "exit 0", "Could not read from the shared disk /dev/sdx"),
        ("", "exit 1", "`touch .*` failed with exit code 1"),
    ],
    ids=["hang", "read error", "write error"],
)
def test_disk_monitor_fails_if_disk_hangs_or_write_fails(
    monkeypatch, fake_program, read, touch, reason
):
    monkeypatch.setattr(device, "READ_BLOCK_SCRIPT", read)
    fake_program("touch", touch)
    monkeypatch.setattr(disk, "wait_for_device", lambda: "/dev/sdx")
    monkeypatch.setattr(disk, "MOUNTED_DISK_TIMEOUT_SECONDS", 1)
    with pytest.raises(disk.DiskError, match=reason):
        disk.watch_disk()


def test_disk_read_check_succeeds_without_running_dd(image, fake_program):
    fake_program("dd", "exit 1")
    device.check_disk_readable(str(image), 10)


def test_sync_in_progress_flag_is_set_while_much_data_is_unwritten(
    tmp_path, monkeypatch, fake_program
):
    monkeypatch.setattr(disk, "DELAY_HANDOVER_FLAG_PATH", tmp_path / "saves")
    fake_program("sync", f"ls {tmp_path}/saves >> {tmp_path}/seen; exit 0")
    seen = []
    # In the last case, much data has been unwritten for too long.
    for limit, caught_up_at in ((-1, 1e12), (1 << 60, 1e12), (-1, -1e12)):
        monkeypatch.setattr(disk, "MAX_DIRTY_BYTES", limit)
        disk.flush_disks(caught_up_at)
        seen.append(disk.DELAY_HANDOVER_FLAG_PATH.exists())
    assert seen == [True, False, False]
    # The flag existed during the first sync.
    assert (tmp_path / "seen").read_text() == f"{tmp_path}/saves\n"


# ---- Protecting existing data


def has_filesystem(image):
    """Return whether the image has a cluster file system. False would permit formatting."""
    with image.open("rb") as file:
        return disk.has_cluster_filesystem(str(image), file.fileno())


def format_image(image):
    """Format and tag the image, as the first acquisition does."""
    disk.create_filesystem(str(image))
    disk.write_in_use_tag(str(image))


def run_shell(image, command):
    """Run a shell command with the image in $DISK, and return its output."""
    env = os.environ | {"DISK": str(image), "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
    words = ["sh", "-uc", command]
    return subprocess.run(words, env=env, capture_output=True, text=True, check=True).stdout


def format_image_as_0_4_0(image):
    """Format the image as 0.4.0 did, which left a tag that would make it format again."""
    begin = b"azure-active-passive-cluster is making a file system on this disk\n"
    size = image.stat().st_size
    run_shell(image, f"mkfs.ext4 -q -b 4096 -E nodiscard $DISK {(size >> 12) - 256}")
    with image.open("r+b") as file:
        file.seek(size - (1 << 20))
        file.write(begin)
    run_shell(image, "e2label $DISK cluster-active")


MKFS = "mkfs.ext4 -q -F -b 4096 -E nodiscard $DISK"
CUSTOMERS = "".join(f"{number}\n" for number in range(99999))
WRITE_DATA = """
    seq 0 99998 > $DISK.data
    debugfs -w -R "write $DISK.data customers" $DISK
    debugfs -w -R "set_super_value mtime now" $DISK
    rm $DISK.data
"""
PARTITIONS = r"""
    { head -c 510 /dev/zero; printf '\125\252EFI PART'; head -c 16376 /dev/zero; } |
        dd of=$DISK conv=notrunc
"""
STATES = {  # Disks with data: the function that formatted each, and later commands.
    "ours": (format_image, WRITE_DATA),
    "ours, grown": (format_image, f"{WRITE_DATA} truncate -s +300M $DISK"),
    "ours of 0.4.0": (format_image_as_0_4_0, WRITE_DATA),
    "ours of 0.4.0, grown": (format_image_as_0_4_0, f"{WRITE_DATA} truncate -s +300M $DISK"),
    "foreign ext4": (None, f"{MKFS}; {WRITE_DATA}"),
    "foreign ext4 over ours of 0.4.0": (format_image_as_0_4_0, f"{MKFS}; {WRITE_DATA}"),
    "foreign ext4 over unfinished format": (disk.create_filesystem, f"{MKFS}; {WRITE_DATA}"),
    "an ext4 in a partition": (
        None,
        f"{MKFS}; {WRITE_DATA} mv $DISK $DISK.1; truncate -s 700M $DISK;"
        f" dd if=$DISK.1 of=$DISK bs=1M seek=1 conv=notrunc,sparse; rm $DISK.1; {PARTITIONS}",
    ),
}
RELABEL_COMMANDS = ["e2label $DISK billing", "tune2fs -L '' $DISK"]
DAMAGING_COMMANDS = [
    PARTITIONS,
    "wipefs -a $DISK",
    "dd if=/dev/zero of=$DISK bs=4096 count=1 conv=notrunc",
]
OTHER_COMMANDS = [
    ":",
    "dd if=/dev/zero of=$DISK bs=1M count=1 conv=notrunc",
    "fallocate --punch-hole --length 200M $DISK",
    "mkswap -f $DISK",
    "wipefs -a $DISK; printf 'LABELONE%16sLVM2 001' | dd of=$DISK bs=512 seek=1 conv=notrunc",
]


@pytest.fixture(scope="module")
def saved_images():
    """Return a directory on tmpfs with a real file system image for each of STATES."""
    with TemporaryDirectory(dir="/dev/shm") as folder:
        images = Path(folder, "saved")
        images.mkdir()
        for state, (initial, command) in STATES.items():
            image = images / state.replace(" ", "_")
            with image.open("wb") as file:
                file.truncate(600 << 20)
            if initial:
                initial(image)
            run_shell(image, command)
        yield images


def copy_and_modify_images(saved_images, command):
    """Copy each image, run an administrator's command on it, and return the copies."""
    copies = saved_images.with_name("copies")
    copy = f"rm -rf $DISK; mkdir $DISK; cp --sparse=always {saved_images}/* $DISK"
    run_shell(copies, f"{copy}; for DISK in $DISK/*; do ({command}) || :; done")
    return sorted(copies.iterdir())


def find_refusal(image):
    """Return the reason why the cluster refuses this disk, or "" if it accepts it."""
    try:
        assert has_filesystem(image), f"{image.name}: it would get a new file system"
    except disk.DiskError as refused:
        return str(refused)
    return ""


@pytest.mark.parametrize("command", [*RELABEL_COMMANDS, *DAMAGING_COMMANDS, *OTHER_COMMANDS])
def test_disk_with_data_is_never_reformatted(saved_images, command):
    for image in copy_and_modify_images(saved_images, command):
        reason = find_refusal(image)
        assert not reason or f" {image} " in reason
        if command in OTHER_COMMANDS or not image.name.startswith("ours"):
            continue
        if reason:
            assert command in DAMAGING_COMMANDS or "0.4.0" in image.name, "a label must not matter"
            (remedy,) = re.findall("`(.*)`", reason)
            run_shell(image, f"{remedy.replace('e2fsck', 'e2fsck -y')} || :")
        assert find_refusal(image) == ""
        assert run_shell(image, "debugfs -R 'cat customers' $DISK") == CUSTOMERS


@pytest.mark.parametrize(
    ("words", "stay"), [(" has not yet finished the file system ", 0), ("/", 1)]
)
def test_marking_disk_as_used_erases_only_the_formatting_tag(image, words, stay):
    format_image(image)
    place = image.stat().st_size - (1 << 20)
    words = f"azure-active-passive-cluster{words}"
    with image.open("r+b") as file:
        file.seek(place)
        file.write(words.encode())
    disk.write_in_use_tag(str(image))
    assert image.read_bytes()[place:].startswith(words.encode()) == bool(stay)


@pytest.mark.parametrize("program", ["mkfs.ext4", "e2label"])
def test_interrupted_disk_formatting_is_redone(image, monkeypatch, fake_program, program):
    assert not has_filesystem(image)
    fake_program(program, "kill $$")
    with pytest.raises(disk.DiskError):
        disk.create_filesystem(str(image))
    monkeypatch.undo()
    assert not has_filesystem(image)
    with image.open("r+b") as file:  # mkfs.ext4 writes the superblock last.
        file.seek(1024)
        file.write(bytes(1024))
    assert not has_filesystem(image)
    disk.create_filesystem(str(image))
    assert has_filesystem(image)
    disk.write_in_use_tag(str(image))
    disk.run_disk_command("fsck.ext4", "-fn", str(image))


@pytest.fixture
def mounted(tmp_path, monkeypatch):
    """Return a fake mount point with a directory that a regular user owns."""
    for module in (disk, owners):
        monkeypatch.setattr(module, "MOUNT_POINT", str(tmp_path / "active"))
    monkeypatch.setattr(device, "find_mounted_disk_root", lambda: tmp_path / "active")
    (tmp_path / "active" / "mail").mkdir(parents=True)
    os.chown(tmp_path / "active" / "mail", os.getuid() or 1, -1)
    return tmp_path / "active"


def test_uid_mismatch_between_nodes_prints_warning(mounted, capsys):
    names = {}
    disk.resolve_owner_names(disk.record_file_owners(names), names)
    assert disk.record_file_owners(names) == set()
    disk.warn_about_owner_mismatches(disk.read_file_owners())
    assert capsys.readouterr().out == ""
    note = mounted / owners.USERS.file_name
    # Another node wrote this.
    note.write_text(note.read_text().replace(str(os.getuid() or 1), "4242"))
    disk.warn_about_owner_mismatches(disk.read_file_owners())
    assert_names(capsys.readouterr().out, names.popitem()[1], 4242, os.getuid() or 1)
    note.write_text("4242 no-such-user\n")
    disk.warn_about_owner_mismatches(disk.read_file_owners())
    assert_names(capsys.readouterr().out, "no-such-user", 4242)


def test_disk_monitor_keeps_running_when_passwd_lookup_hangs(mounted, monkeypatch, fake_program):
    lookups = mounted.with_name("lookups")
    monitor_pid = os.getpid()

    def hang(*arguments):
        assert os.getpid() != monitor_pid, "the monitor would hang, too"
        with lookups.open("a") as file:
            print(*arguments, file=file)
        threading.Event().wait()

    for name in ("getpwall", "getpwnam", "getpwuid"):
        monkeypatch.setattr(pwd, name, hang)
    monkeypatch.setattr(device, "READ_BLOCK_SCRIPT", "")
    wait_for_lookup = f"until [ -s {lookups} ]; do sleep 0.05; done"
    fake_program("touch", f"{wait_for_lookup}; mkdir $1/1 || mkdir $1/2 || exit 9")
    monkeypatch.setattr(disk, "wait_for_device", lambda: "/dev/sdx")
    monkeypatch.setattr(disk, "flush_disks_forever", lambda: None)
    monkeypatch.setattr(disk, "WATCH_INTERVAL_SECONDS", 0)
    (mounted / owners.USERS.file_name).write_text("4242 anna\n")
    with raises_naming(disk.DiskError, "`touch ", 9):  # This fails in the third round.
        disk.supervise_disk()
    assert lookups.read_text() == "anna\n"  # Hung lookups do not pile up.


def test_passive_node_reads_file_without_mounting_disk(image, monkeypatch, capfd):
    monkeypatch.setattr(device, "wait_for_device", lambda: str(image))
    disk.print_disk_file("data/PG_VERSION")
    disk.create_filesystem(str(image))
    disk.print_disk_file("data/PG_VERSION")
    assert capfd.readouterr().out == ""
    (image.parent / "version").write_text("16\n")
    run_shell(image, 'debugfs -w -R "mkdir data" $DISK')
    run_shell(image, f'debugfs -w -R "write {image.parent}/version data/PG_VERSION" $DISK')
    capfd.readouterr()
    disk.print_disk_file("data/PG_VERSION")
    assert capfd.readouterr().out == "16\n"
    assert device.read_disk_file("data/PG_VERSION") == "16\n"


def test_passive_node_lists_directories_on_shared_disk_without_mounting_it(image, monkeypatch):
    monkeypatch.setattr(device, "wait_for_device", lambda: str(image))
    assert directory_state.read_data_directories() == []
    disk.create_filesystem(str(image))
    assert directory_state.read_data_directories() == []
    (image.parent / "requests").write_text(f"""
        mkdir adopted
        mkdir cluster-directories
        cd cluster-directories
        mkdir .partial
        mkdir var-gone
        rmdir var-gone
        mkdir var-my%2dapp
        mkdir var-my%2dapp.bak
        symlink var-adopted ../adopted
        symlink var-broken ../missing
        write /dev/null .shared-var-my%2dapp
        write /dev/null .shared-var-adopted
        write /dev/null .shared-var-broken
        write {image.parent}/node .claim-var-next
    """)
    (image.parent / "node").write_text("node7")
    run_shell(image, f"debugfs -w -f {image.parent}/requests $DISK")
    directories = directory_state.read_data_directories()
    shared_paths = directory_state.select_shared_paths(directories)
    assert shared_paths == [Path("/var", name) for name in ("adopted", "broken", "my-app")]
    assert directory_state.list_stray_files() == ["var-my%2dapp.bak"]
    broken, unfinished = validation.find_mount_obstacles(directories, new=())
    assert_names(broken.message, "/var/broken")
    assert_names(unfinished.message, "/var/next", "node7")
    assert device.list_disk_directory("") == {"lost+found", "cluster-directories", "adopted"}


@pytest.mark.parametrize(
    ("names", "moving_node", "state"),
    [
        ([], "", "NOT_SHARED"),
        ([".shared-"], "", "NOT_SHARED"),  # A crash came before the copy got its name.
        ([".fill-"], "", "INITIAL_COPY_ALLOWED"),
        ([".fill-", ".left-"], "", "INITIAL_COPY_ALLOWED"),
        ([".claim-", ".shared-"], socket.gethostname(), "MOVING_ON_THIS_NODE"),
        ([".claim-", ".fill-", ".left-"], "other-node", "MOVING_ON_OTHER_NODE"),
        ([".claim-"], "", "MOVING_ON_OTHER_NODE"),
        (["", ".shared-", ".claim-", ".fill-", ".left-"], "other-node", "SHARED"),
        ([".left-"], "", "COPIED_BACK"),
        (["", ".left-"], "", "COPIED_BACK"),  # Somebody has moved the old copy back.
    ],
)
def test_state_of_directory_follows_from_its_marker_files(mounted, names, moving_node, state):
    (mounted / "cluster-directories").mkdir()
    for prefix in names:
        (mounted / "cluster-directories" / f"{prefix}var-cache").write_text(moving_node)
    directory = directory_state.read_data_directory(Path("/var/cache"))
    assert directory.state.name == state
    assert directory.is_required == state.startswith(("SHARED", "MOVING"))


def test_local_test_cluster_shares_storage_through_directory_or_iscsi(tmp_path, monkeypatch):
    monkeypatch.setattr(shared, "SHARED_DIR", tmp_path / "disk")
    plan = build_lab_plan(disk_gib=1)
    assert shared.list_container_disk_options() == []
    shared.ensure_shared_disk(Lab(plan))
    assert shared.list_container_disk_options() == [f"--bind={tmp_path}/disk:/var/lib/lab-disk"]
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(CommandError, match=r"`apt-get install .* tgt qemu-block-extra`"):
        shared.ensure_shared_disk(Lab(plan, machines=frozenset({"node1"})))
    assert "no service starts on node2, node3" in shared.describe_shared_disk(
        Lab(plan, machines={"node1"})
    )
