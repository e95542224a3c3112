"""Run the SFTP example's lines for passwords with the real tools, on a private /etc."""

import os
import shutil
import subprocess

import pytest

from tests.docs.support.documents import DOCS_DIR
from tests.lab.support.example_pages import read_blocks

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def test_password_that_is_deleted_from_the_file_is_withdrawn(tmp_path):
    _, lines, _ = read_blocks("Allow passwords", DOCS_DIR / "applications/sftp/README.md")
    for name in ("pam.d", "credstore", "ssh"):
        (tmp_path / name).mkdir()
    shutil.copy("/etc/login.defs", tmp_path)
    (tmp_path / "pam.d/chpasswd").write_text("password required pam_unix.so\n")
    accounts = {"root": 0, "acme": 901, "partner": 902}
    passwd = (f"{name}:x:{number}:0::/:/bin/false\n" for name, number in accounts.items())
    (tmp_path / "passwd").write_text("".join(passwd))
    (tmp_path / "shadow").write_text("".join(f"{name}:*:1::::::\n" for name in accounts))
    (tmp_path / "group").write_text("root:x:0:\n")

    def install(passwords):
        """Return the accounts that have a password after a setup with this file."""
        (tmp_path / "credstore/sftp-passwords").write_text(passwords)
        script = f'mount --bind "$0" /etc\n{lines}'
        subprocess.run(["unshare", "--mount", "sh", "-euc", script, tmp_path], check=True)
        entries = (line.split(":") for line in (tmp_path / "shadow").read_text().splitlines())
        return [name for name, digest, *_ in entries if digest != "*"]

    assert install("acme:one\npartner:two\n") == ["acme", "partner"]
    assert install("acme:one\n") == ["acme"]
