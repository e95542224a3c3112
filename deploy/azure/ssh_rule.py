"""Find and describe the firewall rule that admits the operators to SSH."""

from collections.abc import Iterable

from deploy.azure.resources import Body

SSH_RULE_NAME = "AllowSshFromOperator"


def find_ssh_rule(body: Body) -> Body | None:
    """Return the properties of a resource's SSH rule, or None if it has no such rule."""
    rules = body.get("properties", {}).get("securityRules") or []
    return next((rule["properties"] for rule in rules if rule["name"] == SSH_RULE_NAME), None)


def describe_ssh_rules(bodies: Iterable[Body], description: str | None) -> None:
    """Set the description of the SSH rule in each firewall among the bodies, unless it is None."""
    for body in bodies:
        if description is not None and (rule := find_ssh_rule(body)):
            rule["description"] = description
