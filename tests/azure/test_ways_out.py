"""Each refusal has a way out: somebody does what its last line says, until there is a cluster."""

import re
import shlex
import subprocess

import pytest

from deploy.azure.error_hints import ERROR_HINTS
from tests.azure.support.fake_azure.az import EXPIRED
from tests.azure.support.fake_azure.azure import TENANT
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.test_faults import puts
from tests.azure.test_first_evening import newcomer  # noqa: F401 - a fixture
from tests.azure.test_service import SUBNET, network_of_others

TENANT_OF_OTHERS = "99999999-7777-8888-9999-000000000000"
YES = "y\ny\n"


def ask_for_quota(operator):
    """Azure raises no limit of a trial's or a student's."""
    if operator.azure.offer.startswith("PayAsYouGo"):
        operator.azure.limits = dict.fromkeys(operator.azure.limits, 20)


def upgrade(operator):
    operator.azure.offer, operator.azure.is_disabled = "PayAsYouGo_2014-09-01", False
    ask_for_quota(operator)


NOT_TYPED = {
    "after ten minutes": lambda operator: setattr(operator.azure, "role_seconds", 0),
    "Ask Azure for a higher quota": ask_for_quota,
    "upgrade them to pay-as-you-go": upgrade,
    "upgrade it if": upgrade,
    "run this from inside": lambda operator: setattr(operator.azure, "inside", True),
    "unset them": lambda operator: operator.environment.pop("AZURE_CLIENT_ID"),
    "install the Azure CLI": lambda operator: (operator.folder / "az").rename(
        operator.folder / "bin" / "az"
    ),
}
"""What somebody does who reads these words."""


def follow(operator, refused, tried, way):
    """Do what a refusal says, in one of the ways that it has; what came, and what was typed."""
    said = refused.output.splitlines()[-1]
    assert refused.code == 2, refused.output
    ways = re.split(r",? [Oo]r (?=first run|run)", said)
    advice = ways[min(way, len(ways) - 1)]
    for words, step in NOT_TYPED.items():
        if words in advice:
            step(operator)
    outcome, answer = None, ""
    for command in re.findall(r"`([^`]+)`", advice):
        words = [answer if word == "ID" else word for word in shlex.split(command)]
        if "azure" in words:
            typed = words[words.index("azure") :]
            is_up = "up" in typed
            outcome = operator.deploy(*typed, typed=YES if is_up else f"{NAME}\n")
            tried, outcome = (typed, outcome) if is_up else (tried, None)
        else:
            done = subprocess.run(
                ["sh", "-c", command],  # as somebody types it
                env=operator.environment,
                capture_output=True,
                text=True,
                timeout=60,
                check=False,
            )
            assert done.returncode == 0, (command, done.stderr)
            answer = done.stdout.partition("\n")[0]
    return outcome or operator.deploy(*tried, typed=YES), tried


def place(operator):
    """The options that lead a verb to the fake."""
    return ["--arm-endpoint", operator.azure.url, "--authority", operator.azure.url]


def walk(operator, *options, way=0):
    """From `azure up` to a cluster. What was refused: three times at most, and each time anew."""
    url, met = operator.azure.url, []
    (operator.folder / "cluster.toml").write_text(f'ssh_from = "{url}/my-address"\n')
    tried = ["azure", "up", *place(operator), *options]
    outcome = operator.deploy(*tried, typed=YES)
    while outcome.code:
        refusal = outcome.output.partition("active-passive: ")[2].partition("\n")[0]
        assert refusal not in met, outcome.output
        assert len(met) < 3, outcome.output
        met.append(refusal)
        outcome, tried = follow(operator, outcome, tried, way)
    assert "answers at" in outcome.output
    machines = [operator.azure.body_of("virtualMachines", f"node{n}") for n in (1, 2, 3)]
    assert [body["properties"]["provisioningState"] for body in machines] == ["Succeeded"] * 3
    return met


def has(**state):
    """A subscription that is so."""
    return lambda operator: vars(operator.azure).update(state)


def signed_in(**state):
    """Somebody who signed in so."""
    return lambda operator: vars(operator.azure.az).update(state)


def guest(operator):
    """Somebody's own tenant does not have the subscription."""
    operator.azure.tenant = TENANT_OF_OTHERS
    operator.environment["AZURE_SUBSCRIPTION_ID"] = operator.azure.subscription


def answers(where, **fault):
    """Azure refuses a request once."""
    return lambda operator: operator.azure.faults.append(Fault(puts(where), "refused", **fault))


def wrong_secret(operator):
    wrong = {"AZURE_TENANT_ID": TENANT, "AZURE_CLIENT_ID": "x", "AZURE_CLIENT_SECRET": "y"}
    operator.environment |= wrong


def answered_by_a_proxy(operator):
    operator.azure.faults.append(Fault(puts("virtualNetworks/network"), "html"))


def closed_storage(operator):
    network_of_others(operator)
    operator.azure.storage_closed = True


def outside(operator):
    network_of_others(operator)
    operator.azure.inside = False
    operator.azure.providers["Microsoft.Network"] = "Registered"  # by who made that network
    return ["--subnet", SUBNET, "--web-site", "private", "--peer-address", "private"]


def no_public_addresses(operator):
    network_of_others(operator)
    operator.azure.forbidden = "public addresses"


REFUSALS = {
    "insufficient_claims": [signed_in(factors=("pwd",))],
    "AADSTS": [signed_in(trouble=EXPIRED)],
    "(login`": [signed_in(trouble="Can't get the attribute.")],
    "does not answer": [answered_by_a_proxy],
    r"\(AZURE": [wrong_secret],
    "Subscription": [guest],
    "AuthorizationPermissionMismatch": [has(allowed_on_data=(), denied=("Microsoft.Auth*/write",))],
    "AuthorizationFailed": [has(allowed=("*/read",))],
    "AuthorizationFailure": [outside],
    "ReadOnlyDisabledSubscription": [has(is_disabled=True)],
    "ByAzure": [
        has(closed_regions=("swedencentral",), allowed_regions=("norwayeast",)),
        has(company_regions=("norwayeast", "francecentral")),
    ],
    "AllocationFailed": [
        has(full={("Standard_B2als_v2", "2")}),
        answers("virtualMachines/node2", code="SkuNotAvailable"),
        has(company_sizes=("Standard_M8ms", "Standard_D2s_v5")),
    ],
    "CountLimit": [
        answers("publicIPAddresses", code="PublicIPCountLimitReached", status=400),
    ],
    "PolicyViolation.* tags": [has(tags_demanded=("CostCenter", "Cost owner", "stage=test"))],
    "^public": [no_public_addresses],
    "^network": [has(forbidden="public addresses on interfaces")],
    "^storage": [closed_storage],
    "PolicyViolation.* (?P<policy>": [has(encryption_demanded=True)],
}
"""By the begin of a row's pattern: what makes Azure refuse so."""


def arrangements(pattern):
    """What makes Azure refuse so that a row is the first one that counts."""
    (found,) = (each for begin, each in REFUSALS.items() if pattern.startswith(begin))
    return found


@pytest.mark.parametrize(
    ("pattern", "number"),
    [
        (pattern, number)
        for pattern, _ in ERROR_HINTS
        for number in range(len(arrangements(pattern)))
    ],
)
def test_what_azure_refuses_has_a_way_out_that_works_when_it_is_typed(newcomer, pattern, number):  # noqa: F811
    options = arrangements(pattern)[number](newcomer)
    (met,) = walk(newcomer, *(options or []))
    assert re.search(pattern, met)


# ---------------------------------------------------------------- what we refuse ourselves


def group_of_others(operator, state="Succeeded"):
    own = f"/subscriptions/{operator.azure.subscription}/resourceGroups/{NAME}"
    group = {"id": own, "name": NAME, "location": "swedencentral", "tags": {}}
    operator.azure.groups[NAME] = group | {"properties": {"provisioningState": state}}


def full_group_of_others(operator):
    group_of_others(operator)
    own = f"{operator.azure.groups[NAME]['id']}/providers/Microsoft.Network/virtualNetworks/theirs"
    body = {"id": own, "name": "theirs", "type": "Microsoft.Network/virtualNetworks"}
    operator.azure.resources[own.lower()] = {**body, "location": "westeurope", "properties": {}}


def changed_settings(operator):
    walk(operator)
    return ["--region", "norwayeast", "--nodes", "5", "--frontend", "internal"]


def lost_key(operator):
    walk(operator)
    ssh = operator.folder / "bin" / "ssh"
    ssh.write_text(f"#!/bin/sh\necho {operator.key}\n")
    ssh.chmod(0o755)
    (operator.state / "cluster.key").unlink()


def node_without_disk(operator):
    walk(operator, "--disk-gib", "64")
    operator.azure.lose("node2")


def unaccepted_terms(operator):
    operator.azure.providers = dict.fromkeys(operator.azure.providers, "Registered")
    return ["--image", "hardened:ubuntu:level-1:latest"]


def subnet_elsewhere(operator):
    network_of_others(operator, location="norwayeast")
    operator.azure.providers["Microsoft.Network"] = "Registered"
    return ["--subnet", SUBNET, "--peer-address", "private"]


OURS = {
    "was not made by this command. It is empty": group_of_others,
    "was not made by this command and holds 1": full_group_of_others,
    "is being deleted": lambda operator: group_of_others(operator, "Deleting"),
    "was made with other settings": changed_settings,
    "cluster.key: missing": lost_key,
    "would be without the disk": node_without_disk,
    "nobody has accepted its terms": unaccepted_terms,
    "it is in norwayeast, and the cluster in swedencentral": subnet_elsewhere,
    "size Standard_M8ms is not available": lambda _: ["--size", "Standard_M8ms"],
    "needs 6 more cores": lambda operator: operator.azure.limits.update(cores=4),
}


@pytest.mark.parametrize("words", OURS)
def test_what_we_refuse_has_a_way_out_that_works_when_it_is_typed(newcomer, words):  # noqa: F811
    options = OURS[words](newcomer)
    (met,) = walk(newcomer, *(options or []))
    assert words in met


def test_other_settings_may_also_begin_anew(newcomer):  # noqa: F811
    walk(newcomer, *changed_settings(newcomer), way=1)
    assert newcomer.azure.body_of("virtualMachines", "node5")["location"] == "norwayeast"


# ---------------------------------------------------------------- whole evenings


def test_an_evening_with_a_new_subscription(newcomer):  # noqa: F811
    """Not even Azure's command is there, and whoever signs in is asked for a password alone."""
    azure = newcomer.azure
    azure.az.run(azure, ["logout"])
    azure.az.asks_for = ("pwd",)
    azure.allowed_on_data, azure.role_seconds = (), 1
    (newcomer.folder / "bin" / "az").rename(newcomer.folder / "az")
    no_az, no_second_factor = walk(newcomer)
    assert "nobody said which subscription: install" in no_az
    assert "insufficient_claims" in no_second_factor


def test_an_evening_with_a_free_trial(newcomer):  # noqa: F811
    newcomer.azure.offer = "FreeTrial_2014-09-01"
    newcomer.azure.limits |= {"cores": 4, "PublicIPAddresses": 3}
    newcomer.azure.allowed_regions = ("norwayeast", "francecentral")
    too_small, elsewhere = walk(newcomer)
    assert "needs 6 more cores, and this subscription may have 4 more" in too_small
    assert "RequestDisallowedByAzure" in elsewhere


def test_an_evening_of_a_student_ends_with_a_cluster_that_is_reached_from_home(newcomer):  # noqa: F811
    """As measured in public on 2026-11-27, and with no static address of the old kind."""
    newcomer.azure.offer = "AzureForStudents_2018-01-01"
    newcomer.azure.limits = {"cores": 6, "standardBasv2Family": 10, "PublicIPAddresses": 3}
    newcomer.azure.limits |= {"IPv4StandardSkuPublicIpAddresses": 3}
    (met,) = walk(newcomer)
    assert "needs 4 more public addresses, and this subscription may have 3 more" in met
    assert newcomer.azure.body_of("publicIPAddresses", "loadBalancerPublicIp")


def test_an_evening_of_a_guest_in_another_tenant(newcomer):  # noqa: F811
    guest(newcomer)
    newcomer.azure.allowed = ("*/read",)
    newcomer.azure.az.asks_for = ("pwd",)
    unknown, no_second_factor, no_role = walk(newcomer)
    assert "Subscription '" in unknown
    assert "insufficient_claims" in no_second_factor
    assert "AuthorizationFailed" in no_role


def test_an_evening_in_a_company_with_policies(newcomer):  # noqa: F811
    network_of_others(newcomer, location="norwayeast")
    newcomer.azure.tags_demanded = ("CostCenter",)
    newcomer.azure.company_regions = ("norwayeast",)
    newcomer.azure.forbidden = "public addresses"
    tags, region, addresses = walk(newcomer)
    assert f"resource group {NAME}: RequestDisallowedByPolicy" in tags
    assert "location NotIn norwayeast" in region
    assert addresses.startswith("public address")
