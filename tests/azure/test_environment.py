"""Tests of the `azure` commands on Windows, and without a terminal, a network or a program."""

import json
import shutil

import pytest

from tests.azure.support.helpers import list_mutations
from tests.deploy.support.cli import WINDOWS
from tests.support.messages import assert_names
from tests.support.missing_program import build_path_without
from tests.support.routes import write_program

pytestmark = pytest.mark.rotating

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
    commands = json.dumps([up, ["publish", "--no-wait", "--cluster", str(operator.state)], down])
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


def remove_program(operator, program):
    operator.environment["PATH"] = build_path_without(program, operator.folder / "path")


@pytest.mark.parametrize(
    "settings", [{"setup": ["setup.sh"]}, {"notify": "https://127.0.0.1/hook"}], ids=str
)
def test_missing_openssl_is_named_before_anything_is_created(operator, settings):
    (operator.folder / "setup.sh").write_text("#!/bin/sh\n")
    operator.write_settings(**settings)
    remove_program(operator, "openssl")
    assert_names(operator.run("up", "--yes").expect_error(), "`apt-get install openssl`")
    assert list_mutations(operator.azure) == []
    assert not (operator.state / "cluster.key").exists()


def test_plan_works_without_openssl_and_warns(operator):
    operator.write_settings(notify="https://127.0.0.1/hook")
    remove_program(operator, "openssl")
    outcome = operator.run("plan")
    assert outcome.code != 2
    assert_names(outcome.output, "warning", "`apt-get install openssl`")


def test_prove_names_missing_openssl_before_anything_is_created(operator):
    remove_program(operator, "openssl")
    assert_names(operator.run("prove", "--yes").expect_error(), "`apt-get install openssl`")
    assert list_mutations(operator.azure) == []


def test_old_ssh_keygen_is_named_before_anything_is_created(operator):
    """Early releases of Windows 10 have OpenSSH 7, which reads keys but cannot sign."""
    remove_program(operator, "ssh-keygen")
    refusal = '[ "$1" != -Y ] || { echo "unknown option -- Y" >&2; exit 1; }'
    script = f'#!/bin/sh\n{refusal}\nexec {shutil.which("ssh-keygen")} "$@"\n'
    write_program(operator.folder / "path/ssh-keygen", script)
    assert_names(operator.run("up", "--yes").expect_error(), "OpenSSH", "8.1")
    assert list_mutations(operator.azure) == []


def test_cluster_without_encrypted_data_is_created_without_openssl(operator):
    remove_program(operator, "openssl")
    assert "Cloud Shell" not in operator.run("up", "--yes").expect_success()


def test_cloud_shell_is_warned_about_before_the_confirmation(operator):
    operator.environment["ACC_CLOUD"] = "PROD"
    assert_names(operator.run("up", typed="n\n").output, "Cloud Shell", "`ssh_from`")
    assert list_mutations(operator.azure) == []
