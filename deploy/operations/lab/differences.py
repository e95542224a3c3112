"""Decide how closely the lab can follow a cluster's settings, and name what it does differently."""

from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import urlsplit

from deploy.cluster.operating_systems import find_image_system, find_system_by_codename
from deploy.cluster.settings import Settings
from deploy.lab import OPERATOR_IP, rootfs


def choose_suite(image: str) -> str:
    """Return the code name, such as `trixie`, of the operating system for the lab's nodes.

    That is the system in the VM image if this computer can build it, or else this computer's own.
    """
    system = find_image_system(image)
    if system and rootfs.can_build(system.codename):
        return system.codename
    return rootfs.get_host_codename()


def omit_patch_window(settings: Settings) -> Settings:
    """Return the settings without weekly updates, which would reboot lab nodes unexpectedly."""
    if not settings.patch_window:
        return settings
    names = settings.explicit_names - {"patch_window"}
    return replace(settings, patch_window="", explicit_names=names)


def describe_lab_differences(settings: Settings, suite: str) -> Iterator[str]:
    """Yield a message for each given setting that works differently in a lab that boots `suite`."""
    if "image" in settings.explicit_names:
        yield from describe_other_system(settings.image, suite)
    if settings.patch_window:
        yield "The lab ignores patch_window. To try a round of updates, run `active-passive patch`."
    if settings.notify and not is_reachable_from_lab(settings.notify):
        yield (
            "The lab's nodes have no internet access, so they cannot reach the webhook in"
            f" `notify`. They can reach one on this computer, such as http://{OPERATOR_IP}:9000/."
        )


def describe_other_system(image: str, suite: str) -> Iterator[str]:
    """Yield a warning if the lab's nodes run another operating system than the VM image."""
    wanted = find_image_system(image)
    if wanted is None:
        reason = f"because it cannot tell which release the image {image} contains"
    elif wanted.codename == suite:
        return
    elif rootfs.can_build(wanted.codename):
        reason = f"but `image` names {wanted}, which needs `lab down` and `lab up` without --suite"
    else:
        reason = f"because this computer cannot build {wanted}, which `image` names"
    yield (
        f"warning: the lab boots {find_system_by_codename(suite) or suite}, {reason}. Package"
        " names, paths and versions may differ on Azure."
    )


def is_reachable_from_lab(url: str) -> bool:
    """Return whether a URL leads to this computer, or to the node that requests it."""
    try:
        return urlsplit(url).hostname in (OPERATOR_IP, "localhost", "127.0.0.1")
    except ValueError:
        return False
