"""Add latency between nodes in user space, for kernels without netem."""

import shutil
import subprocess
import tempfile

import pytest

from deploy.lab.lab_record import require_lab
from deploy.lab.network import (
    FABRIC_NAMESPACE,
    get_fabric_interface,
    get_gateway_ip,
    get_namespace_name,
)

TOOLS = ("vde_switch", "wirefilter")


def run_in_fabric(*args):
    """Run a command in the network namespace that connects the nodes."""
    command = ["ip", "netns", "exec", FABRIC_NAMESPACE, *args]
    # Otherwise the background processes would keep pytest's pipes open.
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    subprocess.run(command, check=True, timeout=20, **streams)


def add_latency(round_trip_ms):
    """Route each node's link through a process that delays packets.

    A round trip between two nodes passes through such a process four times.
    """
    if missing := [tool for tool in TOOLS if shutil.which(tool) is None]:
        pytest.skip(f"{' and '.join(missing)} not found: install vde-switch and vde-wirefilter")
    run_in_fabric("sh", "-c", "echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables || :")
    plan = require_lab().plan
    for node in plan.nodes:
        link = get_fabric_interface(node)
        near = get_fabric_interface(node).replace("port", "near")
        far = f"{link}far"
        bridge = f"{link}br".replace("port", "to")
        folder = tempfile.mkdtemp()
        for args in (
            f"tuntap add dev {near} mode tap",
            f"tuntap add dev {far} mode tap",
            f"link add {bridge} arp off type bridge",  # else it answers ARP for the gateway
            f"address flush dev {link}",
            f"link set {link} master {bridge}",
            f"link set {near} master {bridge}",
            *(f"link set {device} up" for device in (near, far, bridge)),
            f"address add {get_gateway_ip(plan)}/32 dev {far}",
            f"route replace {node.private_ip}/32 dev {far}",
        ):
            run_in_fabric("ip", *args.split())
        run_in_fabric("vde_switch", "--daemon", "--hub", "--tap", near, "--sock", folder)
        pipe = f"sleep infinity | wirefilter -v {folder}:tap://{far} -d {round_trip_ms / 4:g}"
        run_in_fabric("setsid", "-f", "sh", "-c", pipe)
        flush = ["ip", "-netns", get_namespace_name(node), "neigh", "flush", "dev", "eth0"]
        subprocess.run(flush, check=True, timeout=20)
