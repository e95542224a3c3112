"""The managed identities of virtual machines.

A request needs the `assign` action on every user-assigned identity that its body names. A PUT names
all of them, while a PATCH names only the new ones (Azure/azure-cli pull request 6845).
"""

from tests.azure.support.fake_azure.rules import refuse_if
from tests.azure.support.fake_azure.shapes import make_guid

ASSIGN_ACTION = "Microsoft.ManagedIdentity/userAssignedIdentities/assign/action"


def list_user_identities(body):
    """Return the IDs of the user-assigned identities in a VM's body."""
    return [*body.get("identity", {}).get("userAssignedIdentities", {})]


def apply_identity(azure, requested, kept_ids=()):
    """Validate the `identity` of a request, and return it as Azure stores it.

    The requested type replaces the old one, so `UserAssigned` removes a system-assigned identity.
    """
    requested_ids = [*requested.get("userAssignedIdentities", {})]
    has_user_type = "UserAssigned" in requested.get("type", "")
    refuse_if(
        bool(requested_ids) != has_user_type,
        "InvalidParameter",
        "Identity IDs are required for, and only allowed with, the type 'UserAssigned'.",
    )
    for identity_id in requested_ids:
        refuse_if(
            identity_id.lower() not in azure.identities,
            "FailedIdentityOperation",
            f"Failed to perform resource identity operation. Resource '{identity_id}' was not"
            " found.",
        )
    stored = {"type": requested["type"]}
    if "SystemAssigned" in requested["type"]:
        stored |= {"principalId": make_guid("system"), "tenantId": azure.tenant}
    if has_user_type:
        # Azure does not keep the letter case of an ID.
        stored["userAssignedIdentities"] = {
            key.lower(): {"principalId": make_guid(key.lower()), "clientId": make_guid("client")}
            for key in (*kept_ids, *requested_ids)
        }
    return stored
