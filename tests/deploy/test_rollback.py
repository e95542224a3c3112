"""`rollback` brings an earlier version back from the release web site."""

import json
import shutil
import subprocess
import sys

import pytest

from agent.config.service_stop import ServiceStop
from agent.util.reason import Reason
from deploy import CommandError
from deploy.operations.change.apply_release import ClusterSession, publish_change
from deploy.release.service_stop import begin_stop, get_service_stop
from deploy.release.site_releases import DirectorySite, download_version_files
from deploy.release.version_encryption import decrypt_secrets
from deploy.state_dir import CACHED_RELEASE_FILE
from tests.deploy.support import fake_cluster
from tests.deploy.test_secrets import read_tree
from tests.support.messages import assert_names
from tests.support.released import PREVIOUS_RELEASE, extract_release

pytestmark = pytest.mark.slow

cluster = fake_cluster.cluster


class Shop:
    """Publishes versions. Each passes at once, unless its name begins with "bad" or "slow"."""

    def __init__(self, cluster, folder):
        self.cluster = cluster
        self.folder = folder
        self.site = cluster.state / "site"
        self.script = "#!/bin/sh\necho {}\n"
        self.proven = ""
        self.is_silent = False  # Whether the nodes name no version.
        self.overrides = {}
        cluster.extra_status = lambda name: self.report(name) | self.overrides.get(name, {})

    @property
    def entry(self):
        return self.cluster.read_release().application

    @property
    def label(self):
        return self.entry.version.split()[0]

    @property
    def secrets(self):
        secrets = decrypt_secrets(self.entry, self.cluster.state / "cluster.key")
        return {name: value.decode() for name, value in secrets.items()}

    def report(self, name):
        version = self.entry.version if self.entry else ""
        if version.startswith("bad"):
            due = Reason("application_failed", "it has failed", node="node1", version=version)
            return {"application": self.proven, "application_due": due}
        if version.startswith("slow"):
            due = Reason("application_on_trial", "it is on trial", version=version)
            return {"application": "" if name == "node1" else self.proven, "application_due": due}
        self.proven = version
        return {"application": "" if self.is_silent else version}

    def publish(self, *labels, lines="", **secrets):
        """Publish each version without waiting, from a checkout that is deleted afterwards."""
        for label in labels:
            self.folder.mkdir()
            files = {"setup.sh": self.script.format(label), "VERSION": label, **secrets}
            files["cluster.toml"] = (
                f'setup = ["setup.sh", "VERSION"]\nsecrets = {json.dumps([*secrets])}\n'
                f"cluster_port = 80\nperiod_seconds = 2\n{lines}"
            )
            for name, text in files.items():
                (self.folder / name).write_text(text)
            self.cluster.run_checked("publish", "--no-wait", f"--config={self.folder}/cluster.toml")
            shutil.rmtree(self.folder)
            self.report("node1")

    def roll_back(self, *words):
        """Roll back, check that the site has the whole version, and return its name."""
        self.cluster.run_checked("rollback", "--yes", "--no-wait", *words)
        self.report("node1")
        key_files = [self.cluster.state / "cluster.key"]
        files = download_version_files(DirectorySite(self.site), self.entry, key_files)
        assert next(iter(files.items())) == ("setup.sh", self.script.format(self.label).encode())
        return self.label

    def expect_refusal(self, *words):
        before = read_tree(self.site)
        result = self.cluster.run("rollback", "--yes", *words)
        assert isinstance(result.exception, CommandError), result.output
        assert read_tree(self.site) == before
        return str(result.exception)

    def list_results(self):
        rows = json.loads(self.cluster.run("rollback", "--list", "--json").stdout)
        return [(row["version"].split()[0], row["result"]) for row in rows]


@pytest.fixture
def shop(cluster, tmp_path):
    return Shop(cluster, tmp_path / "checkout")


def test_rollback_changes_only_the_version_and_waits_for_it(shop):
    shop.publish("one")
    first = shop.entry
    shop.publish("two", lines="stop_seconds = 44")
    shop.cluster.run_checked("drain", "node3")
    before = shop.cluster.read_release()
    output = shop.cluster.run_checked("rollback", "--yes")
    after = shop.cluster.read_release()
    assert after.application == first
    changing = {"application": None, "generation": 0, "published": "", "unknown": {}}
    assert after._replace(**changing) == before._replace(**changing)
    assert_names(output, "file setup.sh: changed", "Migrations", "next `publish`", "is installed")


def test_each_rollback_goes_further_and_skips_failed_and_rolled_back_versions(shop):
    shop.publish("one", "two", "bad", "three")
    assert shop.roll_back() == "two"
    shop.publish("four")
    assert shop.list_results() == [
        *(("four", "proven"), ("two", "passed"), ("three", "rolled_back")),
        *(("bad", "failed"), ("one", "passed")),
    ]
    assert [shop.roll_back(), shop.roll_back()] == ["two", "one"]
    assert_names(shop.expect_refusal(), "before one", "rollback --list")


def test_version_that_was_published_twice_does_not_return_after_its_rollback(shop):
    shop.publish("one", "two", "three", "two")
    assert [shop.roll_back(), shop.roll_back()] == ["three", "one"]


@pytest.mark.parametrize("label", ["bad", "slow"])
def test_unproven_version_is_replaced_by_the_last_proven_one_with_its_secrets(shop, label):
    shop.publish("one", "two", token="good")  # noqa: S106
    proven = shop.entry
    shop.publish(label, token="doubtful")  # noqa: S106
    shop.roll_back()
    assert shop.entry == proven
    assert shop.roll_back() == "one"


def test_old_version_of_a_drained_node_does_not_count_as_the_last_proven_one(shop):
    shop.publish("one")
    shop.overrides = {"node2": {"application": shop.entry.version, "drained": True}}
    shop.publish("two", "slow")
    assert shop.roll_back() == "two"


def test_named_version_can_undo_a_rollback(shop):
    shop.publish("one", "two", "three")
    digest = shop.entry.version[-8:]
    assert [shop.roll_back("one"), shop.roll_back(digest), shop.roll_back()] == [
        *("one", "three", "one")
    ]
    assert_names(shop.expect_refusal("seven"), "seven", "rollback --list")


def test_todays_secrets_stay_unless_the_old_ones_are_asked_for(shop):
    shop.publish("one", db="first", dropped="needed")
    shop.publish("two", db="second", added="new")
    assert shop.roll_back() == "one"
    assert shop.secrets == {"db": "second", "dropped": "needed", "added": "new"}
    shop.publish("three", db="third")
    shop.roll_back("--old-secrets")
    assert shop.secrets["db"] == "second"
    assert_names(shop.expect_refusal("one"), "Several", shop.entry.version[-8:])


def test_change_of_only_a_secret_is_undone_only_on_request(shop):
    shop.publish("one", db="first")
    shop.publish("one", db="second")
    assert_names(shop.expect_refusal(), "--old-secrets")
    shop.roll_back("--old-secrets")
    assert shop.secrets == {"db": "first"}


@pytest.mark.parametrize("damage", ["deleted", "changed", "forged release"])
def test_unusable_version_is_refused_before_anything_is_published(shop, damage):
    shop.publish("one")
    name = shop.entry.version
    shop.publish("two")
    file = shop.site / "bootstrap/application" / name[-8:] / "VERSION"
    if damage == "deleted":
        shutil.rmtree(file.parent)
    elif damage == "changed":
        shutil.copy(file.with_name("setup.sh"), file)
    else:
        with (shop.site / "bootstrap/releases/2/release.json").open("a") as release:
            release.write("\n")
    assert_names(shop.expect_refusal(), name, "active-passive publish")


def test_version_of_an_earlier_cluster_key_is_refused(shop):
    shop.publish("one")
    (shop.cluster.state / "cluster.key").write_text("77" * 32 + "\n")
    shop.publish("two")
    assert_names(shop.expect_refusal(), "cluster.key", "decrypt")


def test_version_with_an_unknown_result_is_neither_chosen_nor_skipped(shop):
    shop.publish("one", "two")
    shop.is_silent = True
    shop.publish("three")
    assert_names(shop.expect_refusal(), "No node", "rollback VERSION")
    shop.is_silent = False
    assert_names(shop.expect_refusal(), "before three", "rollback VERSION")
    assert ("two", "unknown") in shop.list_results()
    assert shop.roll_back("two") == "two"


def test_computer_that_has_seen_none_of_the_versions_can_roll_back(shop):
    cached = shop.cluster.state / CACHED_RELEASE_FILE
    first_release = cached.read_bytes()
    shop.publish("one", "two")
    cached.write_bytes(first_release)
    assert shop.roll_back() == "one"


def test_rollback_asks_after_it_has_shown_the_change(shop):
    shop.publish("one", "two")
    for answer in ("", "n\n"):
        result = shop.cluster.run("rollback", "--no-wait", input=answer)
        assert result.exit_code
        assert shop.label == "two"
    assert result.output.index("setup.sh: changed") < result.output.index("[y/N]")
    assert shop.cluster.run("rollback", "--no-wait", input="y\n").exit_code == 0
    assert shop.label == "one"


def test_rollback_during_a_stop_is_the_version_that_start_runs(shop):
    shop.publish("one", "two")
    session = ClusterSession("", as_json=False, state_dir=shop.cluster.state)
    publish_change(session, lambda release: begin_stop(release, ServiceStop(node="node1")))
    assert shop.roll_back() == "one"
    assert get_service_stop(shop.cluster.read_release()).version == shop.entry.version


@pytest.mark.parametrize(
    ("options", "way"), [((), "restarts in place"), (("--old-secrets",), "the secret db")]
)
def test_rollback_moves_the_service_only_for_a_secret_that_the_base_uses(shop, options, way):
    table = '[service]\nunits = "app"\nkeep_running = []\n[service.files]\n"/opt/app/v" = "VERSION"'
    shop.script = "#!/bin/sh\ncat /etc/credstore/db\n"
    shop.publish("one", lines=table, db="first")
    shop.publish("two", lines=table, db="second")
    output = shop.cluster.run_checked("rollback", "--yes", "--no-wait", *options)
    assert shop.label == "one"
    assert_names(output, "file /opt/app/v: changed", way)


def test_rollback_warns_before_it_shortens_the_retention_of_backups(shop):
    table = (
        'disk_gib = 4\n[service]\nunits = "app"\ndirectories = ["/srv/app"]\n'
        '[backup]\nrepository = "restic"\nfiles = ["/srv/app"]\n'
    )
    shop.publish("one", lines=f"{table}keep_days = 7", restic="A=b")
    shop.publish("two", "three", lines=f"{table}keep_days = 365", restic="A=b")
    outputs = [shop.cluster.run("rollback", *words, input="n\n").output for words in ([], ["one"])]
    assert ["[backup]" in output for output in outputs] == [False, True]


def test_agent_of_the_previous_release_accepts_a_release_of_rollback(shop, tmp_path):
    extract_release(PREVIOUS_RELEASE, tmp_path / "old")
    shop.publish("one", "two")
    shop.roll_back()
    code = (
        "import sys; from agent.config.release import parse_release;"
        " print(parse_release(sys.stdin.buffer.read()).application.version)"
    )
    output = subprocess.check_output(
        [sys.executable, "-S", "-c", code],
        input=(shop.site / "bootstrap/release.json").read_bytes(),
        cwd=tmp_path / "old",
    )
    assert output.decode().strip() == shop.entry.version
