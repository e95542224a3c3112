"""Save and load the running lab's configuration, and lock the lab against concurrent changes."""

import os
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

from agent.config.timing import BASE_TIMING_SETTINGS
from agent.util.json_codec import keys_to_attributes, values_by_key
from deploy import CommandError
from deploy.cluster.nodes_info import build_nodes_info, read_nodes
from deploy.cluster.plan import Node, Plan, build_plan
from deploy.cluster.ports import Port
from deploy.cluster.settings import (
    LOADER_CONF_SETTINGS,
    SETTING_FIELDS,
    merge_settings,
    parse_toml_value,
)
from deploy.cluster.setup_files import SetupFiles
from deploy.lab import LAB_STATE_DIR, OPERATOR_IP, PUBLIC_NETWORK
from deploy.lab.cloud_services import HAPROXY_STATS_PORT, build_endpoints
from deploy.lab.rootfs import get_host_codename
from deploy.lab.variants.customized_host import HOST_PROFILES
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.environment import RootRequiredError, get_program_command
from deploy.util.files import lock_descriptor as lock_file
from deploy.util.files import read_json_object, write_atomically, write_json
from deploy.util.lazy_mapping import LazyMapping

LOCK_DIR = "/run"
LAB_SETTINGS = (*LOADER_CONF_SETTINGS, "ports", "frontend", "disk_gib", "public_ips")
"""The cluster settings that also apply to a lab."""

VARIANT_OPTIONS = (
    "machines",
    "demo",
    "suite",
    "commit",
    "lived_in",
    "packages",
    "bare",
    "round_trip_ms",
)
"""The lab-only options. Each name is a `lab up` parameter, a key of `Lab` and of settings.json."""

REQUIRED_TOOLS = ("ip", "mmdebstrap", "nft", "nsenter", "ssh-keygen", "systemd-nspawn")


@dataclass(frozen=True)
class Lab:
    """The configuration of a local test cluster, as given to `lab up`."""

    plan: Annotated[Plan, "plan"]
    checkout: Annotated[Path, "checkout"] = CHECKOUT_DIR
    # These nodes are VMs, and all others are containers.
    machines: Annotated[frozenset[str], "machines"] = frozenset()
    setup: Annotated[SetupFiles, "setup"] = field(default_factory=dict)
    # If true, `setup` holds the demo service, and the collector runs.
    demo: Annotated[bool, "demo"] = False
    # The nodes boot the Debian or Ubuntu release with this code name.
    suite: Annotated[str, "suite"] = field(default_factory=get_host_codename)
    # The nodes are installed from this Git commit, or from the checkout if it is empty.
    commit: Annotated[str, "commit"] = ""
    # If true, the nodes have customizations that are typical of company servers.
    lived_in: Annotated[bool, "lived_in"] = False
    # The nodes can install these packages and their dependencies.
    packages: Annotated[tuple[str, ...], "packages"] = ()
    # If true, the machines boot without the agent, ready for `join`.
    bare: Annotated[bool, "bare"] = False
    # This latency is added between nodes, as if they were in different regions.
    round_trip_ms: Annotated[int, "round_trip_ms"] = 0

    def get_node(self, name: str) -> Node:
        """Return the node called `name`, or raise `CommandError` listing the valid names."""
        for node in self.plan.nodes:
            if node.name == name:
                return node
        names = ", ".join(node.name for node in self.plan.nodes)
        raise CommandError(f"The lab has no node named {name!r}. Its nodes are {names}.")

    def get_customizations(self, name: str) -> Sequence[str]:
        """Return the node's time zone and host customizations, or nothing without `--lived-in`."""
        if not self.lived_in:
            return ()
        names = [node.name for node in self.plan.nodes]
        return HOST_PROFILES[names.index(name) % len(HOST_PROFILES)]

    def __str__(self) -> str:
        """Summarize the lab as its node count and the options that differ from the defaults."""
        settings = self.plan.settings
        parts = [f"{len(self.plan.nodes)} nodes"]
        if self.suite != get_host_codename():
            parts.append(f"running {self.suite}")
        if self.commit:
            parts.append(f"installed from commit {self.commit}")
        parts += [f"{name} as a VM" for name in sorted(self.machines)]
        for name in BASE_TIMING_SETTINGS:
            value = getattr(settings, name)
            if value != SETTING_FIELDS[name].default:
                parts.append(f"{name} = {value}")
        if self.demo:
            parts.append("with the demo service")
        if self.lived_in:
            parts.append("configured like company servers")
        if self.bare:
            parts.append("without the agent")
        if self.round_trip_ms > 0:
            parts.append(f"{self.round_trip_ms} ms round-trip latency")
        return ", ".join(parts)


def build_lab_plan(existing: tuple[Node, ...] = (), **overrides: Any) -> Plan:
    """Return the cluster plan for a lab with the given settings, allowing SSH from this host.

    The plan uses the `existing` nodes if there are any, and otherwise new ones. Raises
    `CommandError` for settings that the lab cannot imitate.
    """
    if overrides.get("frontend") == "dns":
        raise CommandError(
            "The lab does not support frontend = dns. Use frontend = public instead."
        )
    if "all" in (overrides.get("ports") or ()):
        raise CommandError(
            "The lab does not support ports = all. List the ports to forward instead."
        )
    settings = merge_settings({"ssh_from": (f"{OPERATOR_IP}/32",)}, overrides)
    settings = replace(settings, nodes=len(existing) or settings.nodes)
    plan = build_plan(settings, existing, public_network=PUBLIC_NETWORK)
    if settings.frontend == "public" and Port("Tcp", HAPROXY_STATS_PORT) in plan.ports:
        raise CommandError(
            f"The lab cannot forward port {HAPROXY_STATS_PORT}, because its load balancer uses"
            " that port for a statistics page. Choose another port in the `ports` setting."
        )
    # Normalize how the ports are spelled, so that equivalent labs compare equal.
    return replace(plan, settings=replace(plan.settings, ports=tuple(map(str, plan.ports))))


def get_lab_settings(plan: Plan) -> dict[str, Any]:
    """Return the values of all settings that apply to a lab, including defaults."""
    values = {name: getattr(plan.settings, name) for name in LAB_SETTINGS}
    return {name: value for name, value in values.items() if value is not None}


def save_lab(lab: Lab) -> None:
    """Write the lab's configuration to its state directory, and create a missing cluster key.

    The lab does not count as running until `save_endpoints` has been called.
    """
    values = values_by_key(lab)
    settings = {
        **get_lab_settings(lab.plan),
        **{key: values[key] for key in VARIANT_OPTIONS},
        "checkout": str(lab.checkout),
        "machines": sorted(lab.machines),
        "setup": [*lab.setup],
    }
    for name, content in lab.setup.items():
        write_atomically(LAB_STATE_DIR / "setup" / name, content)
    write_json(LAB_STATE_DIR / "settings.json", settings)
    write_json(LAB_STATE_DIR / "nodes_info.json", build_nodes_info(lab.plan))
    if not (LAB_STATE_DIR / "cluster.key").exists():
        write_atomically(
            LAB_STATE_DIR / "cluster.key", f"{secrets.token_hex(32)}\n".encode(), mode=0o600
        )


def save_endpoints(lab: Lab) -> None:
    """Write the service URLs to endpoints.json, whose existence marks the lab as running."""
    write_json(LAB_STATE_DIR / "endpoints.json", build_endpoints(lab.plan, demo=lab.demo))


def load_running_lab() -> Lab | None:
    """Return the running lab's configuration, or None if no `lab up` has completed."""
    if not (LAB_STATE_DIR / "endpoints.json").exists():
        return None
    saved = read_json_object(LAB_STATE_DIR / "settings.json")
    nodes = read_nodes(LAB_STATE_DIR / "nodes_info.json")
    try:
        settings = {
            name: parse_toml_value(
                LAB_STATE_DIR / "settings.json", SETTING_FIELDS[name], saved[name]
            )
            for name in LAB_SETTINGS
            if name in saved
        }
        plan = build_lab_plan(nodes, **settings)
        setup = LazyMapping(
            saved.get("setup", ()), lambda name: (LAB_STATE_DIR / "setup" / name).read_bytes()
        )
        variant_options = {name: saved[name] for name in VARIANT_OPTIONS if name in saved}
        variant_options["machines"] = frozenset(saved.get("machines", ()))
        variant_options["packages"] = tuple(saved.get("packages", ()))
        return Lab(
            plan, Path(saved["checkout"]), setup=setup, **keys_to_attributes(Lab, variant_options)
        )
    except (KeyError, TypeError, ValueError) as error:
        raise CommandError(
            f"The lab's saved settings in {LAB_STATE_DIR} are invalid. Run `lab down` to remove"
            " the lab, then start it again."
        ) from error


def require_lab() -> Lab:
    """Return the running lab, or raise `CommandError` without a lab, root or required tools."""
    require_root_and_tools()
    lab = load_running_lab()
    if lab is None:
        raise CommandError(f"No lab is running. Start one with `{get_program_command()} lab up`.")
    return lab


def require_root_and_tools() -> None:
    """Raise `CommandError` unless the user is root and the lab's required tools are installed."""
    if os.geteuid() != 0:
        raise RootRequiredError(
            "The lab needs root privileges to create its network and nodes. Run the command with"
            " sudo."
        )
    missing = [tool for tool in REQUIRED_TOOLS if shutil.which(tool) is None]
    if missing:
        raise CommandError(
            f"The lab needs programs that are not installed: {', '.join(missing)}. Install them"
            " with `apt-get install systemd-container mmdebstrap nftables iproute2 util-linux"
            " openssh-client`."
        )


@contextmanager
def lock_lab() -> Iterator[None]:
    """Hold the exclusive lock for changing the lab, or raise `CommandError` if it is taken.

    The lock is placed on a directory that always exists, so `lab down` leaves no lock file behind.
    """
    require_root_and_tools()
    descriptor = os.open(LOCK_DIR, os.O_RDONLY)
    try:
        try:
            lock_file(descriptor)
        except BlockingIOError:
            raise CommandError(
                "Another `lab` command is running. Wait for it to finish, then try again."
            ) from None
        yield
    finally:
        os.close(descriptor)
