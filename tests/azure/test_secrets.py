"""Tests of how `azure up` and the ARM template deliver the application's secrets."""

import json

import pytest

from deploy.release.signing import decrypt_text
from deploy.release.version_encryption import SECRETS_PATTERN, format_secrets
from tests.azure.support.helpers import list_mutations
from tests.azure.support.scenarios import write_file
from tests.azure.support.templates import deploy_template, generate_template
from tests.support.messages import assert_names
from tests.support.secret_search import find_leaks, read_tree

SECRETS = {"db-password": b"a password of nobody\n", "tls.key": bytes(range(256))}
SMALL_SETUP = {"setup.sh": b"#!/bin/sh\n"}
LARGE_SETUP = SMALL_SETUP | {"app.bin": b"\xff" * 100_000}


def write_application(operator, setup, secrets):
    operator.write_settings(
        setup=[write_file(operator, name, data) for name, data in setup.items()],
        secrets=[write_file(operator, name, data) for name, data in secrets.items()],
    )


def decrypt_published_secrets(operator):
    application = json.loads(operator.azure.web_files["bootstrap/release.json"])["application"]
    return decrypt_text(application["secrets"], operator.state / "cluster.key", SECRETS_PATTERN)


@pytest.mark.parametrize("by_template", [False, True], ids=["azure up", "template"])
@pytest.mark.parametrize("setup", [SMALL_SETUP, LARGE_SETUP], ids=["small setup", "large setup"])
def test_secrets_are_sent_to_azure_only_in_encrypted_form(operator, setup, by_template):
    write_application(operator, setup, SECRETS)
    template = generate_template(operator)
    if by_template:
        assert deploy_template(operator, template).status_code == 201
    texts = {
        "template": json.dumps(template),
        "plan": operator.run("plan").output,
        "up": operator.run("up", "--yes").expect_success(),
        "user-data": operator.deploy("user-data", "node1").expect_success(),
        "first boot": operator.azure.get_custom_data("node1"),
    }
    assert "active-passive.secrets" in texts["first boot"]
    assert decrypt_published_secrets(operator) == format_secrets(SECRETS)
    assert operator.run("plan").code == 0
    contents = {name: text.encode() for name, text in texts.items()}
    contents |= operator.azure.web_files | read_tree(operator.state)
    assert find_leaks(SECRETS.values(), contents) == []


def test_empty_secret_file_is_rejected_before_deployment(operator):
    write_application(operator, SMALL_SETUP, {"db-password": b""})
    assert_names(operator.run("up", "--yes").expect_error(), "db-password")
    assert not list_mutations(operator.azure)


def test_cluster_is_planned_and_vm_is_replaced_without_secret_files(operator):
    write_application(operator, SMALL_SETUP, SECRETS)
    operator.run("up", "--yes").expect_success()
    for name in SECRETS:
        (operator.folder / name).unlink()
    del operator.azure.resources[
        operator.azure.get_resource("virtualMachines", "node2")["id"].lower()
    ]
    for outcome in (
        operator.deploy("plan"),
        operator.deploy("user-data", "node2"),
        operator.run("up", "--yes"),
    ):
        assert_names(outcome.expect_success(), *SECRETS)
    assert "active-passive.secrets" in operator.azure.get_custom_data("node2")
    assert decrypt_published_secrets(operator) == format_secrets(SECRETS)
    (operator.folder / "db-password").write_text("another")
    assert "secret db-password: changed" in operator.run("plan").output


def test_new_cluster_needs_its_secret_files(operator):
    write_application(operator, SMALL_SETUP, SECRETS)
    (operator.folder / "tls.key").unlink()
    assert_names(operator.run("up", "--yes").expect_error(), "tls.key", "`secrets`")
    assert not list_mutations(operator.azure)


def test_azure_up_restores_an_old_secret_only_after_a_confirmation(operator):
    for password in (b"first", b"second"):
        write_application(operator, SMALL_SETUP, {"db-password": password})
        operator.run("up", "--yes").expect_success()
    write_application(operator, SMALL_SETUP, {"db-password": b"first"})
    mutation_count = len(list_mutations(operator.azure))
    assert_names(operator.run("up", "--yes").expect_error(), "db-password", "release 1")
    assert len(list_mutations(operator.azure)) == mutation_count
    assert_names(operator.run("up", typed="y\n").expect_success(), "db-password", "release 1")
    assert decrypt_published_secrets(operator) == format_secrets({"db-password": b"first"})
