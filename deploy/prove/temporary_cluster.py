"""The disposable cluster that `azure prove` tests, with its own resource group and SSH key."""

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
    "region",
    "size",
    "image",
    "tags",
    "ssh_from",
    "period_seconds",
    "look_seconds",
    "pause_seconds",
)
"""The settings that the test cluster copies from the operator's configuration."""


@dataclass
class TemporaryCluster:
    """The test cluster of `azure prove`, and the measurements that its checks share."""

    target: AzureTarget
    settings: Settings
    console: Console
    # These changes create the cluster.
    planned_changes: dict[str, Change] = field(default_factory=dict)
    # This is how long each step of `azure up` took.
    step_seconds: dict[str, float] = field(default_factory=dict)
    # This monotonic time is 0 until the cluster has been created.
    created_at: float = 0.0
    # These nodes answered on the connection that stayed open during the switchover.
    persistent_responders: list[str] = field(default_factory=list)

    @property
    def state(self) -> StateDir:
        """The cluster's state directory on this computer."""
        return get_state_dir(self.settings.name)

    @property
    def cloud(self) -> AzureClient:
        """An Azure client for the cluster's resource group."""
        return azure.connect_to_azure(self.target, self.settings.name)

    @property
    def endpoints(self) -> ClusterEndpoints:
        """The addresses of the cluster's nodes and load balancer."""
        return load_cluster_endpoints(self.state.path)

    def compute_changes(self) -> tuple[AzureCluster, dict[str, Change]]:
        """Return the cluster's Azure resources and the changes that `azure up` would make."""
        plan = azure.resolve_plan(self.settings)
        return azure.compare_with_azure(self.target, plan, adopt=False)

    def reconcile(self) -> None:
        """Create or update the cluster as `azure up` does, or raise `CommandError`."""
        with self.state.lock():
            azure_cluster, _ = self.compute_changes()
            self.step_seconds |= azure.apply_changes(azure_cluster, self.console)

    def begin_vm_restart(self, name: str) -> LROPoller[None]:
        """Request a VM restart and return its poller. Azure notifies the VM first."""
        vms = self.cloud.compute.virtual_machines
        with self.cloud.translate_errors(name):
            return vms.begin_restart(self.settings.name, name)

    def delete_vm(self, name: str) -> None:
        """Delete a VM and wait until it is gone. Azure notifies the VM first."""
        vms = self.cloud.compute.virtual_machines
        with self.cloud.translate_errors(name):
            wait_for_operation(vms.begin_delete(self.settings.name, name))


def plan_temporary_cluster(
    target: AzureTarget, operator_settings: Settings, console: Console, key_dir: Path
) -> TemporaryCluster:
    """Plan a test cluster with a random name, without creating anything on Azure yet.

    Its SSH key is generated in `key_dir`, which must exist for as long as the cluster does.
    """
    operator_ranges = tuple(map(azure.resolve_address, operator_settings.ssh_from))
    values: dict[str, Any] = {name: getattr(operator_settings, name) for name in INHERITED_SETTINGS}
    values |= {
        "name": f"prove-{secrets.token_hex(4)}",
        "disk_gib": 4,
        "ssh_from": operator_ranges,
        "http_from": operator_ranges,
        "setup": (node_probe.__file__,),
    }
    values |= generate_temporary_key(key_dir)
    # The checks run from this computer, so the default public frontend must not be replaced.
    settings = Settings(**values, explicit_names=frozenset({"frontend"}))
    cluster = TemporaryCluster(target, settings, console)
    _, cluster.planned_changes = cluster.compute_changes()
    return cluster


def generate_temporary_key(directory: Path) -> dict[str, str]:
    """Generate an SSH key for logins and release signing, and return the settings that select it.

    The key's comment is removed, because the public release site shows it.
    """
    ensure_generated_key(directory)
    private_file = directory / GENERATED_KEY_NAME
    public_file = private_file.with_name(f"{GENERATED_KEY_NAME}.pub")
    write_atomically(public_file, " ".join(read_public_key(private_file).split()[:2]).encode())
    return {"ssh_key": str(public_file), "signing_key": str(private_file)}
