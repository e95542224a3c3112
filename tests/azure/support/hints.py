"""Helpers that act on the hint in an error message as an operator would."""

import re
import shlex
import subprocess
from itertools import pairwise

from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.scenarios import IDENTITY, add_group

YES = "y\ny\n"


def request_quota_increase(operator):
    """Raise all quotas, which Azure does only for pay-as-you-go subscriptions."""
    if operator.azure.offer.startswith("PayAsYouGo"):
        operator.azure.limits = dict.fromkeys(operator.azure.limits, 20)


def upgrade_subscription(operator):
    operator.azure.offer = "PayAsYouGo_2014-09-01"
    operator.azure.is_disabled = False
    request_quota_increase(operator)


def create_empty_group(operator):
    """Create the cluster's resource group as the owner of the policies, with the tag they want."""
    add_group(operator, location="swedencentral", tags={"CostCenter": "CC-1"})


MANUAL_STEPS = {
    ("--adopt", "--name"): create_empty_group,
    ("managed_identity",): lambda operator: operator.azure.identities.add(IDENTITY.lower()),
    ("az role assignment create",): lambda operator: setattr(operator.azure, "role_seconds", 0),
    ("/quickstart-increase-quota-portal",): request_quota_increase,
    ("/upgrade-azure-subscription",): upgrade_subscription,
    ("/subscription-disabled",): upgrade_subscription,
    ("web_site",): lambda operator: setattr(operator.azure, "inside", True),
    ("AZURE_CLIENT_ID",): lambda operator: operator.environment.pop("AZURE_CLIENT_ID"),
    ("https://aka.ms/azure-cli",): lambda operator: (operator.folder / "az").rename(
        operator.folder / "bin" / "az"
    ),
}
"""The action that an operator takes when a hint names these options, settings or links."""


def get_hint(refused):
    """Return the lines that follow an error's first line, or that line if it is the only one."""
    error, _, hint = refused.output.partition("active-passive: ")[2].strip().partition("\n")
    return hint or error


def split_alternatives(hint):
    """Return the one or two fixes that a hint offers.

    A fix ends with `azure up` or `recover`. An `azure down` that leads to no `azure up` belongs
    to the second fix.
    """
    for previous, command in pairwise(re.finditer(r"`[^`]+`", hint)):
        is_complete = re.search(r" (azure up|recover)\b", previous[0])
        gives_up = " azure down " in command[0] and " azure up " not in hint[command.end() :]
        if is_complete or gives_up:
            return [hint[: command.start()], hint[command.start() :]]
    return [hint]


def follow_hint(operator, refused, up_argv, alternative):
    """Follow one alternative of an error's hint, then run `azure up` again.

    Return the outcome and the arguments of that `up`.
    """
    assert refused.code == 2, refused.output
    hint = get_hint(refused)
    alternatives = split_alternatives(hint)
    advice = alternatives[min(alternative, len(alternatives) - 1)]
    for facts, step in MANUAL_STEPS.items():
        if all(fact in advice for fact in facts):
            step(operator)
    outcome = None
    previous_output = ""
    for command in re.findall(r"`([^`]+)`", advice):
        argv = [previous_output if word == "ID" else word for word in shlex.split(command)]
        if "azure" in argv:
            azure_argv = argv[argv.index("azure") :]
            if "up" in azure_argv:
                up_argv = azure_argv
                outcome = operator.deploy(*azure_argv, typed=YES)
            else:
                operator.deploy(*azure_argv, typed=f"{NAME}\n").expect_success()
                outcome = None
        elif argv[0] == "active-passive":
            operator.deploy(*argv[1:]).expect_success()
        else:
            done = subprocess.run(
                ["sh", "-c", command],  # Hints may use shell syntax.
                env=operator.environment,
                capture_output=True,
                text=True,
                timeout=60,
                check=False,
            )
            assert done.returncode == 0, (command, done.stderr)
            previous_output = done.stdout.partition("\n")[0]
    return outcome or operator.deploy(*up_argv, typed=YES), up_argv


def build_endpoint_options(operator):
    """Return the options that point a command at the fake."""
    return ["--arm-endpoint", operator.azure.url, "--authority", operator.azure.url]


def follow_hints_until_created(operator, *options, alternative=0, hints=None):
    """Run `azure up` and follow its hints until it succeeds. Return the errors on the way.

    At most three errors may occur, and none may occur twice. Their hints are added to `hints`.
    """
    url = operator.azure.url
    errors = []
    (operator.folder / "cluster.toml").write_text(f'ssh_from = "{url}/my-address"\n')
    up_argv = ["azure", "up", *build_endpoint_options(operator), *options]
    outcome = operator.deploy(*up_argv, typed=YES)
    while outcome.code:
        refusal = outcome.output.partition("active-passive: ")[2].partition("\n")[0]
        # Each attempt to create the storage account uses a new name.
        refusal = re.sub(r"\bcluster[0-9a-f]{16}\b", "ACCOUNT", refusal)
        assert refusal not in errors, outcome.output
        assert len(errors) < 3, outcome.output
        errors.append(refusal)
        if hints is not None:
            hints.append(get_hint(outcome))
        outcome, up_argv = follow_hint(operator, outcome, up_argv, alternative)
    assert " status --cluster " in outcome.output
    machines = [operator.azure.get_resource("virtualMachines", f"node{n}") for n in (1, 2, 3)]
    assert [body["properties"]["provisioningState"] for body in machines] == ["Succeeded"] * 3
    return errors
