"""Tests of the hints for deny policies as Microsoft and companies write them.

Following the hints must reach a cluster in at most three steps, and no error may occur twice.
`Operator` checks after every command that no hint deletes a VM or a disk.
"""

import pytest

from deploy.azure.capacity import QUOTA_INCREASE_HINT
from tests.azure.support.credentials import install_az
from tests.azure.support.fake_azure.advice import check_advice
from tests.azure.support.fake_azure.az import SCRIPT
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.fake_azure.policies import ADDRESS, GROUP, NETWORK, NIC, STORAGE, VM, deny
from tests.azure.support.fake_azure.sizes import SIZES
from tests.azure.support.helpers import create_cluster, list_mutations
from tests.azure.support.hints import follow_hints_until_created, get_hint
from tests.azure.support.matchers import match_put
from tests.azure.support.scenarios import SUBNET, add_existing_network
from tests.support.messages import assert_names

EXEMPTION = "`az policy exemption create --name "
STAGES = ["dev", "test", "prod"]

INFRASTRUCTURE_ENCRYPTION = deny(
    "infrastructure-encryption",
    STORAGE,
    (f"{STORAGE}/encryption.requireInfrastructureEncryption", "NotEquals", "true"),
)
SUBNET_WITHOUT_NSG = deny(
    "Deny-Subnet-Without-Nsg",
    NETWORK,
    (f"{NETWORK}/subnets[*].networkSecurityGroup.id", "Exists", "false"),
)
COPY_SCOPE = deny("copy-scope", STORAGE, (f"{STORAGE}/allowedCopyScope", "Exists", "false"))

PUBLISHED_POLICIES = {
    # The key names a definition in Azure/azure-policy, or in Azure/Enterprise-Scale if it begins
    # with "Deny-". The value has the policy, and part of the hint for a new and a running cluster.
    "AllowedLocations_Deny": (
        deny("regions", "", ("location", "NotIn", ["europe", "westus", "norwayeast"])),
        "--region norwayeast`",
        EXEMPTION,
    ),
    "ResourceGroupAllowedLocations_Deny": (
        deny("group-regions", GROUP, ("location", "NotIn", ["francecentral"])),
        "--region francecentral`",
        EXEMPTION,
    ),
    "InvalidResourceTypes_Deny": (
        deny("types", "", ("type", "In", [ADDRESS]), ("[field('type')]", "Exists", "true")),
        "--frontend internal --subnet ID`",
        EXEMPTION,
    ),
    "AllowedResourceTypes_Deny": (
        deny("only-types", "", ("type", "In", [ADDRESS, NETWORK, NIC, STORAGE, VM], False)),
        EXEMPTION,
        EXEMPTION,
    ),
    "VMSkusAllowed_Deny": (
        deny("sizes", VM, (f"{VM}/sku.name", "In", ["standard_d2s_v5"], False)),
        "--size Standard_D2s_v5`",
        "--size Standard_D2s_v5`",
    ),
    "OSAndDataDiskCMKRequired_Deny": (
        deny(
            "customer-keys",
            VM,
            (f"{VM}/storageProfile.osDisk.managedDisk.diskEncryptionSet.id", "Exists", "false"),
        ),
        EXEMPTION,
        EXEMPTION,
    ),
    "NetworkPublicIPNic_Deny": (
        deny(
            "private-nics",
            NIC,
            (f"{NIC}/ipconfigurations[*].publicIpAddress.id", "NotLike", "*", False),
        ),
        "--public-ips false --ssh-from 10.0.0.0/8`",
        EXEMPTION,
    ),
    "ApprovedVirtualNetwork_Audit": (
        deny("hub-only", NIC, (f"{NIC}/ipconfigurations[*].subnet.id", "Like", SUBNET, False)),
        EXEMPTION,
        EXEMPTION,
    ),
    "Storage_NetworkAcls_Audit": (
        deny("firewall", STORAGE, (f"{STORAGE}/networkAcls.defaultAction", "NotEquals", "Deny")),
        "--web-site private --subnet ID`",
        EXEMPTION,
    ),
    "AllowedStorageSkus_Audit": (
        deny("storage-skus", STORAGE, (f"{STORAGE}/sku.name", "In", ["Standard_GRS"], False)),
        EXEMPTION,
        EXEMPTION,
    ),
    "RequireTagAndValue_Deny": (
        deny("owner", "", ("tags[Owner]", "Equals", "web, shop", False)),
        "--tags 'Owner=web, shop'",
        "--tags 'Owner=web, shop'",
    ),
    "EnvironmentTagValues_Deny": (
        deny("stages", "", ("tags['environment']", "In", STAGES, False)),
        "--tags environment=dev`",
        "--tags environment=dev`",
    ),
    "ResourceGroupRequireTag_Deny": (
        deny("group-owner", GROUP, ("tags[Owner]", "Exists", "false")),
        "--tags Owner=VALUE`",
        "--tags Owner=VALUE`",
    ),
    "Deny-Subnet-Without-Udr": (
        deny("routes", NETWORK, (f"{NETWORK}/subnets[*].routeTable.id", "Exists", "false")),
        EXEMPTION,
        EXEMPTION,
    ),
    "Deny-Storage-CopyScope": (COPY_SCOPE, EXEMPTION, EXEMPTION),
}


def follow_hints(operator, *options):
    """Follow the hints until `azure up` succeeds, and return them."""
    hints = []
    follow_hints_until_created(operator, *options, hints=hints)
    return hints


def get_tags(operator):
    return operator.azure.get_resource("virtualMachines", "node1")["tags"]


@pytest.fixture
def running(operator):
    """Return an operator who has a cluster and an `az login` session."""
    create_cluster(operator)
    install_az(operator, SCRIPT.replace("URL", operator.azure.url))
    operator.azure.az.run(operator.azure, ["login"])
    return operator


# ---------------------------------------------------------------- published definitions


@pytest.mark.parametrize("definition", PUBLISHED_POLICIES)
@pytest.mark.rotating
def test_cluster_can_be_created_by_following_hint_for_known_azure_policy(newcomer, definition):
    policy, expected, _ = PUBLISHED_POLICIES[definition]
    add_existing_network(newcomer)
    newcomer.azure.policies = [policy]
    (hint,) = follow_hints(newcomer)
    assert expected in hint


@pytest.mark.parametrize("definition", PUBLISHED_POLICIES)
def test_following_hint_for_known_azure_policy_does_not_delete_running_cluster(running, definition):
    """A new tag updates all resources but the VMs, and a lost VM is created again."""
    policy, _, expected = PUBLISHED_POLICIES[definition]
    running.azure.policies = [policy]
    running.azure.remove_vm("node3")
    machine = running.azure.get_resource("virtualMachines", "node1")
    (hint,) = follow_hints(running, "--tags", "CostCenter=7")
    assert expected in hint
    assert "azure down" not in hint
    assert running.azure.get_resource("virtualMachines", "node1") is machine
    assert not [request for request in list_mutations(running.azure) if request.method == "DELETE"]


# ---------------------------------------------------------------- tags


@pytest.mark.parametrize("options", [(), ("--tags", "environment=qa"), ("--tags=Environment=qa",)])
def test_tag_hint_suggests_one_allowed_value_and_lists_the_alternatives(newcomer, options):
    condition = ("tags[Environment]", "NotIn", STAGES)
    newcomer.azure.policies = [deny("stages", "", condition, covers_groups=True)]
    (hint,) = follow_hints(newcomer, "--tags", "team=web", *options)
    assert "dev, test, prod" in hint
    assert "=qa" not in hint
    assert get_tags(newcomer).items() >= {"Environment": "dev", "team": "web"}.items()


@pytest.mark.parametrize("field", ["tags['Environment']", "tags.Environment"])
def test_required_tag_is_recognized_in_every_azure_policy_syntax(newcomer, field):
    newcomer.azure.policies = [deny("stage", "", (field, "Exists", "false"), covers_groups=True)]
    (hint,) = follow_hints(newcomer)
    assert "--tags Environment=VALUE`" in hint
    assert get_tags(newcomer)["Environment"] == "VALUE"


def test_command_suggested_for_required_tag_keeps_other_configured_tags(operator):
    operator.write_settings(tags={"team": "web", "stage": "qa"})
    operator.azure.required_tags = ("stage=test",)
    assert " --tags stage=test --tags team=web`" in get_hint(operator.run("up", "--yes"))


def test_hint_does_not_suggest_tag_that_would_evade_the_policy(newcomer):
    """Setting the tag would evade the policy instead of satisfying it."""
    opt_out = ("tags[SkipChecks]", "NotEquals", "true")
    newcomer.azure.policies = [deny("copy", STORAGE, opt_out, COPY_SCOPE.conditions[-1])]
    (hint,) = follow_hints(newcomer)
    assert EXEMPTION in hint
    assert "--tags" not in hint


def test_tag_policy_that_denies_updating_a_vm_suggests_exemption(running):
    running.azure.policies = [deny("owner", VM, ("tags[Owner]", "Exists", "false"))]
    (hint,) = follow_hints(running, "--disk-gib", "64")
    assert EXEMPTION in hint


def test_error_suggests_asking_policy_owner_if_resource_group_creation_is_denied(newcomer):
    """A group that does not exist cannot be the scope of an exemption."""
    newcomer.azure.policies = [deny("costs", GROUP, ("tags[CostCenter]", "NotLike", "CC-*"))]
    (hint,) = follow_hints(newcomer)
    assert_names(hint, "costs", "--adopt`", "--name")
    assert EXEMPTION not in hint


# ---------------------------------------------------------------- exemptions


@pytest.mark.parametrize(
    "policy",
    [
        INFRASTRUCTURE_ENCRYPTION,
        deny("address-names", ADDRESS, ("name", "NotLike", "pip-*")),
        deny("hidden", ADDRESS, hides_details=True),
    ],
    ids=lambda policy: policy.name,
)
def test_hint_for_unknown_policy_names_it_instead_of_suggesting_a_retry(newcomer, policy):
    add_existing_network(newcomer)
    newcomer.azure.policies = [policy]
    (hint,) = follow_hints(newcomer)
    assert_names(hint.partition("`")[0], f'"{policy.name}"')
    assert EXEMPTION in hint
    assert " azure up " not in hint


def test_policy_error_without_details_suggests_exemption(operator):
    assignment = "/providers/Microsoft.Management/managementGroups/corp/policyAssignments/base"
    message = f"""Policy identifiers: '[{{"policyAssignment":{{"id":"{assignment}"}}}}]'."""
    error = {"status": 403, "code": "RequestDisallowedByPolicy", "message": message}
    operator.azure.faults.append(Fault(match_put("publicIPAddresses"), "refused", **error))
    assert f"--policy-assignment {assignment} " in get_hint(operator.run("up", "--yes"))


def test_new_storage_policy_does_not_suggest_deleting_running_cluster(running):
    add_existing_network(running)
    running.azure.storage_closed = True
    (hint,) = follow_hints(running, "--tags", "CostCenter=7")
    assert EXEMPTION in hint
    assert "azure down" not in hint


def test_each_policy_gets_its_own_exemption(newcomer):
    newcomer.azure.policies = [SUBNET_WITHOUT_NSG]
    newcomer.azure.requires_encryption = True
    assert len(follow_hints(newcomer)) == 2
    assert len(newcomer.azure.exemptions[NAME]) == 2


def test_exemption_covers_only_the_violated_policies_of_an_initiative(newcomer):
    members = (SUBNET_WITHOUT_NSG, INFRASTRUCTURE_ENCRYPTION, COPY_SCOPE)
    newcomer.azure.policies = [policy._replace(initiative="Guardrails") for policy in members]
    assert len(follow_hints(newcomer)) == 2
    exempted = [exemption.reference_ids for exemption in newcomer.azure.exemptions[NAME].values()]
    assert exempted == [(policy.name,) for policy in members]


def test_hints_do_not_suggest_deleting_resource_group_with_policy_exemption(newcomer):
    """The exemption would be deleted with the group, and its policy would deny the next attempt."""
    newcomer.azure.policies = [SUBNET_WITHOUT_NSG]
    newcomer.azure.forbidden = "public addresses on interfaces"
    assert [EXEMPTION in hint for hint in follow_hints(newcomer)] == [True, True]


def test_one_hint_covers_all_policies_that_deny_a_request(newcomer):
    newcomer.azure.policies = [
        deny("address-names", ADDRESS, ("name", "NotLike", "pip-*")),
        deny("owner", "", ("tags[Owner]", "Exists", "false")),
    ]
    newcomer.azure.company_regions = ("norwayeast",)
    (hint,) = follow_hints(newcomer)
    assert EXEMPTION in hint
    assert "--tags Owner=VALUE --region norwayeast`" in hint


def test_policy_error_does_not_suggest_deleting_shared_disk(newcomer):
    """The disk holds the service's data, even if the settings no longer mention it."""
    follow_hints(newcomer, "--disk-gib", "64")
    for name in ("node1", "node2", "node3"):
        newcomer.azure.forget(newcomer.azure.get_resource("virtualMachines", name)["id"].lower())
    newcomer.azure.storage_closed = True
    without_disk = ("--disk-gib", "0", "--image", "Debian:debian-13:13-gen2:latest")
    (hint,) = follow_hints(newcomer, "--tags", "CostCenter=7", *without_disk)
    assert EXEMPTION in hint


# ---------------------------------------------------------------- regions, sizes and quotas


def test_region_hint_skips_allowed_region_without_availability_zones(newcomer):
    newcomer.azure.allowed_regions = ("northcentralus", "canadacentral")
    (hint,) = follow_hints(newcomer)
    assert "--region canadacentral`" in hint


def test_chosen_region_without_zones_suggests_another_region(newcomer):
    (hint,) = follow_hints(newcomer, "--region", "northcentralus")
    assert "--region swedencentral`" in hint


def test_no_region_is_suggested_if_no_allowed_one_has_zones(operator):
    operator.azure.allowed_regions = ("northcentralus", "westus")
    hint = get_hint(operator.run("up", "--yes"))
    assert_names(hint, "--region")
    assert "`" not in hint


def test_policy_that_allows_only_unsuitable_sizes_suggests_exemption(newcomer):
    newcomer.azure.company_sizes = ("Standard_B1ms", "Standard_B2ats_v2")
    (hint,) = follow_hints(newcomer)
    assert EXEMPTION in hint
    assert QUOTA_INCREASE_HINT not in hint


@pytest.mark.parametrize("kind", ["refused", "fails"])
@pytest.mark.parametrize(
    "code",
    [
        "ZonalAllocationFailed",
        "OverconstrainedZonalAllocationRequest",
        "OverconstrainedAllocationRequest",
    ],
)
@pytest.mark.rotating
def test_allocation_error_suggests_another_size(newcomer, code, kind):
    def is_default_size(request):
        return match_put("virtualMachines/node2")(request) and b"B2als_v2" in request.data

    message = "VM(s) with the following constraints cannot be allocated."
    newcomer.azure.faults.append(Fault(is_default_size, kind, 99, code, message))
    (hint,) = follow_hints(newcomer)
    assert "--size Standard_D2s_v5`" in hint


def test_hints_for_exhausted_zone_suggest_each_vm_size_at_most_once(operator):
    create_cluster(operator).azure.remove_vm("node2")
    operator.azure.exhausted_zones = {(size, "2") for size in SIZES}
    options = []
    for _ in SIZES:
        hint = get_hint(operator.run("up", "--yes", *options))
        if "--size" not in hint:
            break
        size = hint.rstrip("`.").split()[-1]
        assert size not in options
        options += ["--size", size]
    assert_names(hint, "swedencentral")
    assert "--" not in hint  # It suggests neither a size nor a region.


# ---------------------------------------------------------------- the check of all advice


@pytest.mark.parametrize(
    "output",
    [
        "Run `python -m deploy azure down`.",
        f"Or first run `python -m deploy azure down --name {NAME}`.",
        "Run `az vm delete --name node1 --subscription 1`.",
        "Run `az network vnet list`.",
    ],
)
def test_hint_validator_rejects_harmful_or_ambiguous_suggested_command(operator, output):
    create_cluster(operator)
    with pytest.raises(AssertionError):
        check_advice(operator.azure, ["azure", "up"], output)
