"""Find the changed settings that a release cannot deliver, so that `publish` can name them."""

from collections.abc import Iterator
from typing import Any

from agent.config.release import Release
from agent.config.settings import Delivery, format_setting_value
from deploy.cluster.ports import Port, parse_port_range
from deploy.cluster.settings import SETTING_FIELDS, UNPUBLISHED_DELIVERIES, Settings, list_settings
from deploy.lab import LAB_STATE_DIR
from deploy.state_dir import StateDir

REMEDY_BY_DELIVERY = {
    Delivery.AZURE: "The setting describes Azure resources, so run `azure up`.",
    Delivery.FIRST_BOOT: "Only a VM that `azure up` creates gets the new value.",
    Delivery.CREATION: "Only a new cluster can have another value.",
}
LAB_REMEDY = "To apply the setting, run `lab down` and `lab up`."
OWN_VMS_REMEDY = (
    "The cluster runs on VMs that you created, so apply the setting with your own tools."
)


def describe_undelivered_settings(
    settings: Settings, release: Release, state: StateDir
) -> Iterator[str]:
    """Yield a warning for each given setting that differs from the cluster's and is not published.

    Older versions saved few of these settings. One that is unknown counts as changed unless it has
    its default value.
    """
    deployed = read_deployed_settings(release, state)
    is_lab = state.path == LAB_STATE_DIR
    is_on_azure = "resource_group" in state.read_endpoints_or_empty()
    for name in list_settings(*UNPUBLISHED_DELIVERIES):
        is_unused = is_lab and name not in deployed  # The lab has no VM size, for example.
        if name not in settings.explicit_names or is_unused:
            continue
        setting = SETTING_FIELDS[name]
        wanted = format_setting_value(getattr(settings, name))
        if is_same_value(name, wanted, deployed.get(name, format_setting_value(setting.default))):
            continue
        delivery = setting.metadata["delivery"]
        remedy = REMEDY_BY_DELIVERY[delivery]
        if is_lab:
            remedy = LAB_REMEDY
        elif not is_on_azure and delivery != Delivery.CREATION:
            remedy = OWN_VMS_REMEDY  # `azure up` would create a second cluster.
        current = (
            f"has {deployed[name] or 'none'}" if name in deployed else "may have another value"
        )
        yield f"warning: `publish` cannot apply {name} = {wanted}. The cluster {current}. {remedy}"


def is_same_value(name: str, wanted: str, deployed: str) -> bool:
    """Return whether two texts mean the same value of a setting. The lab saves ranges expanded."""
    if name == "ports":
        return expand_ports(wanted) == expand_ports(deployed)
    return wanted == deployed


def expand_ports(text: str) -> set[Port]:
    """Return every port in a comma-separated list of ports and ranges."""
    return {port for entry in text.split(", ") for port in parse_port_range(entry)}


def read_deployed_settings(release: Release, state: StateDir) -> dict[str, str]:
    """Return the cluster's settings as text by name, as far as this computer knows them."""
    endpoints = state.read_endpoints_or_empty()
    values: dict[str, Any] = {
        name: endpoints[name] for name in ("cluster_port", "frontend") if name in endpoints
    }
    values |= state.read_settings()
    values["nodes"] = len(release.nodes)
    return {
        name: format_setting_value(tuple(map(str, value)) if isinstance(value, list) else value)
        for name, value in values.items()
    }
