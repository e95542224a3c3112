"""The nodes of a cluster, in order of preference: `nodes_info.json`."""

import re
from typing import Any

from agent import ConfigError
from agent.util.files import read_required_text
from agent.util.json_codec import parse_json
from agent.util.paths import Paths

NODE_NAME_PATTERN = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,62}[A-Za-z0-9])?")
ADDRESS_PATTERN = re.compile(r"[0-9a-zA-Z.:-]{1,253}")
VM_NAME_PATTERN = re.compile(r"\w[\w.-]{0,63}")  # as Azure takes it
REQUIRED_NODE_KEYS = ("ip_configuration_name", "network_interface_id", "private_ip", "public_ip")
VM_NAME_KEY = "virtual_machine_name"  # in an entry whose machine is not called as the node is
UNIQUE_NODE_KEY_PATTERNS = {
    "private_ip": ADDRESS_PATTERN,
    "public_ip": ADDRESS_PATTERN,
    VM_NAME_KEY: VM_NAME_PATTERN,
}
Nodes = dict[str, dict[str, str]]  # name -> `ENTRY_KEYS` and more, in order of preference


def validate_nodes(nodes: Any, path: str, peer_address: str = "public") -> Nodes:
    """The same nodes, checked. Raises `BadInput`, which names the wrong entry.

    Two nodes may have the same private address, in two networks, unless they use it for each other.
    """
    if not isinstance(nodes, dict):
        raise ConfigError(f"{path}: use an object, node name -> addresses, in order of preference.")
    owners: dict[tuple[str, str], str] = {}
    for name, entry in nodes.items():
        if not NODE_NAME_PATTERN.fullmatch(name) or name in ("index", "probe"):
            raise ConfigError(
                f"{path}: {name!r} is no name for a node: use letters, digits and '-', and add"
                f" Azure's name of the machine as {VM_NAME_KEY!r}."
            )
        named = {VM_NAME_KEY: name} | entry if isinstance(entry, dict) else {}
        for key in (*REQUIRED_NODE_KEYS, VM_NAME_KEY):
            value = named.get(key)
            if not isinstance(value, str):
                raise ConfigError(f"{path}: {name} needs the text {key!r}.")
            if key in UNIQUE_NODE_KEY_PATTERNS and not UNIQUE_NODE_KEY_PATTERNS[key].fullmatch(
                value
            ):
                raise ConfigError(f"{path}: {name}: {value!r} is no {key}.")
            other = owners.setdefault((key, value), name)
            may_repeat = key == "private_ip" and peer_address == "public"
            if key in UNIQUE_NODE_KEY_PATTERNS and other != name and not may_repeat:
                raise ConfigError(f"{path}: {other} and {name} have the same {key} {value}.")
    if len(nodes) < 3 or len(nodes) % 2 == 0:
        raise ConfigError(f"{path}: {len(nodes)} nodes: use an odd number, 3 or more.")
    return nodes


def find_node_by_vm_name(nodes: Nodes, azures_name: str) -> str:
    """The node whose machine has this name, or "". Azure ignores upper and lower case."""
    names = {entry.get(VM_NAME_KEY, name): name for name, entry in nodes.items()}
    alike = (name for azures, name in names.items() if azures.lower() == azures_name.lower())
    return names.get(azures_name) or next(alike, "")


def read_nodes(paths: Paths) -> Nodes:
    """The nodes in this node's file. Raises `BadInput`."""
    text = read_required_text(paths.nodes_info, "put the nodes in order of preference there")
    return validate_nodes(parse_json(text, str(paths.nodes_info)), str(paths.nodes_info))
