"""Test that a command names a missing program before it changes anything.

tests/azure/test_environment.py does the same for the `azure` commands.
"""

import json
import shutil
from pathlib import Path

import pytest

from deploy import CommandError
from deploy.lab import LAB_STATE_DIR
from deploy.operations.lab.up_and_down import resolve_lab_config
from deploy.util.missing_programs import describe_missing_program
from tests.deploy.support import fake_nodes
from tests.support.messages import assert_names, raises_naming
from tests.support.missing_program import build_path_without
from tests.support.routes import make_nodes, open_network

cluster = fake_nodes.cluster

JOIN = "join nodes_info.json --load-balancer 127.0.9.9"
SETTINGS = 'name = "shop"\ncluster_port = 8001\nweb_site = "http://127.0.9.8"\n'

pytestmark = pytest.mark.usefixtures("home")


@pytest.fixture
def remove_program(tmp_path_factory, monkeypatch):
    def set_path(program):
        monkeypatch.setenv("PATH", build_path_without(program, tmp_path_factory.mktemp("path")))

    return set_path


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Return a project directory that also has the state directories."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    nodes = make_nodes({f"node{number}": f"127.0.9.{number}" for number in (1, 2, 3)})
    Path("nodes_info.json").write_text(json.dumps(nodes))
    Path("cluster.toml").write_text(SETTINGS)
    return tmp_path


@pytest.mark.parametrize("command", ["shell node1", "shell all true", "logs", "check"])
def test_missing_ssh_is_named(command, cluster, run_cli, remove_program):
    remove_program("ssh")
    exit_code, _, errors = run_cli(*command.split(), "--cluster", cluster.state)
    assert exit_code == 2
    assert_names(errors, "ssh", "`apt-get install openssh-client`")


@pytest.mark.parametrize(
    ("command", "program"),
    [
        (JOIN, "openssl"),
        (JOIN, "ssh-keygen"),
        ("publish --to site --nodes-info nodes_info.json", "ssh-keygen"),
        ("user-data node1", "ssh-keygen"),
        ("recover 127.0.9.1 --load-balancer 127.0.9.9", "ssh"),
        ("recover 127.0.9.1 --load-balancer 127.0.9.9 --install-key", "ssh-keygen"),
    ],
)
def test_nothing_is_created_without_a_program(command, program, project, run_cli, remove_program):
    Path("cluster.toml").write_text(f'{SETTINGS}notify = "https://127.0.9.7/hook"\n')
    before = set(project.rglob("*"))
    remove_program(program)
    exit_code, _, errors = run_cli(*command.split())
    assert exit_code == 2
    assert_names(errors, f"{program} is required", "apt-get install")
    assert set(project.rglob("*")) == before


@pytest.mark.slow
def test_recover_names_missing_openssl_before_it_writes(tmp_path):
    with open_network(tmp_path) as network:
        first = network.add_computer("first")
        nodes = make_nodes({f"node{number}": f"127.40.0.{number}" for number in (1, 2, 3)})
        first.init(web_site=network.web_site, **network.settings)
        first.write_nodes(nodes)
        user_data = first.type("active-passive user-data node1 2>/dev/null")
        first.type(f"active-passive publish --config cluster.toml --to {network.served.path}")
        network.boot("node1", "127.40.0.1", user_data)
        second = network.add_computer("second")
        programs = second.project.parent / "bin"
        (programs / "sh").symlink_to(shutil.which("sh"))
        second.environment["PATH"] = str(programs)
        output = second.type("active-passive recover 127.40.0.1 --load-balancer 127.40.0.9", 2)
    assert_names(output, "openssl is required")
    assert not (second.state / "cluster.key").exists()


@pytest.mark.parametrize(
    ("options", "program"), [({"commit": "HEAD"}, "git"), ({"demo": True}, "openssl")]
)
@pytest.mark.skipif(LAB_STATE_DIR.exists(), reason="a lab is running")
def test_new_lab_names_missing_program(options, program, remove_program):
    remove_program(program)
    with raises_naming(CommandError, f"`apt-get install {program}`"):
        resolve_lab_config(**options)


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_cluster_without_encrypted_data_needs_no_openssl(run_cli, remove_program):
    remove_program("openssl")
    assert not shutil.which("openssl")
    exit_code, _, errors = run_cli(*JOIN.split())
    assert exit_code == 0, errors


@pytest.mark.parametrize(
    ("platform", "program", "source"),
    [
        ("win32", "openssl", r"Git\ucrt64\bin"),
        ("win32", "openssl", r"Git\mingw64\bin"),
        ("win32", "ssh", "OpenSSH Client"),
        ("darwin", "openssl", "brew install openssl"),
        ("freebsd14", "ssh-keygen", "OpenSSH"),
    ],
)
def test_advice_suits_the_computer(platform, program, source, monkeypatch):
    monkeypatch.setattr("sys.platform", platform)
    assert source in describe_missing_program(program)
