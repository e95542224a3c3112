"""Follow a user of the MariaDB example from the released version to this checkout.

pytest -s tests/lab/test_journey.py    # as root; prints each step and what its commands print

A client writes through the load balancer all the time. After each step, every confirmed write must
still be there. A busy host may cost a node its lease at any moment, so no step asserts a duration
or relies on a certain node being active.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.status.explaining.diagnosis import find_problems
from deploy.status.judging.cluster_view import Verdict, fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.lab.support.applications import Client, choose_example_suite, mariadb
from tests.lab.support.cluster import (
    compute_build_id,
    publish_agent,
    repeat_in_background,
    run_and_check,
    run_cli,
)
from tests.lab.support.journals import read_histories
from tests.lab.support.marks import with_no_lab
from tests.lab.support.operators import read_node_keys, write_killing_ssh_keygen
from tests.lab.support.os_updates import (
    DOES_NOT_START,
    offer_service_update,
    read_package_version,
    read_patch_steps,
)
from tests.lab.support.service_lab import ROLLOUT_SECONDS, ServiceLab
from tests.lab.support.upgrades import (
    UNIT_WITHOUT_AGENT,
    build_modified_agent,
    copy_checkout_with_short_trial,
    count_rollbacks,
    extract_release_with_lab,
    publish_from,
    repeat_slow_self_checks,
    skip_without_commit,
    upgrade_service,
)
from tests.support.released import PREVIOUS_RELEASE

PACKAGE = "mariadb-server"
PERIOD_SECONDS = 6
TRIAL_SECONDS = 20  # Every bad version here fails at its start.
WAIT_SECONDS = 600


class Journey:
    """The user's project directory and two checkouts, with the lab and the client."""

    def __init__(self, directory):
        self.project = directory / "project"
        self.project.mkdir()
        self.released = directory / "released"
        extract_release_with_lab(PREVIOUS_RELEASE, self.released)
        self.current = copy_checkout_with_short_trial(directory / "current", TRIAL_SECONDS)
        self.client = Client("mariadb")

        self.run("init", "mariadb", checkout=self.released)
        self.lab = ServiceLab(self.project, choose_example_suite("mariadb"), PERIOD_SECONDS)

    def run(self, *args, code=0, checkout=None, directory=None, variables=()):
        """Run `active-passive` in the project, assert its exit code, and return its output."""
        variables = (f"PYTHONPATH={checkout or self.current}", *variables)
        command = ["env", *variables, sys.executable, "-m", "deploy", *args]
        output = run_and_check(command, code, directory or self.project, ROLLOUT_SECONDS)
        print(f"$ active-passive {' '.join(args)}\n{output}", flush=True)
        return output

    def wait_for(self, description, condition):
        self.lab.wait_for(description, condition, WAIT_SECONDS)

    def query(self, statement):
        """Return the words of a query's result. A failover only delays it."""
        results = []

        def has_result():
            try:
                results.append(mariadb.run_sql(LOAD_BALANCER_IP, statement, seconds=20))
            except subprocess.SubprocessError as error:
                print(error.stderr, flush=True)
            return results

        self.wait_for(f"the result of {statement}", has_result)
        return results[0].split()

    def assert_no_write_is_lost(self):
        """Wait for another confirmed write, and assert that all confirmed numbers are stored."""
        count = len(self.client.confirmed)
        self.wait_for("a confirmed write", lambda: len(self.client.confirmed) > count)
        confirmed = {number for _, number in list(self.client.confirmed)}
        lost = confirmed - set(map(int, self.query("SELECT number FROM number")))
        assert not lost, f"lost {sorted(lost)[:5]} of {len(confirmed)} confirmed writes"

    def list_status_values(self, key):
        """Return what each node's status says under a key."""
        return [self.lab.fetch_status(name).get(key) for name in self.lab.nodes]

    def patch(self, suffix, settings_by_unit):
        """Offer an update of MariaDB, run `patch`, and return the nodes that have installed it."""
        offer_service_update(self.lab, PACKAGE, suffix, settings_by_unit)
        self.run("patch")

        def has_ended():
            steps = set(read_patch_steps(self.lab).values())
            return "failed" in steps or steps == {"done"}

        self.lab.wait_for("the end of the updates", has_ended, ROLLOUT_SECONDS)
        versions = {name: read_package_version(self.lab, name, PACKAGE) for name in self.lab.nodes}
        return [name for name, version in versions.items() if version.endswith(suffix)]


def start_released_version(journey):
    journey.lab.set_patch_window()
    journey.wait_for("node1 active", journey.lab.try_fail_back)


def upgrade(journey):
    change_agent(journey, journey.current, with_service=True)


def upgrade_to_changed_installer(journey):
    """Publish the project with a command whose installer and check differ, as a release would."""

    def read_installations():
        flags = [root / "etc/bootstrap/setup.done" for root in roots]
        return journey.list_status_values("application"), [flag.stat().st_mtime for flag in flags]

    roots = list(map(journey.lab.get_root, journey.lab.nodes))
    before = read_installations()
    for name in ("installer", "service_check"):
        with (journey.current / f"agent/version/install/{name}.py").open("a") as file:
            file.write(f"NEW_IN_{name.upper()} = 1\n")
    upgrade(journey)
    assert read_installations() == before, "the service was installed again"
    for root in roots:
        assert "NEW_IN_INSTALLER" in (root / "etc/bootstrap/service-installer.py").read_text()
    active = journey.lab.wait_until_active(*journey.lab.nodes)
    assert "/etc/bootstrap/service-check.py watch" in journey.lab.shell(active, "ps", "-eww", "-f")


def install_again_with_released_agent(journey):
    """Repeat the installation on a node whose agent has no installer, and let that node serve."""
    lab = journey.lab
    journey.wait_for("node1 active", lab.try_fail_back)
    directory = lab.get_root("node3") / "etc/bootstrap"
    assert not (directory / "service-installer.py").exists()
    (directory / "setup.done").unlink()
    lab.shell("node3", "systemctl", "start", "setup.service")
    journey.wait_for("the installation", (directory / "setup.done").exists)
    serve_on(journey, "node3")


def downgrade_agent(journey):
    change_agent(journey, journey.released)


def downgrade_agent_and_service(journey):
    change_agent(journey, journey.released, with_service=True)


def change_agent(journey, checkout, *, with_service=False):
    """Publish the agent of a checkout, and wait until it has passed its trial on all nodes."""
    old_builds = journey.list_status_values("generation")
    if with_service:
        upgrade_service(journey.lab, checkout)
    else:
        publish_from(checkout)

    def is_changed():
        repeat_slow_self_checks(journey.lab)
        releases = [release or {} for release in journey.list_status_values("release")]
        builds = set(journey.list_status_values("generation"))
        is_proven = all(release.get("proven") for release in releases)
        return is_proven and builds.isdisjoint([None, *old_builds])

    journey.wait_for("the published agent on all nodes", is_changed)


def fail_trial_of_new_agent(journey):
    """Publish an agent that writes all its state and then crashes, and let its first node serve."""
    crash = "\ndef record_good_trial_run(*_):\n    os._exit(1)\n\n\ndef unused("
    fail_trial(journey, build_modified_agent("\ndef record_good_trial_run(", crash), attempts=3)
    released = compute_build_id(run_cli("agent", checkout=journey.released).encode())
    lab = journey.lab
    journey.wait_for("the old agent", lambda: lab.find_nodes_running(released) == set(lab.nodes))
    serve_on(journey, "node3")


def fail_trial_of_new_files(journey):
    """Publish an agent whose units fail, so that a node restores the released version's files."""
    fail_trial(journey, build_modified_agent(*UNIT_WITHOUT_AGENT), attempts=1)


def fail_trial(journey, agent, attempts):
    def has_failed():
        repeat_slow_self_checks(journey.lab)
        return any(
            count_rollbacks(journey.lab, name, agent) >= attempts for name in journey.lab.nodes
        )

    publish_agent(agent)
    journey.wait_for("the rollback", has_failed)


def serve_on(journey, name):
    """Assert that a node serves all confirmed writes, and then return to the preferred node."""
    journey.lab.repeat_if_lease_expires(partial(journey.run, "switchover", "--to", name))
    journey.assert_no_write_is_lost()
    journey.run("switchover", "off")
    journey.wait_for("node1 active", journey.lab.try_fail_back)


def crash_active_node(journey):
    lab = journey.lab
    crashed = lab.wait_until_active(*lab.nodes)
    lab.power_off(crashed)
    lab.wait_until_active(*set(lab.nodes) - {crashed})
    journey.assert_no_write_is_lost()
    lab.power_on(crashed)
    journey.wait_for("node1 active", lab.try_fail_back)


def replace_leaked_key(journey):
    """Replace the key after an interrupted replacement, whose new key has leaked too."""
    path = write_killing_ssh_keygen(journey.project.with_name("bin"))
    variables = [f"PATH={path.parent}:{os.environ['PATH']}"]
    journey.run("keys", "replace", code=-signal.SIGKILL, variables=variables)
    leaked_keys = {file.read_text().strip() for file in LAB_STATE_DIR.glob("cluster.key*")}

    journey.run("keys", "replace")
    key = (LAB_STATE_DIR / "cluster.key").read_text().strip()
    assert key not in leaked_keys, "a leaked key is in use again"
    assert [read_node_keys(journey.lab, name) for name in journey.lab.nodes] == [{key}] * 3


def publish_broken_version(journey):
    """Misspell an option, with which MariaDB refuses to start."""
    with (journey.project / "cluster.cnf").open("a") as file:
        file.write("max_conections = 321\n")

    def publish():
        assert "mariadb.service" in journey.run("publish", "--config=cluster.toml", code=1)

    journey.lab.repeat_if_lease_expires(publish)
    path = "etc/mysql/mariadb.conf.d/90-cluster.cnf"
    files = [journey.lab.get_root(name) / path for name in journey.lab.nodes]
    assert sum("max_conections" in file.read_text() for file in files) <= 1, "it has spread"


def publish_good_version(journey):
    """Take over the files of today's example, and correct the option."""
    example = journey.project.with_name("example")
    example.mkdir()
    journey.run("init", "mariadb", directory=example)
    (example / "db-password").unlink()
    shutil.copytree(example, journey.project, dirs_exist_ok=True)
    with (journey.project / "cluster.cnf").open("a") as file:
        file.write("max_connections = 321\n")
    journey.lab.repeat_if_lease_expires(partial(journey.run, "publish", "--config=cluster.toml"))
    assert journey.query("SELECT @@max_connections") == ["321"]


def preview_package_update(journey):
    offer_service_update(journey.lab, PACKAGE, "+preview", {})
    assert journey.run("patch", "--dry-run").count("+preview") == len(journey.lab.nodes)


def install_broken_package_update(journey):
    updated_nodes = journey.patch("+broken", {"mariadb": DOES_NOT_START})
    assert len(updated_nodes) == 2, f"the broken update has reached {updated_nodes}"
    journey.wait_for("a warning", lambda: "update_trial_failed" in journey.lab.list_warning_codes())


def install_good_package_update(journey):
    def update_all_nodes():
        assert journey.patch("+good", {}) == list(journey.lab.nodes)

    journey.lab.repeat_if_lease_expires(update_all_nodes)


def list_status_problems(lab):
    """Return the problems that `status` shows, except for kills that an expired lease explains.

    Any other kill fails the test at once, because its warning lasts for an hour.
    """
    endpoints = load_cluster_endpoints(LAB_STATE_DIR)
    view = fetch_cluster_view(endpoints)
    if view.verdict != Verdict.SERVED:
        return [view.summary]
    fenced_nodes = {name for _, name in lab.find_expired_leases(since=0)}
    nodes = [omit_kill(node) if node.node in fenced_nodes else node for node in view.nodes]
    for node in nodes:
        was_killed = any(warning.code == "stop_killed" for warning in node.warnings)
        assert not was_killed, f"the service was killed:\n{describe_terms(node.node)}"
    return find_problems(endpoints, nodes)


def describe_terms(name):
    """Return when and why a node has taken and lost the role, and which units it has killed."""
    entries = map(json.loads, read_histories(LAB_STATE_DIR)[name].splitlines())
    return "\n".join(f"{entry['at']} {entry['reason']}" for entry in entries if "reason" in entry)


def omit_kill(node):
    warnings = tuple(warning for warning in node.warnings if warning.code != "stop_killed")
    return replace(node, warnings=warnings)


def check_status(journey):
    deadline = time.monotonic() + WAIT_SECONDS
    journey.wait_for("node1 active", journey.lab.try_fail_back)
    while problems := list_status_problems(journey.lab):
        assert time.monotonic() < deadline, f"`status` is not clean: {problems}"
        time.sleep(1)
        journey.lab.clear_backoff(*(name for _, name in journey.lab.find_expired_leases(since=0)))
    journey.lab.repeat_if_lease_expires(partial(journey.run, "status"))


STEPS = (
    start_released_version,
    upgrade,
    preview_package_update,
    crash_active_node,
    replace_leaked_key,
    publish_broken_version,
    publish_good_version,
    install_broken_package_update,
    install_good_package_update,
    check_status,
)
DOWNGRADE_STEPS = (
    start_released_version,
    upgrade,
    publish_good_version,
    downgrade_agent,
    install_again_with_released_agent,
    crash_active_node,
    check_status,
)


@skip_without_commit(PREVIOUS_RELEASE)
@with_no_lab
def test_mariadb_loses_no_write_through_upgrade_crash_and_updates(tmp_path, monkeypatch):
    run_journey(STEPS, tmp_path, monkeypatch)


@pytest.mark.long
@skip_without_commit(PREVIOUS_RELEASE)
@with_no_lab
def test_mariadb_loses_no_write_when_it_goes_back_to_released_version(tmp_path, monkeypatch):
    run_journey(DOWNGRADE_STEPS, tmp_path, monkeypatch)


@pytest.mark.long
@skip_without_commit(PREVIOUS_RELEASE)
@with_no_lab
def test_mariadb_loses_no_write_through_failed_trials_upgrade_and_return(tmp_path, monkeypatch):
    """In each direction, one `publish` changes both the agent and the version of the service."""
    steps = (
        start_released_version,
        fail_trial_of_new_agent,
        fail_trial_of_new_files,
        upgrade,
        upgrade_to_changed_installer,
        crash_active_node,
        downgrade_agent_and_service,
        crash_active_node,
        check_status,
    )
    run_journey(steps, tmp_path, monkeypatch)


def run_journey(steps, tmp_path, monkeypatch):
    """Take the steps in a new lab, and assert after each that no confirmed write is lost."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))  # Hide the user's own clusters.
    journey = Journey(tmp_path)
    monkeypatch.chdir(journey.project)  # The client reads its password there.
    with journey.lab.run(journey.released), repeat_in_background(journey.client.write, 0.5):
        for step in steps:
            started_at = time.monotonic()
            try:
                step(journey)
                journey.assert_no_write_is_lost()
            except Exception as error:
                raise AssertionError(f"The step {step.__name__} failed: {error}") from error
            print(f"== {step.__name__} took {time.monotonic() - started_at:.0f} s", flush=True)
    print(f"All {len(journey.client.confirmed)} confirmed writes were kept.")
