"""What to do where Azure refuses: a row for each refusal that somebody can do something about.

The remedy is the last line that the operator reads, and each command in it works as it stands.
"""

import re
import shlex
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import pairwise

from deploy.util.environment import get_program_command

HINT_TABLE = r"""
insufficient_claims (?P<claims>\S+)
    Run `az logout`, then `az login --tenant {tenant} --claims-challenge {claims}`, and try again.
AADSTS.* (?P<login>az login( --[a-z-]+ \S+)+)
    Run `az logout`, then `{login}`, and try again.
Subscription '.+' not found|SubscriptionNotFound|InvalidAuthenticationTokenTenant
    Run `az login --tenant {tenant}` as somebody who has this subscription, and try again.
AuthorizationPermissionMismatch
    {whose} needs a role for the web site's files, which Owner and Contributor do not include. Let
    an owner run `az role assignment create --role "Storage Blob Data Contributor" --assignee {id}
    --scope {group}`, and try again after ten minutes.
does not answer as Azure does
    Sign in to that proxy, or use another network, and try again.
\(AZURE_CLIENT_ID\) was refused:
    Correct the variables AZURE_..., or unset them and run `az login`.
(login`|PowerShell|machine) was refused:
    Run `az login`, and try again.
AuthorizationFailed
    Azure was asked as {whose}. Let an owner run `az role assignment create --role Contributor
    --assignee {id} --scope {subscription}`, and try again after ten minutes.
AuthorizationFailure
    It answers its own network: run this from inside, where its private name is known.
ReadOnlyDisabledSubscription
    Reactivate it, or upgrade it if its free trial has ended
    (https://learn.microsoft.com/azure/cost-management-billing/manage/subscription-disabled). Then
    try again.
ByAzure.* region|PolicyViolation.* location \w+
    {region}
AllocationFailed|SkuNotAvailable|PolicyViolation.*/virtualMachines/sku\.name
    {size}
CountLimitReached|exceeding approved
    Run `azure up` again: it says what the subscription has room for.
PolicyViolation.* tags\[
    Run `azure up {tags}` with your own values.
^public address .*ByPolicy
    Run `az network vnet list --query "[].subnets[].id" --output tsv`, choose a subnet that reaches
    the Internet, and run `azure up --public-ips false --frontend internal --ssh-from 10.0.0.0/8
    --subnet ID` inside its network.
^network interface .*ByPolicy
    Run `azure down`, and then run `azure up --public-ips false --ssh-from 10.0.0.0/8` inside your
    network.
^storage account .*ByPolicy
    Run `azure down`. Then run `az network vnet list --query "[].subnets[].id" --output tsv`, choose
    a subnet, and run `azure up --web-site private --subnet ID` inside its network.
PolicyViolation.* (?P<policy>/\S+/policyAssignments/[^ ,]+[^ ,.])
    Let somebody who may run `az policy exemption create --name cluster --exemption-category Waiver
    --policy-assignment {policy} --scope {group}`, and try again. Or run `azure down`, add what the
    policy wants to the output of `azure template`, and deploy that.
"""
"""Patterns in the step's name and Azure's words, each with what to do. The first one counts.

`{...}` is a group of the pattern, or what the caller knows.
"""

RAW_HINT_ROWS = re.findall(r"^(\S.*)\n((?: .*\n)+)", HINT_TABLE, re.MULTILINE)
ERROR_HINTS = [(pattern, " ".join(text.split())) for pattern, text in RAW_HINT_ROWS]

RESUME_HINT = "Run `azure up` again: it goes on from here."


def find_error_hint(refusal: str, known: Mapping[str, str | Callable[[str], str]]) -> str:
    """What to do about a refusal, or an empty text."""
    for pattern, text in ERROR_HINTS:
        if found := re.search(pattern, refusal):
            every = {**known, **found.groupdict()}
            with suppress(KeyError):  # the row is about a cluster, and none is known here
                parts = {name: every[name] for name in re.findall(r"{(\w+)}", text)}
                filled = {n: p if isinstance(p, str) else p(refusal) for n, p in parts.items()}
                return expand_hint_commands(text.format(**filled))
    return ""


def expand_hint_commands(text: str) -> str:
    """The text with our commands as this operator types them: with the options of now."""

    def whole(found: re.Match[str]) -> str:
        run, verb, options = found.groups()
        return f"{run} `{get_program_command()} {shlex.join(build_rerun_argv(verb))}{options}`"

    return re.sub(r"([Rr]un) `azure (up|down)\b([^`]*)`", whole, text)


def build_rerun_argv(verb: str) -> list[str]:
    """What was typed, or of that what leads another verb to the same cluster."""
    now = sys.argv[1:]
    if now[:1] == ["azure"] and (verb == "down") == (now[1:2] == ["down"]):
        return now
    place = ("--config", "--name", "--subscription", "--arm-endpoint", "--authority")
    words = ["azure", verb]
    for word, value in pairwise([*now, ""]):
        if word.startswith(place):
            words += [word] if "=" in word else [word, value]
    return words
