"""An operator returns after more releases than a command normally reads."""

import json
import shutil

import pytest

from deploy import CommandError
from deploy.operations.change.apply_release import ClusterSession
from deploy.operations.stop_start.hold_reports import survey_nodes
from deploy.release import site_releases
from deploy.release.edit import add_signer, remove_signer, serialize_release
from deploy.release.signing import RECOVER_HINT, encrypt_text, read_public_key, sign_data
from deploy.release.site_releases import (
    CURRENT_RELEASE_PATH,
    DirectorySite,
    fetch_and_cache_release,
    get_release_path,
    get_signature_path,
    load_cached_release,
)
from deploy.state_dir import SITE_DIR_NAME, StateDir
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names, raises_naming
from tests.support.ssh_keys import make_ssh_key

pytestmark = [pytest.mark.slow, pytest.mark.rotating]

cluster = fake_cluster.cluster

SCANNED = 4
"""Most tests lower the number of releases that are read at a time to this."""

MANY = 3 * SCANNED


class History:
    """The releases that others publish while the state directory stays at release 1.

    Only the key "operator" may sign at first. Each other key is created at its first use.
    """

    def __init__(self, cluster):
        self.state = cluster.state
        self.site = DirectorySite(self.state / SITE_DIR_NAME)
        self.release = cluster.read_release()
        self.requests = []

    def get_key(self, name):
        key = self.state / f"{name}_key"
        return key if key.exists() else make_ssh_key(key, name)

    def publish(self, signer, count=1, **changes):
        """Write releases to the site, whether or not their signer is allowed."""
        for _ in range(count):
            fields = {"generation": self.release.generation + 1, "cluster_key": None, **changes}
            self.release = self.release._replace(**fields)
            data = serialize_release(self.release)
            generation = self.release.generation
            self.site.write(get_signature_path(generation), sign_data(self.get_key(signer), data))
            self.site.write(get_release_path(generation), data)
            self.site.write(CURRENT_RELEASE_PATH, data)

    def add_key(self, name, *, by):
        self.release = add_signer(self.release, read_public_key(self.get_key(name)))
        self.publish(by)

    def remove_key(self, name, *, by):
        self.release = remove_signer(self.release, read_public_key(self.get_key(name)))
        self.publish(by)

    def fetch(self):
        """Fetch the latest release as each command does, and record the requests."""
        requests = self.requests

        class RecordingSite(DirectorySite):
            def read(self, name, limit_bytes):
                requests.append(name)
                assert len(requests) < 1000, "the search does not end"
                return super().read(name, limit_bytes)

        site = RecordingSite(self.site.path)
        return fetch_and_cache_release(site, self.state, self.get_key("operator")).release

    def assert_accepted(self):
        assert self.fetch() == self.release
        assert load_cached_release(self.state) == self.release

    def assert_refused(self):
        cached = load_cached_release(self.state)
        with raises_naming(CommandError, self.release.generation, RECOVER_HINT):
            self.fetch()
        assert load_cached_release(self.state) == cached


@pytest.fixture
def history(cluster, monkeypatch):
    monkeypatch.setattr(site_releases, "MAX_SCANNED_GENERATIONS", SCANNED)
    return History(cluster)


# ---- Releases that are accepted


@pytest.mark.long
def test_operator_can_stop_and_drain_after_1000_releases_of_a_new_key(cluster, tmp_path):
    history = History(cluster)
    history.add_key("pipeline", by="operator")
    history.publish("pipeline", 1000)
    shutil.copytree(cluster.state, tmp_path / "copy")

    # `stop` begins with this survey. Its other steps need booted nodes.
    survey = survey_nodes(ClusterSession("", False, tmp_path / "copy"))
    assert survey.release == history.release

    cluster.run_checked("drain", "node2")
    assert cluster.read_release().generation == 1003
    assert cluster.read_release().drained == ["node2"]


def test_drain_shows_its_progress_beside_the_json_output(cluster, history):
    history.add_key("pipeline", by="operator")
    history.publish("pipeline", MANY)
    result = cluster.run("drain", "node2", "--json")
    assert json.loads(result.stdout)["generation"] == 15
    assert_names(result.stderr, "2 to 5 of 14", "6 to 9 of 14")

    assert "Verifying" not in cluster.run_checked("undrain", "node2")


@pytest.mark.parametrize("deploys", range(SCANNED - 2, 2 * SCANNED + 2))
def test_no_release_is_left_out_or_read_twice(history, deploys):
    """Each release has a signer that only the release before it has added."""
    signer = "operator"
    for number in range(deploys):
        history.add_key(f"key{number}", by=signer)
        signer = f"key{number}"
    history.publish(signer)
    history.assert_accepted()
    assert len(set(history.requests)) == len(history.requests)


def test_interrupted_publications_do_not_end_the_search(history):
    history.publish("operator", generation=SCANNED)  # Publishing skips at most this many numbers.
    history.add_key("pipeline", by="operator")
    history.publish("pipeline", MANY)
    history.assert_accepted()


def test_cluster_key_that_was_rotated_long_ago_arrives_too(history):
    history.add_key("pipeline", by="operator")
    state = StateDir(history.state)
    history.publish("operator", cluster_key=encrypt_text("7a" * 32, state.key_file))
    history.publish("pipeline", MANY)
    history.assert_accepted()
    assert state.read_key() == "7a" * 32


@pytest.mark.parametrize("deployer", ["operator", "pipeline"])
def test_trusted_signer_needs_only_the_recent_releases(history, deployer):
    history.add_key("pipeline", by="operator")
    history.publish(deployer, MANY)
    history.publish("operator")
    history.assert_accepted()
    assert len(history.requests) == 2 * SCANNED


def test_damaged_recent_release_does_not_lock_out_a_trusted_signer(history):
    history.publish("operator", MANY)
    history.site.write(get_release_path(history.release.generation - 1), b"damaged")
    history.assert_accepted()


# ---- Releases that are refused


@pytest.mark.parametrize("later_releases", [0, 1, MANY])
def test_key_that_has_added_itself_is_refused(history, later_releases):
    history.publish("operator", MANY)
    history.add_key("stranger", by="stranger")
    history.publish("stranger", later_releases)
    history.assert_refused()


def test_key_that_an_untrusted_key_has_added_is_refused(history):
    history.add_key("friend", by="stranger")
    history.publish("friend", MANY)
    history.assert_refused()


def test_key_is_refused_if_the_release_that_added_it_was_altered(history):
    history.publish("operator")
    altered = add_signer(history.release, read_public_key(history.get_key("stranger")))
    history.site.write(get_release_path(2), serialize_release(altered))
    history.release = altered
    history.publish("stranger", MANY)
    history.assert_refused()


@pytest.mark.parametrize("later_releases", [0, 1, SCANNED, MANY])
@pytest.mark.parametrize("removed", ["operator", "colleague"])
def test_removed_key_is_refused(history, removed, later_releases):
    """The state directory still trusts the operator's key, and has never seen the colleague's."""
    history.add_key("colleague", by="operator")
    history.add_key("pipeline", by="operator")
    history.publish(removed, SCANNED)
    history.remove_key(removed, by="pipeline")
    history.publish("pipeline", later_releases)
    history.publish(removed)
    history.assert_refused()


@pytest.mark.parametrize("removed", ["operator", "colleague"])
@pytest.mark.parametrize("added", ["itself", "friend"])
def test_removed_key_cannot_add_a_key(history, removed, added):
    history.add_key("colleague", by="operator")
    history.add_key("pipeline", by="operator")
    history.remove_key(removed, by="pipeline")
    history.publish("pipeline", MANY)
    signer = removed if added == "itself" else added
    history.add_key(signer, by=removed)
    history.publish(signer)
    history.assert_refused()


def test_replayed_release_does_not_bring_back_a_removed_key(history):
    history.add_key("colleague", by="operator")
    history.remove_key("colleague", by="operator")
    history.publish("operator")
    history.add_key("colleague", by="colleague")
    history.publish("colleague", MANY)
    files = history.site.path / "bootstrap/releases"
    shutil.copytree(files / "2", files / "4", dirs_exist_ok=True)
    history.assert_refused()


def test_forged_release_with_a_huge_number_is_refused_after_a_short_search(history):
    history.publish("operator", MANY)
    history.publish("stranger", generation=10**8)
    history.assert_refused()
    assert len(history.requests) < 2 * MANY + 4 * SCANNED
