"""A node that is a real virtual machine: QEMU, the containers' root file system, Debian's kernel.

It shows what a container can't: while it is paused, its clocks stand still. Its disks are the root
file system (read only, made once) and its own layer above it, an overlay as a container's is.
"""

import contextlib
import json
import os
import platform
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from deploy import CommandError
from deploy.cluster.plan import Node, Plan
from deploy.lab import disk, process
from deploy.lab.container import CLEAN_ENV_PREFIX, Container, require_running
from deploy.lab.mounts import unmount_and_remove
from deploy.lab.network import (
    FABRIC_NAMESPACE,
    get_fabric_interface,
    get_gateway_ip,
    get_mac_address,
    get_prefix_length,
)
from deploy.lab.process import run_checked
from deploy.lab.variants import vm_image
from deploy.util.files import ensure_directory, read_json_object, write_atomically, write_json

QEMU_BINARY = "qemu-system-x86_64"
REQUIRED_TOOLS = (QEMU_BINARY, "mkfs.ext4", "ssh", "ssh-keygen")
REQUIRED_PACKAGES = "qemu-system-x86 e2fsprogs openssh-client"
KVM_PROBE_TIMEOUT_SECONDS = 5.0
MONITOR_TIMEOUT_SECONDS = 10.0
SET_CLOCK_TIMEOUT_SECONDS = 30.0

# `lab shell` comes from the gateway, so `lab cut` does not stop it.
SHELL_UNIT = """\
[Unit]
Description=What the lab's own commands talk to
DefaultDependencies=no
After=sysinit.target
Conflicts=shutdown.target
Before=shutdown.target

[Service]
RuntimeDirectory=sshd
ExecStart=/usr/sbin/sshd -D -f /etc/lab/sshd.conf
"""
SSHD_CONFIG = """\
HostKey /etc/lab/key
AuthorizedKeysFile /etc/lab/key.pub
AllowUsers root
PasswordAuthentication no
KbdInteractiveAuthentication no
UseDNS no
"""

MASKED_UNITS = (
    *("dev-hugepages.mount", "dev-mqueue.mount", "sys-kernel-debug.mount"),
    *("sys-kernel-tracing.mount", "sys-kernel-config.mount", "sys-fs-fuse-connections.mount"),
    *("modprobe@.service", "kmod-static-nodes.service", "systemd-pstore.service", "getty.target"),
    *("e2scrub_reap.service", "e2scrub_all.timer", "fstrim.timer"),
)
"""What systemd does not do in a container either: it takes time to emulate."""

SET_CLOCK_SCRIPT = """
import time
print("ready", flush=True)
time.clock_settime(time.CLOCK_REALTIME, float(input()))
"""
"""It waits through the pause, and sets the clock as soon as it is told what is right."""


def require_vm_support() -> None:
    """Raise `Refusal` on a computer that can't have a virtual machine in its lab."""
    if platform.machine() != "x86_64":
        raise CommandError(f"--vm needs an x86-64 computer, this one is {platform.machine()}.")
    if platform.freedesktop_os_release().get("ID") != "debian":
        raise CommandError("--vm needs Debian: the virtual machine's kernel is from its packages.")
    missing = [tool for tool in REQUIRED_TOOLS if shutil.which(tool) is None]
    if missing:
        raise CommandError(
            f"{', '.join(missing)} not found: `apt-get install --no-install-recommends {REQUIRED_PACKAGES}`"
            " brings what --vm needs."
        )


def is_vm(box: Container) -> bool:
    """Whether the box is a virtual machine."""
    return _get_config_path(box).exists()


def write_overlay_layer(box: Container, plan: Plan, node: Node) -> Path:
    """Begin the machine's own layer with what is the lab's in it; gives the folder it is in.

    One key does for both ends: who has it is root on both.
    """
    upper = box.directory / "layer" / "upper"
    key = box.directory / "key"
    ensure_directory(upper)
    key.unlink(missing_ok=True)
    run_checked(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "lab", "-f", str(key)])
    units = upper / "etc/systemd/system"
    write_atomically(upper / "etc/lab/key", key.read_bytes(), mode=0o600)
    write_atomically(upper / "etc/lab/key.pub", key.with_suffix(".pub").read_bytes())
    write_atomically(upper / "etc/lab/sshd.conf", SSHD_CONFIG.encode())
    write_atomically(upper / "etc/lab/network", render_network_script(plan, node).encode())
    write_atomically(upper / "etc/tmpfiles.d/disk.conf", disk.DEVICE_SYMLINK_RULE.encode())
    write_atomically(upper / "etc/hostname", f"{node.name}\n".encode())
    write_atomically(units / "lab-shell.service", SHELL_UNIT.encode())
    for name in MASKED_UNITS:
        (units / name).symlink_to("/dev/null")
    ensure_directory(units / "basic.target.wants")
    (units / "basic.target.wants/lab-shell.service").symlink_to("../lab-shell.service")
    return upper


def render_network_script(plan: Plan, node: Node) -> str:
    """Run before systemd is: the network is there from the start, as a container's is."""
    return (
        f"ip link set lo up\nip address add {node.private_ip}/{get_prefix_length(plan)} dev eth0\n"
        f"ip link set eth0 up\nip route add default via {get_gateway_ip(plan)}\n"
    )


def create_vm(box: Container, node: Node, boot: Path) -> None:
    """Make the machine of the layer that was begun: its disk, how it is started and spoken to."""
    ensure_directory(box.directory / "layer" / "work")
    vm_image.create_ext4_image(box.directory / "layer", box.directory / "disk", "1G")
    unmount_and_remove(box.directory / "layer")
    write_atomically(box.directory / "ssh.conf", render_ssh_config(box, node).encode())
    write_json(
        _get_config_path(box),
        {"command": build_qemu_command(box, node, boot, detect_accelerator(boot))},
    )


def render_ssh_config(box: Container, node: Node) -> str:
    """How ssh reaches the machine under the name `machine`."""
    return f"""\
Host machine
    HostName {node.private_ip}
    User root
    IdentityFile {box.directory}/key
    IdentitiesOnly yes
    KexAlgorithms curve25519-sha256
    Ciphers aes128-gcm@openssh.com
    BatchMode yes
    ConnectTimeout 10
    StrictHostKeyChecking no
    UserKnownHostsFile /dev/null
    LogLevel ERROR
"""


def build_qemu_command(box: Container, node: Node, boot: Path, accelerated_by: str) -> list[str]:
    """The command line of the machine; `boot`: the folder that `kernel` made."""
    return [
        *("ip", "netns", "exec", FABRIC_NAMESPACE, QEMU_BINARY, "-nodefaults", "-no-user-config"),
        *("-machine", f"pc,accel={accelerated_by}", "-cpu", "max", "-m", "512"),
        *(
            "-display",
            "none",
            "-serial",
            "stdio",
            "-qmp",
            f"unix:{_get_monitor_path(box)},server,wait=off",
        ),
        *("-kernel", str(boot / "vmlinuz"), "-initrd", str(boot / "initramfs")),
        *("-append", "console=ttyS0 quiet mitigations=off random.trust_cpu=on"),
        *("-drive", f"file={boot / 'root'},format=raw,if=virtio,readonly=on"),
        # What QEMU has written is there when it is killed; a crash of this computer ends the lab.
        *("-drive", f"file={box.directory / 'disk'},format=raw,if=virtio,cache=unsafe"),
        *(disk.build_qemu_options(node.name) if disk.DISK_IMAGE.exists() else ()),
        *("-netdev", f"tap,id=net,ifname={get_fabric_interface(node)},script=no,downscript=no"),
        *("-device", f"virtio-net-pci,netdev=net,mac={get_mac_address(node)},romfile="),
    ]


def detect_accelerator(boot: Path) -> str:
    """`kvm` where a machine with it runs, else `tcg`, the emulator: a device may be there in vain.

    A kernel without a root panics within a second or two, and the machine ends.
    """
    if not os.access("/dev/kvm", os.R_OK | os.W_OK):
        return "tcg"
    trial = [
        QEMU_BINARY,
        "-nodefaults",
        "-no-user-config",
        "-machine",
        "pc,accel=kvm",
        "-cpu",
        "max",
    ]
    trial += ["-display", "none", "-no-reboot", "-kernel", str(boot / "vmlinuz")]
    try:
        run_checked(
            [*trial, "-append", "panic=-1"], timeout_seconds=KVM_PROBE_TIMEOUT_SECONDS, cgroup="kvm"
        )
    except CommandError:
        return "tcg"
    return "kvm"


def start_vm(box: Container) -> None:
    """Start the machine with the disk it has."""
    command = read_json_object(_get_config_path(box))["command"]
    process.start_in_cgroup(box.name, command, log=box.directory / "console.log")


def build_exec_command(box: Container, command: Sequence[str]) -> list[str]:
    """The command line that runs `command` in the machine as its root.

    Raises `Refusal` if it is off.
    """
    require_running(box)
    terminal = ["-t"] if sys.stdin.isatty() and sys.stdout.isatty() else []
    words = shlex.join([*CLEAN_ENV_PREFIX, *command])
    ssh = ["ssh", "-F", str(box.directory / "ssh.conf"), *terminal, "machine", words]
    return ["ip", "netns", "exec", FABRIC_NAMESPACE, *ssh]


def is_reachable(box: Container) -> bool:
    """Whether the machine has booted so far that it runs commands."""
    with contextlib.suppress(CommandError):
        run_checked(build_exec_command(box, ["true"]))
        return True
    return False


def pause_vm(box: Container, seconds: float, step_clock_after: float | None) -> tuple[float, float]:
    """Let the machine and its clocks stand still; gives from when to when, wall clock, seconds.

    `step_clock_after` so many seconds after it goes on, its wall clock is set right, as a host's
    time sample does it; None: never. Raises `Refusal` if it is off, or is no virtual machine.
    """
    require_running(box)
    if not is_vm(box):
        raise CommandError(
            f"{box.name} is a container, and shares this computer's clocks: `lab up --vm"
            f" {box.name}` makes a virtual machine of it; `lab freeze` stops its processes."
        )
    with contextlib.ExitStack() as at_the_end:
        if step_clock_after is not None:
            within = seconds + step_clock_after
            set_clock = at_the_end.enter_context(prepare_clock_step(box, within))
        tell = at_the_end.enter_context(connect_monitor(box))
        tell("stop")
        began = time.time()
        try:
            time.sleep(seconds)
        finally:
            tell("cont")
        ended = time.time()
        if step_clock_after is not None:
            time.sleep(step_clock_after)
            set_clock()
    return began, ended


def resume_vm(box: Container) -> None:
    """Undo a pause that was not ended."""
    with connect_monitor(box) as tell:
        tell("cont")


@contextmanager
def connect_monitor(box: Container) -> Iterator[Callable[[str], None]]:
    """Commands to QEMU: https://www.qemu.org/docs/master/interop/qmp-spec.html.

    Raises `Refusal` where it does not answer, or refuses.
    """
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(MONITOR_TIMEOUT_SECONDS)
            connection.connect(str(_get_monitor_path(box)))
            with connection.makefile("rw", encoding="utf-8") as lines:

                def tell(command: str) -> None:
                    lines.write(json.dumps({"execute": command}) + "\n")
                    lines.flush()
                    while "return" not in (said := json.loads(lines.readline() or "{}")):
                        if "event" not in said and "QMP" not in said:
                            raise CommandError(f"QEMU refuses {command} to {box.name}: {said}.")

                tell("qmp_capabilities")
                yield tell
    except OSError as error:
        raise CommandError(f"the monitor of {box.name} does not answer: {error}.") from error


@contextmanager
def prepare_clock_step(box: Container, seconds: float) -> Iterator[Callable[[], None]]:
    """What sets the machine's wall clock right, within `seconds` from now.

    All that takes time is done before. Raises `Refusal` where it can't be set.
    """
    inside = build_exec_command(box, ["python3", "-u", "-c", SET_CLOCK_SCRIPT])
    command = ["timeout", f"{SET_CLOCK_TIMEOUT_SECONDS + seconds}", *inside]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1) as child:
        if next(iter(child.stdout or ()), "") != "ready\n":
            raise CommandError(f"the clock of {box.name} can't be set: it runs no command.")

        def set_clock() -> None:
            child.communicate(f"{time.time()}\n")
            if child.returncode:
                raise CommandError(
                    f"the clock of {box.name} was not set: exit code {child.returncode}."
                )

        yield set_clock


def _get_config_path(box: Container) -> Path:
    return box.directory / "machine.json"


def _get_monitor_path(box: Container) -> Path:
    return box.directory / "monitor"
