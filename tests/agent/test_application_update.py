"""Tests for setting up a release's application on one node.

tests/protocol/test_rollout.py covers rollouts across whole clusters, including bad versions.
"""

import hashlib
import re
from functools import cache, partial

import pytest

from agent.config.timing import HEALTH_ROUND_GAP_SECONDS, derive_timing
from agent.protocol.rollout import RolloutStep
from agent.protocol.rollout_reason import CanaryProblem, SkippedNodes
from agent.service.records import known_units
from agent.util.files import hash_file
from agent.util.http_types import CommandTimeoutError
from agent.version.install.description import EXIT_EXPLAINED, INSTALLER_NAME
from agent.version.install.setup_state import is_version_proven
from agent.version.rollout.file_list import MAX_DECRYPTION_SECONDS
from deploy.release.signing import encrypt_text
from deploy.status.explaining.hints import find_remedy
from deploy.util.checkout import CHECKOUT_DIR
from tests.agent.support.patch_agent import patch_agent
from tests.agent.support.world import kill_at_step
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow

OLD, NEW = (f"{hashlib.sha256(text).hexdigest()}  setup.sh" for text in (b"old", b"new"))

STEP = RolloutStep(5, 1, "2 0b0b0b0b", 0, "sets up", "node3", None, 1)


@pytest.fixture
def world(open_node):
    """Return passive node3 with its first application, selected by node1 for the next version."""
    node = open_node(me="node3")
    (node.paths.config_dir / "setup.done").touch()
    node.paths.setup_checksums.write_text(f"{OLD}\n")
    build = hash_file(node.paths.agent_file)[:12]
    node.peer_builds = dict.fromkeys(node.peers, (build, True))
    node.set_peer_active(
        "node1", proven_version="1 0a0a0a0a", installed_version="", rollout_step=STEP
    )
    return node


def adopt_application(world, files, version="2 0b0b0b0b", **more):
    """Adopt a release whose application has these files."""
    secret = encrypt_text(f"# salt\n{files}", world.paths.cluster_key)
    application = {"version": version, "files": secret, **more}
    world.adopt_release(world.make_release(application=application))
    world.install_all_files()


def run_and_read_progress(world):
    """Run the agent, and return its advertised version and its `application_due` status."""
    assert world.run().code == 0
    return world.read_marker_for("node1").proven_version, world.read_status()["application_due"]


def list_setup_starts(world):
    return [
        call for call, _ in world.systemd.calls if call.endswith("start --no-block setup.service")
    ]


def test_node_reports_progress_of_application_update(world):
    assert run_and_read_progress(world) == (None, "")  # No release has an application.
    adopt_application(world, NEW)
    for _ in range(3):
        shown, due = run_and_read_progress(world)
        assert shown in (None, "", "unknown"), due
    assert world.paths.setup_checksums.read_text() == f"{NEW}\n"
    assert (world.paths.config_dir / "setup.version").read_text() == "0b0b0b0b\n"
    assert run_and_read_progress(world)[0] == ""
    assert world.read_codes("application_due") == ["application_set_up", "setup_unfinished"]
    for code, has_hint in ((1, False), (3, True)):
        failure = f"setup.sh failed (exit code {code})"
        (world.paths.config_dir / "setup.failed").write_text(f"{failure}\n")
        shown, due = run_and_read_progress(world)
        assert shown == ""
        assert world.read_codes("application_due") == ["application_set_up", "setup_failed"]
        assert_names(due, "2 0b0b0b0b", failure)
        assert (f"{failure}; " in due) == has_hint
    # Only the installer of [service] may explain its failure, and only with its own exit code.
    problem = "the unit maria.service does not exist"
    (world.paths.config_dir / "setup.problem").write_text(f"{problem}\n")
    for name, code, is_explained in (
        (INSTALLER_NAME, EXIT_EXPLAINED, True),
        (INSTALLER_NAME, 1, False),
        ("setup.sh", EXIT_EXPLAINED, False),
    ):
        (world.paths.config_dir / "setup.failed").write_text(f"{name} failed (exit code {code})\n")
        assert (problem in run_and_read_progress(world)[1]) == is_explained
    (world.paths.config_dir / "setup.done").touch()
    assert run_and_read_progress(world)[0] == ""
    assert world.read_codes("application_due") == ["application_on_trial"]


def issue_step(world, number, **fields):
    step = STEP._replace(number=number, **fields)
    world.set_peer_active("node1", proven_version=STEP.version, rollout_step=step)


def test_installation_learns_whether_its_version_is_proven(world):
    adopt_application(world, NEW)
    for _ in range(3):
        run_and_read_progress(world)
    assert world.paths.setup_checksums.read_text() == f"{NEW}\n"
    assert not is_version_proven(world.paths)
    issue_step(world, 2, state="proven")
    run_and_read_progress(world)
    assert is_version_proven(world.paths)

    later = {"version": "3 0c0c0c0c", "attempt": 2, "previous_version": STEP.version}
    issue_step(world, 3, **later)
    adopt_application(world, OLD, version=later["version"])
    for _ in range(3):
        run_and_read_progress(world)
    assert world.paths.setup_checksums.read_text() == f"{OLD}\n"
    assert not is_version_proven(world.paths)


def test_new_vm_learns_that_the_files_of_its_first_boot_are_proven(world):
    (world.paths.config_dir / "setup.done").unlink()
    world.paths.setup_checksums.write_text(f"{NEW}\n")
    issue_step(world, 2, state="proven", node=None, previous_version=STEP.version)
    adopt_application(world, NEW)
    for _ in range(2):
        run_and_read_progress(world)
    assert not (world.paths.config_dir / "setup.version").exists()
    assert is_version_proven(world.paths)


def test_version_that_failed_for_two_demotions_is_to_be_published_again_unchanged(world):
    adopt_application(world, NEW)
    for number, reason in enumerate((CanaryProblem.DEMOTED_TWICE, "web.service failed"), start=2):
        issue_step(world, number, state="failed", node="node2", reason=reason)
        for _ in range(2):
            run_and_read_progress(world)
        remedy = find_remedy(world.read_status()["codes"]["application_due"], "node2")
        assert ("unchanged" in remedy) == (reason == CanaryProblem.DEMOTED_TWICE)
        assert ("correct" in remedy) == (reason != CanaryProblem.DEMOTED_TWICE)


def fail_setup(world):
    (world.paths.config_dir / "setup.done").unlink(missing_ok=True)
    (world.paths.config_dir / "setup.failed").write_text("setup.sh failed (exit code 1)\n")


def run_and_read_standing(world):
    """Run the agent, and return whether it is passed over, and which setup has failed."""
    run_and_read_progress(world)
    status = world.read_status()
    return status["passed_over"], status.get("failed_setup", {}).get("version")


def test_standby_reports_that_the_rollout_has_passed_it_over(world):
    issue_step(world, 1, state="proven")
    adopt_application(world, NEW)
    for _ in range(3):
        assert run_and_read_standing(world) == (False, None)
    fail_setup(world)
    assert run_and_read_standing(world) == (False, STEP.version)  # It is still the node's turn.

    issue_step(world, 2, state="proven", node=None)
    assert run_and_read_standing(world) == (True, STEP.version)
    assert world.read_codes("application_due") == ["application_waits"]
    assert_names(world.read_status()["application_due"], STEP.version, "skipped")
    assert not world.read_status()["failed_setup"]["retry_running"]
    (world.paths.config_dir / "setup.tries").touch()
    assert run_and_read_standing(world) == (True, STEP.version)
    assert world.read_status()["failed_setup"]["retry_running"]

    issue_step(world, 3, state="proven", node="node2", attempt=2)  # The node gets another turn.
    assert run_and_read_standing(world) == (False, STEP.version)

    adopt_application(world, OLD, version="3 0c0c0c0c")
    issue_step(world, 4, state="proven", node="node2", attempt=3, version="3 0c0c0c0c")
    run_and_read_progress(world)
    assert run_and_read_standing(world) == (False, "0b0b0b0b")


def test_standby_whose_setup_hangs_reports_that_it_was_passed_over(world):
    issue_step(world, 1, state="proven", node=None, reason=SkippedNodes(("node3",)))
    adopt_application(world, NEW)
    run_and_read_progress(world)
    assert run_and_read_standing(world) == (True, None)


def test_publishing_an_application_extends_vote_duration(world):
    """Otherwise the node with the new version could never become active for its trial."""
    with_service = derive_timing(*world.timing[:3], stop_seconds=10).promise_seconds
    run_and_read_progress(world)
    assert world.read_marker_for("node1").promise_seconds < with_service
    adopt_application(world, NEW)
    run_and_read_progress(world)
    assert known_units(world.paths) == ()
    assert world.read_marker_for("node1").promise_seconds == with_service


@pytest.mark.parametrize(
    ("wanted_by", "is_error"),
    [("active.target", True), ("store.service", False)],  # That unit starts it.
)
def test_application_error_is_reported_if_installer_leaves_unit_disabled(
    world, wanted_by, is_error
):
    files = f"{NEW}\n{hashlib.sha256(b'').hexdigest()}  web.service"
    adopt_application(world, files)
    while not list_setup_starts(world):
        run_and_read_progress(world)
    systemd = world.paths.agent_unit.parent
    (systemd / "web.service").write_text(f"[Install]\nWantedBy=multi-user.target {wanted_by}\n")
    world.paths.managed_units.write_text("web.service active.target\n")  # It has PartOf=.
    (world.paths.config_dir / "setup.done").touch()
    run_and_read_progress(world)
    assert ("web.service" in (world.read_marker_for("node1").application_error or "")) == is_error
    wants = systemd / "active.target.wants"
    wants.mkdir(exist_ok=True)
    (wants / "web.service").symlink_to(systemd / "web.service")
    run_and_read_progress(world)
    assert world.read_marker_for("node1").application_error is None


def test_application_update_resumes_after_agent_is_killed(world):
    etc = world.paths.config_dir
    adopt_application(world, NEW)
    run_and_read_progress(world)
    before = world.paths.application_state.read_text()
    directories = f"{etc}/setup", f"{etc}/.setup", f"{etc}/.application"
    for step in range(20):
        world.paths.application_state.write_text(before)
        world.paths.setup_checksums.write_text(f"{OLD}\n")
        (etc / "setup.done").touch()
        world.systemd.calls.clear()
        ended = world.run(prepare=[partial(kill_at_step, step, *directories)]).code == 0
        # At boot, setup.service starts if there is a file list and no setup.done.
        boots_old = (
            world.paths.setup_checksums.exists()
            and world.paths.setup_checksums.read_text() == f"{OLD}\n"
        )
        assert (etc / "setup.done").exists() or not boots_old, step
        for _ in range(3 * (not list_setup_starts(world))):
            assert world.run().code == 0
        assert list_setup_starts(world)
        assert world.paths.setup_checksums.read_text() == f"{NEW}\n"
        assert not (etc / "setup.done").exists()
        assert {*(etc / "setup.before").read_text().splitlines()} == {OLD}  # setup.sh reads this.
        if ended:
            break
    assert 5 < step < 19


def test_application_update_waits_for_running_installer(world):
    adopt_application(world, NEW)
    (world.paths.config_dir / "setup.tries").touch()  # setup.sh is running apt for the old version.
    for _ in range(4):
        run_and_read_progress(world)
    assert world.paths.setup_checksums.read_text() == f"{OLD}\n"
    assert not [call for call, _ in world.systemd.calls if call.endswith("stop setup.service")]
    assert list_setup_starts(world) == []
    (world.paths.config_dir / "setup.tries").unlink()
    run_and_read_progress(world)
    assert world.paths.setup_checksums.read_text() == f"{NEW}\n"
    # The fake unit has no process, so the end of the pass may start it once more.
    assert len(list_setup_starts(world)) in (1, 2)


def test_active_node_does_not_install_when_its_turn_has_come(world):
    """A failover can promote a node that has just been told to install."""
    world.start_as_active()
    for peer in world.peers:
        world.set_peer_voting(peer, unfit=True, rollout_step=STEP)
    adopt_application(world, NEW)
    for _ in range(3):
        run_and_read_progress(world)
        assert world.is_active
        assert list_setup_starts(world) == []
        assert world.paths.setup_checksums.read_text() == f"{OLD}\n"


def test_manually_installed_application_is_not_reinstalled(world):
    adopt_application(world, NEW, installed=True)
    run_and_read_progress(world)
    assert run_and_read_progress(world) == ("2 0b0b0b0b", "")
    assert world.paths.setup_checksums.read_text() == f"{NEW}\n"
    assert list_setup_starts(world) == []


def test_agent_reports_application_manifest_that_it_cannot_decrypt(world, tmp_path):
    key = tmp_path / "key"
    key.write_text("7f" * 32)
    world.adopt_release(
        world.make_release(application={"version": "0b0b0b0b", "files": encrypt_text(NEW, key)})
    )
    run_and_read_progress(world)
    run_and_read_progress(world)
    assert world.read_codes("application_due") == ["application_unreadable"]


def test_node_is_ineligible_right_after_its_first_service_is_installed(open_node):
    """The run has a service's timing, but would become active without starting the unit."""
    world = open_node(me="node3", period=20, cycle_seconds=2)
    world.set_peer_active("node1")
    adopt_application(world, NEW)
    world.advance_to_phase(0.02)
    world.before_each_response("node1", cache(partial(world.join_unit, "web.service")))
    world.run()
    assert world.read_status()["codes"]["unfit"] == {"code": "unit_is_new", "unit": "web.service"}


def test_assumed_gap_between_health_check_rounds_covers_interval_of_timer():
    """Otherwise a trial would count a failing health check before the check had time to pass."""
    timer = (CHECKOUT_DIR / "systemd/health.timer").read_text()
    interval_seconds = int(re.search(r"^OnUnitInactiveSec=(\d+)$", timer, re.MULTILINE)[1])
    assert interval_seconds < HEALTH_ROUND_GAP_SECONDS


def time_out_decryption():
    """Make every decryption in a run's process time out."""

    def time_out(*_, **__):
        raise CommandTimeoutError("openssl timed out")

    patch_agent(None, decrypt_bytes=time_out)


def test_decryption_that_always_times_out_is_reported_and_still_retried(world):
    adopt_application(world, NEW)
    codes = []
    for _ in range(2):
        world.run(prepare=[time_out_decryption])
        codes.append(world.read_status()["codes"]["application_due"]["code"])
        world.advance_clock(MAX_DECRYPTION_SECONDS)
    assert codes == ["application_heard_of", "application_unreadable"]
    world.run()
    world.run()
    assert world.read_codes("application_due") == ["application_set_up"]
