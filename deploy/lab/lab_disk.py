"""Imitate the shared Azure disk: an iSCSI disk for VMs, and a shared directory for containers.

The iSCSI target is served by tgt, and QEMU passes SCSI reservations through. As on Azure, the
writes of a VM that has lost its reservation therefore fail in its own kernel.
"""

import shutil
import time
from pathlib import Path
from typing import Any

from agent.directories.path_rules import MOUNT_POINT
from deploy import CommandError
from deploy.lab import FABRIC_IP, LAB_STATE_DIR, process
from deploy.lab.lab_record import Lab
from deploy.lab.network import FABRIC_NAMESPACE
from deploy.util.files import ensure_directory

SHARED_DIR = LAB_STATE_DIR / "disk"
# This repeats a path in agent/disk/device.py, because that module can only be imported on Linux.
LAB_DISK_DIR = "/var/lib/lab-disk"  # The active node mounts this directory at `MOUNT_POINT`.

DISK_IMAGE = LAB_STATE_DIR / "disk.img"
ISCSI_PORTAL = f"{FABRIC_IP}:3260"
DEVICE_SYMLINK_RULE = "L /dev/disk/azure/scsi1/lun0 - - - - /dev/sda\n"
"""A systemd-tmpfiles rule for the device symlink that Azure's images provide."""
ISCSI_TARGET = "iqn.2026-12.lab:disk"
TARGET_CGROUP = "disk"
READY_TIMEOUT_SECONDS = 10.0


def ensure_shared_disk(lab: Lab) -> None:
    """Create the nodes' shared directory or iSCSI disk, if the lab is configured with a disk."""
    if not lab.plan.settings.disk_gib:
        return
    if not lab.machines:
        ensure_directory(SHARED_DIR)
    elif not process.is_running(TARGET_CGROUP):
        require_iscsi_tools()
        with DISK_IMAGE.open("ab") as image:
            image.truncate(lab.plan.settings.disk_gib << 30)  # The file is sparse.
        # A private control socket avoids any tgtd that is installed on the host.
        socket_variable = f"TGT_IPC_SOCKET={LAB_STATE_DIR}/tgt"
        tgtd = ["tgtd", "-f", "--iscsi", f"portal={ISCSI_PORTAL}"]
        command = ["ip", "netns", "exec", FABRIC_NAMESPACE, "env", socket_variable, *tgtd]
        process.start_in_cgroup(TARGET_CGROUP, command, log=LAB_STATE_DIR / "disk.log")
        configure_iscsi_target(socket_variable, DISK_IMAGE)


def describe_shared_disk(lab: Lab) -> str:
    """Return a message that tells the operator how the lab's shared disk differs from Azure's."""
    if not lab.machines:
        return (
            f"The lab simulates the shared disk with a directory at {MOUNT_POINT} on the active"
            " node. Unlike an Azure disk, the directory keeps unsynced writes after a crash and"
            " does not block writes from a former active node that was frozen."
        )
    containers = [node.name for node in lab.plan.nodes if node.name not in lab.machines]
    if containers:
        return (
            f"Container nodes cannot mount the shared disk at {MOUNT_POINT}, so no service starts"
            f" on {', '.join(containers)}. Only VM nodes (--vm) can run your service."
        )
    return f"The active node mounts the shared disk at {MOUNT_POINT}."


def require_iscsi_tools() -> None:
    """Raise `CommandError` unless tgtd and QEMU's iSCSI driver are installed."""
    has_qemu_driver = any(Path("/usr/lib").glob("*/qemu/block-iscsi.so"))
    if not shutil.which("tgtd") or not has_qemu_driver:
        raise CommandError(
            "A shared disk (disk_gib) in a lab with --vm needs two more packages. Install them"
            " with `apt-get install --no-install-recommends tgt qemu-block-extra`."
        )


def configure_iscsi_target(socket_variable: str, image: Path) -> None:
    """Export `image` as an iSCSI disk, retrying until the newly started tgtd responds.

    `socket_variable` is the "TGT_IPC_SOCKET=..." assignment with which tgtd was started.
    """
    tgtadm = ["env", socket_variable, "tgtadm", "--lld", "iscsi", "--tid", "1", "--op"]
    deadline = time.monotonic() + READY_TIMEOUT_SECONDS
    while True:
        try:
            process.run_checked([*tgtadm, "new", "--mode", "target", "-T", ISCSI_TARGET])
            break
        except CommandError:
            if time.monotonic() > deadline:
                raise
            time.sleep(process.POLL_INTERVAL_SECONDS)
    process.run_checked([*tgtadm, "new", "--mode", "logicalunit", "--lun", "1", "-b", str(image)])
    process.run_checked([*tgtadm, "bind", "--mode", "target", "-I", "ALL"])


def list_container_disk_options() -> list[str]:
    """Return the options of systemd-nspawn for the lab's shared directory, if the lab has one."""
    if not SHARED_DIR.exists():
        return []
    return [f"--bind={SHARED_DIR}:{LAB_DISK_DIR}"]


def build_data_disk_metadata(resource_group_id: str) -> list[dict[str, Any]]:
    """Return the `dataDisks` list of the instance metadata, which is empty without a disk."""
    if not DISK_IMAGE.exists():
        return []
    disk_id = f"{resource_group_id}/providers/Microsoft.Compute/disks/active"
    return [{"lun": "0", "name": "active", "managedDisk": {"id": disk_id}}]


def build_qemu_options(name: str, portal: str = ISCSI_PORTAL) -> list[str]:
    """Return the QEMU options that attach the shared iSCSI disk to the VM called `name`."""
    source = f"driver=iscsi,transport=tcp,portal={portal},target={ISCSI_TARGET},lun=1"
    source += f",initiator-name=iqn.2026-12.lab:{name},node-name=shared,cache.direct=on"
    device = "scsi-block,drive=shared,bus=scsi.0,share-rw=on,werror=report,rerror=report"
    return ["-device", "virtio-scsi-pci,id=scsi", "-blockdev", source, "-device", device]
