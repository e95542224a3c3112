"""Test what the exit code of `publish` says about a version, with and without `--strict`."""

import json
import socket
import time
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from agent import __version__
from agent.config.release import PreferredNode
from agent.config.service_stop import ServiceStop
from agent.util.reason import Reason
from deploy import CommandError
from deploy.operations.change import failing_standbys, rollout_progress, verdict
from deploy.operations.change.apply_release import ClusterSession, publish_change
from deploy.operations.publish import strict
from deploy.release import edit
from deploy.release.service_stop import begin_stop
from deploy.status.judging.cluster_view import Verdict, fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.deploy.support import fake_cluster
from tests.support.http_server import CLOSES
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.rotating]

cluster = fake_cluster.cluster
CONFIG = ("--config", "cluster.toml")
IN_AN_HOUR = int(time.time()) + 3600


class Project:
    """A service whose versions pass their trial at once, unless a test changes the reports."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.overrides = lambda _name: {}
        self.is_hidden = lambda _name: False
        cluster.extra_status = self.get_node_status
        for name, site in cluster.sites.nodes.items():
            site.pages |= {path: self.hide(name, page) for path, page in site.pages.items()}
        Path("cluster.toml").write_text('name = "lab"\nsetup = ["setup.sh"]\n')
        Path("setup.sh").write_text("#!/bin/sh\n")

    def hide(self, name, page):
        return lambda request: CLOSES if self.is_hidden(name) else page(request)

    @property
    def version(self):
        application = self.cluster.read_release().application
        return application and application.version

    def get_node_status(self, name):
        return {"version": __version__, "application": self.version} | self.overrides(name)

    def report_waiting(self, _name=""):
        message = f"version {self.version} is being installed"
        due = Reason("application_set_up", message, version=self.version)
        return {"application": "", "application_due": due}

    def change_release(self, change):
        publish_change(ClusterSession("", False, self.cluster.state), change)

    def publish(self, *options, code=0):
        return self.cluster.run_checked("publish", *CONFIG, *options, code=code)

    def assert_refused(self, *facts, options=CONFIG):
        release = self.cluster.read_release()
        result = self.cluster.run("publish", "--strict", *options)
        assert isinstance(result.exception, CommandError), result.output
        assert_names(str(result.exception), *facts)
        assert self.cluster.read_release() == release


@pytest.fixture
def project(cluster, monkeypatch):
    monkeypatch.setattr(strict, "FIREWALL_WAIT_SECONDS", 1)
    monkeypatch.setattr(verdict, "TOLERATED_UNREACHABLE_POLLS", 2)
    monkeypatch.setattr(rollout_progress, "ROLLOUT_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr("deploy.status.judging.cluster_view.MIN_SETTLING_SECONDS", 1)
    return Project(cluster)


@pytest.fixture
def service_port(project, monkeypatch):
    """Return a function that makes the service's port "open", "refusing" or "silent"."""
    monkeypatch.setattr(rollout_progress, "compute_outage_limit_seconds", lambda _: 0)
    monkeypatch.setattr(verdict, "FETCH_TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(
        "deploy.status.judging.cluster_view.PortProbe.__init__.__defaults__", (0.2,)
    )
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
    project.cluster.sites.set_endpoints(load_balancer=f"tcp://127.0.0.1:{address[1]}")

    def set_state(state):
        sockets.close()
        if state == "open":
            sockets.enter_context(socket.create_server(address))
        if state == "silent":  # Linux drops connection requests while the backlog is full.
            sockets.enter_context(socket.create_server(address, backlog=0))
            sockets.enter_context(socket.create_connection(address))

    with ExitStack() as sockets:
        yield set_state


@pytest.mark.long
def test_strict_waits_for_firewall_and_trial_and_outlasts_a_lost_poll(project, monkeypatch):
    monkeypatch.setattr(strict, "FIREWALL_WAIT_SECONDS", 20)
    site = project.cluster.sites.nodes["node1"]
    polls_after_upload = count()
    poll = 0

    def is_hidden(_name):
        return len(site.asked_for("/status.json")) < 3 or poll == 5

    def serve_status(request, serve=site.pages["/status.json"]):
        nonlocal poll
        poll = next(polls_after_upload) if project.version else 0
        return serve(request)

    site.pages["/status.json"] = serve_status
    project.is_hidden = is_hidden
    project.overrides = lambda _name: project.report_waiting() if poll < 6 else {}
    result = project.cluster.run("publish", "--strict", "--json", *CONFIG)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["done"]
    assert poll >= 6


@pytest.mark.parametrize(
    "state", [pytest.param("off", marks=pytest.mark.long), "agent dead", "cut off", "drained"]
)
def test_publish_succeeds_although_one_node_gets_no_release(project, state):
    if state == "drained":
        project.change_release(lambda release: edit.drain_node(release, "node3"))
    project.is_hidden = lambda name: state == "off" and name == "node3"
    project.cluster.release_overrides["node3"] = {"held": 1, "effective": 1}
    reports = {
        "node1": {"peers": {"node3": {"sees": state != "cut off"}}},
        "node3": {"application": "", "age_seconds": 900 if state == "agent dead" else 3},
    }
    project.overrides = lambda name: reports.get(name, {})
    assert "node3" in project.publish()


def test_publish_fails_for_a_failed_version(project):
    def report_failure(_name):
        reason = {"code": "application_failed", "version": project.version}
        return project.report_waiting() | {"codes": {"application_due": reason}}

    project.overrides = lambda name: report_failure(name) if project.version else {}
    assert "rollout has stopped" in project.publish(code=1).splitlines()[-1]


def test_publish_fails_after_losing_sight_and_says_that_the_release_stays(project):
    project.is_hidden = lambda _name: bool(project.version)
    last_line = project.publish(code=1).splitlines()[-1]
    assert_names(last_line, "Release 2 stays published", "status")


def test_publish_fails_if_the_port_refuses_clients(project, service_port):
    service_port("refusing")
    assert "NOT served" in project.publish(code=1)


def test_publish_says_that_it_could_not_test_a_silent_port(project, service_port):
    service_port("silent")
    assert_names(project.publish().splitlines()[-1], "not tested", "http_from")


@pytest.mark.long
@pytest.mark.parametrize(("before", "after"), [("open", "silent"), ("silent", "refusing")])
def test_publish_fails_if_a_port_that_this_computer_can_see_does_not_serve(
    project, service_port, before, after
):
    service_port(before)
    changes = [after]

    def change_port_after_upload(name):
        if name == "node1" and project.version and changes:
            service_port(changes.pop())
        return {}

    project.overrides = change_port_after_upload
    assert "NOT served" in project.publish(code=1)


@pytest.mark.long
def test_publish_fails_for_a_silent_port_that_is_open_to_the_internet(project, service_port):
    project.cluster.sites.set_endpoints(resource_group="lab")
    (project.cluster.state / "settings.json").write_text('{"http_from": ["Internet"]}')
    service_port("silent")
    assert "NOT served" in project.publish(code=1)


def test_publish_says_that_it_never_tests_the_port_of_mariadb(project):
    project.cluster.sites.set_endpoints(load_balancer="tcp://127.0.0.1:3306")
    assert "not tested" in project.publish().splitlines()[-1]


def test_strict_accepts_an_unchanged_version_that_serves_even_during_maintenance(project):
    project.publish()
    project.change_release(lambda release: release._replace(maintenance_until=IN_AN_HOUR))
    successors = ["node2"]
    project.overrides = lambda name: (
        project.report_waiting() if name == "node3" else {"successors": successors}
    )
    assert "Waiting" not in project.publish("--strict")
    successors.clear()
    project.assert_refused("active-passive maintenance off")
    project.overrides = project.report_waiting
    project.assert_refused("active-passive maintenance off")


def test_strict_works_for_a_cluster_without_a_service(project):
    Path("cluster.toml").write_text("scheduled_events = false")
    assert "is published" in project.publish("--strict")
    assert "Nothing to change" in project.cluster.run_checked("publish", "--strict")


@pytest.mark.parametrize(
    ("change", "remedy"),
    [
        (lambda release: begin_stop(release, ServiceStop(node="node1")), "active-passive start"),
        (lambda release: release._replace(maintenance_until=IN_AN_HOUR), "maintenance off"),
        (
            lambda release: release._replace(preferred=PreferredNode("node1", IN_AN_HOUR)),
            "switchover off",
        ),
    ],
    ids=["stop", "maintenance", "switchover"],
)
def test_strict_refuses_while_an_operator_holds_rollouts_back(project, change, remedy):
    project.change_release(change)
    project.assert_refused(remedy)


@pytest.mark.parametrize("key", ["stopped_units", "stopped_triggers"])
def test_strict_refuses_while_a_unit_is_stopped_by_hand(project, key):
    project.overrides = lambda _name: {"application": "0123abcd", key: ["nightly.timer"]}
    project.assert_refused("shell node1 -- systemctl start nightly.timer")


def drain_all_standbys(project):
    project.change_release(lambda release: release._replace(drained=["node2", "node3"]))


@pytest.mark.parametrize("installed", ["0123abcd", "", None], ids=["proven", "failed", "none"])
def test_strict_refuses_a_new_version_if_all_standbys_are_drained(project, installed):
    drain_all_standbys(project)
    project.overrides = lambda _name: {"application": installed}
    project.assert_refused("node1", "active-passive undrain")


def test_strict_needs_no_standby_for_a_new_setting(project):
    project.publish()
    drain_all_standbys(project)
    Path("cluster.toml").write_text('setup = ["setup.sh"]\nscheduled_events = false\n')
    assert "is published" in project.publish("--strict")


def test_strict_needs_no_standby_for_a_version_that_the_active_node_is_testing(project):
    project.publish()
    drain_all_standbys(project)
    generation = project.cluster.read_release().generation
    Path("cluster.toml").write_text('setup = ["setup.sh"]\nscheduled_events = false\n')

    def report_trial_until_upload(_name):
        is_uploaded = project.cluster.read_release().generation > generation
        return {} if is_uploaded else project.report_waiting()

    project.overrides = report_trial_until_upload
    assert "is published" in project.publish("--strict")


def test_release_does_not_serve_until_the_active_node_has_applied_it(project):
    """The version is the same, so only the release's number shows that a setting is missing."""
    project.publish()
    release = project.cluster.read_release()
    view = fetch_cluster_view(load_cluster_endpoints(project.cluster.state))
    assert verdict.is_release_serving(view, release)
    assert not verdict.is_release_serving(view, release._replace(generation=release.generation + 1))


def test_release_does_not_serve_while_its_active_node_has_no_clients(project):
    project.publish()
    view = fetch_cluster_view(load_cluster_endpoints(project.cluster.state))
    assert view.active_node
    release = project.cluster.read_release()
    for outcome in set(Verdict) - {Verdict.SERVED}:
        assert not verdict.is_release_serving(view._replace(verdict=outcome), release)


def test_strict_refuses_if_no_node_answers(project):
    project.is_hidden = lambda _name: True
    project.assert_refused("firewall", "docs/github-actions.md")


def test_strict_refuses_to_change_the_agent(project, monkeypatch):
    monkeypatch.setattr(edit, "build_agent", lambda: fake_cluster.AGENT + b"# other\n")
    project.assert_refused(project.cluster.read_release().build, "without --strict")


def test_strict_refuses_to_leave_the_version_out(project):
    (project.cluster.state / "cluster.key").unlink()
    project.assert_refused("cluster.key")


@pytest.mark.parametrize("options", [["--to", "site"], ["--installed"]])
def test_strict_refuses_options_that_leave_no_trial_to_see(project, options):
    project.assert_refused(options[0], options=(*CONFIG, *options))


def test_publish_that_reaches_no_node_fails_and_says_that_the_release_stays(project):
    project.is_hidden = lambda _name: True
    assert_names(project.publish(code=1).splitlines()[-1], "Release 2 stays published", "--no-wait")


def test_no_wait_publishes_without_waiting_for_any_node(project):
    project.is_hidden = lambda _name: True
    result = project.cluster.run("publish", "--no-wait", "--json", *CONFIG)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout).items() >= {"generation": 2, "done": False}.items()
    assert project.version


def test_agent_that_maintenance_holds_back_ends_the_wait_with_the_remedy(project):
    project.change_release(lambda release: release._replace(maintenance_until=IN_AN_HOUR))
    project.cluster.release_overrides["node3"] = {"runs": "0123456789ab"}
    assert_names(project.publish(code=1).splitlines()[-1], "node3", "maintenance off")


@pytest.mark.parametrize("options", [[], ["--strict"]])
@pytest.mark.parametrize(("failing", "code"), [(["node3"], 0), (["node2", "node3"], 1)])
def test_every_run_fails_while_failing_setups_leave_no_standby(
    project, monkeypatch, options, failing, code
):
    monkeypatch.setattr(failing_standbys, "ROLLOUT_RETRY_SECONDS", 1)

    def report(name):
        version = project.version
        if name not in failing or not version:
            return {"successors": sorted({"node2", "node3"} - set(failing))}
        return {
            "application": "",
            "application_due": Reason("application_waits", "it was skipped", version=version),
            "setup": Reason("setup_failed", "exit code 1"),
            "passed_over": True,
            "failed_setup": {"version": version, "retry_running": False},
        }

    project.overrides = report
    for _ in range(2):
        output = project.publish(*options, code=code)
        assert "node3 cannot take over" in output
        assert ("No failover" in output) == bool(code)


@pytest.mark.parametrize(
    "is_replaced",
    [True, pytest.param(False, marks=pytest.mark.long)],
    ids=["other version", "same version"],
)
def test_later_release_ends_the_wait_only_if_it_replaces_the_version(project, is_replaced):
    polls = count()

    def publish_meanwhile(name):
        if name != "node1" or not project.version:
            return {}
        poll = next(polls)
        if poll == 1:
            application = project.cluster.read_release().application
            if is_replaced:
                application = application._replace(version="0123abcd")
            project.change_release(
                lambda release: release._replace(application=application, drained=["node3"])
            )
        return project.report_waiting() if is_replaced or poll < 6 else {}

    project.overrides = publish_meanwhile
    output = project.publish(code=int(is_replaced))
    assert ("has replaced" in output.splitlines()[-1]) == is_replaced
