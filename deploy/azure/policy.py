"""Read which Azure Policies denied a request, and explain how to get an exemption from them.

The format is described at
https://learn.microsoft.com/azure/governance/policy/how-to/determine-non-compliance.
"""

import hashlib
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from agent.util.clocks import format_utc
from deploy.azure.error_text import collapse_whitespace, get_object_list, parse_error_body
from deploy.azure.hints.error_hints import is_running_prove
from deploy.azure.resources import ResourceGroupScope
from deploy.util.quoting import join_arguments

TYPE_FIELDS = ("type", "[field('type')]")
"""The expressions with which a policy selects the type of resource that it applies to."""

ASSIGNMENT_ID_PATTERN = re.compile(r'"id":\s*"([^"]+/policyAssignments/[^"]+)"', re.IGNORECASE)
"""Finds the assignments in the message of an error that comes without details."""

MAX_EXEMPTION_LABEL_LENGTH = 50
"""Azure allows 64 characters in an exemption's name, which also has to hold a digest."""

PROVE_EXEMPTION_DAYS = 3
"""`azure prove` needs an exemption for the whole subscription, which must not last."""


class Condition(NamedTuple):
    """One test in a policy's rule, and its result for the denied resource."""

    field: str
    operator: str  # This is in lowercase, such as `notin`.
    targets: tuple[str, ...]
    result: bool  # This is false for a test inside a `not`.

    @property
    def allowed_values(self) -> tuple[str, ...]:
        """Return the values that the policy would accept, or () if the test does not list them."""
        listing_operators = ("notin", "notequals") if self.result else ("in", "equals")
        return self.targets if self.operator in listing_operators else ()

    @property
    def demands_any_value(self) -> bool:
        """Return whether the test denied the resource only because the field is missing."""
        tests_presence = [target.lower() for target in self.targets] == ["true"]
        return self.operator == "exists" and tests_presence != self.result


class Violation(NamedTuple):
    """An Azure Policy that denied a request."""

    name: str
    assignment_id: str
    reference_id: str = ""  # This identifies the policy within an initiative, a set of policies.
    # Azure omits the conditions if the operator may not read the policy.
    conditions: tuple[Condition, ...] = ()

    @property
    def field_conditions(self) -> list[Condition]:
        """Return the policy's tests, except those that only select the type of resource."""
        return [test for test in self.conditions if test.field.lower() not in TYPE_FIELDS]

    @property
    def tested_field(self) -> str | None:
        """Return the one field that the policy tested, or None if it tested several or is unknown.

        The field is `type` for a policy that forbids a type of resource altogether.
        """
        fields = {test.field for test in self.field_conditions}
        if not self.conditions or len(fields) > 1:
            return None
        return fields.pop() if fields else "type"

    @property
    def allowed_values(self) -> list[str]:
        """Return the values that the policy lists as acceptable for the tested field."""
        return [value for test in self.field_conditions for value in test.allowed_values]


def parse_violations(error: Exception) -> list[Violation]:
    """Return the policies that an Azure error names as its cause, or [] for any other error."""
    body = parse_error_body(error)
    violations = list(dict.fromkeys(iter_violations(body)))
    if violations or body.get("code") != "RequestDisallowedByPolicy":
        return violations
    assignment_ids = dict.fromkeys(ASSIGNMENT_ID_PATTERN.findall(str(body["message"])))
    return [Violation(key.rpartition("/")[2], key) for key in assignment_ids]


def iter_violations(error: Mapping[str, Any]) -> Iterator[Violation]:
    """Yield the policy violations in an Azure error object and in its nested errors."""
    for detail in get_object_list(error, "details"):
        yield from iter_violations(detail)
    for entry in get_object_list(error, "additionalInfo"):
        info = entry.get("info")
        if not isinstance(info, Mapping) or not info.get("policyAssignmentId"):
            continue
        assignment_id = str(info["policyAssignmentId"])
        name = info.get("policyDefinitionDisplayName") or assignment_id.rpartition("/")[2]
        tests = get_object_list(info.get("evaluationDetails") or {}, "evaluatedExpressions")
        yield Violation(
            name=collapse_whitespace(name),
            assignment_id=assignment_id,
            reference_id=str(info.get("policyDefinitionReferenceId") or ""),
            conditions=tuple(map(parse_condition, tests)),
        )


def parse_condition(test: Mapping[str, Any]) -> Condition:
    """Convert an entry of Azure's `evaluatedExpressions` into a `Condition`."""
    target = test.get("targetValue", [])
    targets = target if isinstance(target, list) else [target]
    return Condition(
        field=str(test.get("expression")),
        operator=str(test.get("operator")).lower(),
        targets=tuple(map(str, targets)),
        result=str(test.get("result")).lower() != "false",
    )


def format_exemption_hint(scope: ResourceGroupScope, violations: Sequence[Violation]) -> str:
    """Return one line per policy with the command that exempts the resource group from it."""
    exempted = f"resource group {scope.group}"
    if is_running_prove():
        exempted = f"the whole subscription for {PROVE_EXEMPTION_DAYS} days"
    lines = [
        f'The policy "{violation.name}" denies this request. Ask the policy\'s owner to exempt'
        f" {exempted} with `{format_exemption_command(scope, violation)}`."
        for violation in violations
    ]
    if is_running_prove():
        lines.append(
            "Each test has a new resource group, so no smaller scope works. To do without an"
            " exemption, choose another subscription with --subscription."
        )
    return "\n".join([*lines, "An exemption can take several minutes to apply. Then try again."])


def format_exemption_command(scope: ResourceGroupScope, violation: Violation) -> str:
    """Return the `az` command that exempts the resource group from one policy and no other.

    The name is unique, because a second exemption with the same name would replace the first or be
    rejected. The scope selects the subscription: azure-cli 2.76 rejects `--subscription` here.
    """
    label = violation.reference_id or violation.assignment_id.rpartition("/")[2]
    label = re.sub(r"[^A-Za-z0-9]+", "-", label).strip("-")[:MAX_EXEMPTION_LABEL_LENGTH]
    identity = f"{violation.assignment_id} {violation.reference_id}".lower()
    digest = hashlib.sha256(identity.encode()).hexdigest()[:8]
    options = {
        "--name": f"{label or 'policy'}-{digest}",
        "--exemption-category": "Waiver",
        "--policy-assignment": violation.assignment_id,
        "--policy-definition-reference-ids": violation.reference_id,
        "--scope": scope.group_id,
    }
    if is_running_prove():
        options["--scope"] = f"/subscriptions/{scope.subscription}"
        options["--expires-on"] = format_utc(time.time() + PROVE_EXEMPTION_DAYS * 86_400)
    arguments = [join_arguments(option) for option in options.items() if option[1]]
    return f"az policy exemption create {' '.join(arguments)}"
