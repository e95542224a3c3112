"""Tests for decrypting an application's file list on a node where openssl is slow or missing."""

import hashlib
import shutil
import time

import pytest

from agent.config.decryption import decrypt_bytes
from agent.config.release import PublishedVersion
from agent.util.background import BackgroundTasks
from agent.util.http_types import CommandTimeoutError
from agent.util.paths import Paths
from agent.version.rollout import file_list
from deploy.release.signing import encrypt_text

pytestmark = pytest.mark.slow

OPENSSL = shutil.which("openssl")
CHECKSUMS = f"{hashlib.sha256(b'').hexdigest()}  setup.sh"
WAIT_SECONDS = 60


@pytest.fixture
def decrypter(tmp_path, monkeypatch):
    """Return a decrypter whose run has a minute left, and whose usual timeout is very short."""
    monkeypatch.setattr(file_list, "COMMAND_TIMEOUT_SECONDS", 0.01)
    paths = Paths(str(tmp_path))
    paths.config_dir.mkdir(parents=True)
    paths.runtime_dir.mkdir(parents=True)
    paths.cluster_key.write_text("5e" * 32)
    return file_list.ManifestDecrypter(paths, BackgroundTasks(), time.monotonic() + WAIT_SECONDS)


@pytest.fixture
def application(decrypter):
    ciphertext = encrypt_text(f"# salt\n{CHECKSUMS}", decrypter.paths.cluster_key)
    return PublishedVersion("0b0b0b0b", ciphertext)


def test_slow_decryption_may_use_the_rest_of_the_run(decrypter, application, fake_program):
    fake_program("openssl", f'sleep 0.1; exec {OPENSSL} "$@"')
    assert decrypter.decrypt(application, WAIT_SECONDS) == f"{CHECKSUMS}\n"


def test_decryption_that_times_out_is_retried(decrypter, application, fake_program):
    fake_program("openssl", "exec sleep 600")
    decrypter.run_deadline = time.monotonic()
    assert decrypter.decrypt(application, WAIT_SECONDS) is None
    assert not decrypter.has_failed(application)

    fake_program("openssl", f'exec {OPENSSL} "$@"')
    decrypter.run_deadline = time.monotonic() + WAIT_SECONDS
    assert decrypter.decrypt(application, WAIT_SECONDS) == f"{CHECKSUMS}\n"


def test_decryption_fails_without_openssl(decrypter, application, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert decrypter.decrypt(application, WAIT_SECONDS) is None
    assert decrypter.has_failed(application)


def test_timeout_applies_to_all_keys_together(fake_program):
    """Each key takes a tenth of the timeout, so only their sum can exceed it."""
    fake_program("openssl", "sleep 0.02; exit 1")
    with pytest.raises(CommandTimeoutError):
        decrypt_bytes(b"ciphertext", [bytes(32)] * 20, bool, timeout_seconds=0.2)
