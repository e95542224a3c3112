"""Begin workflows with the command of a released version, and continue them with today's.

Each workflow calls `upgrade` where the operator installs today's command. It ends with nodes that
must have received a later release, and that must be able to decrypt it.
"""

import json
import shutil
from hashlib import sha256

import pytest

from agent.update.release_client import ReleaseClient
from deploy.release.application_files import (
    decrypt_checksums,
    get_application_file_path,
    parse_checksums,
)
from deploy.release.signing import run_openssl_enc
from tests.azure.support.hints import build_endpoint_options
from tests.docs.support.documents import CHECKOUT
from tests.support.messages import assert_names
from tests.support.released import COMMIT_0_12_1, COMMIT_0_13, extract_release, read_released_file
from tests.support.routes import CLUSTER, add_operator, make_nodes, open_network

OLD = "0.12.1"
NEW = "0.13.0"
COMMITS = {OLD: COMMIT_0_12_1, NEW: COMMIT_0_13}
ADDRESSES = {"db-a": "127.40.0.11", "db-b": "127.40.0.12", "db-c": "127.40.0.13"}
STAGING = {"db-a": "127.41.0.11", "db-b": "127.41.0.12", "db-c": "127.41.0.13"}
NODES = "--nodes-info nodes_info.json"
CONFIG = "--config cluster.toml"
RECOVER_OPTIONS = "127.40.0.11 --load-balancer 127.40.0.9"
SERVICE = '[service]\nunits = ["web.service"]\nfiles = { "/srv/web/index.html" = "index.html" }\n'
LATER_PAUSE_SECONDS = 6


class Story:
    """An operator with a small web service, who begins with a released command."""

    def __init__(self, network, cloud, version, source):
        self.network = network
        self.cloud = cloud
        self.version = version
        self.www = network.served.path
        self.ann = self.add_computer("ann")
        self.ann.type("active-passive init")
        head = self.ann.read("cluster.toml").partition("\n[service]")[0]
        self.write("cluster.toml", f"{head}\n{SERVICE}")
        self.write("web.service", "[Service]\nExecStart=/usr/bin/python3 -m http.server 8090\n")
        self.write("index.html", "first\n")
        self.ann.set(name=CLUSTER, ssh_from=["10.77.0.0/24"], **network.settings)
        self.ann.environment["PYTHONPATH"] = str(source)
        assert version in self.run("--version")

    def add_computer(self, name):
        options = " ".join(build_endpoint_options(self.cloud))
        return self.network.add_computer(name, self.cloud.environment | {"AZURE_OPTIONS": options})

    def run(self, line, code=0):
        return self.ann.type(f"active-passive {line}", code)

    def write(self, name, text):
        (self.ann.project / name).write_text(text)

    def copy(self, source, target):
        shutil.copytree(self.ann.project / source, self.ann.project / target, dirs_exist_ok=True)

    def upgrade(self):
        """Install today's command, and edit a setting and the service for a later release."""
        self.ann.environment["PYTHONPATH"] = str(CHECKOUT)
        self.ann.set(pause_seconds=LATER_PAUSE_SECONDS)
        self.write("index.html", "later\n")

    def write_user_data(self, options="", *, stage="", addresses=ADDRESSES, names=("db-a",)):
        self.ann.write_nodes(make_nodes(addresses))
        url = f"{self.network.web_site}{stage}/bootstrap"
        for name in names:
            self.run(f"user-data {name} {NODES} --bootstrap-url {url} {options} > {name}.yaml")

    def boot(self, names=("db-a",)):
        for name in names:
            self.network.boot(name, ADDRESSES[name], self.ann.read(f"{name}.yaml"))

    def join(self):
        self.ann.set(web_site=self.network.web_site)
        self.ann.write_nodes(make_nodes(ADDRESSES))
        self.run("join nodes_info.json --load-balancer 127.40.0.9")
        self.www = self.network.served.path = self.ann.state / "site"
        for name, address in ADDRESSES.items():
            self.network.boot(name, address, (self.ann.state / f"join/{name}.sh").read_text())

    def create_on_azure(self):
        self.run("azure up --yes")
        for name, entry in json.loads((self.ann.state / "nodes_info.json").read_text()).items():
            text = self.cloud.azure.get_custom_data(name)
            self.network.boot(name, entry["public_ip"], text, str(self.cloud.certificate))

    def drain(self, name):
        self.ann.change(f"active-passive drain {name}")
        assert name in self.network.read_release().drained

    def assert_page(self, text):
        for node in self.network.nodes.values():
            assert f"{text}\n".encode() in download_service(node)


def download_service(node):
    """Return the service's files as the node gets them, and assert that its key decrypts them."""
    application = node.sync().application
    if not application:  # The node runs the service from its custom data.
        return []
    _, checksums = decrypt_checksums(application, node.paths.cluster_key)
    assert checksums, f"{node.name} cannot decrypt its release"
    site = node.settings["bootstrap_url"].removesuffix("/bootstrap")
    files = []
    for name, digest in parse_checksums(checksums).items():
        url = f"{site}/{get_application_file_path(application, name)}"
        encrypted = node.session.get(url, timeout=30).content
        files.append(run_openssl_enc("-d", node.paths.cluster_key, encrypted).stdout)
        assert sha256(files[-1]).hexdigest() == digest, f"{node.name} cannot decrypt {name}"
    return files


# ---- Where releases go


def export_then_azure_up(story):
    story.run("user-data node1 > node1.yaml")
    story.run("publish --to out")
    story.create_on_azure()
    story.upgrade()
    story.drain("node3")
    story.run(f"publish {CONFIG}")
    story.assert_page("later")


def export_overtakes_azure_cluster(story):
    story.run("publish --to out")
    story.ann.set(pause_seconds=7)
    story.run("publish --to out")
    story.create_on_azure()
    story.run("publish --to out")  # Version 0.13.0 takes the export for the latest release.
    story.upgrade()
    if story.version == NEW:
        cache = story.ann.state / "release.json"
        assert_names(story.run("publish", code=2), f"delete {cache}", "`recover ADDRESS`")
        cache.unlink()
        story.run(f"recover {story.network.read_release().nodes['node1']['public_ip']}")
    story.run(f"publish {CONFIG}")
    story.assert_page("later")


def export_then_azure_up_with_own_web_server(story):
    story.run("publish --to out")
    story.upgrade()
    story.ann.set(web_site=story.network.web_site)
    story.network.served.path = story.ann.state / "site"
    story.create_on_azure()
    story.drain("node3")
    story.assert_page("later")


def export_beside_azure_cluster(story):
    story.create_on_azure()
    story.upgrade()
    story.run(f"publish --to out --cluster {CLUSTER} {CONFIG}")
    out = story.ann.project / "out"
    for file in filter(lambda path: path.is_file(), out.rglob("[!.]*")):
        story.cloud.azure.web_files[str(file.relative_to(out))] = file.read_bytes()
    story.drain("node3")
    story.assert_page("later")


def build_directory_is_copied(story):
    story.join()
    export = f"publish --to build --cluster {CLUSTER} {CONFIG}"
    story.run(export)
    story.copy("build", story.www)
    story.upgrade()
    story.run(export)
    story.assert_page("first")  # A pipeline may wait for an approval before it copies.
    story.copy("build", story.www)
    story.drain("db-c")
    story.run(f"keys replace --cluster {CLUSTER}")
    story.network.assert_only_key(story.ann.read_cluster_key())
    story.assert_page("later")


def web_site_has_moved(story):
    story.join()
    story.copy(story.www, "www")
    story.network.served.path = story.ann.project / "www"
    story.run(f"publish --to www --cluster {CLUSTER} {CONFIG}")
    story.upgrade()
    story.run("publish --to www")
    story.drain("db-c")
    story.assert_page("later")


def second_operator_after_join(story):
    story.join()
    bob = story.add_computer("bob")
    add_operator(story.ann, bob, RECOVER_OPTIONS)
    story.upgrade()
    bob.type(f"active-passive publish --to {story.www}")
    bob.change("active-passive drain db-b")
    story.run(f"publish {CONFIG}")
    assert story.network.read_release().drained == ["db-b"]
    story.assert_page("later")


def own_tools_then_recover(story):
    story.write_user_data(names=ADDRESSES)
    story.run(f"publish --to {story.www} {NODES}")
    story.boot(ADDRESSES)
    story.upgrade()
    story.run(f"publish --to {story.www} {NODES}")
    story.write_user_data()
    story.boot()
    story.run(f"recover {RECOVER_OPTIONS}")
    story.drain("db-c")
    story.run(f"publish {CONFIG}")
    story.run(f"keys replace --cluster {CLUSTER}")
    story.assert_page("later")


# ---- Which key encrypts them


def job_with_fresh_home(story):
    publish = f"publish --to {story.www} {NODES} {CONFIG}"
    story.write_user_data()
    story.run(publish)
    story.boot()
    story.upgrade()
    shutil.rmtree(story.ann.state)
    story.write_user_data()
    assert_names(story.run(publish), "warning", str(story.ann.state), "recover")


def nodes_have_another_key(story):
    story.write_user_data()
    (story.ann.project / "vault").mkdir()
    story.write("vault/cluster.key", "5a" * 32 + "\n")
    story.write_user_data("--cluster-key vault/cluster.key")
    story.run(f"publish --to {story.www} {NODES} --cluster vault")
    story.boot()
    story.run(f"publish --to {story.www}")  # Version 0.13.0 encrypts with the wrong key.
    story.upgrade()
    story.run(f"publish --to {story.www} --cluster vault")
    story.write("index.html", "withheld\n")
    story.run(f"publish --to {story.www}")
    story.assert_page("later")


def jobs_with_state_key_or_neither(story):
    story.write_user_data()
    story.run(f"publish --to {story.www} {NODES} --cluster {story.ann.state}")
    story.boot()
    story.upgrade()
    shutil.move(story.ann.state, story.ann.project / "records")
    (story.ann.project / "vault").mkdir()
    story.write("vault/cluster.key", story.ann.read("records/cluster.key"))
    for number, option in enumerate(["--cluster records", "--cluster vault", ""]):
        story.ann.set(start_seconds=200 + number)
        story.run(f"publish --to out{number} {option}")
        story.copy(f"out{number}", story.www)
        story.copy(story.www, f"out{number + 1}")
        release = story.network.nodes["db-a"].sync()
        assert release.settings.by_name["start_seconds"] == 200 + number
    story.assert_page("later")


# ---- Two clusters with one name


def second_stage_is_created(story):
    story.write_user_data(stage="/staging", addresses=STAGING)
    story.run(f"publish --to {story.www}/staging {NODES}")
    story.upgrade()
    story.run(f"publish --to {story.www}/staging {NODES}")
    story.write_user_data(stage="/production")
    story.run(f"publish --to {story.www}/production {NODES}")
    story.boot()
    assert story.network.nodes["db-a"].release.nodes == make_nodes(ADDRESSES)


def second_stage_gets_new_vm(story):
    """The stages have the same private addresses, in separate networks."""
    story.write_user_data(stage="/production")
    story.run(f"publish --to {story.www}/staging {NODES}")
    option = "--cluster records" if story.version == NEW else ""  # It refuses without the option.
    story.run(f"publish --to {story.www}/production {NODES} {option}")
    story.upgrade()
    for stage in ("staging", "production"):
        story.run(f"publish --to {story.www}/{stage} {NODES} {CONFIG}")
    story.write_user_data(stage="/production")
    story.boot()


WORKFLOWS = {
    export_then_azure_up: {NEW},
    export_then_azure_up_with_own_web_server: {NEW},
    export_overtakes_azure_cluster: {NEW},
    export_beside_azure_cluster: set(),
    build_directory_is_copied: {OLD, NEW},
    web_site_has_moved: set(),
    second_operator_after_join: set(),
    own_tools_then_recover: set(),
    job_with_fresh_home: {OLD, NEW},
    nodes_have_another_key: {OLD, NEW},
    jobs_with_state_key_or_neither: set(),
    second_stage_is_created: {OLD, NEW},
    second_stage_gets_new_vm: {OLD, NEW},
}
"""Each workflow, with the first versions after which 0.13.0 fails it. The others are long tests."""


def list_cases():
    for workflow, failed_after in WORKFLOWS.items():
        for version in COMMITS:
            marks = [] if version in failed_after else [pytest.mark.long, pytest.mark.sample(None)]
            yield pytest.param(workflow, version, marks=marks)


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    directories = {version: tmp_path_factory.mktemp("release") for version in COMMITS}
    for version, directory in directories.items():
        extract_release(COMMITS[version], directory)
        sample = read_released_file(COMMITS[version], "nodes_info.json")
        (directory / "nodes_info.json").write_text(sample)
    return directories


@pytest.fixture
def story(version, sources, operator, tmp_path, monkeypatch):
    # The self-check of another agent version would read this computer's /etc/bootstrap.
    monkeypatch.setattr(ReleaseClient, "run_self_check_of", lambda *_: None)
    with open_network(tmp_path / "network") as network:
        yield Story(network, operator, version, sources[version])


@pytest.mark.parametrize(("workflow", "version"), list(list_cases()))
def test_nodes_receive_and_decrypt_later_release(story, workflow):
    workflow(story)
    assert story.network.nodes
    for node in story.network.nodes.values():
        download_service(node)
        assert node.sync().settings.by_name["pause_seconds"] == LATER_PAUSE_SECONDS
