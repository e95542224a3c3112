"""What a cluster keeps for life though no setting says it.

A new default reaches new clusters alone. `up` and `plan` read this from what is there; `template`
asks nobody, and reads what `up` wrote.
"""

import re
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from agent.util.json_codec import json_fields, keys_to_attributes

STORAGE_ACCOUNT_PATTERN = re.compile(r"storage account (cluster[0-9a-f]{16,17})")
"""Ours by its name: a policy may give our tags to any resource of the group."""

NAT_GATEWAY_IP_NAME = "natGatewayPublicIp"

SINGLE_ZONE_SKUS = {"storage_sku": "Standard_LRS", "gateway_sku": "Standard"}
"""What older clusters have, whose `endpoints.json` does not say it."""

ZONE_REDUNDANT_SKUS = {"storage_sku": "Standard_ZRS", "gateway_sku": "StandardV2"}

REGIONS_WITHOUT_NAT_V2 = frozenset({"indonesiacentral", "qatarcentral"})
"""Regions with zones, https://learn.microsoft.com/azure/nat-gateway/nat-sku of 2026-07-27."""


class ImmutableSettings(NamedTuple):
    """Each one is written into `endpoints.json`, too."""

    storage_account: Annotated[str, "storage_account"]
    storage_sku: Annotated[str, "storage_sku"]
    gateway_sku: Annotated[str, "gateway_sku"]  # also of its public address
    # of machines with Trusted Launch: true or false; empty without that
    secure_boot: Annotated[str, "secure_boot"]


def resolve_immutable_settings(
    region: str,
    identity: str,
    endpoints: Mapping[str, str],
    present: Mapping[str, Mapping[str, Any]],
    secure_boot: str,
) -> ImmutableSettings:
    """What is there counts, else what `endpoints.json` told, else what a new cluster gets.

    `identity`: part of a new account's name. Azure knows an account for up to an hour after its
    deletion, and meanwhile serves no new one of that name (Azure/azure-cli issue 13406).
    `secure_boot`: of the first machines. Later ones boot what the others do: a service may need
    kernel modules that nobody has signed.
    """
    defaults = {"storage_account": f"cluster{identity}", **ZONE_REDUNDANT_SKUS}
    if region in REGIONS_WITHOUT_NAT_V2:
        defaults["gateway_sku"] = SINGLE_ZONE_SKUS["gateway_sku"]
    known = {**defaults, **(SINGLE_ZONE_SKUS if endpoints else {}), **endpoints}
    accounts = [
        match[1] for match in map(STORAGE_ACCOUNT_PATTERN.fullmatch, sorted(present)) if match
    ]
    if accounts and known["storage_account"] not in accounts:
        known["storage_account"] = accounts[0]
    keys = {
        "storage_sku": f"storage account {known['storage_account']}",
        "gateway_sku": f"public address {NAT_GATEWAY_IP_NAME}",
    }
    found = {name: present[key]["sku"]["name"] for name, key in keys.items() if key in present}
    machines = [body for key, body in present.items() if key.startswith("virtual machine ")]
    found["secure_boot"] = min(map(get_secure_boot_setting, machines), default=secure_boot)
    return ImmutableSettings(
        **keys_to_attributes(
            ImmutableSettings, {key: (known | found)[key] for key in json_fields(ImmutableSettings)}
        )
    )


def get_secure_boot_setting(machine: Mapping[str, Any]) -> str:
    """What a machine has of it; sorted, the least comes first."""
    security = machine["properties"].get("securityProfile") or {}
    if security.get("securityType") != "TrustedLaunch":
        return ""
    return "true" if security.get("uefiSettings", {}).get("secureBootEnabled") else "false"
