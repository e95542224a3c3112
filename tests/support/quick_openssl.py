"""A wrapper with which the real openssl derives a key at once, instead of in up to 0.2 s.

It replaces only the released number of iterations, so a command that passed another number would
still fail to decrypt. The lab and tests/deploy/test_webhook.py use openssl without it.
"""

import shutil

import pytest

QUICK_OPENSSL = f"""
for word; do
    shift
    [ "$word" != 100000 ] || word=1
    set -- "$@" "$word"
done
exec {shutil.which("openssl")} "$@"
"""


@pytest.fixture(scope="module", autouse=True)
def quick_openssl(tmp_path_factory):
    """Put the wrapper first on the PATH of a module's tests."""
    program = tmp_path_factory.mktemp("quick-openssl") / "openssl"
    program.write_text(f"#!/bin/sh{QUICK_OPENSSL}")
    program.chmod(0o755)
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("PATH", str(program.parent), prepend=":")
        yield
