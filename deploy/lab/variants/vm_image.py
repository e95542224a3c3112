"""Build and cache the files that lab VMs boot: Debian's cloud kernel, an initramfs and a disk.

The small initramfs loads the disk drivers, overlays the VM's writable layer on the root file
system, and starts systemd.
"""

import hashlib
import lzma
import re
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_CACHE_DIR, rootfs
from deploy.lab.lab_mounts import unmount_and_remove
from deploy.lab.process import run_checked
from deploy.util.files import ensure_directory, write_atomically

PACKAGES = ("linux-image-cloud-amd64", "busybox-static")
KERNEL_MODULES = (
    "virtio_pci",
    "virtio_blk",
    "virtio_net",
    "crc32c_generic",
    "ext4",
    "overlay",
    "rtc_cmos",
    "virtio_scsi",
    "sd_mod",  # The two SCSI modules are for the shared disk.
)
ROOT_DISK_SIZE = "2G"  # The image is a sparse file.
MKFS_TIMEOUT_SECONDS = 600

# The hardware clock reports whole seconds, so the script sets the time just as the second changes.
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

CPIO_MAGIC = "070701"
DIRECTORY_MODE = 0o040755
EXECUTABLE_MODE = 0o100755
FILE_MODE = 0o100644


def get_cache_path(suite: str) -> Path:
    """Return the cache directory for a suite's VM boot files, which may not exist yet."""
    recipe = "\0".join(
        [rootfs.get_cache_path(suite).name, *PACKAGES, *KERNEL_MODULES, INIT_SCRIPT, ROOT_DISK_SIZE]
    )
    return LAB_CACHE_DIR / f"machine-{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"


def ensure_built(suite: str) -> None:
    """Build the VM boot files unless they are cached. The suite's root file system must exist."""
    rootfs.build_once(get_cache_path(suite), lambda directory: build_boot_files(directory, suite))


def build_boot_files(directory: Path, suite: str) -> None:
    """Write a VM's kernel (`vmlinuz`), `initramfs` and root disk (`root`) into `directory`."""
    packages = directory / "packages"
    ensure_directory(directory)
    # The "extract" variant only unpacks the packages, without installing them anywhere.
    rootfs.run_mmdebstrap(suite, packages, "extract", PACKAGES)
    write_atomically(
        directory / "vmlinuz", find_package_file(packages, "boot/vmlinuz-*").read_bytes()
    )
    write_atomically(directory / "initramfs", build_initramfs(packages))
    create_ext4_image(
        rootfs.get_cache_path(suite), directory / "root", ROOT_DISK_SIZE, "-O", "^has_journal"
    )
    unmount_and_remove(packages)


def create_ext4_image(content: Path, disk: Path, size: str, *options: str) -> None:
    """Create the ext4 image `disk`, readable only by its owner, from the directory `content`."""
    write_atomically(disk, b"", mode=0o600)
    command = ["mkfs.ext4", "-q", "-F", *options, "-d", str(content), str(disk), size]
    run_checked(command, timeout_seconds=MKFS_TIMEOUT_SECONDS)


def build_initramfs(packages: Path) -> bytes:
    """Return an initramfs with the init script, BusyBox and modules from the unpacked packages."""
    module_files = {}
    for file in packages.glob("**/*.ko*"):
        module_name = file.name.split(".ko")[0].replace("-", "_")
        module_files[module_name] = file
    modules: dict[str, bytes] = {}
    for name in KERNEL_MODULES:
        add_module(name, module_files, modules)
    busybox = find_package_file(packages, "**/bin/busybox")
    entries = dict.fromkeys(INITRAMFS_DIRS, (DIRECTORY_MODE, b""))
    entries["init"] = (EXECUTABLE_MODE, INIT_SCRIPT.encode())
    entries["bin/busybox"] = (EXECUTABLE_MODE, busybox.read_bytes())
    # The init script loads the modules in the order of this list.
    entries["modules"] = (FILE_MODE, "\n".join(modules).encode())
    for name, content in modules.items():
        entries[f"lib/{name}"] = (FILE_MODE, content)
    return build_cpio_archive(entries)


def add_module(name: str, module_files: dict[str, Path], contents: dict[str, bytes]) -> None:
    """Add a kernel module to `contents`, after the modules that it depends on.

    A module that has no file is built into the kernel, and is skipped.
    """
    if name in contents or name not in module_files:
        return
    content = module_files[name].read_bytes()
    if module_files[name].suffix == ".xz":
        content = lzma.decompress(content)
    depends = re.search(rb"\0depends=([^\0]*)\0", content)
    if depends:
        for dependency in depends[1].decode().split(","):
            add_module(dependency.replace("-", "_"), module_files, contents)
    contents[name] = content


def build_cpio_archive(entries: dict[str, tuple[int, bytes]]) -> bytes:
    """Return a "newc" cpio archive of `entries`, which maps each path to its mode and content.

    https://docs.kernel.org/driver-api/early-userspace/buffer-format.html
    """
    trailer = ("TRAILER!!!", (0, b""))
    parts = []
    for inode, (name, (mode, content)) in enumerate([*entries.items(), trailer]):
        # The header fields are the inode, mode, UID, GID, link count, mtime, file size, four
        # device numbers, name size and checksum.
        fields = (inode, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0)
        hex_fields = "".join(f"{field:08X}" for field in fields)
        header = f"{CPIO_MAGIC}{hex_fields}{name}\0".encode()
        parts += [pad_to_four_bytes(header), pad_to_four_bytes(content)]
    return b"".join(parts)


def pad_to_four_bytes(data: bytes) -> bytes:
    """Return `data` padded with zero bytes to a multiple of four bytes."""
    return data + bytes(-len(data) % 4)


def find_package_file(directory: Path, pattern: str) -> Path:
    """Return the first file in `directory` that matches the glob, or raise `CommandError`."""
    for path in directory.glob(pattern):
        return path
    raise CommandError(
        f"Could not build the VM image, because no file matches {pattern} in the packages"
        f" {', '.join(PACKAGES)}. --vm needs Debian 12 or newer."
    )
