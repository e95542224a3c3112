"""Tests for `init`. tests/deploy/test_package.py runs it from an installed package."""

import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from deploy import CommandError
from deploy.operations.project.init import EXAMPLES_DIR, NewFile, create_new_files, list_examples
from deploy.root_command import root_command
from deploy.util.checkout import CHECKOUT_DIR
from tests.support.messages import raises_naming


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    directory = tmp_path / "project"
    directory.mkdir()
    monkeypatch.chdir(directory)
    return directory


def set_host(monkeypatch, **os_release):
    """Pretend that /etc/os-release has these fields, or that it is missing if there are none."""

    def read_os_release():
        if not os_release:
            raise FileNotFoundError
        return os_release

    monkeypatch.setattr("platform.freedesktop_os_release", read_os_release)


def list_names():
    return {path.name for path in Path().iterdir()}


def run(*arguments):
    result = CliRunner().invoke(root_command, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize("example", list_examples())
def test_copied_example_is_complete(example):
    assert run("init", example).count("README.md") == 2  # It is created, and recommended.
    assert {path.name for path in (EXAMPLES_DIR / example).iterdir()} <= list_names()
    assert "node1" in run("plan")


@pytest.mark.parametrize("example", list_examples())
def test_copied_readme_names_pages_of_manual_instead_of_dead_links(example):
    run("init", example)
    readme = Path("README.md").read_text()
    assert [
        link for link in re.findall(r"\]\((?!https:|#)(.*?)\)", readme) if not Path(link).exists()
    ] == []
    pages = re.findall(r"\(`([\w/-]+\.md)(?:#[\w-]+)?`\)", readme)
    assert len(pages) == (EXAMPLES_DIR / example / "README.md").read_text().count("](../")
    assert [page for page in pages if not (CHECKOUT_DIR / page).exists()] == []


@pytest.mark.parametrize("arguments", [(), *((name,) for name in list_examples())], ids=str)
def test_settings_are_fit_for_production_and_fit_on_one_screen(monkeypatch, arguments):
    set_host(monkeypatch, ID="debian", VERSION_CODENAME="bookworm")
    run("init", *arguments)
    text = Path("cluster.toml").read_text()
    settings = tomllib.loads(text)
    assert settings["image"] == "Debian:debian-13:13-gen2:latest"
    assert settings["cluster_port"] == 8001
    assert settings["patch_window"]
    assert "Internet" not in settings["http_from"]
    assert "\n#notify = " in text
    assert len(text.splitlines()) <= 30


@pytest.mark.parametrize(
    ("host", "image", "directory"),
    [
        (None, "debian-13", "/var/lib/mysql"),
        (("fedora", ""), "debian-13", "/var/lib/mysql"),
        (("ubuntu", "jammy"), "server-jammy", "/var/lib/mysql"),
        (("ubuntu", "noble"), "24_04", "/var/lib/mysql"),
        (("ubuntu", "questing"), "24_04", "/var/lib/mysql"),
        (("ubuntu", "resolute"), "26_04", "/var/lib/mariadb"),
    ],
)
def test_image_and_paths_suit_release_that_computer_can_boot(monkeypatch, host, image, directory):
    set_host(monkeypatch, **dict(zip(("ID", "VERSION_CODENAME"), host or (), strict=False)))
    run("init", "mariadb")
    settings = tomllib.loads(Path("cluster.toml").read_text())
    assert image in settings["image"]
    assert settings["service"]["directories"] == [directory]


@pytest.mark.parametrize("ignored", [None, "build\n", "build"])
@pytest.mark.skipif(not shutil.which("git"), reason="needs the package git")
def test_git_ignores_generated_secret_and_what_it_ignored_before(ignored):
    if ignored:
        Path(".gitignore").write_text(ignored)
        Path("build").touch()
    run("init", "mariadb")
    subprocess.run(["git", "init", "--quiet"], check=True)
    untracked = subprocess.check_output(["git", "ls-files", "-o", "--exclude-standard"], text=True)
    assert list_names() - set(untracked.split()) - {"build"} == {".git", "db-password"}
    assert "build" not in untracked.split()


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


def test_project_is_created_although_gitattributes_cannot_be_written():
    Path(".gitattributes").mkdir()
    assert "warning: .gitattributes" in run("init", "mariadb")
    assert {"cluster.toml", "db-password"} <= list_names()
