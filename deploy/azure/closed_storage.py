"""Explain a storage account that refuses the Internet although `web_site` is public.

A policy with the effect Modify changes a request instead of denying it, so Azure reports no error.
"""

from deploy.azure.hints.error_hints import is_running_prove
from deploy.azure.hints.policy_hints import SUBNET_PLACEHOLDER, Fix, format_fixes
from deploy.azure.inventory import AzureCluster


def find_closing_property(cluster: AzureCluster) -> str:
    """Return the property and value that close a storage account which should be public, or ""."""
    if cluster.settings.web_site != "public" or cluster.storage_account is None:
        return ""
    properties = cluster.storage_account["properties"]
    # These are set by the built-in policies a06d0189-92e8-4dba-b0c4-08d7669fce7d and
    # 41a72361-06e3-4e80-832a-690bd0708bc1.
    access = properties.get("publicNetworkAccess") or "Enabled"
    if access.lower() != "enabled":
        return f"publicNetworkAccess is {access}"
    if (properties.get("networkAcls") or {}).get("defaultAction", "").lower() == "deny":
        return "networkAcls.defaultAction is Deny"
    return ""


def explain_closed_storage(cluster: AzureCluster) -> str:
    """Return why the release web site is unreachable and what to do, or "" if it is not closed."""
    closing_property = find_closing_property(cluster)
    if not closing_property:
        return ""
    scope = cluster.client.scope
    account = cluster.immutable_settings.storage_account
    message = (
        f"Storage account {account} is private ({closing_property}) although web_site is public, so"
        " the nodes cannot download releases. An Azure Policy with the effect Modify may have"
        " changed the account.\n"
    )
    if is_running_prove():
        return (
            f"{message}Ask the policy's owner to exempt subscription {scope.subscription} during"
            " the test, or choose another subscription with --subscription."
        )
    message += (
        f"Ask the policy's owner to exempt resource group {scope.group}."
        f" Then run `az storage account update --name {account} --resource-group {scope.group}"
        " --public-network-access Enabled --default-action Allow --subscription"
        f" {scope.subscription}`, and try again."
    )
    options = [("--web-site", "private")]
    needs_restart = not cluster.settings.subnet
    if needs_restart:
        if cluster.client.may_hold_machines_or_disks():
            return message  # A VM cannot move to another network.
        options.append(("--subnet", SUBNET_PLACEHOLDER))
    note = "Run the command from a computer inside the cluster's virtual network."
    steps = format_fixes(cluster, [Fix(tuple(options), note, needs_restart)])
    return f"{message}\nAlternatively, keep the account private. {steps}"
