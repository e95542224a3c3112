"""Small virtual machines without systemd that share a SCSI disk and run shell commands.

The disk is served by tgt, and QEMU passes reservations through. As on Azure, a guest that loses its
reservation gets write errors from its own kernel.
"""

import base64
import json
import os
import re
import shutil
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from deploy.lab import lab_disk, rootfs
from deploy.lab.variants import qemu, vm_image
from tests.lab.support.defaults import SUITE
from tests.support.scsi_target import serve_disk

LUN = 3
INIT = f"""\
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs none /dev
mount -t proc none /proc
mount -t sysfs none /sys
for module in $(cat /modules); do insmod "/lib/$module"; done
mount -o ro /dev/vda /lower
mount -t tmpfs none /layer
mkdir /layer/upper /layer/work
mount -t overlay none -o lowerdir=/lower,upperdir=/layer/upper,workdir=/layer/work /root
for folder in dev proc sys; do mount --move "/$folder" "/root/$folder"; done
mount -t tmpfs none /root/run
mkdir -p /root/run/bootstrap /root/dev/disk/azure/scsi1
until [ -b /root/dev/sda ]; do sleep 0.1; done
ln -s /dev/sda /root/dev/disk/azure/scsi1/lun{LUN}
echo '{{"disk_lun": "{LUN}"}}' > /root/run/bootstrap/identity.json
echo GUEST-READY > /root/dev/console
# Put the guest's root on top of the initramfs, because `setns` leaves an ordinary chroot.
cd /root
mount --move . /
while :; do chroot . setsid sh -c 'exec sh < /dev/ttyS0 > /dev/ttyS0 2>&1'; done
"""


class CommandResult(NamedTuple):
    """The output and exit code of a command."""

    text: str
    code: int


class Guest:
    """A virtual machine that runs commands over its serial console."""

    def __init__(self, folder, name, port, accelerator):
        self.name = name
        self.folder = folder / name
        self.command_count = 0
        self.buffer = b""
        self.folder.mkdir()
        boot = vm_image.get_cache_path(SUITE)
        self.command = ["nice", "-n", "15", qemu.QEMU_BINARY, "-nodefaults", "-no-user-config"]
        self.command += ["-machine", f"pc,accel={accelerator}", "-cpu", "max", "-m", "320"]
        self.command += ["-display", "none", "-no-reboot", "-kernel", str(boot / "vmlinuz")]
        self.command += ["-initrd", str(folder / "initramfs")]
        # On a busy host, the emulated timer fails the kernel's timer check.
        self.command += ["-append", "console=ttyS0 quiet no_timer_check mitigations=off panic=-1"]
        self.command += ["-drive", f"file={boot / 'root'},format=raw,if=virtio,readonly=on"]
        self.command += lab_disk.build_qemu_options(name, f"127.0.0.1:{port}")
        self.command += ["-qmp", f"unix:{self.folder}/monitor,server,wait=off"]
        self.command += ["-serial", f"unix:{self.folder}/shell,server,wait=off"]
        # The service confirms its writes on a second serial port, whose file survives a crash.
        self.command += ["-chardev", f"file,id=client,path={self.folder}/confirmed,append=on"]
        self.command += ["-serial", "chardev:client"]
        self.power_on()

    def power_on(self):
        for name in ("monitor", "shell"):
            (self.folder / name).unlink(missing_ok=True)
        self.buffer = b""
        with (self.folder / "qemu.log").open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        while not (self.folder / "shell").exists():
            assert self.process.poll() is None, (self.folder / "qemu.log").read_text()
            time.sleep(0.05)
        self.serial = socket.socket(socket.AF_UNIX)
        self.serial.connect(f"{self.folder}/shell")

    def wait_until_booted(self):
        self.read_until(rb"GUEST-READY", 300)
        self.run("stty -echo; PS1= PS2=; export PATH=/usr/sbin:/usr/bin:/sbin:/bin", 60)

    def read_until(self, pattern, seconds):
        """Read the console up to `pattern`, and return the preceding text and the match."""
        deadline = time.monotonic() + seconds
        while not (match := re.search(pattern, self.buffer)):
            self.serial.settimeout(max(0.05, deadline - time.monotonic()))
            received = b""
            with suppress(TimeoutError):
                received = self.serial.recv(1 << 16)
            self.buffer += received
            assert received, f"{self.name}: {self.buffer[-2000:].decode(errors='replace')}"
        before = self.buffer[: match.start()]
        self.buffer = self.buffer[match.end() :]
        return before.decode(errors="replace").replace("\r", "").strip("\n"), match

    def run(self, command, seconds=120):
        """Run a shell command, and wait for its result."""
        self.command_count += 1
        self.serial.sendall(
            f"{{ {command}\n}} 2>&1; echo E''ND-{self.command_count}-$?-\n".encode()
        )
        text, match = self.read_until(rb"END-%d-(\d+)-\r?\n" % self.command_count, seconds)
        return CommandResult(text, int(match[1]))

    def write(self, path, text):
        """Write a file through the shell, in chunks that fit into a console line."""
        data = base64.b64encode(text.encode()).decode()
        self.run(f"mkdir -p {Path(path).parent}; : > /run/data")
        for begin in range(0, len(data), 3000):
            self.run(f"printf %s {data[begin : begin + 3000]} >> /run/data")
        assert self.run(f"base64 -d /run/data > {path}").code == 0

    def send_qmp_command(self, command):
        """Send a command to QEMU. `stop` and `cont` pause and resume the guest with its clocks."""
        with socket.socket(socket.AF_UNIX) as link:
            link.settimeout(10)
            link.connect(f"{self.folder}/monitor")
            with link.makefile("rw") as lines:
                for name in ("qmp_capabilities", command):
                    lines.write(json.dumps({"execute": name}) + "\n")
                    lines.flush()
                    while "return" not in (response := json.loads(lines.readline())):
                        assert "error" not in response, response

    def power_off(self):
        self.process.kill()
        self.process.wait()
        self.serial.close()


def find_skip_reason():
    """Return why this host can't run guests, or an empty string."""
    has_qemu = shutil.which(qemu.QEMU_BINARY) and [*Path("/usr/lib").glob("*/qemu/block-iscsi.so")]
    return (
        "" if has_qemu and os.geteuid() == 0 else "needs root, qemu-system-x86 and qemu-block-extra"
    )


@contextmanager
def boot_guests(folder, names):
    """Yield booted guests that share an empty disk."""
    rootfs.ensure_built(SUITE)
    vm_image.ensure_built(SUITE)
    boot = vm_image.get_cache_path(SUITE)
    init_archive = vm_image.build_cpio_archive({"init": (vm_image.EXECUTABLE_MODE, INIT.encode())})
    (folder / "initramfs").write_bytes((boot / "initramfs").read_bytes() + init_archive)
    with ExitStack() as stack:
        port = stack.enter_context(serve_disk(folder, 1 << 28))
        booted = []
        for name in names:
            booted.append(Guest(folder, name, port, qemu.detect_accelerator(boot)))
            stack.callback(booted[-1].power_off)
        for guest in booted:
            guest.wait_until_booted()
        yield booted
