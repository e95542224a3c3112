"""Tests of which VMs get Trusted Launch, that is, secure boot and a virtual TPM."""

import pytest

from tests.azure.support.helpers import create_cluster, run_up
from tests.azure.support.templates import deploy_template, generate_template

NODES = ("node1", "node2", "node3")
SECURITY_LABELS = {None: "none", True: "secure boot", False: "TPM only"}


def describe_vm_security(operator):
    machines = [
        operator.azure.get_resource("virtualMachines", name)["properties"] for name in NODES
    ]
    profiles = [body.get("securityProfile", {}).get("uefiSettings") for body in machines]
    return [SECURITY_LABELS[uefi and uefi["secureBootEnabled"]] for uefi in profiles]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "secure boot"),
        ({"image": "Debian:debian-12:12-gen2:latest"}, "secure boot"),
        ({"image": "Canonical:ubuntu-24_04-lts:server-gen1:latest"}, "none"),
        ({"size": "Standard_D4_v2"}, "none"),
        ({"witness_size": "Standard_D4_v2"}, "none"),
    ],
)
def test_new_vms_use_trusted_launch_if_image_and_sizes_support_it(operator, settings, expected):
    operator.azure.limits["cores"] = 24
    operator.write_settings(**settings)
    run_up(operator)
    assert describe_vm_security(operator) == [expected] * 3
    plan = operator.run("plan")
    assert plan.code == 0, plan.output
    assert " -> " not in plan.output, plan.output


def remove_trusted_launch(operator):
    """Make the VMs look like those of a release without Trusted Launch."""
    for name in NODES:
        del operator.azure.get_resource("virtualMachines", name)["properties"]["securityProfile"]


def disable_secure_boot(operator):
    """Disable secure boot, as an operator with unsigned kernel modules would."""
    for name in NODES:
        profile = operator.azure.get_resource("virtualMachines", name)["properties"][
            "securityProfile"
        ]
        profile["uefiSettings"]["secureBootEnabled"] = False


@pytest.mark.parametrize("by_pipeline", [False, True])
@pytest.mark.parametrize(
    ("prepare", "expected"), [(remove_trusted_launch, "none"), (disable_secure_boot, "TPM only")]
)
def test_recreated_vm_copies_security_profile_of_other_vms(
    operator, prepare, expected, *, by_pipeline
):
    create_cluster(operator)
    prepare(operator)
    assert operator.run("up").code == 0  # Saves the profile for `azure template`.
    operator.azure.remove_vm("node2")
    if by_pipeline:
        assert (
            deploy_template(operator, generate_template(operator), newNodes=["node2"]).status_code
            == 201
        )
    else:
        run_up(operator)
    assert describe_vm_security(operator) == [expected] * 3
