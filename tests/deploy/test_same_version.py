"""Test that every computer builds the same version from a project, and the same agent."""

import shutil
import subprocess
from pathlib import Path

import pytest

from agent.update.embedded_files import AGENT_FILES, SYSTEMD_FILES
from agent.update.packing import pack_program
from deploy.cluster.settings import load_settings
from deploy.operations.project import init
from deploy.release.version_content import build_version_files
from deploy.util.checkout import CHECKOUT_DIR

APPLE_DOUBLE = b"\x00\x05\x16\x07\x00\x02\x00\x00Mac OS X        \x00\x02\xb0"
LITTER = {
    ".DS_Store": b"\x00\x00\x00\x01Bud1\x80",
    "Thumbs.db": b"\xd0\xcf\x11\xe0",
    "env.sh:Zone.Identifier": b"[ZoneTransfer]\r\n",
    "env.sh\uf03aZone.Identifier": b"[ZoneTransfer]\r\n",
    "._env.sh": APPLE_DOUBLE,
}

needs_git = pytest.mark.skipif(not shutil.which("git"), reason="needs the package git")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    directory = tmp_path / "project"
    directory.mkdir()
    monkeypatch.chdir(directory)
    return directory


def run_git(*arguments):
    return subprocess.check_output(["git", *arguments], text=True, timeout=60)


def write_files(directory, files):
    for name, content in files.items():
        path = Path(directory, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def write_project(*entries):
    lines = ["[service]", 'units = ["app"]', "[service.files]", '"/opt/app" = "app"', *entries]
    write_files(".", {"cluster.toml": "\n".join(lines).encode(), "app/env.sh": b"PORT=8080\n"})


def build_version(directory="."):
    return build_version_files(load_settings(Path(directory, "cluster.toml"), {}))


def check_out_as_windows_does():
    run_git("add", ".")
    run_git("-c", "core.autocrlf=true", "checkout-index", "--all", "--prefix=../clone/")
    return Path("../clone")


# ---- Line endings


@needs_git
@pytest.mark.parametrize("order", ["init files git", "files init git", "git init files"])
def test_new_project_has_the_same_version_in_a_windows_clone(order, run_cli):
    steps = {
        "init": lambda: run_cli("init"),
        "files": lambda: write_files(".", {"app/other.env": b"A=1\n"}),
        "git": lambda: run_git("init", "--quiet"),
    }
    for step in order.split():
        steps[step]()
    write_project()
    assert build_version(check_out_as_windows_does()) == build_version()


@needs_git
@pytest.mark.parametrize("directory", [".", "tools"])
@pytest.mark.parametrize("attributes", [None, b"* text eol=crlf"])
def test_init_keeps_how_git_treats_other_files(directory, attributes, run_cli, monkeypatch):
    run_git("init", "--quiet")
    write_files(directory, {"build.bat": b"echo\n"})
    monkeypatch.chdir(directory)
    if attributes:
        Path(".gitattributes").write_bytes(attributes)
    before = run_git("check-attr", "--all", "build.bat", "later.txt")
    _, output, _ = run_cli("init", "mariadb")
    assert "docs/computers.md#line-endings" in output
    assert run_git("check-attr", "--all", "build.bat", "later.txt") == before
    for name in ("cluster.toml", "cluster.cnf", "account.sh"):
        assert run_git("check-attr", "text", name) == f"{name}: text: unset\n"


# ---- Files that Finder and Explorer leave behind


def test_litter_does_not_change_the_version():
    write_project()
    before = build_version()
    write_files("app", LITTER)
    write_files("app/empty", LITTER)
    assert build_version() == before


@pytest.mark.parametrize("name", ["._own", "desktop.ini", "Thumbs.db/file", "._directory/file"])
def test_file_that_only_resembles_litter_is_shipped(name):
    write_project()
    write_files("app", {name: b"own content"})
    assert b"own content" in build_version()["app.zip"]


@pytest.mark.parametrize("name", [".DS_Store", "._env.sh"])
def test_litter_with_an_entry_of_its_own_is_shipped(name):
    write_project(f'"/opt/app/{name}" = "app/{name}"')
    write_files("app", LITTER)
    assert LITTER[name] in build_version().values()


def test_litter_in_an_example_is_not_copied(tmp_path, monkeypatch):
    names = set(init.build_example_files("mariadb"))
    write_files(shutil.copytree(init.EXAMPLES_DIR / "mariadb", tmp_path / "mariadb"), LITTER)
    monkeypatch.setattr(init, "EXAMPLES_DIR", tmp_path)
    assert set(init.build_example_files("mariadb")) == names


def test_stray_file_in_the_checkout_is_no_part_of_the_agent(project):
    for name in ("agent", "systemd"):
        shutil.copytree(CHECKOUT_DIR / name, name, ignore=shutil.ignore_patterns("__pycache__"))
    before = pack_program("agent/loader.py", project)
    strays = {"loader copy.service": b"x", "try.sh": b"x", "port.py": b"x", "notes.html": b"x"}
    for directory in ("systemd", "agent/templates", "agent/util"):
        write_files(directory, LITTER | strays)
    assert pack_program("agent/loader.py", project) == before


@needs_git
@pytest.mark.skipif(not (CHECKOUT_DIR / ".git").exists(), reason="needs a clone")
def test_every_committed_unit_script_and_template_is_embedded():
    patterns = ["systemd", "agent/*.conf", "agent/*.html", "agent/*.sh"]
    committed = run_git("-c", "safe.directory=*", "-C", CHECKOUT_DIR, "ls-files", *patterns).split()
    assert committed
    assert set(committed) - {*AGENT_FILES, *SYSTEMD_FILES} == set()
