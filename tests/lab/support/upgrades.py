"""Create nodes from old releases, and publish new agents to them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agent import __version__
from agent.protocol import rollout
from deploy.lab import LAB_STATE_DIR
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.lab.demo import DEMO_UNIT_NAME
from deploy.lab.variants.old_release import extract_commit
from deploy.operations.change.apply_release import EXIT_NOT_APPLIED
from deploy.release.edit import build_agent
from deploy.release.site_releases import load_cached_release
from deploy.status.judging.cluster_view import find_lagging_nodes, poll_cluster_views
from deploy.status.reading.fetch import load_cluster_endpoints
from deploy.status.reading.port_probe import omit_port_test
from tests.agent.support.agent_source import replace_once
from tests.lab.support.cluster import (
    CHECKOUT,
    compute_build_id,
    list_test_suites,
    run_cli,
)
from tests.lab.support.marks import make_lab_spec
from tests.support.released import NO_HISTORY_REASON, RELEASES, is_at_least, list_upgrade_steps
from tests.support.run_directory import ROOMY_RUN_OPTIONS, remount_run

AGENT = build_agent()
CLUSTER_OPTION = ("--cluster", str(LAB_STATE_DIR))
RELEASE_FILE = LAB_SITE_DIR / "bootstrap/release.json"
PUBLISH_ATTEMPTS = 4
NODE_NAMES = ("node1", "node2", "node3")
OLDEST = list_test_suites()[0]
NEWEST = list_test_suites()[-1]

UPGRADE_TIMEOUT_SECONDS = 300
"""Enough time, even on a busy host, for all nodes to upgrade or for one to roll back."""
UNIT_WITHOUT_AGENT = ("-B /etc/bootstrap/loader.py\n", "-B /etc/bootstrap/nothing.py\n")
"""With this replacement, an agent installs a loader.service that starts nothing."""


def has_commit(commit):
    command = ["git", "-C", str(CHECKOUT), "cat-file", "-e", f"{commit}^{{commit}}"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def skip_without_commit(commit):
    """Return a decorator that skips a test if the repository lacks a commit."""
    reason = f"{NO_HISTORY_REASON}: {commit}"
    return pytest.mark.skipif(not has_commit(commit), reason=reason)


def with_old_nodes(*origins):
    """Return a decorator that runs a test on nodes created from each (suite, commit) pair."""
    for _, commit in origins:
        if not has_commit(commit):
            return skip_without_commit(commit)
    specs = [
        make_lab_spec(6, demo=True, suite=suite, commit=commit, port=80)
        for suite, commit in origins
    ]
    return pytest.mark.parametrize("machine", specs, indirect=True, ids=map("-".join, origins))


def extract_release_with_lab(commit, directory):
    """Extract a release whose `lab up` uses the cached images, because tests cannot build any."""
    directory.mkdir()
    extract_commit(commit, directory)
    for name in ("rootfs.py", "proxy.py", "lab_mounts.py"):
        shutil.copy(CHECKOUT / "deploy/lab" / name, directory / "deploy/lab")
    remount_run(ROOMY_RUN_OPTIONS)


def copy_checkout_with_short_trial(directory, seconds):
    """Return a copy of this checkout, in which new versions and OS updates have a shorter trial."""
    for name in ("agent", "deploy", "systemd", "docs"):
        shutil.copytree(CHECKOUT / name, directory / name)
    for path in filter(Path.is_file, CHECKOUT.glob("*.*")):
        shutil.copy(path, directory)
    source = directory / Path(rollout.__file__).relative_to(CHECKOUT)
    definition = "VERSION_TRIAL_SECONDS = {:.1f}".format
    original = definition(rollout.VERSION_TRIAL_SECONDS)
    source.write_text(replace_once(source.read_text(), original, definition(seconds)))
    return directory


def read_source(checkout, name):
    return (checkout / name).read_text() if (checkout / name).exists() else ""


def list_downgrade_options(checkout):
    """Return the options with which a checkout's `publish` may replace this checkout's agent."""
    is_older = f'"{__version__}"' not in read_source(checkout, "agent/__init__.py")
    has_option = "--downgrade" in read_source(checkout, "deploy/cli/publish.py")
    return ["--downgrade"] if is_older and has_option else []


def publish_from(checkout, *options, timeout_seconds=UPGRADE_TIMEOUT_SECONDS):
    """Publish one release from the given checkout, and assert that the nodes apply it.

    On a busy host, `publish` exits with 1 if a node's self-check of the agent has timed out. The
    command is then repeated, but only to wait for the same release. Without `options`, this does
    not wait for the agent's trial, because callers act or check during it.
    """
    arguments = ["publish", *CLUSTER_OPTION, *list_downgrade_options(checkout)]
    if not options and "no_wait" in read_source(checkout, "deploy/cli/publish.py"):
        run_cli(*arguments, "--no-wait", checkout=checkout)
        wait_for_release(timeout_seconds)
        return
    command = [sys.executable, "-m", "deploy", *arguments, *options]
    releases = set()
    for _ in range(PUBLISH_ATTEMPTS):
        result = subprocess.run(
            command,
            cwd=checkout,
            stderr=subprocess.PIPE,
            text=True,
            timeout=timeout_seconds,
            check=False,
        )
        print(result.stderr, end="", file=sys.stderr)
        assert result.returncode in (0, EXIT_NOT_APPLIED), result.stderr
        assert "Traceback" not in result.stderr, result.stderr
        releases.add(RELEASE_FILE.read_bytes())
        assert len(releases) == 1, "one `publish` was not enough"
        if result.returncode == 0:
            return
        RELEASE_FILE.touch()  # See `repeat_slow_self_checks`.
    pytest.fail(f"the nodes did not apply the release from {checkout}")


def wait_for_release(timeout_seconds):
    """Wait until all nodes that answer have applied the lab's latest release."""
    generation = load_cached_release(LAB_STATE_DIR).generation
    cluster = omit_port_test(load_cluster_endpoints(LAB_STATE_DIR))
    for view in poll_cluster_views(cluster, timeout_seconds):
        if view.is_reachable and not find_lagging_nodes(view, generation):
            return
        if any(node.release and node.release.refused for node in view.nodes):
            RELEASE_FILE.touch()  # See `repeat_slow_self_checks`.
    pytest.fail(f"the nodes did not apply release {generation}")


def replace_agent(cluster, checkout):
    """Publish a checkout's agent, and wait until all nodes have it with its files."""
    build = compute_build_id(run_cli("agent", checkout=checkout).encode())
    publish_from(checkout)

    def is_replaced():
        repeat_slow_self_checks(cluster)
        return all(
            status.get("generation") == build
            and status.get("release", {}).get("proven")
            and not status["release"].get("pending")
            for status in map(cluster.fetch_status, cluster.nodes)
        )

    cluster.wait_for("the agent on all nodes", is_replaced, 2 * UPGRADE_TIMEOUT_SECONDS)


def upgrade_to_previous_release(cluster, version, directory, *, has_service=False):
    """Take a cluster of an older version to the previous release, and return that checkout.

    From 0.18.0 on, a `[service]` needs its cluster.toml, with the key `local_directories`.
    """
    for step in list_upgrade_steps(version):
        checkout = directory / step
        checkout.mkdir()
        extract_commit(RELEASES[step], checkout)
        if has_service and is_at_least(step, "0.18.0"):
            upgrade_service(cluster, checkout)
        else:
            replace_agent(cluster, checkout)
    return checkout


def upgrade_service(lab, checkout=CHECKOUT):
    """Publish a checkout's agent and installer, and wait until both have passed their trials."""
    publish_from(checkout, f"--config={lab.config}", timeout_seconds=6 * UPGRADE_TIMEOUT_SECONDS)


def build_modified_agent(original, replacement):
    """Return this checkout's agent with one piece of text replaced."""
    return replace_once(AGENT.decode(), original, replacement).encode()


def count_rollbacks(cluster, name, content):
    """Return how often the given agent has failed its trial on the node."""
    refused = cluster.get_root(name) / "etc/bootstrap/files.refused"
    return refused.read_text().count(compute_build_id(content)) if refused.exists() else 0


def repeat_slow_self_checks(cluster):
    """Make the nodes fetch the release again if a busy host has made a self-check time out.

    A node would do that only after ten minutes, unless the file seems to have changed.
    """
    releases = [cluster.fetch_status(name).get("release") or {} for name in cluster.nodes]
    if any(release.get("refused") for release in releases):
        RELEASE_FILE.touch()


def assert_only_switchover_starts_service(cluster, stopped):
    """Assert that the service, stopped manually on node1, stays down until a switchover."""
    for name in ("node2", "node3"):
        run_cli("undrain", name)
    cluster.wait_until_settled("node1")
    assert cluster.read_writes(stopped) == []
    for name in ("node2", "node1"):
        run_cli("switchover", "--to", name)
        assert cluster.shell(name, "systemctl", "is-active", DEMO_UNIT_NAME) == "active\n"
