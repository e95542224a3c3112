"""A node: a booted system that gets the first-boot document as a virtual machine would."""

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path

from deploy import CommandError
from deploy.cluster.plan import Node, Plan
from deploy.lab import container, disk, network, packages, process
from deploy.lab.container import Container
from deploy.lab.mounts import mount_overlay
from deploy.lab.variants import customized_host, qemu
from deploy.util.files import ensure_directory, write_atomically

HANG_SCRIPT = """
systemctl kill --signal=STOP loader.service
mkdir -p /run/systemd/system/loader.service.d
cat > /run/systemd/system/loader.service.d/hang.conf <<'END'
[Service]
TimeoutStartSec=infinity
ExecStartPre=/bin/sh -c 'kill -STOP $$$$'
END
systemctl daemon-reload
"""
"""Later runs stop before they do anything, and no time limit ends them: like a hung process."""

THAW_SCRIPT = """
rm -f /run/systemd/system/loader.service.d/hang.conf
systemctl kill --signal=CONT loader.service
systemctl daemon-reload
systemctl kill --signal=CONT loader.service || true
"""
"""Twice, because a run may have begun, and stopped, before systemd forgot about the hang."""


NOCLOUD_SEED_DIR = "var/lib/cloud/seed/nocloud"
"""Where cloud-init looks for the first-boot document.

https://cloudinit.readthedocs.io/en/latest/reference/datasources/nocloud.html
"""


def get_container(node: Node) -> Container:
    """The box that is the node: a container, or a virtual machine."""
    return Container(node.name, network.get_namespace_name(node))


def install_container(node: Node, lower: Path, user_data: str, habits: Sequence[str] = ()) -> None:
    """Make the node's disk, with the first-boot document in it; `habits` as of `lived_in`."""
    is_new = not get_container(node).root.exists()
    mount_overlay(lower, get_container(node).directory)
    if is_new and habits:
        customized_host.apply_customizations(get_container(node).root, habits)
    write_seed(get_container(node).root / NOCLOUD_SEED_DIR, node.name, user_data)
    packages.configure_apt(get_container(node).root)


def install_vm(
    node: Node, plan: Plan, boot: Path, user_data: str, habits: Sequence[str] = ()
) -> None:
    """Make the node a virtual machine, with the first-boot document; one that is there stays."""
    if not qemu.is_vm(get_container(node)):
        layer = qemu.write_overlay_layer(get_container(node), plan, node)
        write_seed(layer / NOCLOUD_SEED_DIR, node.name, user_data)
        packages.configure_apt(layer)
        if habits:
            customized_host.apply_customizations(layer, habits)
        qemu.create_vm(get_container(node), node, boot)


def write_seed(seed: Path, name: str, user_data: str) -> None:
    """The files that cloud-init reads; the document holds the cluster's key: for root alone."""
    identity = f"instance-id: {name}\nlocal-hostname: {name}\n"
    write_atomically(seed / "meta-data", identity.encode())
    write_atomically(seed / "user-data", user_data.encode(), mode=0o600)


def power_on(node: Node) -> None:
    """Boot the node from its disk, if it does not run already; does not wait."""
    network.set_node_online(node, online=True)
    if get_container(node).is_running:
        return
    if qemu.is_vm(get_container(node)):
        qemu.start_vm(get_container(node))
    else:
        # As on any machine: root may close connections, has a firewall, and runs containers.
        images = get_container(node).directory / "images"  # they can't be in an overlay
        ensure_directory(images)
        options = ["--capability=CAP_NET_ADMIN", "--system-call-filter=@keyring"]
        options += [f"--bind={images}:/var/lib/containers", *disk.build_nspawn_options()]
        container.start_container(get_container(node), "--boot", *options)


def power_off(node: Node) -> None:
    """Silence the node's addresses first, so that no dying process says goodbye; then kill it."""
    network.set_node_online(node, online=False)
    container.stop_container(get_container(node))


def wait_until_booted(node: Node, deadline: float) -> str:
    """Wait until systemd and cloud-init have nothing left to do; gives the units that failed.

    One that was still shutting down is powered on again as soon as it is off. `deadline` on the
    monotonic clock, in seconds. Raises `Refusal` with the end of the console if it passes.
    """
    state, shut_down = "", False
    while state not in ("running", "degraded"):
        left = deadline - time.monotonic()
        if not get_container(node).is_running and not shut_down:
            shut_down = True
            power_on(node)
        if left <= 0 or not get_container(node).is_running:
            said = process.read_log_tail(get_container(node).directory / "console.log")
            raise CommandError(f"{node.name} did not finish its boot; its console ends:\n{said}")
        if not qemu.is_vm(get_container(node)) or qemu.is_reachable(get_container(node)):
            state = _wait_for_system_state(node, left)
        time.sleep(process.POLL_INTERVAL_SECONDS)
    return _run_script(node, "systemctl --failed --plain --no-legend", 60)


def _wait_for_system_state(node: Node, seconds: float) -> str:
    """What systemd says of the node once it has booted; empty where it can't be asked."""
    with contextlib.suppress(CommandError):  # it ends
        # It fails at once as long as there is no D-Bus to ask.
        wait = f"timeout {seconds:.1f} systemctl is-system-running --wait || true"
        return _run_script(node, wait, seconds + 5)
    return ""


def freeze(node: Node) -> None:
    """Stop every process of the node where it stands. Raises `Refusal` for one that is off."""
    container.require_running(get_container(node))
    process.set_frozen(node.name, frozen=True)


def hang_agent(node: Node) -> None:
    """Stop the agent where it stands, and later runs as soon as they start; the rest goes on."""
    _run_script(node, HANG_SCRIPT)


def thaw(node: Node) -> None:
    """Undo `hang_agent` and `freeze`, and a pause that was cut off: what was stopped goes on."""
    container.require_running(get_container(node))
    process.set_frozen(node.name, frozen=False)
    if qemu.is_vm(get_container(node)):
        qemu.resume_vm(get_container(node))
    _run_script(node, THAW_SCRIPT)


def build_exec_command(node: Node, command: Sequence[str]) -> list[str]:
    """The command line that runs `command` in the node as root; raises `Refusal` if it is off."""
    if qemu.is_vm(get_container(node)):
        return qemu.build_exec_command(get_container(node), command)
    return container.build_exec_command(get_container(node), command)


def _run_script(node: Node, script: str, seconds: float = 20) -> str:
    """What a shell script prints that runs in the node. Raises `Refusal` if it fails."""
    return process.run_checked(
        build_exec_command(node, ("sh", "-c", script)), timeout_seconds=seconds
    ).strip()
