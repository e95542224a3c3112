"""Azure Policy and role assignments (the Microsoft.Authorization provider)."""

import math
import re
import time

from tests.azure.support.fake_azure.model import Response
from tests.azure.support.fake_azure.rules import refuse_if

OPERATOR_ID = "22222222-3333-4444-5555-666666666666"
"""The object ID of the signed-in user, as it appears in tokens."""

BLOB_ROLE_ID = "ba92f5b4-2d11-453d-a403-e96b0029c9fe"
"""The ID of the built-in role Storage Blob Data Contributor."""

ASSIGNMENT = re.compile(
    r"(?i)^(.+)/providers/Microsoft\.Authorization/roleAssignments/[0-9a-f-]{36}$"
)
PROVIDER = "Microsoft.Authorization"


def handle_authorization(azure, request):
    """Handle a request to list policy assignments or exemptions, or to assign a role."""
    if request.path.endswith("/policyExemptions"):
        return list_exemptions(azure, request)
    match = ASSIGNMENT.match(request.path)
    version = request.query["api-version"]
    is_unsupported = version != ("2022-04-01" if match else "2022-06-01")
    refuse_if(
        is_unsupported,
        "NoRegisteredProviderFound",
        f"The api-version '{version}' is not supported.",
    )
    if match is None:
        azure.require_action(f"{PROVIDER}/policyAssignments/read", request.path)
        return Response(200, {"value": list_policy_assignments(azure)})
    azure.require_action(f"{PROVIDER}/roleAssignments/write", request.path)
    azure.require_resource(match[1])
    return assign_blob_role(azure, request)


def list_exemptions(azure, request):
    """List the policy exemptions of a resource group."""
    version = request.query["api-version"]
    refuse_if(version != "2022-07-01-preview", "NoRegisteredProviderFound", version)
    azure.require_action(f"{PROVIDER}/policyExemptions/read", request.path)
    names = azure.exemptions.get(request.path.split("/")[4].lower(), {})
    return Response(200, {"value": [{"id": f"{request.path}/{name}"} for name in names]})


def list_policy_assignments(azure):
    """Return the policy assignments. Trials and students have one that lists regions."""
    assignments = [{"name": "audit", "properties": {"displayName": "Audit"}}]
    if azure.allowed_regions:
        regions = {"listOfAllowedLocations": {"value": [*azure.allowed_regions]}}
        properties = {"displayName": "Allowed resource deployment regions", "parameters": regions}
        assignments.append({"name": "sys.regionrestriction", "properties": properties})
    return assignments


def assign_blob_role(azure, request):
    """Assign the blob role to the operator. It takes effect after `role_seconds`."""
    properties = request.body["properties"]
    is_known = properties["roleDefinitionId"].endswith(f"/roleDefinitions/{BLOB_ROLE_ID}")
    refuse_if(not is_known, "RoleDefinitionDoesNotExist", properties["roleDefinitionId"], 404)
    refuse_if(
        properties["principalId"] != OPERATOR_ID, "PrincipalNotFound", properties["principalId"]
    )
    message = "The role assignment already exists."
    refuse_if(azure.role_at < math.inf, "RoleAssignmentExists", message, 409)
    azure.role_at = time.monotonic() + azure.role_seconds
    return Response(201, {"id": request.path, "properties": properties})
