"""The disposable cluster that `azure prove` tests, with its own resource group and SSH key."""

import json
import secrets
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from azure.core.polling import LROPoller
from rich.console import Console

from deploy import CommandError
from deploy.azure.client import AzureClient, AzureTarget, wait_for_operation
from deploy.azure.hints.prove_hints import register_prove_hints
from deploy.azure.inventory import AzureCluster
from deploy.azure.reconcile import Change
from deploy.azure.temporary_group import TEMPORARY_GROUP_PREFIX, TEMPORARY_GROUP_TAG
from deploy.cluster.plan import merge_address_ranges
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.service import ConfigText, Service, parse_service
from deploy.cluster.settings import INTERNET, PUBLIC_IP_LOOKUP_URL, SETTINGS_FILE, Settings
from deploy.operations.azure import workflows as azure
from deploy.prove import node_probe
from deploy.release.signing import (
    GENERATED_KEY_NAME,
    ensure_generated_key,
    read_public_key,
    validate_openssl,
    validate_ssh_keygen,
)
from deploy.state_dir import StateDir, get_state_dir
from deploy.status.reading.fetch import ClusterEndpoints, load_cluster_endpoints
from deploy.util.files import write_atomically, write_json

INHERITED_SETTINGS = (
    "region",
    "size",
    "image",
    "tags",
    "ssh_from",
    "cluster_port",
    "period_seconds",
    "look_seconds",
    "pause_seconds",
)
"""The settings that the test cluster copies from the operator's configuration."""

PRIVATE_NETWORKS = tuple(
    map(IPv4Network, ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16"))
)

SERVICE_UNIT = "prove-value.service"
SERVICE_UNIT_TEXT = f"""\
[Service]
ExecStartPre={node_probe.COMMAND} store
ExecStart=/bin/sleep infinity
"""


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
    # This is true from the request for the resource group until its confirmed deletion.
    may_exist: bool = False
    # No node reported its status during the whole wait for the new cluster.
    has_stayed_silent: bool = False
    # The switchover moved the role and the load balancer's new connections away from this node.
    switchover_origin: str = ""
    # These nodes answered on the connection that stayed open during the switchover.
    persistent_responders: list[str] = field(default_factory=list)
    # The active node had flushed this value to the shared disk before it lost power.
    flushed_value: str = ""
    # This node took over after the loss of power.
    crash_successor: str = ""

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

    @property
    def service_endpoints(self) -> ClusterEndpoints:
        """The addresses at which each node serves the pages of the test service."""
        if self.settings.cluster_port == HTTP_PORT:
            return self.endpoints
        return replace(self.endpoints, cluster_port=HTTP_PORT)

    def compute_changes(self) -> tuple[AzureCluster, dict[str, Change]]:
        """Return the cluster's Azure resources and the changes that `azure up` would make."""
        plan = azure.resolve_plan(self.settings)
        return azure.compare_with_azure(self.target, plan, adopt=False)

    def reconcile(self) -> None:
        """Create or update the cluster as `azure up` does, or raise `CommandError`."""
        with self.state.lock():
            azure_cluster, _ = self.compute_changes()
            register_prove_hints(azure_cluster)
            try:
                self.step_seconds |= azure.apply_changes(
                    azure_cluster, self.console, may_assign_role=True
                )
            finally:
                self.may_exist |= azure_cluster.client.may_have_created_group
                self.save_http_frontend()

    def save_http_frontend(self) -> None:
        """Record that the test service names its node over HTTP, whatever `cluster_port` is.

        `drill` would otherwise only test that the port is open, and could not time the clients.
        """
        endpoints = self.state.read_endpoints_or_empty()
        if endpoints:
            url = f"http://{urlsplit(endpoints['load_balancer']).hostname}"
            write_json(self.state.endpoints_file, {**endpoints, "load_balancer": url})

    def begin_vm_restart(self, name: str) -> LROPoller[None]:
        """Request a VM restart and return its poller. Azure notifies the VM first."""
        vms = self.cloud.compute.virtual_machines
        with self.cloud.translate_errors(name):
            return vms.begin_restart(self.settings.name, name)

    def wait_for_vm_restart(self, name: str, restart: LROPoller[None]) -> None:
        """Wait until Azure reports that it has restarted a VM."""
        with self.cloud.translate_errors(name):
            wait_for_operation(restart)

    def delete_vm(self, name: str) -> None:
        """Delete a VM and wait until it is gone. Azure notifies the VM first."""
        vms = self.cloud.compute.virtual_machines
        with self.cloud.translate_errors(name):
            wait_for_operation(vms.begin_delete(self.settings.name, name))


def plan_temporary_cluster(
    target: AzureTarget, operator_settings: Settings, console: Console, key_dir: Path
) -> TemporaryCluster:
    """Plan a test cluster with a random name, without creating anything on Azure yet.

    Its SSH key and its unit file are written to `key_dir`, which must last as long as the cluster.
    """
    operator_ranges = tuple(map(azure.resolve_address, operator_settings.ssh_from))
    validate_public_source(operator_ranges)
    values: dict[str, Any] = {name: getattr(operator_settings, name) for name in INHERITED_SETTINGS}
    group = f"{TEMPORARY_GROUP_PREFIX}{secrets.token_hex(4)}"
    values |= {
        "name": group,
        "tags": (*operator_settings.tags, f"{TEMPORARY_GROUP_TAG}={group}"),
        "service": build_test_service(key_dir),
        "disk_gib": 4,
        "ssh_from": operator_ranges,
        "http_from": operator_ranges,
        "setup": (node_probe.__file__,),
    }
    values |= generate_temporary_key(key_dir)
    validate_ssh_keygen()
    validate_openssl()
    explicit_names = frozenset(values) - {"service", "size"}
    # The advice on VM sizes depends on whether the operator chose the size.
    explicit_names |= operator_settings.explicit_names & {"size"}
    settings = Settings(**values, explicit_names=explicit_names)
    cluster = TemporaryCluster(target, settings, console)
    _, cluster.planned_changes = cluster.compute_changes()
    return cluster


def validate_public_source(ssh_from: tuple[str, ...]) -> None:
    """Raise `CommandError` if `ssh_from` excludes this computer by having no public address."""
    for source in merge_address_ranges("ssh_from", ssh_from):
        if source == INTERNET or not any(map(IPv4Network(source).subnet_of, PRIVATE_NETWORKS)):
            return
    raise CommandError(
        f"Nothing was created, because ssh_from = {json.dumps(ssh_from)} has no public address."
        " `azure prove` reaches its nodes over the Internet, even if your own cluster is private."
        f' Add this computer\'s public address or "{PUBLIC_IP_LOOKUP_URL}" to ssh_from in the'
        f" settings file ({SETTINGS_FILE}, unless you gave --config)."
    )


def build_test_service(directory: Path) -> Service:
    """Write the test service's unit file into a directory, and return its `[service]` table.

    Apache keeps running on passive nodes, so that a client which is sent to one of them can tell.
    """
    write_atomically(directory / SERVICE_UNIT, SERVICE_UNIT_TEXT.encode())
    table = {
        "packages": ["apache2"],
        "units": [SERVICE_UNIT],
        "directories": [node_probe.SHARED_VALUES_FILE.parent.as_posix()],
        "local_directories": [node_probe.VALUES_PAGE.parent.as_posix()],
        "check": f"http://localhost/{node_probe.VALUES_PAGE.name}",
    }
    return parse_service(ConfigText(directory / "cluster.toml", ""), table, ())


def generate_temporary_key(directory: Path) -> dict[str, str]:
    """Generate an SSH key for logins and release signing, and return the settings that select it.

    The key's comment is removed, because the public release site shows it.
    """
    ensure_generated_key(directory)
    private_file = directory / GENERATED_KEY_NAME
    public_file = private_file.with_name(f"{GENERATED_KEY_NAME}.pub")
    write_atomically(public_file, " ".join(read_public_key(private_file).split()[:2]).encode())
    return {"ssh_key": str(public_file), "signing_key": str(private_file)}
