"""Tests of the `azure` commands on Windows, without a terminal and without a network."""

import json

import pytest

from tests.deploy.support.cli import WINDOWS
from tests.support.messages import assert_names

SDK = (
    "requests azure.identity azure.mgmt.compute azure.mgmt.network azure.storage.blob"
    " azure.mgmt.resource.resources azure.mgmt.storage azure.mgmt.storage.models"
)
RUN_COMMANDS_SCRIPT = """import json, sys
from deploy.__main__ import main
for words in json.loads(sys.argv[1]):
    sys.argv[1:] = words
    assert main() == 0, words
"""


def test_azure_commands_work_on_windows(operator):
    up, down = (operator.build_arguments(command, "--yes") for command in ("up", "down"))
    commands = json.dumps([up, ["publish", "--cluster", str(operator.state)], down])
    operator.environment |= WINDOWS | {"PACKAGES": SDK}
    operator.run_python("-c", RUN_COMMANDS_SCRIPT, commands).expect_success()
    assert operator.azure.groups == {}


def test_unanswered_prompt_suggests_yes_option(operator):
    output = operator.run("up").expect_error()
    assert_names(output.splitlines()[-1], "--yes")
    assert "Traceback" not in output


@pytest.mark.wording
def test_unreachable_azure_is_reported_as_network_error(operator):
    closed_url = "https://127.0.0.1:1"
    options = [
        "--authority",
        closed_url,
        "--arm-endpoint",
        closed_url,
        "--ssh-from",
        "198.51.100.7/32",
    ]
    output = operator.deploy("azure", "plan", *options).expect_error()
    assert output.count("\n") == 1
    assert "cannot reach the sign-in service" in output
    assert "Refused:" not in output
