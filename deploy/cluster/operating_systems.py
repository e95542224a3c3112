"""Lists the operating systems that nodes can run, and finds the one that a VM image contains."""

from typing import NamedTuple


class OperatingSystem(NamedTuple):
    """A release of Debian or Ubuntu."""

    # The next three fields are ID, VERSION_ID and VERSION_CODENAME of /etc/os-release.
    distribution: str
    version: str
    codename: str
    image: str  # This is the usual image of the release on Azure.

    def __str__(self) -> str:
        """Return the name for messages, such as "Debian 13"."""
        return f"{self.distribution.title()} {self.version}"


DEBIAN_12 = OperatingSystem("debian", "12", "bookworm", "Debian:debian-12:12-gen2:latest")
DEBIAN_13 = OperatingSystem("debian", "13", "trixie", "Debian:debian-13:13-gen2:latest")
UBUNTU_24_04 = OperatingSystem(
    "ubuntu", "24.04", "noble", "Canonical:ubuntu-24_04-lts:server:latest"
)
UBUNTU_26_04 = OperatingSystem(
    "ubuntu", "26.04", "resolute", "Canonical:ubuntu-26_04-lts:server:latest"
)
OPERATING_SYSTEMS = (
    DEBIAN_12,
    DEBIAN_13,
    OperatingSystem(
        "ubuntu", "22.04", "jammy", "Canonical:0001-com-ubuntu-server-jammy:22_04-lts-gen2:latest"
    ),
    UBUNTU_24_04,
    UBUNTU_26_04,
)
TESTED_SYSTEMS = (DEBIAN_12, DEBIAN_13)
"""The releases that this project's tests boot."""


def find_image_system(image: str) -> OperatingSystem | None:
    """Return the release in one of Debian's or Canonical's images, or None for any other image."""
    publisher, _, remainder = image.lower().partition(":")
    offer = remainder.partition(":")[0]
    for system in OPERATING_SYSTEMS:
        # A release has several offers, such as debian-13-daily or 0001-com-ubuntu-pro-jammy.
        names = {system.codename, system.version.replace(".", "_")}
        is_same_publisher = system.image.lower().startswith(f"{publisher}:")
        if is_same_publisher and not names.isdisjoint(offer.split("-")):
            return system
    return None


def find_system_by_codename(codename: str) -> OperatingSystem | None:
    """Return the release with a code name such as `trixie`, or None if it is not listed."""
    return next((system for system in OPERATING_SYSTEMS if system.codename == codename), None)
