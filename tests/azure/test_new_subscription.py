"""Tests of the first `azure up` in a new subscription: roles, quotas, VM sizes and regions."""

import re
import shlex

import pytest

from deploy.azure.capacity import QUOTA_INCREASE_HINT, RETIRING_SIZE_PATTERN
from tests.azure.support.credentials import SIGN_IN, install_az
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.fake_azure.server import TOKEN
from tests.azure.support.helpers import create_cluster, list_mutations
from tests.azure.support.matchers import match_put
from tests.support.messages import assert_names

pytestmark = pytest.mark.rotating

ROLE_MISSING = "`az role assignment create --role"
SMALLEST_SIZE = "Standard_F1als_v7"


def count_prompts(output):
    """Return the number of questions. The first is about the plan, the second about the role."""
    return output.count("[y/N]")


def run_azure(operator, command, *options, typed="y\n"):
    """Run an `azure` command against the fake, without a cluster.toml."""
    url = operator.azure.url
    endpoints = ("--arm-endpoint", url, "--authority", url)
    ssh_options = ("--ssh-from", f"{url}/my-address") if command != "down" else ()
    return operator.deploy("azure", command, *endpoints, *ssh_options, *options, typed=typed)


def run_suggested_command(operator, refused, typed="y\n"):
    """Run the command that an error message suggests, exactly as printed."""
    assert refused.code == 2, refused.output
    (line,) = re.findall("[Rr]un `([^`]+ azure [^`]+)`", refused.output)
    argv = shlex.split(line)
    return operator.deploy(*argv[argv.index("azure") :], typed=typed)


def assert_cluster_created(operator, outcome):
    assert outcome.code == 0, outcome.output
    assert_names(outcome.output, f" status --cluster {NAME}\n")
    machines = [operator.azure.get_resource("virtualMachines", f"node{n}") for n in (1, 2, 3)]
    assert [body["properties"]["provisioningState"] for body in machines] == ["Succeeded"] * 3


# ---------------------------------------------------------------- roles


def test_subscription_owner_is_granted_blob_storage_role_after_confirming(newcomer):
    newcomer.azure.allowed_data_actions = ()
    newcomer.azure.role_seconds = 3
    outcome = run_azure(newcomer, "up", typed="y\ny\n")
    assert_cluster_created(newcomer, outcome)
    assert count_prompts(outcome.output) == 2
    assert_names(outcome.output, "swedencentral", f"{SUBSCRIPTION} (Free Trial)", "`az login`")
    assert run_azure(newcomer, "plan").code == 0


def test_user_is_not_offered_blob_storage_role_they_already_have(newcomer):
    newcomer.azure.denied = ("Microsoft.Authorization/*/write",)
    outcome = run_azure(newcomer, "up")
    assert_cluster_created(newcomer, outcome)
    assert count_prompts(outcome.output) == 1


@pytest.mark.parametrize(
    ("options", "typed", "denied"),
    [
        (["--yes"], "", ()),
        ([], "y\nn\n", ()),
        ([], "y\n", ()),  # The input ends before the second prompt.
        ([], "y\ny\n", ("Microsoft.Authorization/*/write",)),
    ],
)
def test_deployment_error_names_missing_blob_storage_role(newcomer, options, typed, denied):
    newcomer.azure.allowed_data_actions = ()
    newcomer.azure.denied = denied
    output = run_azure(newcomer, "up", *options, typed=typed).expect_error()
    assert ROLE_MISSING in output.splitlines()[-1]
    given = [r for r in list_mutations(newcomer.azure) if "/roleAssignments/" in r.path]
    assert len(given) == bool(denied)
    assert count_prompts(output) == (0 if options else 2)


# ---------------------------------------------------------------- sizes, cores and addresses


def test_error_suggests_quota_increase_if_no_vm_size_fits_quota(newcomer):
    newcomer.azure.limits["cores"] = 2
    refused = run_azure(newcomer, "plan")
    assert refused.code == 3, refused.output  # Quotas are unknown until a provider is registered.
    refused = run_azure(newcomer, "up")
    assert QUOTA_INCREASE_HINT in refused.output


@pytest.mark.parametrize("code", ["AllocationFailed", "SkuNotAvailable"])
def test_only_vm_in_zone_without_capacity_gets_another_size(newcomer, code):
    """Azure reports the shortage at once or later. A failed VM that is running keeps its size."""
    if code == "AllocationFailed":
        newcomer.azure.exhausted_zones = {("Standard_B2als_v2", "2")}
    else:
        newcomer.azure.faults.append(
            Fault(match_put("virtualMachines/node2"), "refused", code=code)
        )
    refused = run_azure(newcomer, "up")
    assert code in refused.output
    running_vm = newcomer.azure.get_resource("virtualMachines", "node3")["properties"]
    running_vm["provisioningState"] = "Failed"  # A failed extension causes this state.
    assert_cluster_created(newcomer, run_suggested_command(newcomer, refused))
    machines = [newcomer.azure.get_resource("virtualMachines", f"node{n}") for n in (1, 2, 3)]
    sizes = [body["properties"]["hardwareProfile"]["vmSize"] for body in machines]
    assert sizes == ["Standard_B2als_v2", "Standard_D2s_v5", "Standard_B2als_v2"]


def test_smaller_vm_size_is_suggested_only_as_last_resort(newcomer):
    refused = run_azure(newcomer, "up", "--size", "Standard_M8ms")
    assert f"--size {SMALLEST_SIZE}`" in refused.output  # No available size is as large.
    newcomer.azure.restricted_sizes += ("Standard_B2als_v2",)
    refused = run_azure(newcomer, "up", "--size", "Standard_B2als_v2")
    assert "--size Standard_D2s_v5`" in refused.output


def test_vm_size_that_azure_retires_is_not_suggested(newcomer):
    """An older subscription may still use Standard_B1ms, which would be the first choice."""
    newcomer.azure.restricted_sizes = ("Standard_B2als_v2", "Standard_D2s_v5")
    assert f"--size {SMALLEST_SIZE}`" in run_azure(newcomer, "up").output


@pytest.mark.parametrize(
    ("retiring", "current"),
    [
        ("A1_v2 A2m_v2 B1ls B1ms B2s", "B2s_v2 B2ls_v2 B2als_v2 B2pts_v2"),
        ("D1 DS11 D2_v2 DS11-1_v2 D15i_v2 DS2_v2_Promo D2_v3 D2s_v3", "D2_v4 D2s_v5 D2as_v7"),
        ("E2_v3 E4-2s_v3 E64is_v3 G1 GS4-8 M192idms_v2", "E2s_v4 E4-2s_v5 M208s_v2 M8ms"),
        ("DC1s_v2 DC8_v2 DC1ds_v3 DC4as_cc_v5 EC4ads_cc_v5", "DC2as_v5 EC2ads_v5"),
        ("F1 F2s F2s_v2 L4s L8s_v2", "F1als_v7 F2as_v6 FX4mds L8s_v3 L8as_v3"),
        ("NC24rs_v3 NV12s_v3 NV4as_v4 NP10s", "NC4as_T4_v3 NV6ads_A10_v5"),
        ("HC44-16rs HB120rs_v2", "HB120rs_v3 HX176rs"),
    ],
)
def test_retiring_vm_sizes_are_told_from_current_ones_with_similar_names(retiring, current):
    names = f"{retiring} {current}".split()
    matches = [name for name in names if RETIRING_SIZE_PATTERN.fullmatch(f"Standard_{name}")]
    assert matches == retiring.split()


def test_error_suggests_alternative_if_vm_size_of_tiebreaker_node_is_unavailable(newcomer):
    refused = run_azure(newcomer, "up", "--witness-size", "Standard_B1ms")
    assert f"--witness-size {SMALLEST_SIZE}`" in refused.output
    assert_cluster_created(newcomer, run_suggested_command(newcomer, refused))


def test_prove_command_suggests_workaround_if_cpu_quota_is_too_low(operator):
    """`prove` must reach the load balancer from outside, so an internal one is not suggested."""
    operator.azure.limits["cores"] = 4
    refused = operator.run("prove")
    assert (
        run_suggested_command(operator, refused, typed="n\n").code == 130
    )  # It got as far as the prompt.
    operator.azure.limits["PublicIPAddresses"] = 3
    assert QUOTA_INCREASE_HINT in operator.run("prove").output


# ---------------------------------------------------------------- the region


@pytest.mark.parametrize("allowed", [(), ("norwayeast", "francecentral")])
def test_error_for_disallowed_region_suggests_an_allowed_region(newcomer, allowed):
    newcomer.azure.allowed_regions = allowed
    refused = run_azure(newcomer, "up", "--region", "westeurope")
    assert refused.output.count("was disallowed by Azure") == 1
    assert refused.output.count(" azure up ") == 1  # No second hint suggests a plain retry.
    assert newcomer.azure.resources == {}
    # The refused region is not saved.
    assert_names(run_azure(newcomer, "plan").output.splitlines()[0], "swedencentral")
    assert_cluster_created(newcomer, run_suggested_command(newcomer, refused))
    region = allowed[0] if allowed else "swedencentral"
    assert newcomer.azure.get_resource("virtualMachines", "node1")["location"] == region
    assert newcomer.azure.groups[NAME]["location"] == "westeurope"
    if allowed:  # An option has chosen the region, so the operator must add it to the file.
        line = f'region = "{region}"'
        assert line in run_azure(newcomer, "plan").expect_error()
        (newcomer.folder / "cluster.toml").write_text(line)
    plan = run_azure(newcomer, "plan")
    assert plan.code == 0, plan.output
    assert_names(plan.output.splitlines()[0], region)


def test_refused_region_is_not_suggested_again(newcomer):
    """A policy may allow a region that is still closed to new customers."""
    newcomer.azure.allowed_regions = ("westeurope", "norwayeast", "francecentral")
    newcomer.azure.closed_regions = ("westeurope", "norwayeast")
    in_sweden = run_azure(newcomer, "up")
    in_the_netherlands = run_suggested_command(newcomer, in_sweden)
    in_norway = run_suggested_command(newcomer, in_the_netherlands)
    assert_cluster_created(newcomer, run_suggested_command(newcomer, in_norway))


# ---------------------------------------------------------------- the subscription


def test_existing_cluster_keeps_its_subscription_when_az_default_changes(operator):
    """Another --subscription is refused."""
    create_cluster(operator)
    other = SUBSCRIPTION.replace("1", "3")
    install_az(
        operator,
        f'[ "$1 $2" != "account show" ] || exec echo {other}\n{SIGN_IN.format(token=TOKEN)}',
    )
    operator.environment.pop("AZURE_SUBSCRIPTION_ID")
    plan = operator.run("plan")
    assert plan.code == 0, plan.output
    assert SUBSCRIPTION in plan.output, plan.output
    assert operator.read_state("endpoints")["subscription"]
    assert_names(operator.run("plan", "--subscription", other).expect_error(), other, SUBSCRIPTION)
    for file in operator.state.iterdir():
        file.unlink()
    assert "SubscriptionNotFound" in operator.run("plan").output
