"""Which machines boot with Trusted Launch: secure boot and a virtual TPM."""

import pytest

from tests.azure.support.helpers import create_cluster, made
from tests.azure.test_template import deployed, printed

NODES = ("node1", "node2", "node3")
WORDS = {None: "none", True: "secure boot", False: "a TPM alone"}


def security(operator):
    """What each machine has."""
    machines = [operator.azure.body_of("virtualMachines", name)["properties"] for name in NODES]
    profiles = [body.get("securityProfile", {}).get("uefiSettings") for body in machines]
    return [WORDS[uefi and uefi["secureBootEnabled"]] for uefi in profiles]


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
def test_new_machines_have_it_if_image_and_sizes_can(operator, settings, expected):
    operator.azure.limits["cores"] = 24
    operator.settings(**settings)
    made(operator)
    assert security(operator) == [expected] * 3
    plan = operator.run("plan")
    assert (plan.code, "differs" in plan.output) == (0, False), plan.output


def without(operator):
    """The cluster was made before there was any."""
    for name in NODES:
        del operator.azure.body_of("virtualMachines", name)["properties"]["securityProfile"]


def with_own_modules(operator):
    """The operator loads kernel modules that nobody has signed."""
    for name in NODES:
        profile = operator.azure.body_of("virtualMachines", name)["properties"]["securityProfile"]
        profile["uefiSettings"]["secureBootEnabled"] = False


@pytest.mark.parametrize("by_pipeline", [False, True])
@pytest.mark.parametrize(
    ("before", "expected"), [(without, "none"), (with_own_modules, "a TPM alone")]
)
def test_a_machine_that_is_made_anew_boots_as_the_others_do(
    operator, before, expected, *, by_pipeline
):
    create_cluster(operator)
    before(operator)
    assert operator.run("up").code == 0  # so the folder knows it, as a pipeline's operator has it
    operator.azure.lose("node2")
    if by_pipeline:
        assert deployed(operator, printed(operator), newNodes=["node2"]).status_code == 201
    else:
        made(operator)
    assert security(operator) == [expected] * 3
