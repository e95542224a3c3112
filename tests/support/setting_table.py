"""Two values for every setting, and what a user expects of a setting that the nodes get."""

from deploy.release.edit import WEBHOOK_URL_PATTERN
from deploy.release.signing import decrypt_text
from deploy.release.version_encryption import decrypt_checksums, decrypt_secrets, parse_checksums

GROUPS = "/subscriptions/11111111-2222-3333-4444-555555555555/resourceGroups"
SUBNETS = f"{GROUPS}/networks/providers/Microsoft.Network/virtualNetworks/hub/subnets"
IDENTITIES = f"{GROUPS}/Security/providers/Microsoft.ManagedIdentity/userAssignedIdentities"

PUBLISHED = {
    # The added value, the changed value, and the value after the line is deleted.
    "period_seconds": (10, 30, 20),
    "look_seconds": (4, 5, 2),
    "pause_seconds": (0, 9, 5),
    "peer_address": ("private", "private", "public"),
    "scheduled_events": (False, False, True),
    "start_seconds": (1, 300, 60),
    "stop_seconds": (10, 45, None),
    "health_seconds": (7, 9, 5),
    "unhealthy_after": (1, 5, 3),
    "healthy_after": (1, 5, 2),
    "unhealthy": ("stop", "stop", "stay"),
    "patch_window": ("Sun 02:00", "Mon 03:00", ""),
    "notify": ("https://127.0.0.1/first", "https://127.0.0.1/second", None),
    "secrets": (["first"], ["second"], []),
}
UNPUBLISHED = {
    "http_from": (["203.0.113.0/24"], ["198.51.100.0/24"], ["Internet"]),
    "ssh_from": (["203.0.113.0/24"], ["198.51.100.7/32"], ["192.0.2.77/32"]),
    "ports": (["443"], ["5432"], ["80"]),
    "idle_minutes": (10, 30, 4),
    "tcp_reset": (False, False, True),
    "tags": ({"team": "web"}, {"team": "shop"}, {}),
    "managed_identity": (f"{IDENTITIES}/shop", f"{IDENTITIES}/billing", ""),
    "disk_gib": (4, 8, 0),
    "web_site": ("https://127.0.0.1/first", "https://127.0.0.1/second", "public"),
    "size": ("Standard_D2s_v5", "Standard_F1as_v7", "Standard_B2als_v2"),
    "witness_size": ("Standard_B2ats_v2", "Standard_F1as_v7", ""),
    "image": ("Debian:debian-12:12-gen2:latest", "Canonical:ubuntu-24_04-lts:server:latest", ""),
    "ssh_key": ("first.pub", "second.pub", ""),
    "region": ("northeurope", "westeurope", "swedencentral"),
    "nodes": (5, 7, 3),
    "frontend": ("internal", "internal", "public"),
    "public_ips": (False, False, True),
    "subnet": (f"{SUBNETS}/web", f"{SUBNETS}/db", ""),
    "cluster_port": (8002, 8003, 80),
}
SETUP_VALUES = (["first"], ["second"], None)
VALUES = PUBLISHED | UNPUBLISHED | {"setup": SETUP_VALUES}
LOCAL_SETTINGS = {"name", "signing_key"}
"""These select the cluster and the operator's key, so no cluster has to equal them."""


def write_scripts(directory):
    """Write the files that the values of `setup` and `secrets` name."""
    for name in ("first", "second", "script"):
        (directory / name).write_text(f"#!/bin/sh\necho {name}\n")


def read_published_value(release, name, key_file):
    """Return a setting as the nodes get it from a release."""
    if name == "notify":
        url = release.encrypted_webhook_url
        return decrypt_text(url, key_file, WEBHOOK_URL_PATTERN) if url else None
    if name == "secrets":
        return list(decrypt_secrets(release.application, key_file))
    if name == "setup":
        return list(parse_checksums(decrypt_checksums(release.application, key_file)[1]))
    return release.settings.by_name.get(name)
