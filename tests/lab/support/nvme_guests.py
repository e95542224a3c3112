"""Guests that share an NVMe disk, which one more guest serves with Linux's NVMe target.

The nodes boot Debian 13's cloud kernel. The target has reservations only from Linux 6.13 on, so it
boots the kernel from the backports. Each node is wired to the target, and to nothing else.
"""

import hashlib
import re
import shlex
import shutil
import uuid
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

from agent.update.embedded_files import NODE_PROGRAMS
from agent.update.packing import pack_program
from deploy.lab import LAB_CACHE_DIR, rootfs
from deploy.lab.lab_mounts import unmount_and_remove
from deploy.lab.variants import qemu, vm_image
from tests.lab.support.defaults import SUITE
from tests.lab.support.guests import LUN, Guest

KERNEL_BY_ROLE = {
    "node": ("linux-image-cloud-amd64", "nvme_tcp"),
    "target": (f"linux-image-cloud-amd64/{SUITE}-backports", "nvmet_tcp"),
}
"""The package of each guest's kernel, and the module that it needs beyond those of a lab VM."""
NODE_NUMBERS = (1, 2)
DISK_BYTES = 256 << 20
DEVICE = "/dev/nvme0n1"
# On a busy host, the emulated timer fails the kernel's timer check. At a higher log level, the
# kernel would print each refused write into the output of a command.
KERNEL_OPTIONS = f"{qemu.KERNEL_OPTIONS} no_timer_check loglevel=1 panic=-1 nvme_core.multipath=N"

INIT_SCRIPT = """\
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs none /dev
for module in $(cat /modules); do insmod "/lib/$module"; done
mount -t ext4 /dev/vda /root
mount --move /dev /root/dev
mount -t proc none /root/proc
mount -t sysfs none /root/sys
mkdir -p /root/etc/bootstrap /root/run/bootstrap
cp /disk.py /root/etc/bootstrap
cp /setup.sh /root
exec switch_root /root /bin/sh -c 'echo GUEST-READY; exec sh'
"""
# The namespace's ID differs from the number in the device's name, so the agent must ask for it.
TARGET_SCRIPT = """\
ip address add 192.0.2.101 peer 192.0.2.1 dev eth0
ip address add 192.0.2.102 peer 192.0.2.2 dev eth1
ip link set eth0 up
ip link set eth1 up
mount -t configfs none /sys/kernel/config
disk=/sys/kernel/config/nvmet/subsystems/shared
port=/sys/kernel/config/nvmet/ports/1
mkdir $disk $disk/namespaces/5 $port
echo 1 > $disk/attr_allow_any_host
printf /dev/vdb > $disk/namespaces/5/device_path
echo 1 > $disk/namespaces/5/resv_enable
echo 1 > $disk/namespaces/5/enable
echo tcp > $port/addr_trtype
echo ipv4 > $port/addr_adrfam
echo 0.0.0.0 > $port/addr_traddr
echo 4420 > $port/addr_trsvcid
ln -s $disk $port/subsystems
"""
# A connection that times out on a busy host would look like fencing. On Azure, udev makes the link.
NODE_SCRIPT = """\
ip address add 192.0.2.{number} peer 192.0.2.10{number} dev eth0
ip link set eth0 up
target=transport=tcp,traddr=192.0.2.10{number},trsvcid=4420,nqn=shared
host=hostid={host_id},hostnqn=nqn.2014-08.org.nvmexpress:uuid:{host_id}
echo $target,$host,keep_alive_tmo=3600 > /dev/nvme-fabrics
until [ -b {device} ]; do sleep 0.1; done
mkdir -p /dev/disk/azure/data/by-lun
ln -s {device} /dev/disk/azure/data/by-lun/{lun}
echo '{{"disk_lun": "{lun}"}}' > /run/bootstrap/identity.json
"""


def get_kernel_dir(role):
    """Return the cache directory with a guest's kernel and modules, which may not exist yet."""
    recipe = "\0".join([vm_image.get_cache_path(SUITE).name, *KERNEL_BY_ROLE[role]])
    return LAB_CACHE_DIR / f"nvme-{role}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"


def ensure_kernels_downloaded():
    for role in KERNEL_BY_ROLE:
        rootfs.build_once(get_kernel_dir(role), partial(download_kernel, role))


def write_backports_sources(directory):
    """Write APT sources for the backports on this host's own mirror, and return their file."""
    sources = rootfs.render_apt_sources(SUITE)
    is_deb822 = re.search(r"(?im)^Suites:", sources)
    file = directory / ("backports.sources" if is_deb822 else "backports.list")
    file.write_text(re.sub(rf"(?<=\s){SUITE}(?!\S)", f"{SUITE}-backports", sources))
    return file


def download_kernel(role, directory):
    """Write a guest's `vmlinuz`, and an `initramfs` with its modules, into a new directory."""
    package, nvme_module = KERNEL_BY_ROLE[role]
    directory.mkdir()
    unpacked = directory / "packages"
    sources = shlex.quote(str(write_backports_sources(directory)))
    hook = f'--setup-hook=cp {sources} "$1/etc/apt/sources.list.d/" && {rootfs.UPDATE_HOOK}'
    rootfs.run_mmdebstrap(SUITE, unpacked, "extract", [package, "busybox-static"], hook)
    shutil.copy(vm_image.find_package_file(unpacked, "**/vmlinuz*"), directory / "vmlinuz")
    with patch.object(vm_image, "KERNEL_MODULES", (*vm_image.KERNEL_MODULES, nvme_module)):
        (directory / "initramfs").write_bytes(vm_image.build_initramfs(unpacked))
    unmount_and_remove(unpacked)


class NvmeGuest(Guest):
    """A guest with the bundled disk.py, which runs a setup script after each boot."""

    def __init__(self, folder, role, setup_script, qemu_options):
        self.name = folder.name
        self.folder = folder
        self.command_count = 0
        folder.mkdir()
        kernel_dir = get_kernel_dir(role)
        files = {
            "init": INIT_SCRIPT,
            "setup.sh": setup_script,
            "disk.py": pack_program(NODE_PROGRAMS["disk.py"]),
        }
        archive = vm_image.build_cpio_archive(
            {name: (vm_image.EXECUTABLE_MODE, text.encode()) for name, text in files.items()}
        )
        (folder / "initramfs").write_bytes((kernel_dir / "initramfs").read_bytes() + archive)
        root_disk = vm_image.get_cache_path(SUITE) / "root"
        accelerator = qemu.detect_accelerator(kernel_dir)
        self.command = [qemu.QEMU_BINARY, "-nodefaults", "-no-user-config", "-no-reboot"]
        self.command += ["-machine", f"pc,accel={accelerator}", "-m", "384", "-display", "none"]
        self.command += ["-cpu", qemu.CPU_MODEL_BY_ACCELERATOR[accelerator]]
        self.command += ["-kernel", kernel_dir / "vmlinuz", "-initrd", folder / "initramfs"]
        self.command += ["-append", KERNEL_OPTIONS]
        self.command += ["-drive", f"file={root_disk},format=raw,if=virtio,snapshot=on"]
        self.command += ["-serial", f"unix:{folder}/shell,server,wait=off", *qemu_options]
        self.power_on()

    def wait_until_booted(self):
        super().wait_until_booted()
        self.run_checked("sh -eux /setup.sh")

    def run_checked(self, command):
        """Run a shell command that must succeed, and return its output."""
        result = self.run(command)
        assert result.code == 0, f"{self.name}: {command}: {result.text}"
        return result.text


def build_wire_options(folder, number, *, is_target):
    """Return QEMU's options for one end of the wire between a node and the target."""
    wire = f"wire{number}"
    server = "on" if is_target else "off"
    mac = f"52:54:00:00:{is_target:02x}:{number:02x}"
    backend = f"stream,id={wire},server={server},addr.type=unix,addr.path={folder / wire}"
    return ["-netdev", backend, "-device", f"virtio-net-pci,netdev={wire},mac={mac},romfile="]


@contextmanager
def boot_nvme_nodes(folder):
    """Yield two booted nodes that share an empty NVMe disk."""
    is_prepared = all(get_kernel_dir(role).exists() for role in KERNEL_BY_ROLE)
    assert is_prepared, "The kernels are missing. Run `python -m tests.lab.prepare --long`."
    with (folder / "disk").open("wb") as disk:
        disk.truncate(DISK_BYTES)
    options = ["-drive", f"file={folder / 'disk'},format=raw,if=virtio,cache=unsafe"]
    for number in NODE_NUMBERS:
        options += build_wire_options(folder, number, is_target=True)
    with ExitStack() as stack:
        target = NvmeGuest(folder / "target", "target", TARGET_SCRIPT, options)
        stack.callback(target.power_off)
        target.wait_until_booted()
        nodes = []
        for number in NODE_NUMBERS:
            host_id = uuid.UUID(int=number, version=4)
            script = NODE_SCRIPT.format(number=number, host_id=host_id, device=DEVICE, lun=LUN)
            options = build_wire_options(folder, number, is_target=False)
            nodes.append(NvmeGuest(folder / f"node{number}", "node", script, options))
            stack.callback(nodes[-1].power_off)
        for node in nodes:
            node.wait_until_booted()
        yield nodes
