"""An operator on Windows, under Wine, and a colleague on Linux manage one cluster."""

import json
import shlex
import shutil
import subprocess

import pytest

from deploy.release.edit import build_agent
from tests.azure.support.wine.computer import HOME, open_forwarder, open_windows
from tests.azure.support.wine.prepare import DOWNLOAD_DIR
from tests.support.routes import CLUSTER, open_network
from tests.support.ssh_keys import make_ssh_key

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not shutil.which("wine") or not DOWNLOAD_DIR.exists(),
        reason="needs wine and wine64, and `python -m tests.azure.support.wine.prepare`",
    ),
]

ARGUMENTS = ["*.cnf", "DO $$ BEGIN END $$", "$TMP/old", "%TMP%", "100%%", "~", "", 'a "b"', r"\\ Ł"]


def run_git(directory, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run(["git", *identity, *arguments], cwd=directory, check=True, timeout=60)


def clone_project(origin, destination, *options):
    run_git(origin, "clone", "--quiet", *options, ".", destination)
    shutil.copy(origin / "db-password", destination)


def commit_project(project, settings):
    """Enter the settings, add a text file that `publish` does not convert, and commit."""
    file = project / "cluster.toml"
    kept = [line for line in file.read_text().splitlines() if line.split(" =")[0] not in settings]
    added = [f"{name} = {json.dumps(value)}" for name, value in settings.items()]
    file.write_text("\n".join([*added, *kept, '"/opt/app" = "app"', ""]))
    (project / "app").mkdir()
    (project / "app/grüße.env").write_text("PORT=8080\n")
    run_git(project, "init", "--quiet")
    run_git(project, "add", ".")
    run_git(project, "commit", "--quiet", "--message", "Describe the service")


@pytest.fixture(scope="module")
def quick_openssl():
    """Derive keys with the released number of iterations, as Windows' openssl does."""


@pytest.fixture
def network(tmp_path):
    with open_network(tmp_path / "network") as network:
        yield network


@pytest.fixture
def windows(tmp_path):
    with open_windows(tmp_path / "windows") as computer:
        (computer.checkout / "systemd/Thumbs.db").write_bytes(b"\xd0\xcf\x11\xe0")
        computer.install_command()
        computer.install_forwarded_programs()
        make_ssh_key(computer.home / ".ssh/id_ed25519", "Łukasz@laptop")
        yield computer


def test_windows_and_linux_publish_the_same_version(newcomer, network, windows):
    azure = newcomer.azure
    azure_options = ["--arm-endpoint", azure.url, "--authority", azure.url]
    # Even a search for a managed identity must reach only the fake.
    identity = {"AZURE_POD_IDENTITY_AUTHORITY_HOST": azure.url}
    colleague = network.add_computer("colleague", newcomer.environment | identity)
    shutil.copy(newcomer.certificate, windows.drive / "azure.pem")
    windows.environment |= identity | {"REQUESTS_CA_BUNDLE": r"C:\azure.pem"}
    origin = windows.home / "origin"
    project = windows.home / "project"

    def run(*words, code=0):
        return windows.run("active-passive", *words, cwd=project, code=code)

    origin.mkdir()
    advice = windows.run("active-passive", "init", "mariadb", cwd=origin)
    assert "  active-passive azure plan\n" in advice
    sources = {"ssh_from": ["10.77.0.0/24"], "http_from": ["10.78.0.0/24"]}
    commit_project(origin, network.settings | sources | {"name": CLUSTER})
    clone_project(origin, project, "--config", "core.autocrlf=true")
    windows.run("cmd", "/c", "active-passive agent > loader.py", cwd=windows.home)
    is_same_agent = (windows.home / "loader.py").read_bytes() == build_agent()
    assert is_same_agent  # pytest would take minutes to show the difference.
    (project / "app/Thumbs.db").write_bytes(b"\xd0\xcf\x11\xe0")

    with open_forwarder(windows, colleague.environment) as calls:
        assert "Git for Windows" in run("azure", "up", "--yes", *azure_options, code=2)
        assert azure.groups == {}
        windows.path.append(r"C:\OpenSSL")
        run("azure", "up", "--yes", *azure_options)

        state = windows.home / "AppData/Local/azure-active-passive-cluster" / CLUSTER
        nodes = json.loads((state / "nodes_info.json").read_text())
        for name, entry in nodes.items():
            custom_data = azure.get_custom_data(name)
            network.boot(name, entry["public_ip"], custom_data, str(newcomer.certificate))
        assert "node1" in run("status")
        run("shell", "node1", "--", "echo", *ARGUMENTS)
        assert shlex.split(calls[-1][-1])[4:] == ["echo", *ARGUMENTS]

        shutil.copy(f"{colleague.key}.pub", windows.home / "colleague.pub")
        run("keys", "add", rf"{HOME}\colleague.pub", "--cluster", CLUSTER)
        run("keys", "replace", "--cluster", CLUSTER)
        from_windows = network.read_release()

        clone_project(origin, colleague.project)
        address = nodes["node1"]["public_ip"]
        colleague.type(f"active-passive recover {address} {shlex.join(azure_options)}")
        colleague.type("active-passive publish --config cluster.toml")
        assert network.read_release() == from_windows
        root = network.nodes["node1"].install_files()
        assert {file.name: file.read_bytes() for file in (root / "opt/app").iterdir()} == {
            "grüße.env": b"PORT=8080\n"
        }

        run("azure", "down", "--disk", "--yes", *azure_options)
    assert azure.groups == {}
    assert not state.exists()
