"""Test how setup.py installs an application's secrets, by running it against a directory."""

import json
import os
import shutil

import pytest

from agent.config.installed_secrets import SECRET_NAMES_FILE
from agent.util.json_codec import to_json
from agent.util.refusal import parse_refusal
from deploy.release.version_encryption import build_published_version
from tests.agent.scripts.test_setup import Node
from tests.support.http_server import open_web_servers
from tests.support.messages import assert_names
from tests.support.secret_search import find_leaks, read_tree

pytestmark = pytest.mark.slow

SCRIPT = b"#!/bin/sh\nls ../../credstore > ../seen\n"
FIRST = {"db-password": b"correct horse battery staple\n", "tls.key": bytes(range(256))}
SECOND = {"db-password": b"another password, and no line end"}
FAILURE = "could not install the secrets: "


class SecretsNode(Node):
    """A node that has stored a release, as its agent would."""

    def __init__(self, root, site):
        super().__init__(root, site)
        self.credstore = self.etc.parent / "credstore"
        self.operator_key = root / "operator.key"
        self.write_first_boot_files({"setup.sh": SCRIPT})
        shutil.copy(self.etc / "cluster.key", self.operator_key)

    def store_release(self, secrets):
        """Replace the node's release, and return its setup files and its version."""
        setup = {"setup.sh": SCRIPT}
        if secrets:
            setup[SECRET_NAMES_FILE] = "".join(f"{name}\n" for name in secrets).encode()
        application = build_published_version(setup, secrets, None, self.operator_key)
        release = {"generation": 1, "application": to_json(application, sparse=True)}
        (self.etc / "releases/1").mkdir(parents=True, exist_ok=True)
        (self.etc / "releases/1/release.json").write_text(json.dumps(release))
        return setup, application.version

    def boot(self, secrets):
        setup, _ = self.store_release(secrets)
        self.write_first_boot_files(setup)
        return self.run_setup()

    def select_version(self, secrets):
        """Prepare a new version for setup.py, as the agent does when it is this node's turn."""
        setup, version = self.store_release(secrets)
        self.switch_version(setup)
        (self.etc / "setup.version").write_text(f"{version}\n")

    def read_secrets(self):
        return {path.name: path.read_bytes() for path in self.credstore.iterdir()}

    def assert_refused(self, result, code, *facts):
        """Assert that a run has published a refusal with this code, which names these facts."""
        assert not self.is_done
        refusal = parse_refusal(result.output)
        assert refusal.code == code
        assert (self.etc / "setup.failed").read_text() == f"{FAILURE}{refusal}\n"
        assert_names(refusal, *facts)


@pytest.fixture
def node(tmp_path):
    with open_web_servers() as web:
        yield SecretsNode(tmp_path, web.site("127.0.0.10"))


def test_installed_secrets_are_readable_only_by_root(node):
    result = node.boot(FIRST)
    assert node.is_done, result.output
    assert node.read_secrets() == FIRST
    assert (node.etc / "seen").read_text().split() == [*FIRST]
    assert node.credstore.stat().st_mode & 0o777 == 0o700
    assert {path.stat().st_mode & 0o777 for path in node.credstore.iterdir()} == {0o600}
    contents = read_tree(node.etc) | {"output": result.output.encode()}
    assert find_leaks(FIRST.values(), contents) == []


def test_application_update_leaves_unrelated_secrets_untouched(node):
    node.boot(FIRST)
    (node.credstore / "mine").write_bytes(b"mine")
    node.select_version(SECOND)
    node.run_setup()
    assert node.read_secrets() == SECOND | {"mine": b"mine"}
    node.select_version({})
    node.run_setup()
    assert node.is_done
    assert node.read_secrets() == {"mine": b"mine"}
    assert not [*node.etc.glob("secrets.*")]


def test_copies_left_by_interrupted_writes_are_deleted(node):
    node.boot(FIRST)
    (node.credstore / ".tls.key.tmp").write_bytes(b"a part of a secret")
    node.select_version(SECOND)
    node.run_setup()
    assert node.read_secrets() == SECOND


def test_application_without_secrets_does_not_create_credstore(node):
    node.boot({})
    assert not node.credstore.exists()
    assert not [*node.etc.glob("secrets.*")]


@pytest.mark.parametrize("kind", ["file", "dangling link", "directory"])
def test_installing_secrets_does_not_overwrite_unrelated_file(node, kind):
    node.credstore.mkdir()
    foreign = node.credstore / "tls.key"
    if kind == "file":
        foreign.write_bytes(b"mine")
    elif kind == "directory":
        foreign.mkdir()
    else:
        foreign.symlink_to("nowhere")
    before = foreign.lstat()
    node.assert_refused(node.boot(FIRST), "foreign_credential", "/etc/credstore/tls.key")
    assert [*node.credstore.iterdir()] == [foreign]
    assert (foreign.lstat().st_ino, foreign.lstat().st_size) == (before.st_ino, before.st_size)
    assert not (node.etc / "seen").exists()
    foreign.rename(node.credstore.parent / "aside")
    node.run_setup()
    assert node.read_secrets() == FIRST


def test_existing_secret_file_with_same_content_is_made_private(node):
    node.credstore.mkdir()
    (node.credstore / "tls.key").write_bytes(FIRST["tls.key"])
    node.boot(FIRST)
    assert node.is_done
    assert (node.credstore / "tls.key").stat().st_mode & 0o777 == 0o600


def test_secrets_of_another_application_version_are_not_installed(node):
    node.boot(FIRST)
    node.select_version(SECOND)
    node.store_release({"db-password": b"a third password"})
    node.assert_refused(node.run_setup(), "release_missing")
    assert node.read_secrets() == FIRST


def test_reinstalling_application_keeps_its_installed_secrets(node):
    node.select_version(FIRST)
    node.run_setup()
    (node.etc / "setup.done").unlink()
    node.store_release(SECOND)
    node.run_setup()
    assert node.is_done
    assert node.read_secrets() == FIRST


def test_installer_explains_fix_if_decryption_key_is_missing(node):
    new_key = os.urandom(32).hex()
    node.operator_key.write_text(f"{new_key}\n")
    node.assert_refused(node.boot(FIRST), "key_missing", "`active-passive publish --config FILE`")
    (node.etc / "cluster.key.next").write_text(f"{'1f' * 32} 1\n{new_key} 1\n")
    node.run_setup()
    assert node.read_secrets() == FIRST


def test_first_boot_error_names_missing_secret(node):
    setup, _ = node.store_release(FIRST)
    node.store_release(SECOND)
    node.write_first_boot_files(setup)
    node.assert_refused(node.run_setup(), "secret_missing", "tls.key")
