"""The web hook for messages on its way to the nodes: in a public release, for nodes alone."""

import json

import pytest
from click.testing import CliRunner

from deploy.cli.plan import plan_command
from deploy.cluster.settings import Settings
from deploy.release.edit import (
    build_first_release,
    rotate_cluster_key,
    serialize_release,
    set_webhook,
)
from deploy.release.signing import decrypt_text, format_allowed_signers
from tests.agent.support import loader
from tests.deploy.test_release import MINE, NODES

HOOK = "https://hooks.example.com/" + "long" * 300
OF_0_7_0 = "U2FsdGVkX1+0FSUvLQGjMsjDX8ebTpYZTb3nJ1qx+QwBKE+zVzIcIUWJwiQyRd62"
"""An address, encrypted as 0.7.0 does it: nodes of any two versions read the same release."""
PLAIN = build_first_release(
    Settings(), NODES, b"agent", format_allowed_signers([MINE]), cluster="lab"
)


@pytest.fixture
def key(tmp_path):
    file = tmp_path / "cluster.key"
    file.write_text("5e" * 32 + "\n")
    return file


def read_by_nodes(secret, key):
    return loader.decrypt_with_keys(secret, [bytes.fromhex(key)], loader.WEBHOOK_URL_PATTERN)


def test_nodes_alone_can_read_the_address_and_with_it_alone_a_release_changes(key):
    release = set_webhook(PLAIN, HOOK, key)
    assert b"hooks" not in serialize_release(release)
    assert read_by_nodes(release.encrypted_webhook_url, "5e" * 32) == HOOK
    assert read_by_nodes(release.encrypted_webhook_url, "5f" * 32) == ""
    assert read_by_nodes(OF_0_7_0, "5e" * 32) == "https://old.example"
    assert set_webhook(release, HOOK, key) == release
    assert set_webhook(release, f"{HOOK}/2", key) != release
    assert set_webhook(release, "", key) == PLAIN


def test_a_new_key_of_the_cluster_opens_the_address(key):
    new_key = "ab" * 32
    release = rotate_cluster_key(set_webhook(PLAIN, HOOK, key), new_key, key)
    assert decrypt_text(release.cluster_key or "", key) == new_key
    assert read_by_nodes(release.encrypted_webhook_url, new_key) == HOOK
    assert decrypt_text(release.encrypted_webhook_url, key, b"https.*") is None
    assert decrypt_text("no base64", key) is None


def test_what_is_printed_has_no_address_and_an_older_checkout_reads_a_release_without():
    ran = CliRunner().invoke(plan_command, ["--json", f"--notify={HOOK}"])
    assert (ran.exit_code, "hooks" in ran.output) == (0, False)
    assert "notify" not in json.loads(serialize_release(PLAIN))
