"""No release moves the service away from data that is on a node's own disk, and is not listed.

tests/lab/test_late_directory.py follows the printed steps on booted nodes.
"""

import json
import time
from dataclasses import replace
from pathlib import Path

import pytest

from agent.config.service_stop import ServiceStop
from agent.data.unlisted import UnlistedData, UnlistedPlace
from agent.installer.description import DESCRIPTION_NAME
from agent.util.json_codec import to_json
from deploy import CommandError
from deploy.cluster.settings import load_settings
from deploy.release.application import build_application_files
from deploy.release.application_files import get_application_file_path
from deploy.release.edit import build_next_release, describe_agent_files
from deploy.release.publish import cache_release, fetch_and_cache_release, publish_release
from deploy.release.service_stop import begin_stop
from deploy.release.signing import find_signing_key
from tests.deploy.support import fake_cluster
from tests.deploy.test_upgrade_guard import make_agent, open_site, silence
from tests.support.messages import assert_names
from tests.support.upgrade_steps import (
    delete_local_directories,
    paste_service_lines,
    read_printed_commands,
    set_service_key,
)

cluster = fake_cluster.cluster

CONFIG = Path("cluster.toml")
SETTINGS = 'name = "lab"\nperiod_seconds = 2\ncluster_port = 80\ndisk_gib = 4\n'
LATE = UnlistedData((UnlistedPlace("/opt/late", "owned"),))
OLD_AGENT = make_agent(b"0.17.1")
WAYS_TO_PUBLISH = pytest.mark.parametrize("way", ["cluster", "--to", "--dry-run"])


class Project:
    """A project with a service, whose nodes report what the test tells them to."""

    def __init__(self, cluster, fake_program):
        self.cluster = cluster
        self.fake_program = fake_program
        self.proven = None
        self.reports = {}
        cluster.extra_status = lambda name: {
            "application": self.proven,
            "unlisted_data": self.reports.get(name),
        }
        CONFIG.write_text(f'{SETTINGS}[service]\nunits = ["notes"]\n')
        self.write_unit("first")
        self.answer_searches(UnlistedData())

    def write_unit(self, text, more=""):
        Path("notes.service").write_text(f"[Service]\nExecStart=/usr/bin/echo {text}\n{more}\n")

    def answer_searches(self, data, exit_code=0, unshared=()):
        """Replace `ssh`. Only node2 says that it is active, if it is asked."""
        self.fake_program(
            "ssh",
            f"""while [ $# -gt 2 ]; do shift; done
            cat > request
            [ {exit_code} = 0 ] || exit {exit_code}
            grep -q '"list_unshared_directories"' request && exec echo '{json.dumps(unshared)}'
            case $2 in *json.load*) [ $1 = 127.0.0.12 ] && echo true || echo false; exit;; esac
            echo node${{1#127.0.0.1}} >> searched
            echo '{json.dumps(to_json(data))}'""",
        )

    @property
    def searched(self):
        return Path("searched").read_text().split() if Path("searched").exists() else []

    def edit_release(self, edit, **uploads):
        site, state = open_site(self.cluster), self.cluster.state
        key = find_signing_key("", state)
        previous = fetch_and_cache_release(site, state, key)
        release = edit(previous.release)
        published = publish_release(site, previous, release, key=key, now=time.time(), **uploads)
        cache_release(state, published.after)

    def publish_as_0_17_1(self, **changed):
        settings = replace(load_settings(None, {}), **changed)
        files = dict(build_application_files(settings))
        table = json.loads(files[DESCRIPTION_NAME])
        del table["local_directories"]
        files[DESCRIPTION_NAME] = json.dumps(table).encode()
        key_file = self.cluster.state / "cluster.key"
        draft = build_next_release(self.cluster.read_release(), settings, files, key_file)
        release = draft.release._replace(files=describe_agent_files(OLD_AGENT), file_settings=())
        self.edit_release(lambda _: release, code=OLD_AGENT, files=draft.encrypt_files(key_file))
        self.pass_trial()

    def pass_trial(self):
        self.proven = self.cluster.read_release().application.version

    def stop(self, name):
        self.edit_release(lambda release: begin_stop(release, ServiceStop(node=name)))

    def list_arguments(self, way):
        options = {"cluster": "--no-wait", "--to": f"--to={open_site(self.cluster).path}"}
        key = find_signing_key("", self.cluster.state)
        return "publish", f"--key={key}", options.get(way, way)

    def publish(self, way="cluster"):
        self.cluster.run_checked(*self.list_arguments(way))

    def refuse(self, way="cluster"):
        before = dict(open_site(self.cluster).list_checksums())
        result = self.cluster.run(*self.list_arguments(way))
        assert isinstance(result.exception, CommandError), result.output
        assert dict(open_site(self.cluster).list_checksums()) == before
        print(result.exception)
        return f"{result.exception}\n"


@pytest.fixture
def project(cluster, fake_program):
    return Project(cluster, fake_program)


@pytest.fixture
def serving(project):
    """Return a project whose first version serves, and which has been edited since."""
    project.publish()
    project.pass_trial()
    project.write_unit("second")
    return project


@pytest.fixture
def old(project):
    """Return a project that version 0.17.1 has published."""
    project.publish_as_0_17_1()
    return project


def add_on(name, path="/opt/late"):
    return ["shell", name, "--", "python3", "/etc/bootstrap/disk.py", "add", path]


# ---- Data that a node reports


@WAYS_TO_PUBLISH
def test_reported_data_refuses_a_version_until_the_lines_are_pasted(serving, way):
    serving.reports["node1"] = LATE
    refusal = serving.refuse(way)
    assert read_printed_commands(refusal) == [add_on("node1")]
    assert paste_service_lines(refusal, CONFIG)["directories"] == '["/opt/late"]'
    serving.publish(way)
    assert serving.searched == []


def test_data_inside_a_directory_that_cannot_be_shared_does_not_stay_behind(serving):
    code = UnlistedPlace("/opt", "written", can_be_shared=False)
    serving.reports["node1"] = UnlistedData((code, *LATE.places))
    refusal = serving.refuse()
    assert read_printed_commands(refusal) == [add_on("node1")]
    lines = paste_service_lines(refusal, CONFIG)
    assert lines == {"directories": '["/opt/late"]', "local_directories": '["/opt"]'}
    serving.publish()


def test_data_on_a_former_active_node_is_shared_from_there(serving):
    serving.reports["node3"] = LATE
    assert read_printed_commands(serving.refuse()) == [
        ["switchover", "--to", "node3"],
        add_on("node3"),
        ["switchover", "off"],
    ]


def test_second_copy_of_a_directory_is_named(serving):
    serving.cluster.forced_active = "node2"
    serving.reports = {"node1": LATE, "node2": LATE}
    refusal = serving.refuse()
    assert read_printed_commands(refusal) == [add_on("node2")]
    assert "same directory on node1" in refusal


def test_directory_that_cannot_be_shared_is_listed_as_local(serving):
    serving.reports["node1"] = UnlistedData((UnlistedPlace("/home", "owned", False),))
    refusal = serving.refuse()
    assert read_printed_commands(refusal) == []
    assert paste_service_lines(refusal, CONFIG)["local_directories"] == '["/home"]'
    serving.publish()


def test_cluster_without_disk_gets_the_disk_first(serving):
    serving.reports["node1"] = LATE._replace(has_shared_disk=False)
    refusal = serving.refuse()
    up, enable, add = read_printed_commands(refusal)
    assert (up[:2], enable[-1], add) == (["azure", "up"], "enable", add_on("node1"))
    set_service_key(CONFIG, "local_directories", '["/opt"]')
    serving.publish()


def test_only_a_new_version_is_refused(serving):
    serving.reports["node1"] = LATE
    serving.write_unit("first")
    CONFIG.write_text(f"stop_seconds = 20\n{CONFIG.read_text()}")
    serving.publish()
    serving.cluster.run_checked("drain", "node3")


def test_return_to_the_proven_version_is_not_refused(serving):
    serving.publish()
    serving.reports["node1"] = LATE
    serving.write_unit("third")
    serving.refuse()
    serving.write_unit("first")
    serving.publish()
    assert serving.cluster.read_release().application.version == serving.proven


def test_correction_during_a_stop_is_not_refused(serving):
    serving.reports["node1"] = LATE
    serving.stop("node1")
    serving.publish()


# ---- The upgrade from 0.17.1


@WAYS_TO_PUBLISH
def test_upgrade_needs_the_key(old, way):
    assert paste_service_lines(old.refuse(way), CONFIG) == {"local_directories": "[]"}
    old.publish(way)
    assert old.searched == ["node1", "node1"]


@WAYS_TO_PUBLISH
def test_upgrade_needs_the_data_of_the_active_node_listed(old, way):
    set_service_key(CONFIG, "local_directories", "[]")
    old.cluster.forced_active = "node3"
    old.answer_searches(LATE)
    refusal = old.refuse(way)
    assert old.searched == ["node3"]
    assert read_printed_commands(refusal) == [add_on("node3")]
    paste_service_lines(refusal, CONFIG)
    old.publish(way)


@pytest.mark.parametrize(
    ("data", "exit_code"),
    [(LATE, 255), (LATE, 1), (UnlistedData(is_complete=False), 0), ("welcome", 0)],
    ids=["no login", "no sudo", "unfinished", "no answer"],
)
def test_upgrade_without_a_search_needs_the_root_listed(old, data, exit_code):
    set_service_key(CONFIG, "local_directories", "[]")
    old.answer_searches(data, exit_code)
    assert_names(old.refuse(), "node1", "SSH", 'local_directories = ["/"]')
    set_service_key(CONFIG, "local_directories", '["/"]')
    old.publish()


@pytest.mark.parametrize("local", ["[]", '["/"]'])
def test_upgrade_waits_until_a_listed_directory_is_on_the_shared_disk(old, local):
    """The update of the agent moves the service before any node has the new list."""
    set_service_key(CONFIG, "directories", '["/opt/late"]')
    set_service_key(CONFIG, "local_directories", local)
    old.answer_searches(UnlistedData(), unshared=["/opt/late"])
    assert read_printed_commands(old.refuse()) == [add_on("node1")]
    old.answer_searches(UnlistedData())
    old.publish()


def test_upgrade_waits_until_a_parent_has_replaced_its_shared_directory(project):
    set_service_key(CONFIG, "directories", '["/opt/late/data"]')
    project.publish_as_0_17_1()
    set_service_key(CONFIG, "directories", '["/opt/late"]')
    set_service_key(CONFIG, "local_directories", "[]")
    project.answer_searches(UnlistedData(), unshared=["/opt/late"])
    copy_back = [*add_on("node1")[:-2], "copy-back", "/opt/late/data"]
    assert read_printed_commands(project.refuse()) == [copy_back, add_on("node1")]
    project.answer_searches(UnlistedData())
    project.publish()


def test_upgrade_without_a_disk_gets_the_disk_from_the_old_release(old):
    old.answer_searches(LATE._replace(has_shared_disk=False))
    refusal = old.refuse()
    assert_names(refusal, "/opt/late", "with version 0.17.1", "docs/disk.md")
    assert read_printed_commands(refusal) == []
    set_service_key(CONFIG, "local_directories", '["/opt/late"]')
    old.publish()


def test_upgrade_is_refused_while_no_node_is_active(old):
    set_service_key(CONFIG, "local_directories", "[]")
    old.cluster.forced_active = ""
    old.cluster.sites.balancer.pages.clear()
    assert_names(old.refuse(), "No node is active")


def test_upgrade_finds_the_active_node_behind_a_jump_host(old):
    set_service_key(CONFIG, "local_directories", "[]")
    silence(old.cluster, *old.cluster.sites.nodes)
    old.publish()
    assert old.searched == ["node2"]


def test_upgrade_during_a_stop_searches_the_node_with_the_data(old):
    old.stop("node3")
    old.cluster.forced_active = ""
    old.cluster.sites.balancer.pages.clear()
    old.answer_searches(LATE)
    assert_names(old.refuse(), "/opt/late")
    assert old.searched == ["node3"]


@pytest.mark.parametrize("lost", ["nothing", "description", "cluster key"])
def test_agent_alone_is_not_upgraded(old, lost):
    CONFIG.unlink()
    if lost == "description":
        path = get_application_file_path(old.cluster.read_release().application, DESCRIPTION_NAME)
        (open_site(old.cluster).path / path).unlink()
    elif lost == "cluster key":
        (old.cluster.state / "cluster.key").unlink()
    assert_names(old.refuse(), "cluster.toml", "[service]")


def test_commands_that_upgrade_nothing_work(old):
    old.cluster.run_checked("drain", "node3")
    assert old.searched == []


def test_service_may_be_removed(old):
    CONFIG.write_text(f"{SETTINGS}setup = []\n")
    old.publish()
    assert old.cluster.read_release().application is None


@pytest.mark.slow
def test_upgrade_is_guarded_until_the_new_version_serves_and_again_after_going_back(old):
    set_service_key(CONFIG, "local_directories", "[]")
    old.publish()
    old.answer_searches(LATE, exit_code=255)
    old.publish()  # This only repeats the release.
    old.write_unit("corrected")
    old.refuse()

    old.pass_trial()
    old.publish()
    delete_local_directories(CONFIG)
    old.publish_as_0_17_1()
    old.refuse()


def test_upgrade_prints_all_edits_in_one_refusal(project):
    project.publish_as_0_17_1(stop_seconds=20, explicit_names=frozenset({"setup", "stop_seconds"}))
    CONFIG.write_text(f"wait_for_stop = true\n{CONFIG.read_text()}")
    project.answer_searches(LATE)
    edits = "stop_seconds = 20", "wait_for_stop", "local_directories = []", '["/opt/late"]'
    assert_names(project.refuse(), *edits)


def test_declared_directory_of_an_old_service_gets_the_steps_of_the_upgrade(old):
    old.write_unit("first", "ReadWritePaths=/opt/late")
    old.answer_searches(LATE)
    assert read_printed_commands(old.refuse()) == [add_on("node1")]
