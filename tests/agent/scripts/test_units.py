"""Check that the units in systemd/ are valid, hardened and consistent with the agent."""

import json
import os
import re
import shlex
import shutil
import subprocess
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest

from agent.config.settings import MAX_STOP_SECONDS, SHARED_SETTING_FIELDS, AgentSettings
from agent.config.timing import derive_timing
from agent.protocol.state import create_initial_state
from agent.service.systemd import STOP_UNIT
from agent.update.embedded_files import EMBEDDED_FILES
from agent.update.install_agent import INSTALLER_UNIT
from agent.update.render_files import (
    DEDICATED_APACHE_DIR,
    build_period_substitutions,
    render_node_files,
)
from agent.util.json_codec import to_json
from agent.util.paths import Paths
from agent.version.switch.restart import GATE_UNIT
from deploy.cluster.settings import Settings
from tests.support.packaging import run_command
from tests.support.systemd_analyze import skip_without_systemd_analyze
from tests.support.unit_file import Unit

SYSTEMD = Path(__file__).parents[3] / "systemd"
UNITS = sorted(path.name for path in SYSTEMD.iterdir() if path.suffix != ".conf")
PERIODS = [2, 3, 4, 5, 6, 10, 12, 15, 20, 30, 60]
TIMINGS = [(p, cycle) for p in PERIODS for cycle in range(2, p + 1) if p % cycle == 0]
"""Every valid combination of period and cycle length."""

LAST_SECONDS = 0.05
"""The time after the last poll for logging, writing status.json and exiting."""


def run_systemd_analyze(*words, zone="UTC"):
    """Run `systemd-analyze` on the checkout's units, or skip the test if it is missing."""
    skip_without_systemd_analyze()
    env = os.environ | {"SYSTEMD_UNIT_PATH": f"{SYSTEMD}:", "LC_ALL": "C", "TZ": zone}
    command = ["systemd-analyze", *words]
    result = subprocess.run(command, check=False, capture_output=True, text=True, env=env)
    result.stderr = re.sub(".*'RestartMode'.*\n", "", result.stderr)  # systemd 254 added this key.
    return result


def read_unit(name):
    return Unit((SYSTEMD / name).read_text())


@pytest.mark.parametrize("name", UNITS)
def test_unit_passes_systemd_verify(name, tmp_path):
    instance = tmp_path / name.replace("@.", "@billing.service.")
    shutil.copy(SYSTEMD / name, instance)
    verified = run_systemd_analyze("verify", "--man=no", str(instance))
    ours = [line for line in verified.stderr.splitlines() if name.partition(".")[0] in line]
    assert verified.returncode == 0
    assert ours == []


def render_unit(name, period):
    """Return the text of a unit as installed on a node with this period."""
    return render_node_files(period, 80, "", ())[f"/etc/systemd/system/{name}"]


@pytest.mark.parametrize("period", PERIODS)
def test_units_pass_systemd_verify_for_every_timer_interval(period, tmp_path):
    names = ("loader.timer", "loader.service", "undo.timer", "handover.service")
    for name in UNITS:
        shutil.copy(SYSTEMD / name, tmp_path)
    for name in names:
        (tmp_path / name).write_text(render_unit(name, period))
    verified = run_systemd_analyze("verify", "--man=no", *(str(tmp_path / name) for name in names))
    ours = [line for line in verified.stderr.splitlines() if str(tmp_path) in line]
    assert verified.returncode == 0
    assert ours == []


def test_agent_unit_scores_at_most_3_in_systemd_analyze_security():
    path = str(SYSTEMD / "loader.service")
    result = run_systemd_analyze("security", "--offline=true", "--threshold=30", path)
    assert result.returncode == 0, result.stdout.splitlines()[-1]


def test_each_templated_timing_value_appears_once_in_unit_files():
    """Each value must be unique, because it is replaced as text for other periods."""
    units = "".join((SYSTEMD / name).read_text() for name in UNITS)
    for output, derived in build_period_substitutions(Settings.period_seconds).items():
        assert units.count(output) == 1
        assert derived == output


@pytest.mark.parametrize(
    ("zone", "when"),
    [
        ("Europe/Berlin", "2026-10-25 00:59"),  # Daylight saving time ends.
        ("Europe/Berlin", "2026-03-29 00:59"),
        ("Australia/Lord_Howe", "2026-04-04 14:59"),  # The clock moves by half an hour.
        ("Asia/Kathmandu", "2026-01-01 00:00"),
    ],
)
@pytest.mark.parametrize("period", PERIODS)
def test_agent_timer_fires_at_configured_interval_in_any_time_zone(period, zone, when):
    calendar = Unit(render_unit("loader.timer", period))["Timer"]["OnCalendar"]
    base = f"--base-time={when}:00 UTC"
    result = run_systemd_analyze("calendar", "--iterations=100", base, calendar, zone=zone)
    times = re.findall(r"\(in UTC\): \w+ (\S+ \S+) UTC", result.stdout)
    ticks = [datetime.fromisoformat(tick) for tick in times]
    steps = {(after - tick).total_seconds() for tick, after in pairwise(ticks)}
    assert result.returncode == 0
    assert len(ticks) == 100
    assert steps == {period}
    assert {tick.second % period for tick in ticks} == {0}


def read_numeric_settings(name, period):
    """Return the numeric settings of a unit on a node with this period."""
    found = Unit(render_unit(name, period))
    output = {key: value for part in ("Unit", "Service") for key, value in found[part].items()}
    return {key: float(value) for key, value in output.items() if re.fullmatch(r"[\d.]+", value)}


def compute_longest_cycle_seconds(times):
    """Return the worst-case duration of a run's last cycle, including its final poll."""
    return (
        times.max_last_cycle_seconds
        + times.poll_interval_seconds
        + times.request_timeout_seconds
        + LAST_SECONDS
    )


@pytest.mark.parametrize(("period", "cycle"), TIMINGS)
def test_slowest_election_round_does_not_trigger_watchdog(period, cycle):
    times = derive_timing(period, cycle, 0)
    assert compute_longest_cycle_seconds(times) < cycle
    silent_seconds = cycle + compute_longest_cycle_seconds(times) - times.max_last_cycle_seconds
    assert silent_seconds < read_numeric_settings("loader.service", period)["WatchdogSec"]


@pytest.mark.parametrize("period", PERIODS)
def test_agent_unit_is_configured_to_restart_on_failure(period):
    service = read_unit("loader.service")["Service"]
    output = read_numeric_settings("loader.service", period)
    assert service["Restart"] == "on-failure"
    assert service["RestartPreventExitStatus"] == "2"
    assert 2 <= output["StartLimitBurst"] <= 5
    assert output["StartLimitIntervalSec"] < period


REQUIRED_SETTINGS = {
    "no start job is pending while the agent runs": ("loader.service", "Service", "Type", "exec"),
    "hung agent is killed": ("loader.service", "Service", "TimeoutStopSec", "30"),
    "votes survive a run": ("loader.service", "Service", "RuntimeDirectoryPreserve", "yes"),
    "votes survive the end of bootup": (
        "bootup.service",
        "Service",
        "RuntimeDirectoryPreserve",
        "yes",
    ),
    "stop unit can run during shutdown": (STOP_UNIT, "Unit", "DefaultDependencies", "no"),
    "crashing agent triggers rollback": ("loader.service", "Unit", "OnFailure", "rollback.service"),
    "rollback needs a trial": (
        "rollback.service",
        "Unit",
        "ConditionPathExists",
        str(Paths().rollback_ready_flag),
    ),
    "boot stops the service first": (
        "bootup.service",
        "Service",
        "ExecStartPre",
        "-/bin/sh /etc/bootstrap/stop.sh",
    ),
}


@pytest.mark.parametrize(
    ("name", "section", "key", "value"), REQUIRED_SETTINGS.values(), ids=REQUIRED_SETTINGS
)
def test_unit_has_required_setting(name, section, key, value):
    assert read_unit(name)[section][key] == value


@pytest.mark.parametrize("name", ["disk-task@", "guard", "health", "loader"])
def test_unit_that_runs_on_an_idle_node_keeps_its_starts_out_of_the_journal(name):
    assert read_unit(f"{name}.service")["Service"]["LogLevelMax"] == "notice"


def test_rollback_scripts_do_not_need_python():
    for script in ("rollback", "undo"):
        assert "python" not in EMBEDDED_FILES[f"{script}.sh"]


@pytest.mark.parametrize(("checks", "health_seconds"), [(200, 5), (15, 60)])
def test_health_check_unit_timeout_allows_for_many_slow_checks(checks, health_seconds):
    allowed = SHARED_SETTING_FIELDS["health_seconds"].metadata["allowed"]
    assert AgentSettings().health_seconds == 5
    assert allowed[-1] == 60
    limit = run_systemd_analyze(
        "timespan", read_unit("health.service")["Service"]["TimeoutStartSec"]
    ).stdout
    (microseconds,) = re.findall(r"s: ([0-9]+)\n", limit)
    longest_seconds = checks * health_seconds + 1  # Killing the last check takes 1 s.
    assert longest_seconds < int(microseconds) / 1e6


def test_systemd_requests_handover_before_it_stops_agent():
    """Units stop in the opposite order of their start."""
    run = read_unit("loader.service")["Unit"]
    handover = read_unit("handover.service")
    assert run["PartOf"] == handover["Unit"]["PartOf"] == "loader.timer"
    assert handover["Unit"]["After"] == "loader.service"
    assert handover["Service"]["ExecStop"] == f"/bin/touch {Paths().leaving_flag}"
    assert "apache2.service" in run["After"].split()
    assert "handover.service" in read_unit("loader.timer")["Unit"]["Wants"].split()
    # systemd runs ExecStop only for an active unit.
    assert handover["Service"]["RemainAfterExit"] == "yes"


@pytest.mark.parametrize(
    ("leaving", "role", "asks", "waits"),
    [
        (True, "serving", True, True),
        (True, "", True, True),
        (True, "", False, False),
        (False, "serving", True, False),
    ],
)
def test_stopping_agent_unit_on_active_node_waits_for_agent_to_exit(
    tmp_path, leaving, role, asks, waits
):
    state = create_initial_state("epoch", 0, derive_timing(20, 2, 5))
    (tmp_path / "state.json").write_text(json.dumps(to_json(state) | {"role": role, "asks": asks}))
    if leaving:
        (tmp_path / "leaving").touch()
    line = read_unit("loader.service")["Service"]["ExecStop"].removeprefix("-")
    line = line.replace("\\\n", "").replace("$$", "$").replace("/run/bootstrap", str(tmp_path))
    agent = subprocess.Popen(["sleep", "600"])
    stop = subprocess.Popen(shlex.split(line), env={**os.environ, "MAINPID": str(agent.pid)})
    try:
        if waits:
            with pytest.raises(subprocess.TimeoutExpired):
                stop.wait(0.3)
            agent.kill()
            agent.wait()
        stop.wait(30)
    finally:
        agent.kill()
        agent.wait()


def test_unit_files_and_agent_use_same_apache_paths(tmp_path):
    (tmp_path / DEDICATED_APACHE_DIR.lstrip("/")).mkdir(parents=True)
    paths = Paths(str(tmp_path))
    files = render_node_files(20, 8001, "", ("node1",))
    found = {Path(path).name: Unit(files[path]) for path in files if path.endswith(".service")}

    def format_node_paths(*places):
        return " ".join(f"/{path.relative_to(tmp_path)}" for path in places)

    assert (
        f"html=${{2-{format_node_paths(paths.document_root)}}}" in files["/etc/bootstrap/stop.sh"]
    )
    written = found["loader.service"]["Service"]["ReadWritePaths"].replace(" -/", " /")
    assert written == format_node_paths(paths.config_dir, paths.document_root)
    mounts = found["bootup.service"]["Unit"]["RequiresMountsFor"]
    assert mounts == format_node_paths(paths.config_dir, paths.document_root, paths.logfile.parent)
    assert "apache2@bootstrap.service" in found["loader.service"]["Unit"]["After"].split()


def test_fencing_unit_has_no_condition_or_start_limit():
    ends = read_unit("fence-clock.service")["Service"]["ExecStart"]
    assert ends == f"/bin/systemctl start --no-block {STOP_UNIT}"
    assert "Condition" not in (SYSTEMD / STOP_UNIT).read_text()
    assert read_unit(STOP_UNIT)["Unit"]["StartLimitIntervalSec"] == "0"
    longest_seconds = MAX_STOP_SECONDS + 10
    assert float(read_unit(STOP_UNIT)["Service"]["TimeoutStartSec"]) > longest_seconds


@pytest.mark.parametrize(("until", "ends"), [("20200101000000", True), ("99991231235959", False)])
def test_clock_change_triggers_fencing_only_if_lease_has_expired(tmp_path, until, ends):
    assert read_unit("fence-clock.timer")["Timer"]["OnClockChange"] == "yes"
    service = read_unit("fence-clock.service")
    assert service["Unit"]["StartLimitIntervalSec"] == "0"  # The clock may change often.
    script = service["Service"]["ExecCondition"].removeprefix("/bin/sh -c ")[1:-1]
    script = script.replace("%%", "%").replace("/run/bootstrap", str(tmp_path))
    (tmp_path / "lease_until").write_text(until)
    assert (subprocess.run(["sh", "-c", script], check=False).returncode == 0) == ends


def test_agent_can_write_only_to_its_own_directories():
    paths = Paths()
    service = read_unit("loader.service")["Service"]
    assert service["ProtectSystem"] == "full"
    assert service["DevicePolicy"] == "closed"
    assert service["ReadWritePaths"].split() == [str(paths.config_dir), f"-{paths.document_root}"]
    assert Path("/run", service["RuntimeDirectory"]) == paths.runtime_dir
    assert "LogsDirectory" not in service  # systemd would chown other users' files there to root.


def test_agent_has_only_file_access_capabilities():
    service = read_unit("loader.service")["Service"]
    assert service["CapabilityBoundingSet"].split() == ["CAP_DAC_OVERRIDE", "CAP_FOWNER"]
    assert service["NoNewPrivileges"] == "yes"


def test_needrestart_skips_cluster_units_but_not_apache():
    """needrestart reads this file as Perl."""
    conf = Path(__file__).parents[3] / "agent/templates/needrestart.conf"
    services = [name for name in UNITS if name.endswith(".service")]
    ours = [*services, "keeper-7.service", GATE_UNIT, INSTALLER_UNIT]
    names = [*ours, "apache2.service", "apache2@bootstrap.service", "installer.service"]
    script = "our %nrconf; do shift or die; @out = @{$nrconf{blacklist_rc}}; "
    script += "for $n (@ARGV) { print qq($n ) unless grep { $n =~ /$_/ } @out }"
    restarted = run_command("perl", "-e", script, conf, *names, folder=SYSTEMD)
    assert restarted.split() == names[len(ours) :]


def test_boot_cleanup_unit_is_ordered_before_apache_and_agent():
    lines = re.findall("^Before=(.*)$", (SYSTEMD / "bootup.service").read_text(), re.MULTILINE)
    assert {"apache2.service", "loader.timer", "loader.service"} <= {*" ".join(lines).split()}


def test_no_timer_depends_on_a_setting_that_a_reload_restarts():
    """tests/lab/test_reloads.py shows the effect on a real systemd."""
    timers = [name for name in UNITS if name.endswith(".timer")]
    assert [name for name in timers if "OnActiveSec" in read_unit(name)["Timer"]] == ["undo.timer"]
    countdown = read_unit("undo.timer")["Unit"]["Wants"]
    assert read_unit(countdown)["Unit"]["PartOf"] == "undo.timer"
    assert Unit(render_unit(countdown, 6))["Service"]["ExecStart"] == "/bin/sleep 30"


def test_only_expected_units_have_install_section():
    assert [name for name in UNITS if read_unit(name).has_section("Install")] == [
        "bootup.service",
        "fence-clock.timer",
        "guard.timer",  # This and port.service are for a dedicated cluster port.
        "health.path",
        "install.service",
        "loader.timer",
        "local-copies.service",
        "pam-rule.service",
        "port.service",
        "setup.service",  # This is for clusters with an application.
        "undo.timer",
    ]
