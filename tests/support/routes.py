"""Operators who type the manual's commands, and stand-in nodes that show what reaches a node.

A stand-in node is a directory with the files of its first boot. It fetches releases with the
agent's own client, and reports them on a status page. The first undrained node calls itself active.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import requests
import yaml

from agent import __version__
from agent.config.cluster_keys import read_keys
from agent.config.release import load_current_release
from agent.protocol.marker import compute_key_id
from agent.update.release_client import read_last_release_check, sync_release
from agent.util.paths import Paths
from agent.version.rollout.start_setup import schedule_removal_of_old_files
from deploy.release.edit import build_agent
from deploy.release.version_encryption import decrypt_checksums, decrypt_secrets
from tests.docs.support.documents import CHECKOUT, read_document
from tests.support.fake_status import make_status_page
from tests.support.forked_commands import CLIENT_COMMAND, start_fork_server
from tests.support.http_server import NOT_FOUND, Page, open_web_servers
from tests.support.ssh_keys import make_ssh_key

CLUSTER = "ledger"
COMMAND_SECONDS = 240
PROGRAM_SCRIPT = """\
#!/bin/sh
case "$1" in azure) set -- "$@" $AZURE_OPTIONS ;; esac
[ -z "$FORK_SERVER" ] || exec {client} "$FORK_SERVER" "$@"
exec {python} -m deploy "$@"
"""
SSH_SCRIPT = """\
#!{python}
import json, pathlib, sys
if "-G" in sys.argv:
    sys.exit()
root = pathlib.Path({disks!r}, sys.argv[-2])
if not root.exists():
    sys.exit(255)
if "json.load" not in sys.argv[-1]:
    sys.exit(print("logged in to", sys.argv[-2]))
program, name, arguments = json.load(sys.stdin)
assert "PATHS = Paths()" in program
exec(program.replace("PATHS = Paths()", f"PATHS = Paths({{str(root)!r}})"))
print(json.dumps(globals()[name](*arguments)))
"""


def read_commands(page, heading):
    """Return the `active-passive` commands in the code blocks below a heading of the manual."""
    section = re.search(rf"(?ms)^#+ {heading}\n(.*?)(?=^#+ |\Z)", read_document(f"docs/{page}"))
    return re.findall(r"(?m)^ {4,}(active-passive .*?)(?: +#.*)?$", section[1])


def write_program(path, text):
    path.write_text(text)
    path.chmod(0o755)


class Computer:
    """An operator's computer, with an SSH key and an empty project directory."""

    def __init__(self, home, ssh_script, environment=os.environ):
        self.project = home / "project"
        self.project.mkdir(parents=True)
        self.key = make_ssh_key(home / ".ssh/id_ed25519", f"{home.name}@laptop")
        self.state = home / "state/azure-active-passive-cluster" / CLUSTER
        self.own_values = {"billing": CLUSTER}  # These replace the manual's example values.
        programs = home / "bin"
        programs.mkdir()
        script = PROGRAM_SCRIPT.format(client=shlex.join(CLIENT_COMMAND), python=sys.executable)
        write_program(programs / "active-passive", script)
        write_program(programs / "ssh", ssh_script)
        self.environment = environment | {
            "HOME": str(home),
            "XDG_STATE_HOME": str(home / "state"),
            "PYTHONPATH": str(CHECKOUT),
            "PYTHONDONTWRITEBYTECODE": "",  # Compiling takes longer than most commands.
            "PATH": f"{programs}:{environment['PATH']}",
        }

    def type(self, line, code=0):
        """Run a line in a shell with the operator's own values, and return its output."""
        for example, value in self.own_values.items():
            line = line.replace(example, str(value))
        with_azure = "AZURE_OPTIONS" in self.environment
        server = start_fork_server(self.environment["PYTHONPATH"], with_azure=with_azure)
        result = subprocess.run(
            ["sh", "-c", line],
            cwd=self.project,
            env=self.environment | {"FORK_SERVER": server.address},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_SECONDS,
            check=False,
        )
        print(f"$ {line}\n{result.stdout}", flush=True)
        assert result.returncode == code, line
        return result.stdout

    def change(self, line, code=0):
        """Run a command on the cluster, whose name a script must give instead of confirming it."""
        return self.type(f"{line} --cluster {CLUSTER}", code)

    def init(self, **settings):
        """Run `init mariadb`, and enter the operator's own settings."""
        self.type("active-passive init mariadb")
        self.set(**{"name": CLUSTER, "http_from": ["192.0.2.0/25"], **settings})

    def set(self, **settings):
        """Change settings in cluster.toml. None removes a setting."""
        file = self.project / "cluster.toml"
        kept = [
            line for line in file.read_text().splitlines() if line.split(" =")[0] not in settings
        ]
        added = [f"{name} = {json.dumps(value)}" for name, value in settings.items() if value]
        file.write_text("\n".join([*added, *kept, ""]))

    def write_nodes(self, nodes):
        (self.project / "nodes_info.json").write_text(json.dumps(nodes))

    def read(self, name):
        return (self.project / name).read_text()

    def read_cluster_key(self):
        return (self.state / "cluster.key").read_text().strip()


def make_nodes(addresses):
    """Return the content of `nodes_info.json`, given each node's public address by name."""
    return {
        name: {
            "ip_configuration_name": "",
            "network_interface_id": "",
            "private_ip": f"10.9.0.{number}",
            "public_ip": address,
        }
        for number, (name, address) in enumerate(addresses.items(), 11)
    }


def parse_first_boot_files(text):
    """Return the configuration files in custom data or in a join script, by name."""
    if not text.startswith("#cloud-config"):
        pattern = r"(?s)write /etc/bootstrap/first-boot/(\S+) \d+ <<'@END@'\n(.*?)@END@"
        return dict(re.findall(pattern, text))
    files = yaml.safe_load(text)["write_files"]
    return {
        Path(file["path"]).name: file["content"] for file in files if "first-boot" in file["path"]
    }


class StandInNode:
    """A node that has booted from custom data or run a join script."""

    def __init__(self, name, root, text, certificate):
        self.name = name
        self.files = parse_first_boot_files(text)
        self.settings = dict(re.findall(r"(\w+) = (.*)", self.files["loader.conf"]))
        assert re.match(r"https?://127\.", self.settings["bootstrap_url"])
        self.paths = Paths(str(root))
        self.pages = root / "var/www/html"
        for directory in (self.paths.config_dir, self.paths.runtime_dir, self.pages):
            directory.mkdir(parents=True)
        for file, content in (self.files | {"loader.py": build_agent().decode()}).items():
            (self.paths.config_dir / file).write_text(content)
        self.session = requests.Session()
        self.session.trust_env = False
        self.session.verify = certificate
        self.lock = threading.Lock()
        self.release = None

    def sync(self):
        """Ask the web site for a release, and return the release that the node then has."""
        with self.lock:
            url = self.settings["bootstrap_url"]
            sync_release(self.session, url, self.paths, time.monotonic() + COMMAND_SECONDS)
            self.release = load_current_release(self.paths)
            key_ids = " ".join(map(compute_key_id, read_keys(self.paths)))
            for peer in json.loads(self.files["nodes_info.json"]):
                (self.pages / f"{peer}.html").write_text(key_ids)
            return self.release

    def prepare_setup(self, *, is_first_boot):
        """Give setup.py what a node has, to install its custom data or the published version."""
        config_dir = self.paths.config_dir
        shutil.copy(CHECKOUT / "agent/scripts/download.py", config_dir)
        if is_first_boot:
            return
        application = self.sync().application
        decrypted = []
        for key in self.read_keys():
            (config_dir / "one.key").write_text(key)
            decrypted.append(decrypt_checksums(application, config_dir / "one.key")[1])
        if self.paths.setup_checksums.exists():
            schedule_removal_of_old_files(self.paths)
        self.paths.setup_checksums.write_text(max(decrypted))
        (config_dir / "setup.version").write_text(application.version[-8:])

    def build_setup_command(self, step):
        """Return the command for one step of tests/support/installation.py on this node."""
        arguments = [step, str(self.paths.root), self.settings["bootstrap_url"]]
        return [sys.executable, "-m", "tests.support.installation", *arguments]

    def install_files(self, *, is_first_boot=False):
        """Download and install the service's `files`, and return the node's root directory."""
        self.prepare_setup(is_first_boot=is_first_boot)
        environment = os.environ | {"no_proxy": "*"}
        if self.session.verify is not True:
            environment["SSL_CERT_FILE"] = self.session.verify
        for step in ("download", "install"):
            command = self.build_setup_command(step)
            subprocess.run(
                command, cwd=CHECKOUT, env=environment, timeout=COMMAND_SECONDS, check=True
            )
        return Path(self.paths.root)

    def read_keys(self):
        return [key.hex() for key in read_keys(self.paths)]

    def read_password(self):
        """Return the published `db-password`, decrypted with the node's oldest key."""
        return decrypt_secrets(self.sync().application, self.paths.cluster_key)[
            "db-password"
        ].decode()

    def is_active(self):
        release = self.release
        return self.name == next(name for name in release.nodes if name not in release.drained)

    def serve_probe(self, _):
        return Page() if self.is_active() else NOT_FOUND

    def serve_status(self, request):
        generation = self.release.generation
        last_check = read_last_release_check(self.paths)
        page = make_status_page(
            self.name,
            "active" if self.is_active() else "passive",
            version=__version__,
            application=self.release.application and self.release.application.version,
            serving_seconds=600 if self.is_active() else 0,
            release={
                "held": generation,
                "effective": generation,
                "waits_for": [],
                "runs": self.release.build,
                "proven": True,
                "refused": last_check.refused,
            },
            codes=dict(last_check.codes),
        )
        return page(request)


class ServedDirectory:
    """The pages of a web server that serves a directory."""

    def __init__(self, path):
        self.path = path

    def get(self, name, default):
        file = self.path / name.lstrip("/")
        return Page(file.read_bytes()) if file.is_file() else default


class Network:
    """The stand-in nodes, a web server for releases, and a port that stands for the service."""

    def __init__(self, directory, node_servers, other_servers):
        self.directory = directory
        self.node_servers = node_servers
        self.served = ServedDirectory(directory / "www")
        site = other_servers.site("127.40.0.80")
        site.pages = self.served
        self.web_site = site.url
        self.settings = {
            "cluster_port": node_servers.port,
            "ports": [str(other_servers.port)],
            "period_seconds": 10,
        }
        self.nodes = {}
        self.lock = threading.Lock()
        self.ssh_script = SSH_SCRIPT.format(python=sys.executable, disks=str(directory / "disks"))

    def add_computer(self, name, environment=os.environ):
        return Computer(self.directory / name, self.ssh_script, environment)

    def boot(self, name, address, text, certificate=True):
        """Start a node, or replace the one with this name. It must accept the current release."""
        with self.lock:
            if old := self.nodes.pop(name, None):
                old.site.pages.clear()
                shutil.rmtree(old.paths.root)
        node = StandInNode(name, self.directory / "disks" / address, text, certificate)
        assert node.sync(), f"{name} has accepted no release"
        node.site = self.node_servers.site(address)
        node.site.pages |= {"/status.json": node.serve_status, "/probe.html": node.serve_probe}
        with self.lock:
            self.nodes[name] = node
        return node

    def read_release(self):
        """Return the release that all nodes have."""
        first, *others = (node.sync() for node in self.nodes.values())
        assert others == [first, first]
        return first

    def read_password(self):
        """Return the `db-password` in the release that all nodes have."""
        self.read_release()
        return next(iter(self.nodes.values())).read_password()

    def assert_only_key(self, key):
        assert [node.read_keys() for node in self.nodes.values()] == [[key]] * 3


@contextmanager
def open_network(directory):
    """Yield a `Network` whose nodes keep asking for new releases."""
    stopped = threading.Event()

    def poll():
        while not stopped.wait(1):
            with network.lock:
                for node in network.nodes.values():
                    node.sync()

    with open_web_servers() as node_servers, open_web_servers() as other_servers:
        network = Network(directory, node_servers, other_servers)
        thread = threading.Thread(target=poll)
        thread.start()
        try:
            yield network
        finally:
            stopped.set()
            thread.join()


def publish_new_password(network, operator, command):
    """Change the secret, publish it with a command, and assert that the nodes can read it."""
    password = f"{operator.read('db-password').strip()}x\n"
    (operator.project / "db-password").write_text(password)
    operator.type(command)
    assert network.read_password() == password


def add_operator(operator, colleague, recover_options):
    """Follow docs/security.md to add a colleague who has the project's files."""
    operator.own_values["alice.pub"] = f"{colleague.key}.pub"
    operator.change(*read_commands("security.md", "Add an operator"))
    shutil.copytree(operator.project, colleague.project, dirs_exist_ok=True)
    colleague.type(f"active-passive recover {recover_options}")


def replace_key(network, operator):
    """Follow docs/security.md to replace the cluster key, and assert that the old one is gone."""
    leaked_key = operator.read_cluster_key()
    operator.change(*read_commands("security.md", "Replace a leaked cluster key"))
    assert operator.read_cluster_key() != leaked_key
    network.assert_only_key(operator.read_cluster_key())
    assert network.read_password() == operator.read("db-password")
