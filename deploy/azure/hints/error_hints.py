"""Suggest a fix for each Azure error that the operator can do something about.

The hint ends the output, and every command in it can be run as printed. `policy_hints` has the
hints for errors that an Azure Policy causes.
"""

import re
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise

from deploy.util.environment import get_program_command
from deploy.util.quoting import join_arguments

HINT_TABLE = r"""
insufficient_claims (?P<claims>\S+)
    Run `az logout`, then `az login --tenant {tenant} --claims-challenge {claims}`, and try again.
AADSTS.* (?P<login>az login( --[a-z-]+ \S+)+)
    Run `az logout`, then `{login}`, and try again.
Subscription '.+' not found|SubscriptionNotFound|InvalidAuthenticationTokenTenant
    Run `az login --tenant {tenant}` as a user with access to this subscription, and try again.
AuthorizationPermissionMismatch
    You are signed in with {whose}, which lacks the role for reading and uploading releases. Owner
    and Contributor do not include it. Ask an owner of the subscription to run `az role assignment
    create --role "Storage Blob Data Contributor" --assignee {id} --scope {group} --subscription
    {subscription}`, and try again after ten minutes.
AuthorizationPermissionMismatch
    You are signed in with {whose}, which lacks the role for uploading releases. Ask an owner of the
    subscription to run this test. Alternatively, the owner can give you access to all blobs in the
    subscription with `az role assignment create --role "Storage Blob Data Contributor" --assignee
    {id} --scope /subscriptions/{subscription} --subscription {subscription}`. Then try again after
    ten minutes.
UnexpectedResponse:
    Sign in to the proxy, or use another network, and try again.
ServicePrincipalRefused:
    Correct the environment variables AZURE_TENANT_ID, AZURE_CLIENT_ID and AZURE_CLIENT_SECRET, or
    unset them and run `az login`.
SignInRefused:
    Run `az login`, and try again.
userAssignedIdentities/assign/action.* linked scope\(s\) '(?P<identity>/[\w./()-]+)
    You are signed in with {whose}, which may not assign the managed identity.
    Ask an owner of the identity to run `az role
    assignment create --role "Managed Identity Operator" --assignee {id} --scope '{identity}'
    --subscription {subscription}`, and try again after ten minutes.
FailedIdentityOperation
    Check that the managed identity named in this error exists. If it does not, create it or correct
    the setting managed_identity. Then try again.
AuthorizationFailed
    You are signed in with {whose}, which lacks this permission. Ask an owner of the subscription to
    run `az role assignment create --role Contributor --assignee {id} --scope
    /subscriptions/{subscription} --subscription {subscription}`, and try again after ten minutes.
AuthorizationFailure
    The storage account accepts requests only from its own network. Run this command on a computer
    in that network, where the account's name resolves to its private endpoint. If web_site is
    public, a policy may have changed the account, and the command azure plan shows what to do.
ScopeLocked
    A lock protects the resource that this error names. If you are sure that it may be changed or
    deleted, remove the lock under "Locks" in the Azure portal, and try again.
ReadOnlyDisabledSubscription
    Reactivate the subscription, or upgrade it if its free trial has ended
    (https://learn.microsoft.com/azure/cost-management-billing/manage/subscription-disabled). Then
    try again.
ByAzure.* region|NoRegisteredProviderFound.* location
    {region}
AllocationFailed|Overconstrained\w*AllocationRequest|SkuNotAvailable|exceeding approved
    {size}
CountLimitReached|exceeding approved
    Run `$ azure up` again. It checks the subscription's quotas and suggests settings that fit.
"""
"""Unindented regular expressions, each followed by its indented hint.

The expressions are searched for in "step name: error message", and the first match wins. They
match the codes and texts of Azure, but only the codes of this project's own errors. A `{field}` in
a hint is filled from a named group of the expression, or by the caller. `azure prove` has no
`{group}`, so it gets the next hint that matches.
"""

RAW_HINT_ROWS = re.findall(r"^(\S.*)\n((?: .*\n)+)", HINT_TABLE, re.MULTILINE)
ERROR_HINTS = [(pattern, " ".join(text.split())) for pattern, text in RAW_HINT_ROWS]

RESUME_HINT = "Run `$ azure up` again to continue from this step."

CLUSTER_SELECTION_OPTIONS = (
    "--config",
    "--name",
    "--subscription",
    "--arm-endpoint",
    "--authority",
)


def is_running_prove() -> bool:
    """Return whether the command is `azure prove`, whose resource group is gone at the next run."""
    return sys.argv[1:3] == ["azure", "prove"]


def format_resume_hint() -> str:
    """Return the advice to repeat a deployment that has stopped halfway."""
    if is_running_prove():
        return expand_hint_commands("To start a new test, run `$ azure up`.")
    return expand_hint_commands(RESUME_HINT)


def find_error_hint(message: str, fields: Mapping[str, str | Callable[[str], str]]) -> str:
    """Return the suggested fix for an Azure error message, or "" if none is known.

    `fields` fills the hint's placeholders. A callable field is called with the error message.
    """
    for pattern, template in ERROR_HINTS:
        match = re.search(pattern, message)
        if not match:
            continue
        available = {**fields, **match.groupdict()}
        # A hint is skipped if it needs a field that the caller lacks, such as a cluster's region.
        with suppress(KeyError):
            required = {name: available[name] for name in re.findall(r"{(\w+)}", template)}
            values = {
                name: field if isinstance(field, str) else field(message)
                for name, field in required.items()
            }
            return expand_hint_commands(template.format(**values))
    return ""


def expand_hint_commands(text: str) -> str:
    """Expand each `$ azure up` or `$ azure down` in a text into a full command line.

    The command gets the program name and the options of the current invocation. A text that merely
    mentions a command leaves out the `$`.
    """

    def expand_command(match: re.Match[str]) -> str:
        subcommand, extra_options = match.groups()
        argv = drop_replaced_options(build_rerun_argv(subcommand), extra_options)
        arguments = join_arguments(argv)
        return f"`{get_program_command()} {arguments}{extra_options}`"

    return re.sub(r"`\$ azure (up|down)\b([^`]*)`", expand_command, text)


def drop_replaced_options(argv: list[str], extra_options: str) -> list[str]:
    """Return the arguments without the options that `extra_options` gives a new value.

    Other options may be repeated, because the last value wins. The regions and sizes that a command
    line collects in this way are not suggested again.
    """
    replaced = {key for key, _ in iter_replaceable_options(shlex.split(extra_options))}
    dropped = {
        index
        for key, indexes in iter_replaceable_options(argv)
        if key in replaced
        for index in indexes
    }
    return [argument for index, argument in enumerate(argv) if index not in dropped]


def iter_replaceable_options(argv: list[str]) -> Iterator[tuple[str, range]]:
    """Yield the setting and the positions of each `--name`, `--ssh-from` and `--tags` option."""
    for index, (argument, next_argument) in enumerate(pairwise([*argv, ""])):
        option, equals_sign, value = argument.partition("=")
        indexes = range(index, index + 1)
        if not equals_sign:
            value = next_argument
            indexes = range(index, index + 2)
        if option == "--tags":
            yield f"tag {value.partition('=')[0].lower()}", indexes
        elif option in ("--name", "--ssh-from"):
            yield option, indexes


def list_tried_values(*options: str) -> set[str]:
    """Return all values that the current command line gives to the named options."""
    words = [word for argument in sys.argv for word in argument.split("=", 1)]
    return {value for option, value in pairwise(words) if option in options}


def build_rerun_argv(subcommand: str) -> list[str]:
    """Return the arguments that run `azure up` or `azure down` on the currently selected cluster.

    If the current command is of the same kind, it is repeated unchanged. Here `azure plan` and
    `azure template` count as `azure up`. Otherwise only options that select the cluster are kept.
    """
    current_argv = sys.argv[1:]
    is_azure_command = current_argv[:1] == ["azure"]
    is_running_down = current_argv[1:2] == ["down"]
    wants_down = subcommand == "down"
    if is_azure_command and wants_down == is_running_down:
        return current_argv
    argv = ["azure", subcommand]
    for argument, next_argument in pairwise([*current_argv, ""]):
        if argument.startswith(CLUSTER_SELECTION_OPTIONS):
            argv.append(argument)
            if "=" not in argument:
                argv.append(next_argument)
    return argv
