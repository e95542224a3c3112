"""A fixture that replaces programs with shell scripts."""

import pytest


@pytest.fixture
def fake_program(tmp_path_factory, monkeypatch):
    """Return a function that replaces a program on PATH with a shell script."""
    folder = tmp_path_factory.mktemp("programs")
    monkeypatch.setenv("PATH", str(folder), prepend=":")

    def install_script(program, script):
        (folder / program).write_text(f"#!/bin/sh\n{script}\n")
        (folder / program).chmod(0o755)

    return install_script
