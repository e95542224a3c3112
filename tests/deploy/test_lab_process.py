"""Test how the lab reads a cgroup that another command is removing, as `lab off` does."""

import errno
import os
from pathlib import Path

import pytest

from deploy.lab import process


@pytest.fixture
def fail_reads(tmp_path, monkeypatch):
    """Return a function that makes the kernel refuse to read the cgroup of a running node1."""
    (tmp_path / "node1").mkdir()
    (tmp_path / "node1/cgroup.events").write_text("populated 1\nfrozen 0\n")
    monkeypatch.setattr(process, "find_parent_cgroup", lambda: tmp_path)
    assert process.is_running("node1")

    def set_error(number):
        def refuse(*_, **__):
            raise OSError(number, os.strerror(number))

        monkeypatch.setattr(Path, "read_text", refuse)

    return set_error


@pytest.mark.parametrize("number", [errno.ENOENT, errno.ENODEV], ids=errno.errorcode.get)
def test_node_whose_cgroup_is_removed_during_the_read_is_off(fail_reads, number):
    fail_reads(number)
    assert not process.is_running("node1")


def test_node_whose_cgroup_is_unreadable_is_not_taken_for_off(fail_reads):
    fail_reads(errno.EACCES)
    with pytest.raises(PermissionError):
        process.is_running("node1")
