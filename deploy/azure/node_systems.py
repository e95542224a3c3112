"""Compare the `image` setting with the operating system that the existing nodes run.

Another release brings other versions of the service's packages. Those may refuse the data on the
shared disk, or convert it so that the other nodes cannot read it any more.
"""

from collections.abc import Mapping
from typing import NamedTuple

from deploy.azure.resources import Body
from deploy.cluster.operating_systems import find_image_system
from deploy.state_dir import StateDir
from deploy.status.reported_systems import fetch_reported_systems


class SystemComparison(NamedTuple):
    """The result of comparing an image with the existing nodes."""

    # These nodes do not run the image's release. The values say what they run instead.
    other_systems: Mapping[str, str] = {}
    # This is true if no node responded, so that an upgrade in place would have gone unnoticed.
    is_unverified: bool = False


def compare_node_systems(image: str, vms: Mapping[str, Body], state: StateDir) -> SystemComparison:
    """Compare an image with the release that each node reports, or else with its VM's image."""
    if not vms:
        return SystemComparison()
    systems = {name: identify_image(get_vm_image(vm)) for name, vm in vms.items()}
    is_unverified = False
    # What a custom image contains is unknown, so it can only be compared with other images.
    if find_image_system(image):
        reported = fetch_reported_systems(state)
        is_unverified = not reported.keys() & vms.keys()
        if not is_unverified:
            # The VM of a silent node may have been upgraded together with the others.
            systems = {name: reported[name] or systems[name] for name in vms if name in reported}
    wanted = identify_image(image)
    other_systems = {name: system for name, system in systems.items() if system != wanted}
    return SystemComparison(other_systems, is_unverified)


def get_vm_image(vm: Body) -> str:
    """Return the image from which a VM was created, written like the `image` setting."""
    reference = vm["properties"]["storageProfile"].get("imageReference") or {}
    if reference.get("id"):
        return str(reference["id"])
    return ":".join(reference.get(key, "") for key in ("publisher", "offer", "sku", "version"))


def identify_image(image: str) -> str:
    """Return the name of an image's release, or else the image's own name without its version."""
    if system := find_image_system(image):
        return str(system)
    if image.startswith("/"):
        return image.lower().partition("/versions/")[0]
    return image.lower().rpartition(":")[0].strip(":") or "an unknown image"


def describe_other_systems(image: str, other_systems: Mapping[str, str]) -> str:
    """Return a warning that names the nodes which do not run the release of `image`."""
    differences = ", ".join(f"{name} runs {system}" for name, system in other_systems.items())
    return (
        f"warning: the `image` setting is {identify_image(image)}, but {differences}. Unless you"
        " are changing the operating system, set `image` to the release that the nodes run."
    )
