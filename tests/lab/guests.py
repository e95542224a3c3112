"""Small virtual machines on one SCSI disk, without systemd: each runs commands of a shell.

The disk is a target's (tgt), and QEMU hands its reservations on. So a guest that is driven out
finds its writes refused by its own kernel, as on Azure.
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

from deploy.lab import disk, rootfs
from deploy.lab.variants import qemu, vm_image
from tests.support.scsi_target import serve_disk

SUITE = "bookworm"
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
while :; do chroot /root setsid sh -c 'exec sh < /dev/ttyS0 > /dev/ttyS0 2>&1'; done
"""


class Ended(NamedTuple):
    """What a command printed, and its exit code."""

    text: str
    code: int


class Guest:
    """A virtual machine that runs commands, one after the other."""

    def __init__(self, folder, name, port, accelerator):
        self.name, self.folder, self.count, self.said = name, folder / name, 0, b""
        self.folder.mkdir()
        boot = vm_image.get_cache_path(SUITE)
        self.command = [
            *("nice", "-n", "15", qemu.QEMU_BINARY, "-nodefaults", "-no-user-config"),
            *("-machine", f"pc,accel={accelerator}", "-cpu", "max", "-m", "320"),
            *("-display", "none", "-no-reboot", "-kernel", str(boot / "vmlinuz")),
            *("-initrd", str(folder / "initramfs")),
            # On a busy machine the emulated timer fails the kernel's test.
            *("-append", "console=ttyS0 quiet no_timer_check mitigations=off panic=-1"),
            *("-drive", f"file={boot / 'root'},format=raw,if=virtio,readonly=on"),
            *disk.build_qemu_options(name, f"127.0.0.1:{port}"),
            *("-qmp", f"unix:{self.folder}/monitor,server,wait=off"),
            *("-serial", f"unix:{self.folder}/shell,server,wait=off"),
            # What its service tells a client; also before a crash.
            *("-chardev", f"file,id=client,path={self.folder}/confirmed,append=on"),
            *("-serial", "chardev:client"),
        ]
        self.boots()

    def boots(self):
        """Power it on."""
        for name in ("monitor", "shell"):
            (self.folder / name).unlink(missing_ok=True)
        self.said = b""
        with (self.folder / "qemu.log").open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        while not (self.folder / "shell").exists():
            assert self.process.poll() is None, (self.folder / "qemu.log").read_text()
            time.sleep(0.05)
        self.serial = socket.socket(socket.AF_UNIX)
        self.serial.connect(f"{self.folder}/shell")

    def ready(self):
        """Wait until it has booted."""
        self.until(rb"GUEST-READY", 300)
        self.run("stty -echo; PS1= PS2=; export PATH=/usr/sbin:/usr/bin:/sbin:/bin", 60)

    def until(self, pattern, seconds):
        """What it says before that."""
        deadline = time.monotonic() + seconds
        while not (found := re.search(pattern, self.said)):
            self.serial.settimeout(max(0.05, deadline - time.monotonic()))
            received = b""
            with suppress(TimeoutError):
                received = self.serial.recv(1 << 16)
            self.said += received
            assert received, f"{self.name}: {self.said[-2000:].decode(errors='replace')}"
        before, self.said = self.said[: found.start()], self.said[found.end() :]
        return before.decode(errors="replace").replace("\r", "").strip("\n"), found

    def run(self, command, seconds=120):
        """Run a command of the shell to its end."""
        self.count += 1
        self.serial.sendall(f"{{ {command}\n}} 2>&1; echo E''ND-{self.count}-$?-\n".encode())
        text, found = self.until(rb"END-%d-(\d+)-\r?\n" % self.count, seconds)
        return Ended(text, int(found[1]))

    def write(self, path, text):
        """Write a file: by the shell, whose lines are short."""
        data = base64.b64encode(text.encode()).decode()
        self.run(f"mkdir -p {Path(path).parent}; : > /run/data")
        for begin in range(0, len(data), 3000):
            self.run(f"printf %s {data[begin : begin + 3000]} >> /run/data")
        assert self.run(f"base64 -d /run/data > {path}").code == 0

    def tell(self, command):
        """Give QEMU a command: `stop` and `cont` pause the machine, with its clocks."""
        with socket.socket(socket.AF_UNIX) as link:
            link.settimeout(10)
            link.connect(f"{self.folder}/monitor")
            with link.makefile("rw") as lines:
                for word in ("qmp_capabilities", command):
                    lines.write(json.dumps({"execute": word}) + "\n")
                    lines.flush()
                    while "return" not in (answer := json.loads(lines.readline())):
                        assert "error" not in answer, answer

    def crashes(self):
        """Take its power away."""
        self.process.kill()
        self.process.wait()
        self.serial.close()


def missing():
    """What this machine lacks for guests, "" if nothing."""
    found = shutil.which(qemu.QEMU_BINARY) and [*Path("/usr/lib").glob("*/qemu/block-iscsi.so")]
    return "" if found and os.geteuid() == 0 else "needs root, qemu-system-x86 and qemu-block-extra"


@contextmanager
def guests(folder, names):
    """Booted guests that share an empty disk."""
    rootfs.ensure_built(SUITE)
    vm_image.ensure_built(SUITE)
    boot = vm_image.get_cache_path(SUITE)
    own = vm_image.build_cpio_archive({"init": (vm_image.EXECUTABLE_MODE, INIT.encode())})
    (folder / "initramfs").write_bytes((boot / "initramfs").read_bytes() + own)
    with ExitStack() as at_the_end:
        port = at_the_end.enter_context(serve_disk(folder, 1 << 28))
        found = []
        for name in names:
            found.append(Guest(folder, name, port, qemu.detect_accelerator(boot)))
            at_the_end.callback(found[-1].crashes)
        for guest in found:
            guest.ready()
        yield found
