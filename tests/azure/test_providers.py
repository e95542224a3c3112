"""Tests of `azure up` while Azure is slow to register the resource providers."""

import sys
from time import monotonic
from types import SimpleNamespace

import pytest

from deploy.__main__ import main
from deploy.azure import client
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.helpers import list_mutations
from tests.support.messages import assert_names


@pytest.mark.parametrize("is_stuck", [False, True])
def test_one_up_command_suffices_if_registration_is_slow_or_never_ends(
    operator, monkeypatch, capsys, is_stuck
):
    """Each pause between two polls takes a minute. The providers work after 29 minutes."""
    azure = operator.azure
    azure.stuck_providers = tuple(azure.providers) if is_stuck else ()
    pauses = []

    def delay_registration(_):
        state = "Registering" if len(pauses) < 29 else "Registered"
        azure.providers = dict.fromkeys(azure.providers, state)

    azure.gate = delay_registration
    clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: monotonic() + 60 * len(pauses))
    monkeypatch.setattr(client, "time", clock)
    monkeypatch.setattr(sys, "argv", ["deploy", *operator.build_arguments("up", "--yes")])
    for name, value in operator.environment.items():
        monkeypatch.setenv(name, value)
    assert main() == 0
    assert len(pauses) <= 30
    assert ("registered  provider" in capsys.readouterr().out) != is_stuck


def test_existing_cluster_does_not_wait_for_provider_that_stays_registering(standing):
    azure = standing.azure
    azure.stuck_providers = tuple(azure.providers)
    standing.run("up", "--yes").expect_success()
    assert list_mutations(azure) == []
    azure.remove_vm("node2")
    plan = standing.run("plan").output
    assert "virtual machine node2" in plan
    assert "Microsoft.Compute" not in plan


def test_error_during_the_wait_names_the_provider(operator):
    azure = operator.azure
    azure.stuck_providers = ("Microsoft.Network",)

    def is_poll(request):
        return request.path.endswith("/Microsoft.Network") and bool(list_mutations(azure))

    azure.faults.append(Fault(is_poll, "refused", code="SomeError", status=400))
    assert_names(operator.run("up", "--yes").output, "provider Microsoft.Network: SomeError")
