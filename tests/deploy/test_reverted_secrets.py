"""A computer without secret files, such as a pipeline, can revert a release that has failed."""

import pytest

from agent.util.reason import Reason
from deploy.cluster.settings import load_settings
from deploy.release.published_secrets import review_secrets
from deploy.status.judging.running_cluster import RunningCluster
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.deploy.test_secrets import (
    SETUP,
    decrypt_published_secrets,
    publish_and_expect_error,
    write_secrets,
)
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow

cluster = fake_cluster.cluster
app = test_application.app
SERVING = {"db-password": b"the password that works"}
FAILING_SETUP = {"setup.sh": "#!/bin/sh\nexit 1\n"}
CORRECTED_SETUP = {"setup.sh": "#!/bin/sh\nexit 0\n"}


def fail_release(app, secrets, setup=FAILING_SETUP):
    """Publish a good version and a failing one, delete all secret files, and return the former."""
    write_secrets(app, SERVING)
    app.publish()
    serving = app.application.version
    write_secrets(app, secrets, setup)
    app.publish("--no-wait")
    failed = app.application.version

    def get_status(name):
        if app.application.version != failed:
            return app.get_node_status(name)
        due = Reason("application_failed", "it failed", node="node2", version=failed)
        return {"application": serving, "application_due": due}

    app.cluster.extra_status = get_status
    for name in {*SERVING, *secrets}:
        (app.folder / name).unlink()
    return serving


@pytest.mark.parametrize(
    "secrets", [{}, {"renamed": b"new"}, {"db-password": b"new"}], ids=["drop", "rename", "change"]
)
def test_revert_is_the_version_that_serves(app, secrets):
    serving = fail_release(app, secrets)
    write_secrets(app, {"db-password": None})
    app.publish()
    assert decrypt_published_secrets(app) == SERVING
    assert app.application.version == serving


def test_correction_finds_the_secrets_of_both_versions(app):
    fail_release(app, {"token": b"new"})
    write_secrets(app, {"db-password": None, "token": None}, CORRECTED_SETUP)
    app.publish()
    assert decrypt_published_secrets(app) == SERVING | {"token": b"new"}


@pytest.mark.parametrize(("next_setup", "code"), [(CORRECTED_SETUP, 0), (FAILING_SETUP, 1)])
def test_correction_and_retry_of_new_files_keep_a_changed_password(app, next_setup, code):
    fail_release(app, {"db-password": b"new"})
    write_secrets(app, {"db-password": None}, next_setup)
    app.publish(code=code)
    assert decrypt_published_secrets(app) == {"db-password": b"new"}


@pytest.mark.parametrize("setup", [SETUP, CORRECTED_SETUP], ids=["same files", "other files"])
def test_password_that_has_failed_by_itself_is_not_shipped_again(app, setup):
    fail_release(app, {"db-password": b"mistyped"}, SETUP)
    write_secrets(app, {"db-password": None}, setup)
    assert_names(app.publish(), "db-password", "the version that serves")
    assert decrypt_published_secrets(app) == SERVING


def test_password_that_is_still_being_rolled_out_is_kept(app):
    serving = fail_release(app, {"db-password": b"new"}, SETUP)
    app.cluster.extra_status = lambda _name: {"application": serving}
    write_secrets(app, {"db-password": None}, CORRECTED_SETUP)
    app.publish("--no-wait")
    assert decrypt_published_secrets(app) == {"db-password": b"new"}


def test_secret_that_neither_version_has_is_refused(app):
    fail_release(app, {"renamed": b"new"})
    write_secrets(app, {"misspelled": None})
    assert_names(publish_and_expect_error(app), "misspelled")


def test_plan_does_not_refuse_a_revert_although_it_cannot_read_the_site(app):
    fail_release(app, {})
    write_secrets(app, {"db-password": None})
    settings = load_settings(app.folder / "cluster.toml", {})
    release, state = app.cluster.read_release(), app.cluster.state
    running = RunningCluster(None, release, state)
    (message,) = review_secrets(settings, release, state / "cluster.key", running)
    assert_names(message, "db-password")
