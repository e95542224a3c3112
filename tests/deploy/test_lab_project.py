"""Test which settings file the lab gets."""

from pathlib import Path

import pytest

from deploy import CommandError
from deploy.operations.lab import project
from deploy.operations.lab.project import find_file_for_lab, record_project
from tests.support.messages import raises_naming

FILE = Path("cluster.toml")


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(project, "PROJECT_FILE", tmp_path / "project")


def test_lab_gets_another_clusters_file_only_if_config_names_it():
    assert find_file_for_lab(None) is None
    FILE.write_text('name = "shop"\n')
    record_project(find_file_for_lab(None))
    assert find_file_for_lab(None) == FILE
    FILE.write_text('name = "mail"\n')
    with raises_naming(CommandError, "shop", "mail", "--config cluster.toml"):
        find_file_for_lab(None)
    record_project(find_file_for_lab(FILE))
    assert find_file_for_lab(None) == FILE
