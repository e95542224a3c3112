"""What a virtual machine boots, made once: Debian's cloud kernel, the root file system as a disk.

The kernel finds its disks by modules from a small initramfs, which lays the machine's own layer
over the root file system and hands over to systemd.
"""

import hashlib
import lzma
import re
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_CACHE_DIR, rootfs
from deploy.lab.mounts import unmount_and_remove
from deploy.lab.process import run_checked
from deploy.util.files import ensure_directory, write_atomically

PACKAGES = ("linux-image-cloud-amd64", "busybox-static")
KERNEL_MODULES = (
    *("virtio_pci", "virtio_blk", "virtio_net", "crc32c_generic", "ext4", "overlay", "rtc_cmos"),
    *("virtio_scsi", "sd_mod"),  # of the disk that goes with the role
)
ROOT_DISK_SIZE = "2G"  # sparse: it takes what the files take
MKFS_TIMEOUT_SECONDS = 600

# The clock's chip says whole seconds: what is right is known when it goes on to the next one.
INIT_SCRIPT = """\
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs none /dev
mount -t proc none /proc
mount -t sysfs none /sys
for module in $(cat /modules); do insmod "/lib/$module"; done
mount -o ro /dev/vda /lower
mount /dev/vdb /layer
mount -t overlay none -o lowerdir=/lower,upperdir=/layer/upper,workdir=/layer/work /root
. /root/etc/lab/network
read -r began < /sys/class/rtc/rtc0/since_epoch
now=$began
while [ "$now" = "$began" ]; do read -r now < /sys/class/rtc/rtc0/since_epoch; done
date -s "@$now"
for folder in dev proc sys; do mount --move "/$folder" "/root/$folder"; done
exec switch_root /root /sbin/init
"""
INITRAMFS_DIRS = ("bin", "dev", "layer", "lib", "lower", "proc", "root", "sys")

DIRECTORY_MODE, EXECUTABLE_MODE, FILE_MODE = 0o040755, 0o100755, 0o100644


def get_cache_path(suite: str) -> Path:
    """The folder where `vmlinuz`, `initramfs` and `root` (a disk) of this recipe are or will be."""
    recipe = "\0".join(
        [rootfs.get_cache_path(suite).name, *PACKAGES, *KERNEL_MODULES, INIT_SCRIPT, ROOT_DISK_SIZE]
    )
    return LAB_CACHE_DIR / f"machine-{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"


def ensure_built(suite: str) -> None:
    """Make them where they are not there, of the root file system that is; takes some seconds."""
    rootfs.build_once(get_cache_path(suite), lambda folder: build_boot_files(folder, suite))


def build_boot_files(folder: Path, suite: str) -> None:
    """Make them there."""
    packages = folder / "packages"
    ensure_directory(folder)
    # Unpacked alone: nothing is installed, here or there.
    rootfs.run_mmdebstrap(suite, packages, "extract", PACKAGES)
    write_atomically(folder / "vmlinuz", find_package_file(packages, "boot/vmlinuz-*").read_bytes())
    write_atomically(folder / "initramfs", build_initramfs(packages))
    create_ext4_image(
        rootfs.get_cache_path(suite), folder / "root", ROOT_DISK_SIZE, "-O", "^has_journal"
    )
    unmount_and_remove(packages)


def create_ext4_image(content: Path, disk: Path, size: str, *options: str) -> None:
    """Make a disk, for root alone, with an ext4 file system that holds what `content` holds."""
    write_atomically(disk, b"", mode=0o600)
    command = ["mkfs.ext4", "-q", "-F", *options, "-d", str(content), str(disk), size]
    run_checked(command, timeout_seconds=MKFS_TIMEOUT_SECONDS)


def build_initramfs(packages: Path) -> bytes:
    """The first file system: `INIT`, its shell, and the modules in the order they are loaded in."""
    modules = {
        file.name.split(".ko")[0].replace("-", "_"): file for file in packages.glob("**/*.ko*")
    }
    needed: dict[str, bytes] = {}
    for name in KERNEL_MODULES:
        add_module(name, modules, needed)
    entries = dict.fromkeys(INITRAMFS_DIRS, (DIRECTORY_MODE, b""))
    entries["init"] = EXECUTABLE_MODE, INIT_SCRIPT.encode()
    entries["bin/busybox"] = (
        EXECUTABLE_MODE,
        find_package_file(packages, "**/bin/busybox").read_bytes(),
    )
    entries["modules"] = FILE_MODE, "\n".join(needed).encode()
    entries |= {f"lib/{name}": (FILE_MODE, content) for name, content in needed.items()}
    return build_cpio_archive(entries)


def add_module(name: str, modules: dict[str, Path], needed: dict[str, bytes]) -> None:
    """Add a module's content after those that it needs; what the kernel has built in is none."""
    if name in needed or name not in modules:
        return
    content = modules[name].read_bytes()
    if modules[name].suffix == ".xz":
        content = lzma.decompress(content)
    depends = re.search(rb"\0depends=([^\0]*)\0", content)
    for other in depends[1].decode().split(",") if depends else []:
        add_module(other.replace("-", "_"), modules, needed)
    needed[name] = content


def build_cpio_archive(entries: dict[str, tuple[int, bytes]]) -> bytes:
    """A cpio archive as the kernel unpacks it, of path -> (mode, content).

    https://docs.kernel.org/driver-api/early-userspace/buffer-format.html
    """
    parts = []
    for number, (name, (mode, content)) in enumerate([*entries.items(), ("TRAILER!!!", (0, b""))]):
        fields = (number, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0)
        head = f"070701{''.join(f'{field:08X}' for field in fields)}{name}\0".encode()
        parts += [pad_to_four_bytes(head), pad_to_four_bytes(content)]
    return b"".join(parts)


def pad_to_four_bytes(text: bytes) -> bytes:
    """The text and as many zeros as make it end at a multiple of four."""
    return text + bytes(-len(text) % 4)


def find_package_file(folder: Path, pattern: str) -> Path:
    """The one file of that pattern; raises `Refusal` where there is none."""
    for found in folder.glob(pattern):
        return found
    raise CommandError(
        f"no {pattern} in the packages {', '.join(PACKAGES)}: is this Debian 12 or newer?"
    )
