"""A new version of the application, from the operator's files to the web site."""

import json
import re
import shutil
import signal

import pytest

from agent import __version__
from agent.config.release import SERVICE_SETTING_NAMES
from agent.util.reason import Reason, collect_reason_fields
from deploy.operations import rollout_progress
from deploy.release.edit import serialize_release
from deploy.release.publish import DirectorySite
from deploy.release.signing import find_signing_key, run_openssl_enc, sign_data
from tests.deploy import test_releases
from tests.support.http_server import Page

cluster = test_releases.cluster
PASSWORD = "correct horse battery staple"  # noqa: S105 - of nobody
SCRIPT = f"#!/bin/sh\necho {PASSWORD}\n"


@pytest.fixture
def company(cluster, tmp_path):
    """Somebody who has a service, and a cluster for it."""
    made = Company(cluster, tmp_path / "app")
    made.folder.mkdir()
    made.writes({"setup.sh": SCRIPT, "billing.py": "print('one')\n"})
    return made


class Company:
    """The files of a service, beside a `cluster.toml`."""

    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        self.cluster.tells = self.node_tells
        self.due = {}  # what a node says of a new version, look by look
        self.fails = ""  # what all nodes say of whatever version is published

    def node_tells(self, name):
        """A node that has each version at once, unless it says something else."""
        application = self.cluster.release().application
        sentences = self.due.get(name, [""]) if application else [""]
        due = sentences.pop(0) if len(sentences) > 1 else sentences[0]
        runs = application.version if application else None
        if self.fails and application:
            sentence = f"{application.version} {self.fails}"
            due = Reason("application_failed", sentence, version=application.version)
        status = {"application": "" if due else runs, "application_due": due}
        return {"version": __version__, **status, "codes": collect_reason_fields(status)}

    def writes(self, files, *settings):
        for name, text in files.items():
            (self.folder / name).write_text(text)
        names = ", ".join(f'"{name}"' for name in files)
        text = "\n".join((f"setup = [{names}]", *settings, ""))
        (self.folder / "cluster.toml").write_text(text)

    def publishes(self, *words, code=0):
        config = ("--config", str(self.folder / "cluster.toml"))
        return self.cluster.said("publish", *config, *words, code=code)

    @property
    def application(self):
        return self.cluster.release().application

    def served(self):
        """What the web site has of the application, by its name there."""
        folder = self.cluster.state / "site" / "bootstrap" / "application"
        files = (file for file in sorted(folder.rglob("*")) if file.is_file())
        return {str(file.relative_to(folder)): file.read_bytes() for file in files}

    def opened(self, key=None):
        """The same, as a node with this key reads it."""
        key = key or self.cluster.state / "cluster.key"
        return {
            name: run_openssl_enc("-d", key, data).stdout for name, data in self.served().items()
        }


def test_a_release_names_the_files_and_only_those_with_the_clusters_key_read_them(company):
    said = company.publishes()
    version = company.application.version
    assert f"application: none -> {version}\n" in said
    assert "warning: update every copy of the command first" in said
    assert re.fullmatch("[0-9a-f]{8}", version)
    assert company.opened() == {
        f"{version}/billing.py": b"print('one')\n",
        f"{version}/setup.sh": SCRIPT.encode(),
    }
    site = company.cluster.state / "site"
    public = [file.read_bytes() for file in site.rglob("*") if file.is_file()]
    assert not [data for data in public if PASSWORD.encode() in data]


def test_an_order_keeps_what_a_newer_copy_of_the_command_has_written(company):
    """As at night, by `drain` from a computer that nobody has updated."""
    company.publishes()
    company.cluster.run("switchover", "--to", "node3")
    newer = json.loads(serialize_release(company.cluster.release()))
    for part in (
        *(newer, newer["settings"], newer["application"], newer["prefer"]),
        newer["files"]["loader.py"],
    ):
        part["of_next_year"] = {"b": [1], "a": None}
    write_signed(company.cluster, newer)
    company.cluster.said("drain", "node2")
    ordered = json.loads(serialize_release(company.cluster.release()))
    ordered["allowed_signers"] = newer["allowed_signers"]
    assert ordered.pop("drained") == ["node2"]
    assert newer.pop("drained") == []
    assert ordered.pop("generation") == newer.pop("generation") + 1
    assert ordered | {"published": ""} == newer | {"published": ""}


def write_signed(cluster, release):
    """Put a release there, as another version of the command does."""
    site, number = DirectorySite(cluster.state / "site"), release["generation"] + 1
    data = json.dumps(release | {"generation": number}).encode()
    release["generation"] = number
    signature = sign_data(find_signing_key("", cluster.state), data)
    site.write(f"bootstrap/releases/{number}/release.json.sig", signature)
    site.write("bootstrap/release.json", data)


def test_the_same_files_change_nothing_and_others_have_a_version_of_their_own(company):
    company.publishes()
    before, first = company.served(), company.application
    said = company.publishes()
    assert "Release 2 of lab says so already." in said
    assert "\npublished " not in said
    assert company.served() == before
    company.writes({"setup.sh": SCRIPT, "VERSION": "2.1 \x1b[2J\nof May\n"})
    assert "warning" not in company.publishes()
    second = company.application.version
    assert re.fullmatch(r"2\.1 \[2J [0-9a-f]{8}", second)
    assert f"{second[-8:]}/VERSION" in company.served()
    company.writes({"setup.sh": SCRIPT, "billing.py": "print('one')\n"})
    company.publishes()
    assert company.application == first


def test_a_new_key_of_the_cluster_opens_the_files_and_makes_no_new_version(company, tmp_path):
    company.publishes()
    before, version = company.opened(), company.application.version
    old = shutil.copy(company.cluster.state / "cluster.key", tmp_path / "old.key")
    company.cluster.said("keys", "rotate")
    assert company.opened() == before
    assert company.opened(old) != before
    assert company.application.version == version
    assert "Release 3 of lab says so already." in company.publishes()
    assert company.application.version == version


@pytest.mark.parametrize(
    "line",
    [
        'notify = "hooks.example.com"',
        'patch_window = "Sunday 2:00"',
        "period_seconds = 7",
    ],
)
def test_a_value_that_can_not_be_is_refused_before_anything_is_published(company, line):
    company.writes({"setup.sh": SCRIPT}, line)
    done = company.cluster.run("publish", "--config", str(company.folder / "cluster.toml"))
    name, _, value = line.replace('"', "").partition(" = ")
    assert f"cluster.toml: {name} = {value}: use " in str(done.exception)
    assert done.output == ""
    assert company.cluster.release().generation == 1


def test_without_files_each_node_keeps_its_own_and_earlier_copies_read_the_release(company):
    company.writes({"setup.sh": SCRIPT}, "start_seconds = 90", 'unhealthy = "stop"')
    company.publishes()
    assert company.cluster.release().settings.start_seconds == 90
    assert company.cluster.release().settings.stop_seconds is None
    company.writes({}, "start_seconds = 90")
    said = company.publishes()
    assert "start_seconds: 90 -> none\n" in said
    release = json.loads(serialize_release(company.cluster.release()))
    assert "application" not in release
    assert not release["settings"].keys() & {*SERVICE_SETTING_NAMES}


# ---- Until all nodes have it


def test_publish_tells_how_far_a_new_version_is_until_all_nodes_have_it(company):
    company.due["node3"] = ["sets it up"] * 3 + ["tries it for 99 s", "tries it for 98 s", ""]
    said = company.publishes()
    version = company.application.version
    lines = [line[10:] for line in said.splitlines() if "s  node3" in line]
    assert lines == [
        *("node3 has applied it", "node3: sets it up", "node3: tries it for 99 s"),
        f"node3: has {version}",
    ]
    assert f" s  node1: has {version}\n" in said


def test_a_version_that_fails_ends_publish_with_1_and_is_tried_again_if_published_again(company):
    company.publishes()
    version = company.application.version
    company.writes({"setup.sh": SCRIPT, "VERSION": "Retry failed payments"})
    why = "setup.sh failed (exit code 7)"
    company.fails = f"failed on node2: {why}"
    said = company.publishes(code=1)
    named = company.application
    assert version not in named.version
    assert f" s  node1: {named.version} failed on node2: {why}\n" in said
    assert "they don't all have this version of your application" in said
    company.fails = ""
    assert "says so already" in company.publishes()
    for number in (1, 2):
        company.fails = f"failed on node2: {why}"
        company.publishes(code=1)
        assert company.application == named._replace(publication=number)


def test_a_version_with_which_clients_get_nothing_ends_publish_with_1(company, monkeypatch):
    monkeypatch.setattr(rollout_progress, "MAX_OUTAGE_SECONDS", 2.0)
    looks, usual = [], company.cluster.behind_the_balancer

    def answers(asked):
        """As usual, until the version has been on its way for some looks."""
        looks.extend([asked] if company.cluster.release().application else [])
        return usual(asked) if len(looks) < 4 else Page("no server", 503)

    def tells(name):
        waits = {"application": "another"} if name == "node3" and len(looks) < 4 else {}
        return company.node_tells(name) | waits

    company.cluster.sites.balancer.pages["/status.json"] = answers
    company.cluster.tells = tells
    said = company.publishes(code=1)
    assert "clients: node1 is active, but the load balancer serves nobody" in said


def test_a_new_agent_that_fails_ends_publish_too_since_it_comes_first(company):
    why = "generation 2: it failed on this node: publish another one"
    company.due["node1"] = ["waits with it: all nodes get the new agent first"]
    company.cluster.stays["node3"] = {"refused": why}
    said = company.publishes(code=1)
    assert f" s  node3: its new agent comes first, and {why}\n" in said


def test_nodes_whose_agent_knows_no_application_get_that_first(company):
    old = {"node2": {"version": "0.5.0"}}
    company.cluster.tells = lambda name: old.get(name) or company.node_tells(name)
    said = company.publishes(code=1)
    assert "what --config says comes after their new agent: run this again once all have" in said
    assert company.cluster.release().application is None
    assert not company.served()
    old.clear()
    company.publishes()
    assert company.application


def test_while_a_version_waits_for_an_agent_the_rest_comes_and_the_last_one_stays_whole(company):
    company.publishes()
    before, files = company.application, company.served()
    old = {"node2": {"version": "0.5.0"}}
    company.cluster.tells = lambda name: old.get(name) or company.node_tells(name)
    company.writes({"setup.sh": "#!/bin/sh\n"}, "pause_seconds = 0")
    company.publishes(code=1)
    assert (company.application, company.served()) == (before, files)
    assert company.cluster.release().settings.pause_seconds == 0


def test_people_who_installed_a_version_by_hand_say_so(company):
    company.publishes("--installed")
    assert company.application.is_preinstalled
    company.publishes()  # the same one
    assert company.application.is_preinstalled
    company.writes({"setup.sh": "#!/bin/sh\n"})
    company.publishes()
    assert not company.application.is_preinstalled
    refused = company.cluster.run("publish", "--installed")
    assert "use it with --config" in str(refused.exception)


def test_without_config_publish_says_what_differs_and_changes_none_of_it(company, monkeypatch):
    company.writes({"setup.sh": SCRIPT}, 'name = "lab"', "stop_seconds = 20")
    monkeypatch.chdir(company.folder)
    done = company.cluster.run("publish")
    assert re.search(
        r"cluster\.toml differs: application: none -> [0-9a-f]{8}; stop_seconds: none -> 20\. "
        r"`.*publish --config cluster\.toml` brings that\.\n",
        done.output,
    )
    assert company.cluster.release().generation == 1
    company.publishes()
    assert "differs" not in company.cluster.run("publish").output


def test_status_names_the_version_of_each_node_and_what_becomes_of_a_new_one(company):
    company.publishes()
    version = company.application.version
    sites = company.cluster.sites
    output = sites.status().output
    assert f"Application: {version} on node1, node2 and node3.\n" in output
    company.due["node3"] = [Reason("application_failed", "its new application failed")]
    output = sites.status().output
    assert f"Application: {version} on node1 and node2.\n" in output
    assert "node3: its new application failed.\n" in output
    nodes = sites.view()["nodes"]
    assert [node["application"] for node in nodes] == [version, version, None]
    assert nodes[2]["application_due"] == "its new application failed"


def test_ctrl_c_ends_the_command_and_no_rollout(company):
    presses = [signal.SIGINT]

    def tells(name):
        if company.cluster.release().application and name == "node1" and presses:
            signal.raise_signal(presses.pop())
        return company.node_tells(name) | {"application": "another"}

    company.cluster.tells = tells
    ignored = signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs ignore it
    try:
        assert "Release 2 stays, and the nodes go on: see `status`.\n" in company.publishes(code=1)
    finally:
        signal.signal(signal.SIGINT, ignored)


def test_after_a_leak_the_files_get_the_new_key_by_publish(company):
    """The nodes and the state folder got a new key by hand, as docs/security.md says."""
    company.publishes()
    (company.cluster.state / "cluster.key").write_text("7a" * 32 + "\n")
    said = company.cluster.run("keys", "rotate").output
    assert "Your application's files have another key: `publish --config` helps." in said
    company.publishes()
    assert SCRIPT.encode() in company.opened().values()
