"""Nodes that are far apart, also where the kernel can't delay packets (it has no netem)."""

import shutil
import subprocess
import tempfile

import pytest

from deploy.lab.network import (
    FABRIC_NAMESPACE,
    get_fabric_interface,
    get_gateway_ip,
    get_namespace_name,
)
from deploy.lab.state import require_lab

TOOLS = ("vde_switch", "wirefilter")


def inside(*words):
    """Run a command in the fabric."""
    command = ["ip", "netns", "exec", FABRIC_NAMESPACE, *words]
    # Without these, the delay's own processes would hold pytest's pipes.
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    subprocess.run(command, check=True, timeout=20, **streams)


def move_apart(round_trip_ms):
    """Lead each node's link through a program that delays what it hands on.

    A round trip between two nodes passes such a program four times.
    """
    if missing := [tool for tool in TOOLS if shutil.which(tool) is None]:
        pytest.skip(f"{' and '.join(missing)} not found: install vde-switch and vde-wirefilter")
    inside("sh", "-c", "echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables || :")
    plan = require_lab().plan
    for node in plan.nodes:
        link, near = get_fabric_interface(node), get_fabric_interface(node).replace("port", "near")
        far, bridge, folder = f"{link}far", f"{link}br".replace("port", "to"), tempfile.mkdtemp()
        for words in (
            f"tuntap add dev {near} mode tap",
            f"tuntap add dev {far} mode tap",
            f"link add {bridge} arp off type bridge",  # else it answers for the gateway, sooner
            f"address flush dev {link}",
            f"link set {link} master {bridge}",
            f"link set {near} master {bridge}",
            *(f"link set {each} up" for each in (near, far, bridge)),
            f"address add {get_gateway_ip(plan)}/32 dev {far}",
            f"route replace {node.private_ip}/32 dev {far}",
        ):
            inside("ip", *words.split())
        inside("vde_switch", "--daemon", "--hub", "--tap", near, "--sock", folder)
        pipe = f"sleep infinity | wirefilter -v {folder}:tap://{far} -d {round_trip_ms / 4:g}"
        inside("setsid", "-f", "sh", "-c", pipe)
        flush = ["ip", "-netns", get_namespace_name(node), "neigh", "flush", "dev", "eth0"]
        subprocess.run(flush, check=True, timeout=20)
