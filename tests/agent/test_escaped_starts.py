"""What a start leaves outside the service's cgroups is killed with it, and nothing else is.

The files of the kernel and of systemd are imitated. tests/lab/test_escaped_starts.py has real ones.
"""

import os
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from agent.protocol.rank import Tier
from agent.runtime import start_watch
from agent.runtime.start_watch import begin_start_watch, complete_start_watch, describe_escape
from agent.util.paths import Paths
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import run_periods
from tests.agent.test_application_update import NEW, STEP, adopt_application
from tests.support.builds import write_tree
from tests.support.messages import assert_names

STOP_SCRIPT = Path(__file__).parents[2] / "agent/scripts/stop.sh"
NO_LOGIN = "4294967295"
WORKER = "system.slice/worker.service"


class Group(NamedTuple):
    """A cgroup with one process."""

    path: str
    is_transient: bool = True
    description: str = "/opt/worker"
    trigger: str = ""
    program: str = "worker"
    login: str = NO_LOGIN
    parent_group: str = "init.scope"
    start_ticks: int = 10**12


def create_group(paths, group):
    name = group.path.rpartition("/")[2].removeprefix("_")
    parent = 1 if group.parent_group == "init.scope" else 6
    files = {
        f"sys/fs/cgroup/{group.path}/cgroup.events": "populated 1\nfrozen 0\n",
        f"sys/fs/cgroup/{group.path}/cgroup.procs": "7\n",
        "proc/1/loginuid": NO_LOGIN,
        f"proc/{parent}/cgroup": f"0::/{group.parent_group}\n",
        "proc/7/loginuid": group.login,
        "proc/7/comm": f"{group.program}\n",
        "proc/7/stat": f"7 (a) b) S {parent} {'0 ' * 17}{group.start_ticks} 0\n",
    }
    if group.is_transient:
        files[f"run/systemd/transient/{name}"] = f"# x\n[Unit]\nDescription={group.description}\n"
    if group.trigger:
        files[f"run/systemd/transient/{group.trigger}"] = ""
    write_tree(Path(paths.root), files)


@pytest.fixture
def paths(tmp_path):
    paths = Paths(str(tmp_path))
    write_tree(tmp_path, {"run/bootstrap/kills": "web.service\n", "sys/fs/cgroup": None})
    return paths


def run_after_definitions(paths, command):
    """Return the output of a command that has stop.sh's functions, on the imitated node."""
    script = STOP_SCRIPT.read_text().partition("# ---- Step 1")[0]
    for directory in ("/run/", "/sys/", "/proc/1/", "/proc/$pid/"):
        script = script.replace(directory, paths.root + directory)
    argv = ["sh", "-c", f"{script}read_recorded_cgroups; {command}"]
    return subprocess.check_output(argv, timeout=30, env={"PATH": os.defpath}, text=True)


def is_killed(paths, group):
    run_after_definitions(paths, "fence_immediately")
    return (paths.cgroup_root / group.path / "cgroup.kill").exists()


ESCAPING = {
    "systemd-run": Group(WORKER),
    "name with a prefix": Group("system.slice/_io.service"),
    "name with a backslash": Group(r"system.slice/a\x2db.service"),
    "description like ours": Group(WORKER, description="Clustering worker"),
    "own slice": Group("shop.slice/shop-jobs.slice/worker.service"),
    "scope": Group("system.slice/run-r1.scope", parent_group="system.slice/web.service"),
    "snap": Group("system.slice/snap.shop.shop-1.scope"),
    "Docker": Group("system.slice/docker-1.scope", parent_group="system.slice/containerd.service"),
    "Docker with cgroupfs": Group("docker/1", is_transient=False),
    "Podman": Group("machine.slice/libpod-1.scope"),
    "Podman with cgroupfs": Group("libpod_parent/libpod-1", is_transient=False),
}
INNOCENT = {
    "unit with a file": Group("system.slice/apt-daily.service", is_transient=False),
    "timer": Group("system.slice/run-r1.service", trigger="run-r1.timer"),
    "login": Group("user.slice/user-0.slice/session-1.scope"),
    "scope from a login": Group("machine.slice/libpod-1.scope", login="1000"),
    "extension": Group("azure.slice/azure-vmextensions.slice/enable_1.scope"),
    "extension of an old agent": Group("system.slice/Microsoft.Azure.Extensions_1.scope"),
    "package manager": Group("system.slice/run-r1.service", program="apt-get"),
    "update of a snap": Group("system.slice/snap.lxd.hook.configure-1.scope"),
    "Podman's name server": Group("system.slice/run-r1.scope", program="aardvark-dns"),
    "the cluster": Group("system.slice/keeper-8.service", description="Cluster: demote"),
    "inside the service": Group("active.slice/run-r1.scope"),  # It is killed with its slice.
}
INNOCENT_TO_THE_AGENT = {
    "older process": Group("system.slice/moved.scope", start_ticks=0),
    "snap of a timer": Group(
        "system.slice/snap.a.a-1.scope", parent_group="system.slice/a.service"
    ),
}


@pytest.mark.parametrize("has_agent_hung", [False, True])
@pytest.mark.parametrize("case", [*ESCAPING, *INNOCENT])
def test_only_groups_from_the_start_are_killed(paths, case, has_agent_hung):
    group = (ESCAPING | INNOCENT)[case]
    begin_start_watch(paths, 7)
    create_group(paths, group)
    if not has_agent_hung:
        complete_start_watch(paths, 7)
    assert is_killed(paths, group) == (case in ESCAPING)


def test_suspect_is_still_killed_after_a_deploy_in_place(paths, monkeypatch):
    group = Group(WORKER, start_ticks=1001 * os.sysconf("SC_CLK_TCK"))
    monkeypatch.setattr(start_watch, "read_boot_clock", lambda: 1000)
    begin_start_watch(paths, 7)
    create_group(paths, group)
    complete_start_watch(paths, 7)
    monkeypatch.setattr(start_watch, "read_boot_clock", lambda: 2000)
    start_watch.reopen_start_watch(paths, 7)
    complete_start_watch(paths, 7)
    assert is_killed(paths, group)


@pytest.mark.parametrize("group", INNOCENT_TO_THE_AGENT.values(), ids=INNOCENT_TO_THE_AGENT)
def test_age_and_parent_of_a_process_can_spare_its_group(paths, group):
    begin_start_watch(paths, 7)
    create_group(paths, group)
    complete_start_watch(paths, 7)
    assert not is_killed(paths, group)


@pytest.mark.parametrize("has_agent_hung", [False, True])
@pytest.mark.parametrize("group", ESCAPING.values(), ids=ESCAPING)
def test_group_that_ran_before_is_never_killed(paths, group, has_agent_hung):
    create_group(paths, group)
    begin_start_watch(paths, 7)
    if not has_agent_hung:
        complete_start_watch(paths, 7)
    assert not is_killed(paths, group)


@pytest.mark.parametrize("has_agent_hung", [False, True])
@pytest.mark.parametrize("setting", ["", "Slice=azure.slice\n"])
def test_unit_that_waits_for_its_restart_is_not_overlooked(paths, setting, has_agent_hung):
    begin_start_watch(paths, 7)
    unit = f"[Service]\nRestart=always\n{setting}"
    write_tree(paths.transient_units_dir, {"worker.service": unit})
    if not has_agent_hung:
        complete_start_watch(paths, 7)
    assert (WORKER in run_after_definitions(paths, "find_cgroups; echo $suspects")) == (not setting)


@pytest.mark.parametrize("was_running", [False, True])
def test_new_unit_with_the_name_of_a_leftover_is_killed(paths, was_running):
    if was_running:
        create_group(paths, Group(WORKER))
        os.utime(paths.transient_units_dir / "worker.service", (0, 0))
    else:
        write_tree(paths.transient_units_dir, {"worker.service": "# It has failed.\n"})
    begin_start_watch(paths, 7)
    if was_running:
        create_group(paths, Group(WORKER))
    else:
        write_tree(paths.cgroup_root / WORKER, {"cgroup.events": "populated 1\n"})
    complete_start_watch(paths, 7)
    assert is_killed(paths, Group(WORKER))


def test_operators_unit_after_the_start_is_not_killed(paths):
    begin_start_watch(paths, 7)
    complete_start_watch(paths, 7)
    create_group(paths, Group(WORKER))
    assert not is_killed(paths, Group(WORKER))


def test_operators_unit_during_a_stop_is_not_killed(paths):
    write_tree(Path(paths.root), {"etc/tmpfiles.d/stop-of-cluster.conf": ""})
    begin_start_watch(paths, 7)
    create_group(paths, Group(WORKER))
    assert not is_killed(paths, Group(WORKER))


@pytest.mark.parametrize(
    ("case", "remedy"),
    [
        ("systemd-run", "--slice=active.slice"),
        ("Docker", "--cgroups=disabled"),
        ("Podman with cgroupfs", "--cgroups=disabled"),
        ("snap", "snap's own service"),
    ],
)
def test_error_says_how_to_keep_the_process_inside(case, remedy):
    assert_names(describe_escape(ESCAPING[case].path), remedy)


def open_with_version(open_node, step):
    """Return a node that has installed a version. Without a `step`, its cluster is new."""
    world = open_node(me="node1", period=20, cycle_seconds=2)
    world.join_unit("web.service")
    (world.paths.config_dir / "setup.done").touch()
    world.paths.setup_checksums.write_text(f"{NEW}\n")
    adopt_application(world, NEW)
    for peer in world.peers:
        world.set_peer_voting(peer, unfit=True, **({"rollout_step": step} if step else {}))
    return world


def start_with_worker(open_node, step):
    """Return a node that has just started a version, which has run systemd-run."""
    world = open_with_version(open_node, step)

    def escape_at_start(call):
        if call.startswith("systemctl start --no-block active.target"):
            create_group(world.paths, Group(WORKER))
        return 0

    world.systemd.delay_call = escape_at_start
    run_periods(world)
    assert world.is_active
    assert WORKER in world.paths.suspect_list.read_text()
    return world


ON_TRIAL = STEP._replace(state="tries", node="node1")
PROVEN = STEP._replace(state="proven", node=None, previous_version=STEP.version)
UNPROVEN_STARTS = pytest.mark.parametrize("step", [None, ON_TRIAL], ids=["first start", "trial"])


@pytest.mark.slow
@UNPROVEN_STARTS
def test_escape_fails_an_unproven_version(open_node, step):
    world = start_with_worker(open_node, step)
    assert world.read_codes("application_due") == ["application_on_trial"]
    assert not world.read_status()["application"]
    run_periods(world, 2)
    assert world.read_codes("application_due") == ["application_failed"]
    assert_names(world.read_status()["application_due"], "worker.service", "--slice=active.slice")


@pytest.mark.slow
@UNPROVEN_STARTS
def test_unit_that_ends_within_half_a_minute_fails_nothing(open_node, step):
    world = start_with_worker(open_node, step)
    shutil.rmtree(world.paths.cgroup_root / WORKER)
    (world.paths.transient_units_dir / "worker.service").unlink()
    run_periods(world, 7)
    assert world.read_status()["application"] == STEP.version
    assert "start_escaped" not in read_warnings(world)
    assert WORKER not in world.paths.suspect_list.read_text()


@pytest.mark.slow
def test_failback_waits_for_the_verdict_on_a_first_start(open_node):
    world = start_with_worker(open_node, None)
    assert world.read_marker_for("node2").rank.tier == Tier.STICKY


@pytest.mark.slow
@pytest.mark.parametrize("step", [None, PROVEN], ids=["first start", "later start"])
def test_only_the_first_start_of_a_cluster_gets_time_to_migrate(open_node, step):
    world = open_with_version(open_node, step)
    world.systemd.state_after_start = "activating"
    run_periods(world)
    assert (world.read_status()["step_down_seconds"] > 500) == (step is None)


@pytest.mark.slow
def test_proven_version_only_gets_a_warning(open_node):
    world = start_with_worker(open_node, PROVEN)
    run_periods(world, 3)
    assert world.is_active
    assert world.read_status()["application"] == STEP.version
    assert_names(read_warnings(world)["start_escaped"]["message"], "worker.service")
    assert WORKER in world.paths.suspect_list.read_text()
