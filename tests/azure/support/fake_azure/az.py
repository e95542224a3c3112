"""Azure's own command, as far as our messages name it, for somebody at a terminal.

Its answers are those of azure-cli 2.91, to which a fake in memory answered. It keeps each token
until `az logout`, so a second `az login` changes nothing.
"""

import argparse
import base64
import contextlib
import io
import json
import math
import shlex
import sys
import time
from dataclasses import dataclass, field

from tests.azure.support.fake_azure.authorization import OPERATOR
from tests.azure.support.fake_azure.blobs import STORAGE_TOKEN

SCRIPT = f"""exec {sys.executable} -ISE -c '
import json, ssl, sys, urllib.request
words, context = json.dumps(sys.argv[1:]).encode(), ssl._create_unverified_context()
with urllib.request.urlopen("URL/az", words, context=context) as answer:
    code, out, err = json.load(answer)
print(out, end="")
print(err, end="", file=sys.stderr)
sys.exit(code)' "$@"
"""
"""What stands for `az`: whoever made the fake of Azure answers."""

COMMANDS = {
    "login": "--tenant --scope --claims-challenge",
    "logout": "",
    "account show": "--query --output",
    "account get-access-token": "--output --resource --subscription --tenant",
    "role assignment create": "--role --assignee --scope",
    "policy exemption create": "--name --exemption-category --policy-assignment --scope",
    "network vnet list": "--query --output",
    "vm image terms accept": "--publisher --offer --plan",
    "group wait": "--name --deleted",
}
"""The options that each command takes."""


EXPIRED = """AADSTS50078: Presented multi-factor authentication has expired. Trace ID: 5
Run the command below to authenticate interactively; additional arguments may be added as needed:
az logout
az login --tenant "{tenant}" --scope "{resource}/.default"
"""


class Failed(Exception):  # noqa: N818 - it is what `az` says
    """An error, as `az` prints it."""


@dataclass
class Az:
    """What `az` keeps in somebody's home."""

    tenants: set[str] = field(default_factory=set)  # whose subscriptions it knows
    factors: tuple[str, ...] = ()  # with which somebody signed in; none: nobody did
    asks_for: tuple[str, ...] = ("pwd", "mfa")  # of who signs in, without a challenge
    trouble: str = ""  # why there is no token until somebody signs in again
    tokens: dict[str, str] = field(default_factory=dict)  # by resource

    def run(self, azure, words):
        """Run a command; its exit code, and what it prints."""
        name = next((name for name in COMMANDS if words[: name.count(" ") + 1] == name.split()), "")
        parser = argparse.ArgumentParser("az", allow_abbrev=False)
        for option in COMMANDS.get(name, "").split():
            flag = {"action": "store_true"} if option == "--deleted" else {}
            parser.add_argument(option, **flag)
        said = io.StringIO()
        try:
            with contextlib.redirect_stderr(said):
                given = parser.parse_args(words[name.count(" ") + 1 :] if name else [*words, "-x"])
            return 0, getattr(self, name.replace(" ", "_").replace("-", "_"))(azure, given), ""
        except SystemExit:
            return 2, "", f"{shlex.join(words)}: {said.getvalue()}"
        except Failed as error:
            return 1, "", f"ERROR: {error}\n"

    def login(self, azure, given):
        """Somebody signs in in a browser, and passes a second factor if one is asked for."""
        self.factors = ("pwd", "mfa") if given.claims_challenge else self.asks_for
        self.tenants |= {given.tenant or azure.home}
        self.trouble = ""
        return "[]"

    def logout(self, _azure, _given):
        """Forget all of it."""
        if not self.factors:
            raise Failed("There are no active accounts.")
        self.factors, self.tenants, self.tokens = (), set(), {}
        return ""

    def account_show(self, azure, _given):
        """The id of the subscription, if `az` knows one."""
        if azure.tenant not in self.tenants:
            raise Failed("Please run 'az login' to setup account.")
        return f"{azure.subscription}\n"

    def account_get_access_token(self, azure, given):
        """A token, kept from the last time or got with what somebody signed in with."""
        if not self.factors:
            raise Failed("Please run 'az login' to setup account.")
        if given.subscription != azure.subscription or azure.tenant not in self.tenants:
            raise Failed(f"Subscription '{given.subscription}' not found. Check the spelling.")
        if self.trouble:
            raise Failed(self.trouble.format(tenant=azure.tenant, resource=given.resource))
        token = self.tokens.setdefault(given.resource, self.new_token(azure, given.resource))
        return json.dumps({"accessToken": token, "expires_on": 4102444800, "tokenType": "Bearer"})

    def new_token(self, azure, resource):
        """What says who signed in, and how."""
        if "storage" in resource:
            return STORAGE_TOKEN
        claims = {"oid": OPERATOR, "tid": azure.tenant, "amr": self.factors}
        body = base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip("=")
        return f"e30.{body}.az"

    # ------------------------------------------------------------ what an owner types

    def role_assignment_create(self, azure, given):
        """Give somebody a role."""
        assert (given.assignee, given.scope.split("/")[2]) == (OPERATOR, azure.subscription)
        if given.role == "Contributor":
            azure.allowed, azure.denied = ("*",), ("Microsoft.Authorization/*/write",)
        else:
            assert given.role == "Storage Blob Data Contributor"
            azure.role_at = min(azure.role_at, time.monotonic() + azure.role_seconds, math.inf)
        return "{}"

    def policy_exemption_create(self, azure, given):
        """Lift a policy from a resource group that is there."""
        assert given.scope.rpartition("/")[2].lower() in azure.groups
        assert (given.exemption_category, bool(given.name)) == ("Waiver", True)
        azure.exempt.add(given.policy_assignment)
        return "{}"

    def network_vnet_list(self, azure, given):
        """The ids of all subnets."""
        assert (given.query, given.output) == ("[].subnets[].id", "tsv")
        found = (body["properties"].get("subnets", []) for body in azure.resources.values())
        return "".join(f"{subnet['id']}\n" for subnets in found for subnet in subnets)

    def vm_image_terms_accept(self, azure, given):
        """Accept what an image is sold with."""
        azure.accepted.add((given.publisher, given.offer, given.plan))
        return "{}"

    def group_wait(self, azure, given):
        """Wait until a group is deleted."""
        assert given.deleted
        group = azure.groups.pop(given.name.lower())
        assert group["properties"]["provisioningState"] == "Deleting"
        return ""


def claims_in(token):
    """What a token of `az` says, or nothing."""
    if not token.endswith(".az"):
        return {}
    body = token.split(".")[1]
    return json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))
