"""Make each function that an active node calls raise in turn, and check what that costs."""

import pytest

from agent.util.clocks import read_boot_clock
from tests.agent.support.busy_node import open_busy_node
from tests.support.sampling import select_cases_for_run

pytestmark = [pytest.mark.slow, pytest.mark.time_limit(300)]

CONTAINED = ("features/", "reporting/", "update/", "rules/explain.py", "service/diagnostics.py")
"""The code outside the safety path. Helpers in util/ are as safe as their caller."""

NEEDED_FOR_STATUS_PAGE = (
    "reporting/cycle_reporter.py:CycleReporter.__init__",
    "reporting/cycle_reporter.py:CycleReporter.report_cycle",
    "reporting/cycle_reporter.py:CycleReporter._publish_status",
    "reporting/legacy_status.py:build_warning_entries",
    "reporting/node_status.py:add_status_entries",
    "reporting/node_status.py:encode_node_status",
    "reporting/status_page.py:build_minimal_status",
    "reporting/status_page.py:shorten_json",
    "reporting/status_page.py:write_status_page",
)
"""Without these functions, only the journal can tell of an error. `status` shows a stale page."""

NEEDED_FOR_DEMOTION = (
    "loader.py:main",
    "util/containment.py:contain",
    "util/paths.py:Paths.",
    "util/files.py:remove_path",
)
"""Without these functions, the agent cannot demote the node. The lease then expires by itself."""

ESSENTIAL = (":cast_vote", ":ensure_keeper", ":find_health_failure", ":find_unguarded_unit")
"""An error in one of these functions must demote the node. Every sample includes them."""

SAMPLED_UNLESS_LONG = pytest.mark.parametrize(
    "step", [pytest.param(3, id="sample"), pytest.param(1, id="all", marks=pytest.mark.long)]
)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with open_busy_node(tmp_path_factory.mktemp("busy") / "root") as opened:
        yield opened


def make_rare_tasks_due(node):
    """Make the next pass send a message, run each periodic check and download the release."""
    node.restore()
    runtime_dir = node.paths.runtime_dir
    for path in [*runtime_dir.glob("*Feature.json"), node.paths.notification_state]:
        path.unlink()
    node.paths.last_release_check.unlink()


def list_called_functions(node):
    make_rare_tasks_due(node)
    node.called.clear()
    assert [node.run(), node.run()] == [0, 0]
    return sorted(node.called)


@SAMPLED_UNLESS_LONG
def test_error_outside_safety_path_keeps_role_and_is_reported(node, step, pytestconfig):
    functions = [name for name in list_called_functions(node) if name.startswith(CONTAINED)]
    assert len(functions) > 150
    demoting = []
    silent = []
    for function in select_cases_for_run(pytestconfig, functions, step):
        make_rare_tasks_due(node)
        node.broken = function
        if [node.run(), node.run()] != [0, 0] or not node.passes_probe:
            demoting.append(function)
        is_on_page = "task_failed" in node.list_warning_codes()
        if "InjectedError" not in node.journal or is_on_page == (
            function in NEEDED_FOR_STATUS_PAGE
        ):
            silent.append(function)
    assert demoting == []
    assert silent == []


@SAMPLED_UNLESS_LONG
def test_error_in_safety_path_never_leaves_probe_without_lease(node, step, pytestconfig):
    functions = [name for name in list_called_functions(node) if not name.startswith(CONTAINED)]
    assert len(functions) > 300
    chosen = {*select_cases_for_run(pytestconfig, functions, step)}
    chosen |= {name for name in functions if name.endswith(ESSENTIAL)}
    demoting = []
    left_to_expire = []
    for function in sorted(chosen):
        make_rare_tasks_due(node)
        node.broken = function
        if node.run() != 0:
            demoting.append(function)
            if node.passes_probe:
                left_to_expire.append(function)
        # Without votes, nothing may keep the probe alive, whatever else has failed.
        node.world.take_offline(*node.world.peers)
        node.world.advance_clock(node.world.timing.lease_seconds)
        node.run()
        assert not node.passes_probe, function
        assert node.world.read_lease_end() < read_boot_clock(), function
    assert [name for name in left_to_expire if not name.startswith(NEEDED_FOR_DEMOTION)] == []
    for essential in ESSENTIAL:
        assert any(name.endswith(essential) for name in demoting)


@pytest.mark.parametrize("name", ["rules/role.py:decide_role", "runtime/keeper.py:ensure_keeper"])
def test_error_in_safety_path_demotes_at_once(node, name):
    node.restore()
    node.broken = name
    assert node.run() == 1
    assert not node.world.is_active
    assert node.paths.lease_until.read_text() == "0"
