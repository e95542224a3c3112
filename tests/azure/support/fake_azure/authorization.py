"""Policies that a subscription is under, what they deny, and roles that somebody gives."""

import math
import re
import time

from tests.azure.support.fake_azure.model import Answer, Refused
from tests.azure.support.fake_azure.rules import refuse

OPERATOR = "22222222-3333-4444-5555-666666666666"
"""The id of whoever is signed in, which tokens name."""

DATA_ROLE = "ba92f5b4-2d11-453d-a403-e96b0029c9fe"
"""Of the role Storage Blob Data Contributor, in each subscription."""

ASSIGNMENT = re.compile(
    r"(?i)^(.+)/providers/Microsoft\.Authorization/roleAssignments/[0-9a-f-]{36}$"
)
PROVIDER = "Microsoft.Authorization"


def answer_authorization(azure, request):
    """Answer what is asked of Microsoft.Authorization."""
    match = ASSIGNMENT.match(request.path)
    version = request.query["api-version"]
    wrong = version != ("2022-04-01" if match else "2022-06-01")
    refuse(wrong, "NoRegisteredProviderFound", f"The api-version '{version}' is not supported.")
    if match is None:
        azure.need(f"{PROVIDER}/policyAssignments/read", request.path)
        return Answer(200, {"value": policies(azure)})
    azure.need(f"{PROVIDER}/roleAssignments/write", request.path)
    azure.existing(match[1])
    return give_role(azure, request)


def violation(azure, title, *expressions):
    """What Azure tells of a policy that denies, as Azure/azure-cli issue 27562 and others show it.

    An expression: a field, what the resource has there, an operator and the policy's own value.
    """
    looked_at = [
        {
            **{"result": "True", "expressionKind": "Field", "expression": field, "path": field},
            **({"expressionValue": value} if value else {}),
            **{"targetValue": target, "operator": operator},
        }
        for field, value, operator, target in expressions
    ]
    own = f"/subscriptions/{azure.subscription}/providers/{PROVIDER}"
    info = {
        "evaluationDetails": {"evaluatedExpressions": looked_at},
        **{"policyDefinitionDisplayName": title, "policyDefinitionEffect": "deny"},
        **{"policyAssignmentId": f"{own}/policyAssignments/{title}", "policyAssignmentName": title},
    }
    return {"type": "PolicyViolation", "info": info}


def deny(azure, name, violations):
    """Refuse what policies deny that nobody has lifted: all of them at once."""
    left = [one for one in violations if one["info"]["policyAssignmentId"] not in azure.exempt]
    if left:
        titles = [
            {"policyAssignment": {"name": one["info"]["policyAssignmentName"]}} for one in left
        ]
        message = f"Resource '{name}' was disallowed by policy. Policy identifiers: '{titles}'."
        more = {"target": name, "additionalInfo": left}
        raise Refused(403, "RequestDisallowedByPolicy", message, **more)


def policies(azure):
    """Most have no parameters; that of trials and students names regions."""
    every = [{"name": "audit", "properties": {"displayName": "Audit"}}]
    if azure.allowed_regions:
        regions = {"listOfAllowedLocations": {"value": [*azure.allowed_regions]}}
        about = {"displayName": "Allowed resource deployment regions", "parameters": regions}
        every.append({"name": "sys.regionrestriction", "properties": about})
    return every


def give_role(azure, request):
    """Give the operator the role on the data of a storage account, which counts after a while."""
    wanted = request.body["properties"]
    is_known = wanted["roleDefinitionId"].endswith(f"/roleDefinitions/{DATA_ROLE}")
    refuse(not is_known, "RoleDefinitionDoesNotExist", wanted["roleDefinitionId"], 404)
    refuse(wanted["principalId"] != OPERATOR, "PrincipalNotFound", wanted["principalId"])
    message = "The role assignment already exists."
    refuse(azure.role_at < math.inf, "RoleAssignmentExists", message, 409)
    azure.role_at = time.monotonic() + azure.role_seconds
    return Answer(201, {"id": request.path, "properties": wanted})
