"""Test the reservation of an NVMe disk against a fake of Linux's driver.

The fake takes its numbers from Linux's headers and the NVMe specification, and none from the agent.
tests/lab/test_nvme_disk.py has a real driver.
"""

import ctypes
import errno
import struct
import time

import pytest

from agent.disk import reservation
from agent.disk.disk import wrap_device
from agent.disk.reservation import DiskError, reserve_disk
from tests.support.messages import raises_naming

GET_NAMESPACE_ID = 0x4E40
SEND_COMMAND = 0xC0484E43
REGISTER = 0x401870C8
RESERVE = 0x401070C9
PREEMPT = 0x401870CB
PREEMPT_AND_ABORT = 0x401870CC

NAMESPACE_ID = 5
WRITE_EXCLUSIVE = 1
INVALID_FIELD = 0x4002  # This is a status of NVMe.
CONFLICT = 0x18  # Linux translates the status of a reservation conflict into this.

each_kind_of_failure = pytest.mark.parametrize(
    "failure", [INVALID_FIELD, OSError(errno.EINVAL, "Invalid argument")], ids=["status", "errno"]
)


class FakeNvmeDriver:
    """The ioctls of a shared NVMe disk. Each node uses its number as the file descriptor."""

    def __init__(self):
        self.key_by_node = {}
        self.holder = None
        self.aborted_nodes = []
        self.failure_by_request = {}
        self.report_seconds = 0

    def ioctl(self, node, request, argument=0):
        status = self.failure_by_request.get(request) or self.execute(node, request, argument)
        if isinstance(status, OSError):
            raise status
        # For an immutable buffer, Python returns the buffer instead of the status.
        return argument if isinstance(argument, bytes) else status

    def execute(self, node, request, argument):
        if request == GET_NAMESPACE_ID:
            return NAMESPACE_ID
        if request == SEND_COMMAND:
            return self.write_report(argument)
        if request == REGISTER:
            return self.register(node, *struct.unpack("QQI4x", argument))
        if request == RESERVE:
            return self.reserve(node, *struct.unpack("QII", argument))
        assert request in (PREEMPT, PREEMPT_AND_ABORT)
        return self.preempt(node, request, argument)

    def write_report(self, command):
        """Answer a Reservation Report in the extended format."""
        fields = struct.unpack("B3xI16xQ4xIII16xI4x", command)
        opcode, namespace_id, address, buffer_bytes, last_word, is_extended, timeout_ms = fields
        assert (opcode, namespace_id, is_extended) == (0x0E, NAMESPACE_ID, 1)
        assert 4 * (last_word + 1) == buffer_bytes
        assert timeout_ms == 0, "A timeout of the command would reset the controller."
        time.sleep(self.report_seconds)
        generation = 0x01010101
        kind = WRITE_EXCLUSIVE if self.holder else 0
        report = struct.pack("<IBH", generation, kind, len(self.key_by_node)).ljust(64, b"\0")
        for node, key in self.key_by_node.items():
            host_id = bytes([node]) * 16
            report += struct.pack("<HB5xQ16s32x", node, node == self.holder, key, host_id)
        ctypes.memmove(address, report, min(len(report), buffer_bytes))
        return 0

    def register(self, node, old_key, new_key, flags):
        """Add a key if the old key is 0, and otherwise replace one, as Linux does."""
        current_key = self.key_by_node.get(node)
        if old_key:
            ignores_old_key = flags == 1
            is_allowed = current_key is not None and (ignores_old_key or old_key == current_key)
        else:
            is_allowed = current_key in (None, new_key)
        if not is_allowed:
            return CONFLICT
        self.key_by_node[node] = new_key
        return 0

    def reserve(self, node, key, kind, flags):
        assert kind == WRITE_EXCLUSIVE, "Any other type lets a standby write, or stops its reads."
        assert not flags
        if self.key_by_node.get(node) != key or self.holder not in (None, node):
            return CONFLICT
        self.holder = node
        return 0

    def preempt(self, node, request, argument):
        key, holder_key, kind, flags = struct.unpack("QQII", argument)
        if self.key_by_node.get(node) != key or self.key_by_node[self.holder] != holder_key:
            return CONFLICT
        if request == PREEMPT_AND_ABORT:
            self.aborted_nodes.append(self.holder)
        del self.key_by_node[self.holder]
        self.holder = None
        return self.reserve(node, key, kind, flags)


@pytest.fixture
def driver(monkeypatch):
    fake = FakeNvmeDriver()
    monkeypatch.setattr(reservation, "ioctl", fake.ioctl)
    return fake


def open_disk(node):
    return wrap_device("/dev/nvme0n2", node)


@pytest.mark.parametrize(("holder", "key"), [(None, 0), (1, 7), (2, 1 << 40), (3, 5)])
def test_report_gives_key_of_holder_among_registered_nodes(driver, holder, key):
    driver.key_by_node = {1: 7, 2: 1 << 40, 3: 5}
    driver.holder = holder
    assert open_disk(1).read_reservation_key() == key


def test_each_new_term_takes_disk_and_aborts_commands_of_previous_holder(driver):
    for term, node in enumerate((1, 1, 2, 1, 3), start=5):
        reserve_disk(open_disk(node), term)
        assert driver.holder == node
        assert driver.key_by_node == {node: term}
    assert driver.aborted_nodes == [1, 2, 1]


@each_kind_of_failure
def test_disk_that_cannot_abort_commands_is_still_taken_over(driver, failure):
    driver.failure_by_request[PREEMPT_AND_ABORT] = failure
    reserve_disk(open_disk(1), 5)
    reserve_disk(open_disk(2), 6)
    assert driver.holder == 2


def test_old_term_is_refused(driver):
    reserve_disk(open_disk(1), 6)
    with raises_naming(DiskError, 5, 6):
        reserve_disk(open_disk(2), 5)
    assert driver.holder == 1


def test_failed_report_is_not_taken_for_free_disk(driver):
    driver.failure_by_request[SEND_COMMAND] = INVALID_FIELD
    with raises_naming(DiskError, INVALID_FIELD):
        reserve_disk(open_disk(1), 5)
    assert not driver.key_by_node


def test_error_of_driver_is_not_taken_for_free_disk(driver):
    driver.failure_by_request[SEND_COMMAND] = OSError(errno.EIO, "Input/output error")
    with pytest.raises(OSError, match="Input/output error"):
        reserve_disk(open_disk(1), 5)
    assert not driver.key_by_node


def test_node_gives_up_on_report_long_before_driver_does(driver, monkeypatch):
    monkeypatch.setattr(reservation, "NVME_REPORT_TIMEOUT_SECONDS", 0.2)
    driver.report_seconds = 30
    started_at = time.monotonic()
    with raises_naming(DiskError, "0.2 s"):
        reserve_disk(open_disk(1), 5)
    assert time.monotonic() - started_at < 15
    assert not driver.key_by_node


@each_kind_of_failure
def test_refused_registration_names_setting_for_sharing(driver, failure):
    driver.failure_by_request[REGISTER] = failure
    with raises_naming(DiskError, "maxShares"):
        reserve_disk(open_disk(1), 5)


@each_kind_of_failure
def test_node_that_cannot_preempt_holder_gets_error(driver, failure):
    driver.failure_by_request = {PREEMPT: failure, PREEMPT_AND_ABORT: failure}
    reserve_disk(open_disk(1), 5)
    with pytest.raises(DiskError):
        reserve_disk(open_disk(2), 6)
