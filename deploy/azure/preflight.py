"""What `azure up` refuses before it creates anything: what is not ours, or could not work."""

import shlex
from collections.abc import Iterator, Mapping

from agent.config.timing import BASE_TIMING_SETTINGS
from deploy import CommandError
from deploy.azure.disk import validate_disk_for_new_nodes
from deploy.azure.inventory import (
    AzureCluster,
    build_settings_tags,
    find_missing_resources,
    has_owner_tag,
)
from deploy.azure.resources import (
    ADMIN_USERNAME,
    LOAD_BALANCER_NAME,
    NETWORK_NAME,
    get_provisioning_state,
)
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import Settings, format_setting_value
from deploy.state_dir import compute_key_fingerprint


def validate_existing_group(cluster: AzureCluster, *, adopt: bool) -> None:
    """Raise `Refusal` where going on would touch what is not ours, or break a cluster."""
    if cluster.group is None:
        return
    if get_provisioning_state(cluster.group) == "Deleting":
        wait = f"az group wait --deleted --name {cluster.settings.name}"
        raise CommandError(
            f"{cluster.group_step_name} is being deleted: run `{wait}`, and try again."
        )
    if not has_owner_tag(cluster.group):
        validate_group_adoption(cluster, adopt=adopt)
        return
    made = iter_deployed_settings(cluster, cluster.group["tags"])
    values = ((name.replace("-", "_"), value) for name, value in made)  # a tag has hyphens
    asked = cluster.settings
    other = [
        (n, v) for n, v in values if v.lower() != format_setting_value(getattr(asked, n)).lower()
    ]
    if other:
        options = dict.fromkeys(f"--{name.replace('_', '-')}={value}" for name, value in other)
        is_soft = all(name.endswith("_seconds") for name, _ in other)
        raise CommandError(
            f"{cluster.group_step_name} was made with other settings: run `azure up"
            f" {shlex.join(options)}`, or first run"
            f" `{'publish --config FILE' if is_soft else 'azure down'}`."
        )
    validate_cluster_key(cluster, cluster.group["tags"].get("key"))
    validate_disk_for_new_nodes(cluster.plan, cluster.existing)


def iter_deployed_settings(
    cluster: AzureCluster, tags: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """The settings that can't change now, as far as there is something that tells them."""
    agreed = get_cluster_wide_settings(cluster, tags)
    # A release brings other times to one node after the other. A new machine would skip its turn.
    is_whole = cluster.latest_release and not any(
        "virtual machine" in key for key in find_missing_resources(cluster)
    )
    kept = [
        name
        for name in build_settings_tags(cluster.plan)
        if not (is_whole and name.endswith("-seconds"))
    ]
    yield from ((name, str(agreed.get(name))) for name in kept)
    yield from (
        ("region", body["location"]) for body in cluster.existing.values() if has_owner_tag(body)
    )
    # No front end has addresses of both kinds, and all files of the nodes name their addresses.
    balancer = cluster.existing.get(f"load balancer {LOAD_BALANCER_NAME}")
    if balancer and has_owner_tag(balancer):
        is_public = "publicIPAddress" in str(balancer["properties"].get("frontendIPConfigurations"))
        yield "frontend", "public" if is_public else "internal"
    names = [node.name for node in cluster.plan.nodes]
    is_public = any(f"public address {name}PublicIp" in cluster.existing for name in names)
    if is_public or any(f"network interface {name}-nic" in cluster.existing for name in names):
        yield "public_ips", format_setting_value(is_public)
    # Azure moves no interface to another network.
    yield from (("subnet", subnet) for subnet in iter_deployed_subnets(cluster))
    # Nodes ask for releases where their first-boot document says.
    site, server = cluster.last_endpoints.get("web_site"), cluster.plan.web_server_url
    if site and (server or not cluster.last_endpoints.get("storage")):
        yield "web_site", "public" if cluster.last_endpoints.get("storage") else site


def get_cluster_wide_settings(cluster: AzureCluster, tags: Mapping[str, str]) -> dict[str, str]:
    """What the nodes of the cluster agree about, by the names in `fixed`."""
    # Without these tags it was made before there were such settings. Its nodes look once a run, and
    # their agent absorbs what is usual, because nothing there says otherwise.
    usual = {
        "look-seconds": str(tags.get("period-seconds")),
        "pause-seconds": f"{Settings.pause_seconds}",
        "cluster-port": f"{HTTP_PORT}",
    }
    times = (
        cluster.latest_release.release.settings.base_timing if cluster.latest_release else ()
    )  # no tag follows them
    newest = {
        n.replace("_", "-"): f"{value:g}"
        for n, value in zip(BASE_TIMING_SETTINGS, times, strict=False)
    }
    return {**usual, **tags, **newest}


def iter_deployed_subnets(cluster: AzureCluster) -> Iterator[str]:
    """The subnet of each interface, and of an internal load balancer; "" for our own."""
    own = cluster.client.scope.format_resource_id("network", NETWORK_NAME).lower()
    keys = {f"network interface {node.name}-nic": "ipConfigurations" for node in cluster.plan.nodes}
    keys[f"load balancer {LOAD_BALANCER_NAME}"] = "frontendIPConfigurations"
    for key, parts in keys.items():
        properties = cluster.existing.get(key, {}).get("properties", {})
        for part in properties.get(parts, []):
            if "subnet" in part["properties"]:
                subnet = part["properties"]["subnet"]["id"]
                yield "" if subnet.lower().startswith(own) else subnet


def validate_group_adoption(cluster: AzureCluster, *, adopt: bool) -> None:
    """Refuse a group that is not ours, unless it is empty and the operator gives it to us."""
    inside = cluster.client.list_group_resources()
    if inside:
        raise CommandError(
            f"{cluster.group_step_name} was not made by this command and holds {len(inside)} resources"
            f" ({inside[0]['name']}, ...): run `azure up --name {cluster.settings.name}-2`."
        )
    if not adopt:
        raise CommandError(
            f"{cluster.group_step_name} was not made by this command. It is empty: run `azure up"
            " --adopt` to take it; `azure down` will delete it."
        )


def validate_cluster_key(cluster: AzureCluster, wanted: str | None) -> None:
    """Refuse to go on with a key that the cluster's nodes do not have."""
    key, file = cluster.state_dir.read_key(), shlex.quote(str(cluster.state_dir.key_file))
    if key is None or compute_key_fingerprint(key) != wanted:
        what = "missing" if key is None else "not the key of this cluster"
        node = f"{ADMIN_USERNAME}@{cluster.get_current_plan().nodes[0].public_ip}"
        raise CommandError(
            f"{file}: {what}. Run `ssh {node} sudo cat /etc/bootstrap/cluster.key > {file}`, and"
            " try again; or run `keys rotate` again if that was interrupted."
        )
