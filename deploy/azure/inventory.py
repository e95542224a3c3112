"""One cluster on Azure: the plan, and what is there of it."""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from azure.core.exceptions import AzureError

from agent.config.timing import BASE_TIMING_SETTINGS
from agent.util.json_codec import values_by_key
from deploy import CommandError
from deploy.azure.blob_site import BlobSite, create_container_client
from deploy.azure.client import AzureClient
from deploy.azure.disk import add_shared_disk
from deploy.azure.immutable_settings import ImmutableSettings, resolve_immutable_settings
from deploy.azure.resources import (
    LOAD_BALANCER_IP_NAME,
    LOAD_BALANCER_NAME,
    OPTIONAL_KINDS,
    OWNER_TAG,
    RESOURCE_TYPES,
    Body,
    Resource,
    build_resources,
    get_provisioning_state,
)
from deploy.azure.response_check import translate_decode_errors
from deploy.cloud_init import find_omitted_setup_files, render_user_data
from deploy.cluster.nodes_info import build_nodes_info
from deploy.cluster.plan import Plan, assign_addresses
from deploy.cluster.settings import Settings
from deploy.cluster.setup_files import SetupFiles
from deploy.release.edit import (
    AGENT_UPDATE_FIRST_HINT,
    APPLICATION_SETTINGS,
    ReleaseDraft,
    build_agent,
    build_first_release,
    build_next_release,
    has_service_config,
    list_settings_to_apply,
    set_agent_and_addresses,
)
from deploy.release.publish import (
    DirectorySite,
    ReleaseSite,
    SignedRelease,
    fetch_latest_release,
    is_agent_downgrade,
    load_cached_release,
)
from deploy.release.signing import format_allowed_signers, read_public_key
from deploy.state_dir import StateDir
from deploy.status.cluster_view import fetch_cluster_view, list_unsupported_settings
from deploy.status.fetch import load_cluster_endpoints

PLACEHOLDER_KEY = "0" * 64
"""Stands for the key in a first-boot document that no machine gets."""

CONFIRMATION_HINT = (
    "The first time, somebody has to agree: run `azure up` without --yes, or `publish --config`."
)


@dataclass
class AzureCluster:
    """The plan, and what Azure has of it; `present` is kept up while steps run."""

    client: AzureClient
    plan: Plan
    ssh_key: str
    state_dir: StateDir
    signing_key: Path
    setup: SetupFiles
    storage_account_suffix: str  # of the storage account, if the cluster is new
    is_confirmed: bool = True  # somebody reads what is new, and agrees
    last_endpoints: Mapping[str, str] = field(default_factory=dict)  # by the last `up`
    group: Body | None = None
    existing: dict[str, Body] = field(default_factory=dict)
    blob_service: Body = field(default_factory=dict)
    served_digests: Mapping[str, bytes] = field(default_factory=dict)
    latest_release: SignedRelease | None = None  # of the releases on the web site
    is_downgrade: bool = False  # to an agent of an earlier release
    deferred_settings: tuple[str, ...] = ()  # settings that running nodes don't get now
    deferral_message: str = ""  # what of them is new, and why it waits
    site_error: str = ""  # why nobody knows what the web site serves
    unregistered_providers: frozenset[str] = frozenset()
    purchase_body: Body = field(default_factory=dict)  # the plan that the image is sold with
    secure_boot: str = ""  # of machines if there are none yet, as in `Kept`

    @property
    def settings(self) -> Settings:
        """What the operator decided."""
        return self.plan.settings

    @property
    def group_step_name(self) -> str:
        """The name of the step that everything else needs."""
        return f"resource group {self.settings.name}"

    def build_desired_resources(self) -> dict[str, Resource]:
        """Everything as it should be, with the addresses that are known by now."""
        every = build_resources(
            self.get_current_plan(), self.client.scope, self.immutable_settings, self.ssh_key
        )
        every = add_shared_disk(every, self.plan, self.client.scope, self.existing)
        return {resource.key: resource for resource in every}

    def get_current_plan(self) -> Plan:
        """The plan with the addresses that are known by now."""
        nics = {node.name: f"network interface {node.name}-nic" for node in self.plan.nodes}
        public = {name: self.get_public_ip(f"{name}PublicIp") for name in nics}
        private = {n: self.get_private_ip(nic, "ipConfigurations") for n, nic in nics.items()}
        return assign_addresses(self.plan, public, private)

    def get_public_ip(self, name: str) -> str | None:
        """A public address, or None before Azure gave one."""
        body = self.existing.get(f"public address {name}", {})
        address: str | None = body.get("properties", {}).get("ipAddress")
        return address

    def get_private_ip(self, key: str, parts: str) -> str:
        """The private address of a resource, or nothing before Azure gave one."""
        body = self.existing.get(key, {})
        first = [*body.get("properties", {}).get(parts, []), {}][0]
        return str(first.get("properties", {}).get("privateIPAddress", ""))

    def get_load_balancer_ip(self) -> str | None:
        """Where the load balancer is reached, or None before Azure gave it an address."""
        if self.settings.frontend == "public":
            return self.get_public_ip(LOAD_BALANCER_IP_NAME)
        return self.get_private_ip(
            f"load balancer {LOAD_BALANCER_NAME}", "frontendIPConfigurations"
        )

    @property
    def immutable_settings(self) -> ImmutableSettings:
        """What no setting says, and the cluster keeps."""
        present, known = dict(self.existing), self.last_endpoints
        return resolve_immutable_settings(
            self.settings.region, self.storage_account_suffix, known, present, self.secure_boot
        )

    @property
    def storage_account(self) -> Body | None:
        """The storage account, or None."""
        return self.existing.get(f"storage account {self.immutable_settings.storage_account}")

    @property
    def blob_endpoint(self) -> str:
        """Where the account's files are; an account without that is not known to be anywhere."""
        return self.build_endpoints()["storage"]

    def build_nodes_info(self) -> dict[str, dict[str, str]]:
        """What `nodes_info.json` holds for this cluster."""
        return build_nodes_info(self.get_current_plan(), self.client.scope.subscription)

    def build_endpoints(self) -> dict[str, str]:
        """Where the cluster answers, and whatever `publish` needs to reach its web site's files."""
        place, plan = self.client.target, self.plan
        storage = (self.storage_account or {}).get("properties", {}).get("primaryEndpoints", {})
        web_site = plan.web_server_url or storage.get("web", "").rstrip("/")
        return {
            **plan.build_endpoints(f"{self.get_load_balancer_ip()}", web_site),
            "storage": storage.get("blob", ""),
            **values_by_key(self.immutable_settings),
            "resource_group": self.client.scope.group,
            "subscription": place.subscription,
            "arm_endpoint": place.arm_endpoint,
            "authority": place.authority or "",
        }

    def build_next_release(self) -> ReleaseDraft | None:
        """What nodes should be told; None while their addresses are not known."""
        if not all(node.public_ip and node.private_ip for node in self.get_current_plan().nodes):
            return None
        settings, nodes = self.settings, self.build_nodes_info()
        if self.latest_release:
            before = set_agent_and_addresses(self.latest_release.release, nodes, time.time())
        else:
            before = build_first_release(
                settings, nodes, build_agent(), self.get_allowed_signers(), cluster=settings.name
            )
        # The firewall goes by the plan's `peer_address`, so the nodes have to.
        settings = replace(settings, explicit_names=settings.explicit_names | {"peer_address"})
        return build_next_release(
            before, settings, self.setup, self.state_dir.key_file, self.deferred_settings
        )

    def get_allowed_signers(self) -> str:
        """Who may sign releases: as the newest one says, or this operator."""
        known = (
            self.latest_release.release
            if self.latest_release
            else load_cached_release(self.state_dir.path)
        )
        if known:
            return known.allowed_signers
        return self.state_dir.ensure_initial_signers() or format_allowed_signers(
            [read_public_key(self.signing_key)]
        )

    def open_site(self) -> ReleaseSite:
        """The web site's files; a folder where the operator's own web server is to serve them."""
        if self.plan.web_server_url:
            return DirectorySite(self.state_dir.site_dir)
        files = create_container_client(self.blob_endpoint, self.client.credential)
        return BlobSite(files, self.build_endpoints()["web_site"])

    def render_user_data(self, name: str, key: str) -> str:
        """The first-boot document of a node; raises `Refusal` where no node can be made of it."""
        return render_user_data(
            name,
            self.build_nodes_info(),
            self.settings,
            bootstrap_url=f"{self.build_endpoints()['web_site']}/bootstrap",
            cluster_key=key,
            allowed_signers=self.get_allowed_signers(),
            setup=self.setup,
        )

    def get_hosted_setup_files(self) -> dict[str, bytes]:
        """What of the application the web site has to serve, by its name: all of it, or nothing."""
        documents = (self.render_user_data(node.name, PLACEHOLDER_KEY) for node in self.plan.nodes)
        return find_omitted_setup_files(documents, self.setup)


# ---------------------------------------------------------------- what is there


def inspect_cluster(cluster: AzureCluster) -> None:
    """Fill in what Azure has of the cluster: one list for each kind."""
    cluster.group = cluster.client.get_group()
    if cluster.group is None:
        return
    cluster.last_endpoints = cluster.state_dir.read_endpoints_or_empty()
    wanted = {resource.kind for resource in cluster.build_desired_resources().values()}
    for kind in (
        RESOURCE_TYPES
    ):  # not in threads: two that make a model of the SDK for the first time clash
        if kind in wanted or kind not in OPTIONAL_KINDS:
            inspect_resources(cluster, kind)
    if is_provisioned(cluster.storage_account):
        cluster.blob_service = cluster.client.get_blob_service(
            cluster.immutable_settings.storage_account
        )
    inspect_release(cluster)
    inherit_existing_settings(cluster)


def inherit_existing_settings(cluster: AzureCluster) -> None:
    """Plan for the region and the times of what is there, unless the operator names others.

    Not for the group's region: it stays there if Azure refuses that to everything else.
    """
    regions = sorted(
        body["location"].lower() for body in cluster.existing.values() if has_owner_tag(body)
    )
    found: Body = {"region": regions[0]} if regions else {}
    named = {*cluster.settings.explicit_names}
    if cluster.latest_release:
        found |= zip(
            BASE_TIMING_SETTINGS,
            map(int, cluster.latest_release.release.settings.base_timing),
            strict=True,
        )
        named = list_settings_to_apply(cluster.latest_release.release, cluster.settings)
    settings = replace(cluster.settings, **{name: found[name] for name in found.keys() - named})
    cluster.plan = replace(cluster.plan, settings=settings)


def inspect_resources(cluster: AzureCluster, kind: str) -> None:
    """Fill in the resources of a kind. Raises `Refusal`."""
    with cluster.client.translate_errors(kind):
        for name, body in cluster.client.list_resources(kind).items():
            is_failed = kind == "virtual machine" and get_provisioning_state(body) == "Failed"
            known = cluster.client.get_vm(name) if is_failed else None
            cluster.existing[f"{kind} {name}"] = known or body


def inspect_release(cluster: AzureCluster) -> None:
    """Fill in what the web site serves; the rest goes on where that can't be looked at."""
    if not cluster.plan.web_server_url and not is_provisioned(cluster.storage_account):
        return
    site, signers = cluster.open_site(), cluster.get_allowed_signers()
    try:
        with translate_decode_errors(cluster.blob_endpoint):
            cluster.served_digests = site.list_checksums()
            cluster.latest_release = fetch_latest_release(
                site, load_cached_release(cluster.state_dir.path), signers
            )
            cluster.is_downgrade = is_agent_downgrade(site, cluster.latest_release, build_agent())
    except AzureError as error:
        cluster.site_error = cluster.client.format_error_with_hint(error)


def determine_deferred_settings(cluster: AzureCluster) -> None:
    """Fill in which settings running nodes don't get now, and why."""
    if not cluster.latest_release:
        return
    is_agreed = cluster.is_confirmed or has_service_config(cluster.latest_release.release)
    cluster.deferred_settings = (
        *BASE_TIMING_SETTINGS,
        *APPLICATION_SETTINGS,
    )  # the nodes are asked only if one of them is new
    if not (wanted := cluster.build_next_release()) or wanted.deferred_changes:
        cluster.deferred_settings = () if is_agreed else APPLICATION_SETTINGS
        cluster.deferred_settings += (
            BASE_TIMING_SETTINGS if cluster.site_error else ()
        )  # the plan did not know the old ones
        with suppress(CommandError):  # of a computer that does not know the nodes
            cluster.deferred_settings += list_unsupported_settings(
                fetch_cluster_view(load_cluster_endpoints(cluster.state_dir.path))
            )
    if (wanted := cluster.build_next_release()) and wanted.deferred_changes:
        why = f"This {AGENT_UPDATE_FIRST_HINT}." if is_agreed else CONFIRMATION_HINT
        cluster.deferral_message = f"New, and left as it is: {wanted.deferred_changes}. {why}"


def inspect_providers(cluster: AzureCluster) -> None:
    """Fill in which providers must be registered before the first resource of theirs."""
    every = cluster.build_desired_resources()
    kinds = {every[key].kind for key in find_missing_resources(cluster)}
    needed = {RESOURCE_TYPES[kind].split("/", maxsplit=1)[0] for kind in kinds}
    cluster.unregistered_providers = frozenset(
        n for n in needed if not cluster.client.is_provider_registered(n)
    )


def find_missing_resources(cluster: AzureCluster) -> frozenset[str]:
    """The resources that are to be created."""
    return frozenset(cluster.build_desired_resources()) - cluster.existing.keys()


def is_provisioned(body: Body | None) -> bool:
    """Whether a resource is there, and Azure does not work on it."""
    return body is not None and get_provisioning_state(body) in ("Succeeded", "Failed", "Canceled")


def has_owner_tag(body: Body) -> bool:
    """Whether this command made it."""
    return OWNER_TAG.items() <= (body.get("tags") or {}).items()


def build_settings_tags(plan: Plan) -> dict[str, str]:
    """What all nodes of a cluster have to agree about."""
    return {
        "nodes": str(len(plan.nodes)),
        "period-seconds": str(plan.settings.period_seconds),
        "look-seconds": str(plan.settings.look_seconds),
        "pause-seconds": str(plan.settings.pause_seconds),
        "cluster-port": str(plan.settings.cluster_port),
    }
