"""Fence the shared disk with persistent reservations whose key is the election term.

A reserved disk accepts writes only from the node that holds the reservation.
"""

import ctypes
import struct
from fcntl import ioctl

from agent.disk.child_process import call_in_child_process

MAX_RESERVATION_ATTEMPTS = 10  # An attempt fails only if another node was faster.
WRITE_EXCLUSIVE = 1  # With this reservation type, the holder alone writes, and every node may read.
SCSI_COMMAND_TIMEOUT_MS = 5000
NVME_REPORT_TIMEOUT_SECONDS = 10

# These are from Linux's generic SCSI interface (scsi/sg.h).
SG_IO = 0x2285
SG_INTERFACE_ID = ord("S")
SG_DXFER_TO_DEV = -2
SG_DXFER_FROM_DEV = -3
SG_IO_HDR_FORMAT = "@iiBBHIPPPI44x"  # This lists the input fields of struct sg_io_hdr.
SG_IO_RESULT_FORMAT = "@B3xHHi"  # The fields are status, host_status, driver_status and resid.
SG_IO_RESULT_OFFSET = 64
SG_DRIVER_ERROR_MASK = 0x07  # The next bit only says that sense data is present.

# These are from the SCSI standard SPC-4.
SCSI_PERSISTENT_RESERVE_IN = 0x5E
SCSI_READ_RESERVATION = 1
SCSI_PERSISTENT_RESERVE_OUT = 0x5F
SCSI_RESERVE = 1
SCSI_PREEMPT = 4
SCSI_PREEMPT_AND_ABORT = 5
SCSI_REGISTER_AND_IGNORE_EXISTING_KEY = 6
SCSI_RESERVATION_DATA_BYTES = 24  # This is the size of both the parameter list and the response.
SCSI_STATUS_GOOD = 0
SCSI_STATUS_CHECK_CONDITION = 2
SCSI_SENSE_BYTES = 32
SCSI_SENSE_KEY_OFFSET = 2
SCSI_SENSE_KEY_MASK = 0x0F
SCSI_SENSE_UNIT_ATTENTION = 6

# These are from linux/nvme_ioctl.h and the NVMe specification.
NVME_IOCTL_ID = 0x4E40
NVME_IOCTL_IO_CMD = 0xC0484E43
NVME_PASSTHRU_COMMAND_FORMAT = "@B3xI16xQ4xIII16xI4x"  # This is struct nvme_passthru_cmd.
NVME_RESERVATION_REPORT = 0x0E
NVME_EXTENDED_REPORT = 1  # The report then has long host identifiers.
NVME_REPORT_BYTES = 4096
NVME_REPORT_ENTRY_BYTES = 64  # The header of the report has the same size.
NVME_HOLDS_RESERVATION = 1  # This is a bit in an entry's reservation status.

# These are from linux/pr.h and linux/ioctl.h.
IOC_WRITE = 1
IOC_PR_TYPE = ord("p")
IOC_PR_REGISTER = 200
IOC_PR_RESERVE = 201
IOC_PR_PREEMPT = 203
IOC_PR_PREEMPT_ABORT = 204
PR_FL_IGNORE_KEY = 1


class DiskError(Exception):
    """Raised when this node cannot use the shared disk."""


class ScsiDisk:
    """Reserves a disk with SCSI commands (SPC-4, 6.15 and 6.16).

    The kernel's own calls can't say who holds a reservation before Linux 7, and ask for one that
    outlives a power loss, which not every disk offers.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def send_command(
        self, request: bytes, sent: bytes = b"", response_bytes: int = 0
    ) -> tuple[int, bytes]:
        """Send a SCSI command with Linux's SG_IO ioctl, and return its status and response data.

        `request` is the command block, and `sent` is the data that goes with it. A command that
        reads gives `response_bytes` instead. The status is 0 for success.
        """
        data = ctypes.create_string_buffer(sent, max(len(sent), response_bytes))
        command = ctypes.create_string_buffer(request, len(request))
        sense = ctypes.create_string_buffer(SCSI_SENSE_BYTES)
        header = struct.pack(
            SG_IO_HDR_FORMAT,
            SG_INTERFACE_ID,
            SG_DXFER_TO_DEV if sent else SG_DXFER_FROM_DEV,
            len(command),
            len(sense),
            0,  # The data is in one buffer, not in a scatter-gather list.
            len(data),
            ctypes.addressof(data),
            ctypes.addressof(command),
            ctypes.addressof(sense),
            SCSI_COMMAND_TIMEOUT_MS,
        )
        for _ in range(MAX_RESERVATION_ATTEMPTS):
            result = bytearray(header)
            ioctl(self.fd, SG_IO, result)
            status, host_status, driver_status, missing_bytes = struct.unpack_from(
                SG_IO_RESULT_FORMAT, result, SG_IO_RESULT_OFFSET
            )
            # Hyper-V's driver may report a transport error although the disk has answered. A
            # failure status or a partial response proves that the disk answered. The good status
            # proves nothing, because it is 0, which is also the value when no answer arrives.
            has_responded = status != SCSI_STATUS_GOOD or 0 < missing_bytes < response_bytes
            has_transport_error = host_status or driver_status & SG_DRIVER_ERROR_MASK
            if has_transport_error and not has_responded:
                raise OSError(
                    f"The shared disk did not respond to a SCSI command (host status {host_status},"
                    f" driver status {driver_status})"
                )
            # With a unit attention, the disk reports an event and expects the command again.
            sense_key = sense.raw[SCSI_SENSE_KEY_OFFSET] & SCSI_SENSE_KEY_MASK
            if status != SCSI_STATUS_CHECK_CONDITION or sense_key != SCSI_SENSE_UNIT_ATTENTION:
                break
        return status, data.raw

    def read_reservation_key(self) -> int:
        """Return the key of the disk's current reservation, or 0 if it is not reserved."""
        # The command block has the operation code, the service action and the response's size.
        request = struct.pack(
            ">BB5xHx",
            SCSI_PERSISTENT_RESERVE_IN,
            SCSI_READ_RESERVATION,
            SCSI_RESERVATION_DATA_BYTES,
        )
        status, response = self.send_command(request, response_bytes=SCSI_RESERVATION_DATA_BYTES)
        if status != SCSI_STATUS_GOOD:
            raise DiskError(f"Could not read the shared disk's reservation (SCSI status {status})")
        # After a generation counter, the response has the length of the reservation, and its key.
        reservation_bytes, key = struct.unpack_from(">4xIQ", response)
        return int(key) if reservation_bytes else 0

    def change_reservation(self, action: int, own_key: int, action_key: int = 0) -> bool:
        """Send a PERSISTENT RESERVE OUT command, and return whether the disk accepted it.

        `action` is the SCSI service action: register, reserve or preempt. `own_key` is the key that
        this node has registered. `action_key` is the new key to register, or the key to preempt.
        """
        # The command block has the operation code, the action, the type and the parameters' size.
        request = struct.pack(
            ">BBBxxIx",
            SCSI_PERSISTENT_RESERVE_OUT,
            action,
            WRITE_EXCLUSIVE,
            SCSI_RESERVATION_DATA_BYTES,
        )
        status, _ = self.send_command(request, struct.pack(">QQ8x", own_key, action_key))
        return status == SCSI_STATUS_GOOD

    def register(self, key: int) -> bool:
        """Set or replace this node's reservation key. Return True on success."""
        return self.change_reservation(SCSI_REGISTER_AND_IGNORE_EXISTING_KEY, 0, key)

    def reserve(self, key: int) -> bool:
        """Reserve the disk unless another node holds it. Return True on success."""
        return self.change_reservation(SCSI_RESERVE, key)

    def preempt(self, key: int, holder_key: int) -> bool:
        """Take over the reservation that is held with `holder_key`. Return True on success.

        The holder's pending commands are aborted if the disk supports that.
        """
        if self.change_reservation(SCSI_PREEMPT_AND_ABORT, key, holder_key):
            return True
        return self.change_reservation(SCSI_PREEMPT, key, holder_key)


class NvmeDisk:
    """Reserves an NVMe disk with the kernel's persistent reservation ioctls (linux/pr.h)."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def read_reservation_key(self) -> int:
        """Return the key of the disk's current reservation, or 0 if it is not reserved."""
        try:
            status, report = call_in_child_process(self.request_report, NVME_REPORT_TIMEOUT_SECONDS)
        except TimeoutError:
            raise DiskError(
                "The shared disk did not report its reservation within"
                f" {NVME_REPORT_TIMEOUT_SECONDS} s"
            ) from None
        if status:
            raise DiskError(f"Could not read the shared disk's reservation (NVMe status {status})")
        # The report has a header with the number of registered nodes, and one entry for each node.
        (registered_nodes,) = struct.unpack_from("<5xH", report)
        for position in range(1, registered_nodes + 1):
            entry_offset = position * NVME_REPORT_ENTRY_BYTES
            reservation_status, key = struct.unpack_from("<2xB5xQ", report, entry_offset)
            if reservation_status & NVME_HOLDS_RESERVATION:
                return int(key)
        return 0

    def request_report(self) -> tuple[int, bytes]:
        """Return the status and the data of a Reservation Report. This may block for minutes."""
        # Linux has no ioctl for this query, so send the NVMe command directly.
        report = ctypes.create_string_buffer(NVME_REPORT_BYTES)
        namespace_id = ioctl(self.fd, NVME_IOCTL_ID)
        request = struct.pack(
            NVME_PASSTHRU_COMMAND_FORMAT,
            NVME_RESERVATION_REPORT,
            namespace_id,
            ctypes.addressof(report),
            NVME_REPORT_BYTES,
            NVME_REPORT_BYTES // 4 - 1,  # NVMe counts 32-bit words, and 0 means one word.
            NVME_EXTENDED_REPORT,
            # This selects the disk's own timeout, for which Azure asks 240 s. After a shorter one,
            # Linux would reset the controller, and with it the VM's other disks.
            0,
        )
        return ioctl(self.fd, NVME_IOCTL_IO_CMD, bytearray(request)), report.raw

    def change_reservation(self, call: int, *keys: int, option: int) -> bool:
        """Send a persistent reservation ioctl (register, reserve or preempt). Return its success.

        `call` is one of the IOC_PR_* numbers in linux/pr.h. The argument of each is a struct with
        one or two 64-bit `keys` and a 32-bit `option`, which is the flags of a registration, or
        else the reservation type.
        """
        # Only with a mutable buffer does ioctl() return the status, which is positive if refused.
        argument = bytearray(struct.pack(f"{len(keys)}QI4x", *keys, option))
        # This computes the request number as the macro _IOW does.
        request = IOC_WRITE << 30 | len(argument) << 16 | IOC_PR_TYPE << 8 | call
        try:
            return bool(ioctl(self.fd, request, argument) == 0)
        except OSError:
            return False

    def register(self, key: int) -> bool:
        """Set or replace this node's reservation key. Return True on success."""
        if self.change_reservation(IOC_PR_REGISTER, 0, key, option=PR_FL_IGNORE_KEY):
            return True
        # A node that has a key can only replace it, and may name any old key but 0 to do so.
        return self.change_reservation(IOC_PR_REGISTER, 1, key, option=PR_FL_IGNORE_KEY)

    def reserve(self, key: int) -> bool:
        """Reserve the disk unless another node holds it. Return True on success."""
        return self.change_reservation(IOC_PR_RESERVE, key, option=WRITE_EXCLUSIVE)

    def preempt(self, key: int, holder_key: int) -> bool:
        """Take over the reservation that is held with `holder_key`. Return True on success.

        The holder's pending commands are aborted if the disk supports that.
        """
        if self.change_reservation(IOC_PR_PREEMPT_ABORT, key, holder_key, option=WRITE_EXCLUSIVE):
            return True
        return self.change_reservation(IOC_PR_PREEMPT, key, holder_key, option=WRITE_EXCLUSIVE)


def reserve_disk(disk: ScsiDisk | NvmeDisk, term: int) -> None:
    """Take the disk's persistent reservation, so that it accepts writes only from this node.

    The reservation key is this node's election term. A holder with an older term is preempted.
    Raise `DiskError` if a newer term holds the disk.
    """
    for _ in range(MAX_RESERVATION_ATTEMPTS):
        holder_term = disk.read_reservation_key()
        if holder_term > term:
            raise DiskError(
                f"Another node has taken over and reserved the shared disk. Its election term"
                f" {holder_term} is newer than this node's term {term}"
            )
        if not disk.register(term):
            raise DiskError(
                "The shared disk rejected a persistent reservation. Check that disk sharing is"
                " enabled in Azure (maxShares must be at least the number of nodes)"
            )
        if disk.reserve(term):
            return
        # Preemption names the key that was read, so it can never evict a newer term.
        if holder_term:
            disk.preempt(term, holder_term)  # The next attempt confirms the result.
    raise DiskError(
        f"Could not reserve the shared disk in {MAX_RESERVATION_ATTEMPTS} attempts, because other"
        " nodes kept reserving the disk"
    )
