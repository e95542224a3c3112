"""Compare the `image` setting with the operating system that the existing nodes run.

Another release brings other versions of the service's packages. Those may refuse the data on the
shared disk, or convert it so that the other nodes cannot read it any more.
"""

from collections.abc import Mapping
from typing import NamedTuple

from deploy.azure.reported_systems import fetch_reported_systems
from deploy.azure.resources import Body
from deploy.cluster.operating_systems import find_image_system
from deploy.state_dir import StateDir


class SystemComparison(NamedTuple):
    """The result of comparing an image with the existing nodes."""

    # These nodes do not run the image's release. Each has a phrase like "runs Debian 12".
    other_systems: Mapping[str, str] = {}
    # This is true if no node responded, so that an upgrade in place would have gone unnoticed.
    is_unverified: bool = False


def compare_node_systems(image: str, vms: Mapping[str, Body], state: StateDir) -> SystemComparison:
    """Find the existing nodes whose operating system is not the one in a VM image.

    `vms` has Azure's description of each VM, by node name. A node may have been upgraded in place,
    so its own report counts. Without one, the image from which its VM was created counts.
    """
    # What a custom image contains is unknown, so it can only be compared with other images.
    should_ask_nodes = bool(vms) and find_image_system(image) is not None
    reported = fetch_reported_systems(state) if should_ask_nodes else {}
    other_systems = {}
    for name, vm in vms.items():
        system = reported.get(name) or identify_image(get_vm_image(vm))
        if system != identify_image(image):
            verb = "runs" if reported.get(name) else "was created with"
            other_systems[name] = f"{verb} {system}"
    return SystemComparison(other_systems, is_unverified=should_ask_nodes and not reported)


def get_vm_image(vm: Body) -> str:
    """Return the image from which a VM was created, written like the `image` setting."""
    reference = vm["properties"]["storageProfile"].get("imageReference") or {}
    if reference.get("id"):
        return str(reference["id"])
    return ":".join(reference.get(key, "") for key in ("publisher", "offer", "sku", "version"))


def identify_image(image: str) -> str:
    """Return "Debian 13" or the like for a VM image, or else its name without its version."""
    if system := find_image_system(image):
        return str(system)
    if image.startswith("/"):  # This is the resource ID of a custom image.
        return image.lower().partition("/versions/")[0]
    # A marketplace image is written as PUBLISHER:OFFER:SKU:VERSION.
    return image.lower().rpartition(":")[0].strip(":") or "an unknown image"


def describe_other_systems(image: str, other_systems: Mapping[str, str]) -> str:
    """Return a warning that names the nodes which do not run the release of `image`."""
    differences = ", ".join(f"{name} {phrase}" for name, phrase in other_systems.items())
    return (
        f"warning: the `image` setting is {identify_image(image)}, but {differences}. Unless you"
        " are changing the operating system, set `image` to the release that the nodes run."
    )
