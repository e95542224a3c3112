"""Each example, as the previous release's `init` wrote it, upgrades by the changelog's steps."""

import sys

import pytest
import requests

from deploy.lab import LOAD_BALANCER_IP
from deploy.operations.project.init import list_examples
from tests.lab.support import applications
from tests.lab.support.cluster import compute_build_id, repeat_in_background, run_and_check, run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ROLLOUT_SECONDS, ServiceLab
from tests.lab.support.upgrades import (
    copy_checkout_with_short_trial,
    extract_release_with_lab,
    skip_without_commit,
    upgrade_service,
)
from tests.support.released import PREVIOUS_RELEASE

PERIOD_SECONDS = 6
TRIAL_SECONDS = 10


class BillingClient:
    """A client for the only example that stores nothing."""

    def write(self):
        pass

    def assert_no_writes_lost(self, lab, seconds):
        def is_answered():
            try:
                return requests.get(f"http://{LOAD_BALANCER_IP}:8080/", timeout=2).ok
            except requests.RequestException:
                return False

        lab.wait_for("an answer", is_answered, seconds)


def run_in_project(checkout, project, *args, code=0):
    command = ["env", f"PYTHONPATH={checkout}", sys.executable, "-m", "deploy", *args]
    output = run_and_check(command, code, project, ROLLOUT_SECONDS)
    print(f"$ active-passive {' '.join(args)}\n{output}", flush=True)
    return output


@pytest.mark.long
@with_no_lab
@skip_without_commit(PREVIOUS_RELEASE)
@pytest.mark.sample(None)
@pytest.mark.parametrize("name", list_examples())
def test_example_of_the_previous_release_upgrades_and_keeps_its_writes(name, tmp_path, monkeypatch):
    released, project = tmp_path / "released", tmp_path / "project"
    extract_release_with_lab(PREVIOUS_RELEASE, released)
    current = copy_checkout_with_short_trial(tmp_path / "current", TRIAL_SECONDS)
    project.mkdir()
    monkeypatch.chdir(project)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))  # Hide the user's own clusters.
    run_in_project(released, project, "init", name)
    lab = ServiceLab(project, applications.choose_example_suite(name), PERIOD_SECONDS)
    client = BillingClient() if name == "billing" else applications.Client(name)

    def assert_all_nodes_serve_with_agent_of(checkout):
        build = compute_build_id(run_cli("agent", checkout=checkout).encode())
        for node in reversed(lab.nodes):
            run_in_project(checkout, project, "switchover", f"--to={node}")
            client.assert_no_writes_lost(lab, SLOW_SECONDS)
            assert lab.fetch_status(node)["generation"] == build
        run_in_project(checkout, project, "switchover", "off")

    # The container's client also loads the image, which `lab up` waits for.
    with repeat_in_background(client.write, 0.2), lab.run(released):
        client.assert_no_writes_lost(lab, SLOW_SECONDS)
        run_in_project(current, project, "publish", "--dry-run")
        run_in_project(current, project, "publish")
        assert_all_nodes_serve_with_agent_of(current)
        assert "A failover would" not in run_in_project(current, project, "status")

        if name == "shop":
            settings = lab.config.read_text()
            lab.edit("\nunits =", '\nkeep_running = ["postgresql", "nginx"]\nunits =')
            run_in_project(current, project, "publish")
            (project / "VERSION").write_text("2\n")
            assert "restarts in place" in run_in_project(current, project, "publish")
            lab.config.write_text(settings)
        if name in ("mariadb", "shop"):
            upgrade_service(lab, released)  # This adds --downgrade.
            assert_all_nodes_serve_with_agent_of(released)
