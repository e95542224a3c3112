"""A new subscription, `az login` and `azure up`: for an owner, a contributor and a free trial."""

import re
import shlex

import pytest

from tests.azure.support.fake_azure.az import SCRIPT
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.fake_azure.server import TOKEN
from tests.azure.support.helpers import create_cluster, mutations
from tests.azure.test_faults import puts
from tests.azure.test_identity import ANSWER, with_az

QUESTION = "You lack the role Storage Blob Data Contributor for the web site's files, in cluster"
ROLE_MISSING = "`az role assignment create --role"
SMALLEST = "Standard_F1als_v7"


@pytest.fixture
def newcomer(operator):
    """Whose home has nothing but an SSH key, and who has run `az login`. Nobody used Azure yet."""
    for name in ("cluster.toml", "id.pub"):
        (operator.folder / name).unlink()
    operator.environment.pop("AZURE_SUBSCRIPTION_ID")
    with_az(operator, SCRIPT.replace("URL", operator.azure.url))
    operator.azure.az.run(operator.azure, ["login"])
    operator.azure.limits["StaticPublicIPAddresses"] = 0  # as it is for those of the old SKU
    for name in operator.azure.providers:
        operator.azure.providers[name] = "NotRegistered"
    return operator


def azure(operator, verb, *options, typed="y\n"):
    """The command, led to the fake, which also tells one's address."""
    url = operator.azure.url
    where = ("--arm-endpoint", url, "--authority", url)
    more = ("--ssh-from", f"{url}/my-address") if verb != "down" else ()
    return operator.deploy("azure", verb, *where, *more, *options, typed=typed)


def copied(operator, refused, typed="y\n"):
    """The line of a refusal, run as it stands there."""
    assert refused.code == 2, refused.output
    (line,) = re.findall("[Rr]un `([^`]+ azure [^`]+)`", refused.output)
    words = shlex.split(line)
    return operator.deploy(*words[words.index("azure") :], typed=typed)


def has_cluster(operator, outcome):
    assert outcome.code == 0, outcome.output
    assert "Cluster active-passive-cluster answers at" in outcome.output
    machines = [operator.azure.body_of("virtualMachines", f"node{n}") for n in (1, 2, 3)]
    assert [body["properties"]["provisioningState"] for body in machines] == ["Succeeded"] * 3


# ---------------------------------------------------------------- who has which role


def test_an_owner_gets_the_role_on_files_after_a_yes(newcomer):
    newcomer.azure.allowed_on_data, newcomer.azure.role_seconds = (), 3
    outcome = azure(newcomer, "up", typed="y\ny\n")
    has_cluster(newcomer, outcome)
    assert outcome.output.count(QUESTION) == 1
    assert f"In swedencentral, subscription {SUBSCRIPTION} (Free Trial), as `az" in outcome.output
    assert azure(newcomer, "plan").code == 0


def test_a_contributor_with_the_role_on_files_is_asked_once(newcomer):
    newcomer.azure.denied = ("Microsoft.Authorization/*/write",)
    outcome = azure(newcomer, "up")
    has_cluster(newcomer, outcome)
    assert QUESTION not in outcome.output


@pytest.mark.parametrize(
    ("options", "typed", "denied"),
    [
        (["--yes"], "", ()),
        ([], "y\nn\n", ()),
        ([], "y\n", ()),  # and then nobody is there
        ([], "y\ny\n", ("Microsoft.Authorization/*/write",)),
    ],
)
def test_who_gets_no_role_is_told_which_one_is_missing(newcomer, options, typed, denied):
    newcomer.azure.allowed_on_data, newcomer.azure.denied = (), denied
    output = azure(newcomer, "up", *options, typed=typed).refused()
    assert ROLE_MISSING in output.splitlines()[-1]
    given = [r for r in mutations(newcomer.azure) if "/roleAssignments/" in r.path]
    assert len(given) == bool(denied)
    assert (QUESTION in output) == (not options)


# ---------------------------------------------------------------- sizes, cores and addresses


def test_where_nothing_is_enough_the_quota_is_named(newcomer):
    newcomer.azure.limits["cores"] = 2
    refused = azure(newcomer, "plan")
    assert refused.code == 3, refused.output  # nobody registered what tells the limits
    refused = azure(newcomer, "up")
    assert "Ask Azure for a higher quota" in refused.output


@pytest.mark.parametrize("code", ["AllocationFailed", "SkuNotAvailable"])
def test_a_zone_without_capacity_leads_to_another_size_of_that_machine(newcomer, code):
    """Azure says so after it began, or at once. A machine that runs may have failed, too."""
    if code == "AllocationFailed":
        newcomer.azure.full = {("Standard_B2als_v2", "2")}
    else:
        newcomer.azure.faults.append(Fault(puts("virtualMachines/node2"), "refused", code=code))
    refused = azure(newcomer, "up")
    runs = newcomer.azure.body_of("virtualMachines", "node3")["properties"]
    runs["provisioningState"] = "Failed"  # as by an extension
    has_cluster(newcomer, copied(newcomer, refused))
    machines = [newcomer.azure.body_of("virtualMachines", f"node{n}") for n in (1, 2, 3)]
    sizes = [body["properties"]["hardwareProfile"]["vmSize"] for body in machines]
    assert sizes == ["Standard_B2als_v2", "Standard_D2s_v5", "Standard_B2als_v2"]


def test_who_chose_a_size_is_offered_no_smaller_one_that_is_not_needed(newcomer):
    refused = azure(newcomer, "up", "--size", "Standard_M8ms")
    assert f"--size {SMALLEST}`" in refused.output  # nothing is as large
    newcomer.azure.restricted_sizes += ("Standard_B2als_v2",)
    assert f"--size {SMALLEST}`" in azure(newcomer, "up").output
    refused = azure(newcomer, "up", "--size", "Standard_B2als_v2")
    assert "--size Standard_D2s_v5`" in refused.output


def test_only_a_witness_whose_size_is_not_there_gets_another_one(newcomer):
    refused = azure(newcomer, "up", "--witness-size", "Standard_B1ms")
    assert f"--witness-size {SMALLEST}`" in refused.output
    has_cluster(newcomer, copied(newcomer, refused))


def test_a_refusal_of_prove_has_a_line_for_prove(operator):
    """It asks the load balancer from here, so a private one is not proposed."""
    operator.azure.limits["cores"] = 4
    refused = operator.run("prove")
    assert copied(operator, refused, typed="n\n").code == 130  # it asked whether to go on
    operator.azure.limits["PublicIPAddresses"] = 3
    assert "Ask Azure for a higher quota" in operator.run("prove").output


# ---------------------------------------------------------------- the region


@pytest.mark.parametrize("allowed", [(), ("norwayeast", "francecentral")])
def test_a_region_that_is_closed_is_told_once_with_one_that_is_open(newcomer, allowed):
    newcomer.azure.allowed_regions = allowed
    refused = azure(newcomer, "up", "--region", "westeurope")
    assert refused.output.count("was disallowed by Azure") == 1
    assert "Run `azure up` again" not in refused.output
    assert newcomer.azure.resources == {}
    assert "In swedencentral" in azure(newcomer, "plan").output  # the other one is not remembered
    has_cluster(newcomer, copied(newcomer, refused))
    region = allowed[0] if allowed else "swedencentral"
    assert newcomer.azure.body_of("virtualMachines", "node1")["location"] == region
    assert newcomer.azure.groups[NAME]["location"] == "westeurope"
    plan = azure(newcomer, "plan")
    assert (plan.code, plan.output.partition(",")[0]) == (0, f"In {region}"), plan.output


def test_a_region_that_was_refused_is_not_proposed_again(newcomer):
    """A policy may allow what is closed to new customers all the same."""
    newcomer.azure.allowed_regions = ("westeurope", "norwayeast", "francecentral")
    newcomer.azure.closed_regions = ("westeurope", "norwayeast")
    in_sweden = azure(newcomer, "up")
    in_the_netherlands = copied(newcomer, in_sweden)
    in_norway = copied(newcomer, in_the_netherlands)
    has_cluster(newcomer, copied(newcomer, in_norway))


# ---------------------------------------------------------------- the subscription


def test_a_cluster_that_is_there_stays_in_its_subscription(operator):
    """Whatever `az account set` says by now; an option still wins."""
    create_cluster(operator)
    other = SUBSCRIPTION.replace("1", "3")
    with_az(
        operator,
        f'[ "$1 $2" != "account show" ] || exec echo {other}\n{ANSWER.format(token=TOKEN)}',
    )
    operator.environment.pop("AZURE_SUBSCRIPTION_ID")
    plan = operator.run("plan")
    assert (plan.code, f"subscription {SUBSCRIPTION}" in plan.output) == (0, True), plan.output
    assert operator.read_state("endpoints")["subscription"]
    assert "SubscriptionNotFound" in operator.run("plan", "--subscription", other).output
    for file in operator.state.iterdir():
        file.unlink()
    assert "SubscriptionNotFound" in operator.run("plan").output
