"""The cluster that is asked: made in a group of its own, with a key of its own, and deleted."""

import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from azure.core.polling import LROPoller
from rich.console import Console

from deploy.azure.client import AzureClient, AzureTarget, wait_for_operation
from deploy.azure.inventory import AzureCluster
from deploy.azure.reconcile import Change
from deploy.cluster.settings import Settings
from deploy.operations import azure
from deploy.prove import node_probe
from deploy.release.signing import GENERATED_KEY_NAME, ensure_generated_key, read_public_key
from deploy.state_dir import StateDir, get_state_dir
from deploy.status.fetch import ClusterEndpoints, load_cluster_endpoints
from deploy.util.files import write_atomically

INHERITED_SETTINGS = (
    *("region", "size", "image", "tags", "ssh_from"),
    *("period_seconds", "look_seconds", "pause_seconds"),
)
"""The operator's settings that this cluster has, too: where it may be, and how fast it is."""


@dataclass
class TemporaryCluster:
    """The cluster, and what is known of it by now."""

    target: AzureTarget
    settings: Settings
    console: Console
    planned_changes: dict[str, Change] = field(default_factory=dict)  # what makes it
    step_seconds: dict[str, float] = field(default_factory=dict)  # how long that took
    created_at: float = 0.0  # on the monotonic clock; 0: it was not made
    persistent_responders: list[str] = field(
        default_factory=list
    )  # who answered while the role moved

    @property
    def state(self) -> StateDir:
        """Its folder on this computer."""
        return get_state_dir(self.settings.name)

    @property
    def cloud(self) -> AzureClient:
        """A connection to its resource group."""
        return azure.connect_to_azure(self.target, self.settings.name)

    @property
    def endpoints(self) -> ClusterEndpoints:
        """Where it is asked."""
        return load_cluster_endpoints(self.state.path)

    def compute_changes(self) -> tuple[AzureCluster, dict[str, Change]]:
        """What there is, and what `azure up` would do now. Raises `Refusal`."""
        plan = azure.resolve_plan(self.settings)
        return azure.compare_with_azure(self.target, plan, adopt=False)

    def reconcile(self) -> None:
        """Do it as `azure up` does. Raises `Refusal` for the first step that failed."""
        with self.state.lock():
            self.step_seconds |= azure.apply_changes(self.compute_changes()[0], self.console)

    def begin_vm_restart(self, name: str) -> LROPoller[None]:
        """Ask for a machine's restart, which Azure announces to it first; does not wait."""
        machines = self.cloud.compute.virtual_machines
        with self.cloud.translate_errors(name):
            return machines.begin_restart(self.settings.name, name)

    def delete_vm(self, name: str) -> None:
        """Delete a machine, which Azure announces, too."""
        machines = self.cloud.compute.virtual_machines
        with self.cloud.translate_errors(name):
            wait_for_operation(machines.begin_delete(self.settings.name, name))


def plan_temporary_cluster(
    place: AzureTarget, given: Settings, console: Console, folder: Path
) -> TemporaryCluster:
    """The cluster as it is to be; nothing of it is at Azure yet. Raises `Refusal`.

    `folder` gets its keys, and may go when it does.
    """
    who = tuple(map(azure.resolve_address, given.ssh_from))
    settings: dict[str, Any] = {name: getattr(given, name) for name in INHERITED_SETTINGS}
    settings |= {"name": f"prove-{secrets.token_hex(4)}", "disk_gib": 4}
    settings |= {"ssh_from": who, "http_from": who, **generate_temporary_key(folder)}
    settings["setup"] = (node_probe.__file__,)
    named = frozenset({"frontend"})  # it is asked from here, so no other one will do
    cluster = TemporaryCluster(place, Settings(**settings, explicit_names=named), console)
    _, cluster.planned_changes = cluster.compute_changes()
    return cluster


def generate_temporary_key(folder: Path) -> dict[str, str]:
    """A key for its machines and releases. Nobody's name is in it: the web site shows it."""
    ensure_generated_key(folder)
    key = folder / GENERATED_KEY_NAME
    public = key.with_name(f"{GENERATED_KEY_NAME}.pub")
    write_atomically(public, " ".join(read_public_key(key).split()[:2]).encode())
    return {"ssh_key": str(public), "signing_key": str(key)}
