"""Tests for `init`. tests/deploy/test_package.py runs it from an installed package."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from deploy import CommandError
from deploy.operations.init import EXAMPLES_DIR, NewFile, create_new_files, list_examples
from deploy.root_command import root_command
from tests.support.messages import raises_naming


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    directory = tmp_path / "project"
    directory.mkdir()
    monkeypatch.chdir(directory)
    return directory


def run(*arguments):
    result = CliRunner().invoke(root_command, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize("example", list_examples())
def test_copied_example_is_complete(example):
    assert run("init", example).count("README.md") == 2  # It is created, and recommended.
    assert Path("README.md").read_bytes() == (EXAMPLES_DIR / example / "README.md").read_bytes()
    assert "node1" in run("plan")


@pytest.mark.usefixtures("home")
def test_starter_file_asks_for_units_and_works_once_they_are_filled_in():
    run("init")
    with raises_naming(CommandError, "cluster.toml", "[service]", ' = ["'):
        run("plan")
    config = Path("cluster.toml")
    text = re.sub(r"(?m)^#(?=\w+ = )", "", config.read_text())
    config.write_text(text.replace("units = []", 'units = ["nginx"]'))
    Path("my-service.conf").write_text("setting\n")
    assert "node1" in run("plan")


def test_each_copy_gets_its_own_private_secret(tmp_path, monkeypatch):
    assert run("init", "mariadb").count("db-password") == 2  # It is created, and explained.
    first = Path("db-password").absolute()
    monkeypatch.chdir(tmp_path)
    run("init", "mariadb")
    assert first.read_text() != Path("db-password").read_text()
    assert len(first.read_text().strip()) == 32
    assert first.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("arguments", "name"), [((), "cluster.toml"), (("mariadb",), "db-password")]
)
def test_existing_file_is_kept_and_nothing_is_written(project, arguments, name):
    Path(name).write_text("mine")
    with raises_naming(CommandError, name, "`init`"):
        run("init", *arguments)
    assert {path.name: path.read_text() for path in project.iterdir()} == {name: "mine"}


def test_dangling_link_counts_as_existing_file():
    Path("cluster.toml").symlink_to("elsewhere")
    with raises_naming(CommandError, "cluster.toml", "`init`"):
        run("init")


def test_failed_write_leaves_no_partial_copy(project):
    with pytest.raises(OSError, match="too long"):
        create_new_files(project, {"first": NewFile(b"1"), "x" * 300: NewFile(b"2")})
    assert list(project.iterdir()) == []


@pytest.mark.parametrize("name", ["maria", "parts", "..", ""])
def test_unknown_example_is_refused_with_the_list_of_examples(name):
    with raises_naming(CommandError, repr(name), "mariadb, postgresql"):
        run("init", name)
