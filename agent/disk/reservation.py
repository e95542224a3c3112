"""Fences the shared disk with persistent reservations, keyed by the election term."""

import ctypes
import struct
from fcntl import ioctl

MAX_RESERVATION_ATTEMPTS = 10  # each fails only if another node was faster
WRITE_EXCLUSIVE = 1  # the holder alone writes, and every node may read
DISK_COMMAND_TIMEOUT_MS = 5000  # for one command
# These are ioctl(2) request numbers.
SG_IO = 0x2285
NVME_IOCTL_ID = 0x4E40
NVME_IOCTL_IO_CMD = 0xC0484E43


class DiskError(Exception):
    """Raised when this node cannot use the shared disk."""


class ScsiDisk:
    """Reservations by SCSI commands (SPC-4, 6.15 and 6.16).

    The kernel's own calls can't say who holds a reservation before Linux 7, and ask for one that
    outlives a power loss, which not every disk offers.
    """

    def __init__(self, file: int) -> None:
        self.fd = file

    def send_command(
        self, request: bytes, sent: bytes = b"", response_bytes: int = 0
    ) -> tuple[int, bytes]:
        """Send a SCSI command, and return its status (0 for success) and the response data."""
        data = ctypes.create_string_buffer(sent, max(len(sent), response_bytes))
        words = ctypes.create_string_buffer(request, len(request))
        sense = ctypes.create_string_buffer(32)
        buffers = (ctypes.addressof(data), ctypes.addressof(words), ctypes.addressof(sense))
        head = (
            ord("S"),
            -2 if sent else -3,
            len(request),
            32,
            0,
            len(data),
            *buffers,
            DISK_COMMAND_TIMEOUT_MS,
        )
        for _ in range(MAX_RESERVATION_ATTEMPTS):
            block = bytearray(struct.pack("@iiBBHIPPPI44x", *head))
            ioctl(self.fd, SG_IO, block)
            status, host, driver, missing = struct.unpack_from("@B3xHHi", block, 64)
            # Hyper-V's driver may add an error to a refusal, and to an answer of a few bytes.
            has_answered = status or 0 < missing < response_bytes
            if (host or driver & 7) and not has_answered:
                raise OSError(f"the disk gives no answer (host {host}, driver {driver})")
            # Unit attention: the disk reports an event first, and wants the command once more.
            if status != 2 or sense.raw[2] & 15 != 6:
                break
        return status, data.raw

    def holder(self) -> int:
        """Return the key of the disk's current reservation, or 0 if it is not reserved."""
        status, answer = self.send_command(struct.pack(">BB5xHx", 0x5E, 1, 24), response_bytes=24)
        if status:
            raise DiskError(f"the disk does not say who has it reserved (status {status})")
        length, key = struct.unpack_from(">4xIQ", answer)
        return int(key) if length else 0

    def change_reservation(self, action: int, key: int, other: int = 0) -> bool:
        """Send a reservation command, and return whether the disk accepted it."""
        request = struct.pack(">BBBxxIx", 0x5F, action, WRITE_EXCLUSIVE, 24)
        return self.send_command(request, struct.pack(">QQ8x", key, other))[0] == 0

    def register(self, key: int) -> bool:
        """Set or replace this node's reservation key. Return True on success."""
        return self.change_reservation(6, 0, key)

    def reserve(self, key: int) -> bool:
        """Reserve the disk unless another node holds it. Return True on success."""
        return self.change_reservation(1, key)

    def preempt(self, key: int, other: int) -> bool:
        """Take over the reservation held with key `other`. Return True on success.

        The holder's pending commands are aborted if the disk supports that.
        """
        return self.change_reservation(5, key, other) or self.change_reservation(4, key, other)


class NvmeDisk:
    """Reservations by the kernel's calls (linux/pr.h), and by one NVMe command to read them."""

    def __init__(self, file: int) -> None:
        self.fd = file

    def holder(self) -> int:
        """Return the key of the disk's current reservation, or 0 if it is not reserved."""
        # This sends an NVMe Reservation Report with long host identifiers.
        answer = ctypes.create_string_buffer(4096)
        namespace = ioctl(self.fd, NVME_IOCTL_ID)
        address = ctypes.addressof(answer)
        request = struct.pack(
            "@B3xI16xQ4xIII16xI4x", 14, namespace, address, 4096, 1023, 1, DISK_COMMAND_TIMEOUT_MS
        )
        if status := ioctl(self.fd, NVME_IOCTL_IO_CMD, bytearray(request)):
            raise DiskError(f"the disk does not say who has it reserved (status {status})")
        (count,) = struct.unpack_from("<5xH", answer.raw)
        nodes = (struct.unpack_from("<2xB5xQ", answer.raw, 64 * n) for n in range(1, count + 1))
        return next((int(key) for state, key in nodes if state & 1), 0)

    def change_reservation(self, call: int, *keys: int, flags: tuple[int, int]) -> bool:
        """Send a reservation command, and return whether the disk accepted it."""
        # Only with a mutable buffer does ioctl() return the status, which is positive if refused.
        block = bytearray(struct.pack(f"{len(keys)}QII", *keys, *flags))
        request = 1 << 30 | len(block) << 16 | ord("p") << 8 | call
        try:
            return bool(ioctl(self.fd, request, block) == 0)
        except OSError:
            return False

    def register(self, key: int) -> bool:
        """Set or replace this node's reservation key. Return True on success."""
        # A node that has a key can only replace it, and may name any old key to do so.
        return any(self.change_reservation(200, before, key, flags=(1, 0)) for before in (0, 1))

    def reserve(self, key: int) -> bool:
        """Reserve the disk unless another node holds it. Return True on success."""
        return self.change_reservation(201, key, flags=(WRITE_EXCLUSIVE, 0))

    def preempt(self, key: int, other: int) -> bool:
        """Take over the reservation held with key `other`. Return True on success.

        The holder's pending commands are aborted if the disk supports that.
        """
        return any(
            self.change_reservation(call, key, other, flags=(WRITE_EXCLUSIVE, 0))
            for call in (204, 203)
        )


def reserve_disk(disk: ScsiDisk | NvmeDisk, term: int) -> None:
    """Reserve the disk with the election term as key. Raise `DiskError` if a newer term has it."""
    for _ in range(MAX_RESERVATION_ATTEMPTS):
        holder_term = disk.holder()
        if holder_term > term:
            raise DiskError(f"a node with the newer term {holder_term} has the disk")
        if not disk.register(term):
            raise DiskError("the disk takes no reservations: is it shared (maxShares)?")
        if disk.reserve(term):
            return
        # Preemption names the key that was read, so it can never evict a newer term.
        if holder_term:
            disk.preempt(term, holder_term)
    raise DiskError("other nodes reserve the disk again and again")
