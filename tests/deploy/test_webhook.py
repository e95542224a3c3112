"""Test that the webhook URL in a public release is readable only with the cluster key."""

import json

import pytest
from click.testing import CliRunner

from agent.features.notifications.notifier import WEBHOOK_URL_PATTERN
from agent.update.release_client import decrypt_with_keys
from deploy.cli.plan import plan_command
from deploy.cluster.settings import Settings
from deploy.release.edit import (
    build_first_release,
    reencrypt_release,
    serialize_release,
    set_webhook,
)
from deploy.release.signing import decrypt_text, format_allowed_signers
from tests.deploy.support.releases import NODES, OWN_KEY

pytestmark = pytest.mark.slow

WEBHOOK_URL = "https://hooks.example.com/" + "long" * 300
ENCRYPTED_BY_0_7_0 = "U2FsdGVkX1+0FSUvLQGjMsjDX8ebTpYZTb3nJ1qx+QwBKE+zVzIcIUWJwiQyRd62"
"""A URL as 0.7.0 encrypted it. Nodes of all versions must read the same release."""
RELEASE_WITHOUT_WEBHOOK = build_first_release(
    Settings(), NODES, b"agent", format_allowed_signers([OWN_KEY]), cluster="lab"
)


@pytest.fixture(scope="module")
def quick_openssl():
    """Leave openssl as it is, so that the text of a released version can be decrypted."""


@pytest.fixture
def key(tmp_path):
    file = tmp_path / "cluster.key"
    file.write_text("5e" * 32 + "\n")
    return file


def decrypt_as_node(secret, key):
    return decrypt_with_keys(secret, [bytes.fromhex(key)], WEBHOOK_URL_PATTERN)


def test_webhook_url_is_encrypted_in_cluster_config(key):
    release = set_webhook(RELEASE_WITHOUT_WEBHOOK, WEBHOOK_URL, key)
    assert b"hooks" not in serialize_release(release)
    assert decrypt_as_node(release.encrypted_webhook_url, "5e" * 32) == WEBHOOK_URL
    assert decrypt_as_node(release.encrypted_webhook_url, "5f" * 32) == ""
    assert decrypt_as_node(ENCRYPTED_BY_0_7_0, "5e" * 32) == "https://old.example"
    assert set_webhook(release, WEBHOOK_URL, key) == release
    assert set_webhook(release, f"{WEBHOOK_URL}/2", key) != release
    assert set_webhook(release, "", key) == RELEASE_WITHOUT_WEBHOOK


def test_webhook_url_gets_a_new_key_unless_it_cannot_be_decrypted(key):
    new_key = key.with_name("new.key")
    new_key.write_text("ab" * 32 + "\n")
    before = set_webhook(RELEASE_WITHOUT_WEBHOOK, WEBHOOK_URL, key)
    release, _ = reencrypt_release(before, [key], new_key)
    assert decrypt_as_node(release.encrypted_webhook_url, "ab" * 32) == WEBHOOK_URL
    assert decrypt_text(release.encrypted_webhook_url, key, b"https.*") is None
    assert decrypt_text("no base64", key) is None
    key.write_text("cd" * 32 + "\n")
    assert reencrypt_release(before, [key], new_key) == (before, ["the webhook"])


def test_plan_command_does_not_print_webhook_url():
    result = CliRunner().invoke(plan_command, ["--json", f"--notify={WEBHOOK_URL}"])
    assert result.exit_code == 0
    assert "hooks" not in result.output
    assert "notify" not in json.loads(serialize_release(RELEASE_WITHOUT_WEBHOOK))
