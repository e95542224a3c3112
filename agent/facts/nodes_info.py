"""The nodes of a cluster, in order of preference: `nodes_info.json`."""

import re
from typing import Any

from agent import BadInput
from agent.tools.files import Paths, read_text
from agent.tools.json_codec import parse_json

NODE_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,62}[A-Za-z0-9])?")
ADDRESS = re.compile(r"[0-9a-zA-Z.:-]{1,253}")
MACHINE_NAME = re.compile(r"\w[\w.-]{0,63}")  # as Azure takes it
ENTRY_KEYS = ("ip_configuration_name", "network_interface_id", "private_ip", "public_ip")
AZURES_NAME = "virtual_machine_name"  # in an entry whose machine is not called as the node is
UNIQUE = {"private_ip": ADDRESS, "public_ip": ADDRESS, AZURES_NAME: MACHINE_NAME}
Nodes = dict[str, dict[str, str]]  # name -> `ENTRY_KEYS` and more, in order of preference


def check_nodes(nodes: Any, path: str, peer_address: str = "public") -> Nodes:
    """The same nodes, checked. Raises `BadInput`, which names the wrong entry.

    Two nodes may have the same private address, in two networks, unless they use it for each other.
    """
    if not isinstance(nodes, dict):
        raise BadInput(f"{path}: use an object, node name -> addresses, in order of preference.")
    owners: dict[tuple[str, str], str] = {}
    for name, entry in nodes.items():
        if not NODE_NAME.fullmatch(name) or name in ("index", "probe"):
            raise BadInput(
                f"{path}: {name!r} is no name for a node: use letters, digits and '-', and add"
                f" Azure's name of the machine as {AZURES_NAME!r}."
            )
        named = {AZURES_NAME: name} | entry if isinstance(entry, dict) else {}
        for key in (*ENTRY_KEYS, AZURES_NAME):
            value = named.get(key)
            if not isinstance(value, str):
                raise BadInput(f"{path}: {name} needs the text {key!r}.")
            if key in UNIQUE and not UNIQUE[key].fullmatch(value):
                raise BadInput(f"{path}: {name}: {value!r} is no {key}.")
            other = owners.setdefault((key, value), name)
            may_repeat = key == "private_ip" and peer_address == "public"
            if key in UNIQUE and other != name and not may_repeat:
                raise BadInput(f"{path}: {other} and {name} have the same {key} {value}.")
    if len(nodes) < 3 or len(nodes) % 2 == 0:
        raise BadInput(f"{path}: {len(nodes)} nodes: use an odd number, 3 or more.")
    return nodes


def name_in(nodes: Nodes, azures_name: str) -> str:
    """The node whose machine has this name, or "". Azure ignores upper and lower case."""
    names = {entry.get(AZURES_NAME, name): name for name, entry in nodes.items()}
    alike = (name for azures, name in names.items() if azures.lower() == azures_name.lower())
    return names.get(azures_name) or next(alike, "")


def read_nodes(paths: Paths) -> Nodes:
    """The nodes in this node's file. Raises `BadInput`."""
    text = read_text(paths.nodes_info, "put the nodes in order of preference there")
    return check_nodes(parse_json(text, str(paths.nodes_info)), str(paths.nodes_info))
