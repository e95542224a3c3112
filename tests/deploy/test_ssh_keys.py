"""Test finding and validating the operator's public SSH key."""

import pytest

from deploy import CommandError
from deploy.release.signing import read_login_key, read_public_key
from tests.support.messages import raises_naming
from tests.support.packaging import run_command
from tests.support.ssh_keys import make_ssh_key


@pytest.mark.slow
def test_default_ssh_key_selection_skips_types_unsupported_by_azure(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for kind in ("ecdsa", "rsa"):
        make_ssh_key(tmp_path / ".ssh" / f"id_{kind}", "me", kind=kind)
    assert read_login_key("") == (tmp_path / ".ssh" / "id_rsa.pub").read_text().strip()


def test_public_key_file_needs_no_pub_suffix(tmp_path):
    file = make_ssh_key(tmp_path / "id", "me").with_suffix(".pub").rename(tmp_path / "mine.txt")
    assert read_login_key(str(file)) == file.read_text().strip()


def test_login_key_unsupported_by_azure_is_rejected(tmp_path):
    make_ssh_key(tmp_path / "ecdsa", "me", kind="ecdsa")
    run_command("ssh-keygen", "-t", "rsa", "-b", "1024", "-N", "", "-f", "rsa", folder=tmp_path)
    for name, kind in (("ecdsa", "ECDSA, 256"), ("rsa", "RSA, 1024")):
        with raises_naming(CommandError, f"{name}.pub", kind, "Ed25519", 2048):
            read_login_key(f"{tmp_path}/{name}.pub")


def test_malformed_public_key_is_rejected(tmp_path):
    private = make_ssh_key(tmp_path / "id", "me")
    kind, data, _ = private.with_suffix(".pub").read_text().split()
    damaged = (
        f"{kind} {data[:-4]}",
        f"{kind} {data[:40]}*{data[40:]}",
        f"ssh-rsa {data}",
        "ssh-rsa AAAA",
        "",
    )
    file = tmp_path / "damaged.pub"
    for text in (*damaged, private.read_text(), f"{kind} {data}\n{kind} {data}"):
        file.write_text(f"{text}\n")
        for read_key, path in ((read_login_key, str(file)), (read_public_key, file)):
            with raises_naming(CommandError, file, "`ssh-ed25519 AAAA...`"):
                read_key(path)
