"""Install, power and disturb lab nodes, which boot with cloud-init user data like Azure VMs."""

import time
from collections.abc import Sequence
from pathlib import Path

from deploy import CommandError
from deploy.cluster.plan import Node, Plan
from deploy.lab import container, lab_disk, network, package_cache, process
from deploy.lab.container import Container
from deploy.lab.lab_mounts import mount_overlay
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
"""Stops the agent. Later invocations stop themselves before doing anything, and never time out."""

THAW_SCRIPT = """
rm -f /run/systemd/system/loader.service.d/hang.conf
systemctl kill --signal=CONT loader.service
systemctl daemon-reload
systemctl kill --signal=CONT loader.service || true
"""
"""Sends SIGCONT twice, because the agent may start and stop itself again before the reload."""

LOOPBACK_HOSTS = "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n"

NOCLOUD_SEED_DIR = "var/lib/cloud/seed/nocloud"
"""The directory in which cloud-init looks for user data.

https://cloudinit.readthedocs.io/en/latest/reference/datasources/nocloud.html
"""


def get_container(node: Node) -> Container:
    """Return the `Container` that identifies the node's files and processes, even for a VM."""
    return Container(node.name, network.get_namespace_name(node))


def install_container(
    node: Node,
    rootfs_dir: Path,
    user_data: str,
    customizations: Sequence[str] = (),
    peers: Sequence[Node] = (),
) -> None:
    """Prepare the file system of a container node, including its cloud-init user data.

    Only a new file system gets the `customizations` of `lab up --lived-in`, and the names of the
    node and its `peers` in /etc/hosts.
    """
    guest = get_container(node)
    is_new = not guest.root.exists()
    mount_overlay(rootfs_dir, guest.directory)
    if is_new:
        write_hosts_file(guest.root, (node, *peers))
    if is_new and customizations:
        customized_host.apply_customizations(guest.root, customizations)
    write_seed(guest.root / NOCLOUD_SEED_DIR, node.name, user_data)
    package_cache.configure_apt(guest.root)


def install_vm(
    node: Node, plan: Plan, boot_dir: Path, user_data: str, customizations: Sequence[str] = ()
) -> None:
    """Create a QEMU VM for the node with its cloud-init user data, unless the VM exists."""
    guest = get_container(node)
    if qemu.is_vm(guest):
        return
    layer = qemu.write_overlay_layer(guest, plan, node)
    write_hosts_file(layer, plan.nodes)
    write_seed(layer / NOCLOUD_SEED_DIR, node.name, user_data)
    package_cache.configure_apt(layer)
    if customizations:
        customized_host.apply_customizations(layer, customizations)
    qemu.create_vm(guest, node, boot_dir)


def write_hosts_file(root: Path, nodes: Sequence[Node]) -> None:
    """Make the nodes' names resolve in the file system `root`, as Azure's DNS server does."""
    addresses = {node.name: node.private_ip for node in nodes}
    entries = "".join(f"{address} {name}\n" for name, address in addresses.items())
    write_atomically(root / "etc/hosts", (LOOPBACK_HOSTS + entries).encode())


def write_seed(seed: Path, name: str, user_data: str) -> None:
    """Write the node's hostname and user data into cloud-init's NoCloud directory `seed`.

    Only root may read the user data, because it contains the cluster key.
    """
    identity = f"instance-id: {name}\nlocal-hostname: {name}\n"
    write_atomically(seed / "meta-data", identity.encode())
    write_atomically(seed / "user-data", user_data.encode(), mode=0o600)


def power_on(node: Node) -> None:
    """Start booting the node unless it is running, and return without waiting."""
    network.set_node_online(node, online=True)
    guest = get_container(node)
    if guest.is_running:
        return
    if qemu.is_vm(guest):
        qemu.start_vm(guest)
        return
    # Container images cannot be stored on an overlay file system, so they get a bind mount.
    images = guest.directory / "images"
    ensure_directory(images)
    options = [
        # As on a real VM, root can close connections, set up a firewall and run containers.
        "--capability=CAP_NET_ADMIN",
        "--system-call-filter=@keyring",
        f"--bind={images}:/var/lib/containers",
        *lab_disk.list_container_disk_options(),
    ]
    container.start_container(guest, "--boot", *options)


def power_off(node: Node) -> None:
    """Cut the node's power: drop its packets, then kill all its processes.

    The packets are dropped first, so that peers do not see connections being closed.
    """
    network.set_node_online(node, online=False)
    container.stop_container(get_container(node))


def wait_until_booted(node: Node, deadline: float) -> str:
    """Wait for the node to finish booting, and return systemd's list of failed units, if any.

    A node that was still shutting down is powered on again, once. Raises `CommandError` if it goes
    off again, or if `deadline` (in seconds on the monotonic clock) passes.
    """
    guest = get_container(node)
    state = None
    was_restarted = False
    while state not in ("running", "degraded"):
        remaining_seconds = deadline - time.monotonic()
        if not guest.is_running and not was_restarted:
            was_restarted = True
            power_on(node)
        if remaining_seconds <= 0 or not guest.is_running:
            log_tail = process.read_log_tail(guest.directory / "console.log")
            raise CommandError(
                f"{node.name} did not finish booting. The last lines of its console output"
                f" are:\n{log_tail}"
            )
        if not qemu.is_vm(guest) or qemu.is_reachable(guest):
            state = _wait_for_system_state(node, remaining_seconds)
        time.sleep(process.POLL_INTERVAL_SECONDS)
    return _run_script(node, "systemctl --failed --plain --no-legend", timeout_seconds=60)


def _wait_for_system_state(node: Node, seconds: float) -> str:
    """Return systemd's state after the node has booted, or "" if systemd cannot be queried."""
    # systemctl fails immediately until D-Bus is available.
    script = f"timeout {seconds:.1f} systemctl is-system-running --wait || true"
    try:
        if _is_shutdown_pending(node):
            return "stopping"
        return _run_script(node, script, timeout_seconds=seconds + 5)
    except CommandError:
        return ""  # The node is shutting down.


def _is_shutdown_pending(node: Node) -> bool:
    """Return whether logind has accepted a request to shut down.

    systemd's state remains "running" while unattended-upgrades delays the shutdown.
    """
    script = (
        "timeout 5 busctl --auto-start=no get-property org.freedesktop.login1"
        " /org/freedesktop/login1 org.freedesktop.login1.Manager PreparingForShutdown"
        " 2>/dev/null || true"
    )
    return _run_script(node, script) == "b true"


def freeze(node: Node) -> None:
    """Suspend all processes of the node. Raises `CommandError` if the node is off."""
    container.require_running(get_container(node))
    process.set_frozen(node.name, frozen=True)


def hang_agent(node: Node) -> None:
    """Make the node's agent hang, even across restarts, while all other processes keep running."""
    _run_script(node, HANG_SCRIPT)


def thaw(node: Node) -> None:
    """Resume a node after `freeze`, `hang_agent` or an interrupted VM pause."""
    container.require_running(get_container(node))
    process.set_frozen(node.name, frozen=False)
    if qemu.is_vm(get_container(node)):
        qemu.resume_vm(get_container(node))
    _run_script(node, THAW_SCRIPT)


def build_exec_command(node: Node, command: Sequence[str]) -> list[str]:
    """Return the command line that runs `command` as root on the node.

    Raises `CommandError` if the node is off.
    """
    if qemu.is_vm(get_container(node)):
        return qemu.build_exec_command(get_container(node), command)
    return container.build_exec_command(get_container(node), command)


def _run_script(node: Node, script: str, timeout_seconds: float = 20) -> str:
    """Run a shell script on the node and return its output. Raises `CommandError` if it fails."""
    return process.run_checked(
        build_exec_command(node, ("sh", "-c", script)), timeout_seconds=timeout_seconds
    ).strip()
