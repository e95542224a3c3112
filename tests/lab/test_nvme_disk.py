"""The bundled disk.py fences an NVMe disk under real kernels.

The test itself chooses the active node and the term. It covers neither Azure's controller nor
udev's link. tests/agent/scripts/test_nvme_reservation.py has the quick tests.
"""

import os
import uuid

import pytest

from agent.disk.disk import DISK_TAKEN_FLAG_PATH
from deploy import CommandError
from deploy.lab.variants import qemu
from tests.lab.support.nvme_guests import DEVICE, DISK_BYTES, boot_nvme_nodes
from tests.support.messages import assert_names

PROGRAM = "python3 -B /etc/bootstrap/disk.py"
SPARE_BLOCK = DISK_BYTES // 4096 - 1  # An almost empty file system does not use its last block.
WRITE_BLOCK = f"dd of={DEVICE} seek={SPARE_BLOCK} bs=4096 count=1 oflag=direct conv=sync"
READ_BLOCK = f"dd if={DEVICE} skip={SPARE_BLOCK} bs=4096 count=1 iflag=direct of=/run/block"
APPEND_TO_FILE = "dd of=/srv/active/terms oflag=append conv=notrunc,fsync"


@pytest.fixture
def nodes(tmp_path_factory):
    if os.geteuid() != 0:
        pytest.skip("Only root can read the VMs' root disk.")
    try:
        qemu.require_vm_support()
    except CommandError as error:
        pytest.skip(str(error))
    # The path of a socket must be short.
    with boot_nvme_nodes(tmp_path_factory.mktemp("nvme")) as booted:
        yield booted


def list_writers(nodes):
    """Return the names of the nodes whose writes reach the disk. All must be able to read."""
    writers = []
    for node in nodes:
        mark = uuid.uuid4().hex
        write = node.run(f"echo {mark} | {WRITE_BLOCK}")
        is_confirmed = write.code == 0
        for reader in nodes:
            content = reader.run_checked(f"{READ_BLOCK} && head -c {len(mark)} /run/block")
            assert (mark in content) == is_confirmed, write.text
        if is_confirmed:
            writers.append(node.name)
    return writers


def register_key(node, term):
    """Stop halfway through a promotion: register the term as a key, but do not reserve the disk."""
    code = f"import disk; assert disk.NvmeDisk(0).register({term})"
    node.run_checked(f"PYTHONPATH=/etc/bootstrap python3 -B -c '{code}' < {DEVICE}")


def promote(node, term):
    """Take the disk, and append the term to a file on it."""
    node.run_checked(f"CLUSTER_TERM={term} {PROGRAM} take")
    node.run_checked(f"echo {term} | {APPEND_TO_FILE}")


def demote(node, term, *, was_taken_over):
    node.run_checked(f"CLUSTER_TERM={term} {PROGRAM} leave")
    reports_takeover = node.run(f"test -e {DISK_TAKEN_FLAG_PATH}").code == 0
    assert reports_takeover == was_taken_over, f"{node.name} misread the reservation."


@pytest.mark.long
@pytest.mark.vm
def test_nvme_disk_accepts_writes_only_from_node_with_newest_term(nodes):
    node1, node2 = nodes

    # This is the control: without a reservation, nothing stops a second writer.
    assert list_writers(nodes) == ["node1", "node2"]
    node1.run_checked(f"{WRITE_BLOCK} < /dev/zero")

    # node2 loses the race for the blank disk. Its key alone must not let it write.
    register_key(node2, 10)
    promote(node1, 11)
    assert list_writers(nodes) == ["node1"]

    # The same node is elected again, and then hands over as planned.
    demote(node1, 11, was_taken_over=False)
    promote(node1, 12)
    demote(node1, 12, was_taken_over=False)
    promote(node2, 13)
    assert list_writers(nodes) == ["node2"]

    # node2 misses the next election, as in a long pause, and still has the file system mounted.
    promote(node1, 14)
    assert node2.run(f"echo stale | {APPEND_TO_FILE}").code != 0
    demote(node2, 13, was_taken_over=True)
    refusal = node2.run(f"CLUSTER_TERM=13 {PROGRAM} take")
    assert refusal.code != 0
    assert_names(refusal.text, 13, 14)
    assert list_writers(nodes) == ["node1"]

    # node1 crashes. After its boot, it stays fenced until it is elected again.
    node1.power_off()
    node1.power_on()
    promote(node2, 15)
    node1.wait_until_booted()
    assert list_writers(nodes) == ["node2"]
    promote(node1, 16)
    assert list_writers(nodes) == ["node1"]

    terms = node1.run_checked("cat /srv/active/terms").split()
    assert terms == ["11", "12", "13", "14", "15", "16"]
