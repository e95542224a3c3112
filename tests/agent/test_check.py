"""Tests for `loader.py check`, which reports problems before they take effect."""

from pathlib import Path

import pytest

from agent.data.listed_places import UNCONFINED_UNITS_PATH
from agent.features.apache_check import LEASE_IGNORED_REASON
from agent.service.records import START_GUARD_DROP_IN_NAME, known_units
from tests.agent.support.disk_space import fake_disks
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import run_periods
from tests.support.http_server import Page
from tests.support.messages import assert_names


@pytest.fixture
def node(world):
    """Return a node that has completed one run and has a valid Apache configuration."""
    fake_configtest(world, 0)
    world.run()
    return world


def fake_configtest(world, code):
    script = f'[ "$APACHE_CONFDIR $*" = "/etc/apache2 configtest" ]; exit {code}'
    write_program(world.bin_dir / "apache2ctl", script)


def test_check_command_reports_invalid_setting(node):
    node.write_settings(health_seconds="soon")
    result = node.run("check")
    assert result.code == 2
    assert node.is_active
    assert_names(result.errors, "loader.conf", "health_seconds = soon", "60")


@pytest.mark.slow
def test_check_command_diagnoses_why_node_has_no_quorum(node):
    for peer in node.peers:
        node.set_peer_active(peer, acked_ms={})
    assert "`journalctl" in node.run("check").errors
    (node.paths.config_dir / "cluster.key").write_text("ab" * 32)
    result = node.run("check")
    assert result.code == 2
    assert_names(result.errors, "node2: ", "node3: ", "cluster's")


@pytest.mark.slow
def test_check_advises_a_reload_only_if_systemd_has_not_loaded_the_guard(node):
    """During a reload, the guard's file is missing for a moment."""
    node.start_as_passive()
    node.join_unit("web.service")
    guard = node.paths.generator_dir / "web.service.d" / START_GUARD_DROP_IN_NAME
    guard.unlink()
    assert_names(node.run("check").errors, "web.service", "daemon-reload")

    node.systemd.properties["web.service"] = {"DropInPaths": str(guard)}
    assert "web.service" not in node.run("check").errors

    node.systemd.is_responding = False
    result = node.run("check")
    assert result.code == 2
    assert_names(result.errors, "systemd did not respond")
    assert "daemon-reload" not in result.errors


ANALYZED = """
echo writer.service: Command /opt/write is not executable: No such file or directory
echo "/etc/systemd/system/loader.service:33: Unknown key 'RestartMode', ignoring."
exit 1
"""


COMPOSED = """Id=shop.service
WorkingDirectory=/opt/shop
ExecStart={ path=/usr/bin/docker ; argv[]=/usr/bin/docker compose up --detach ; }"""
RUN = """Id=shop.service
ExecStartPost={ path=/usr/bin/docker ; argv[]=/usr/bin/docker run --restart POLICY shop ; }"""


@pytest.mark.slow
@pytest.mark.parametrize("unit", [COMPOSED, RUN], ids=["compose", "run"])
@pytest.mark.parametrize(("policy", "code"), [("always", 2), ("unless-stopped", 2), ("no", 0)])
def test_check_command_reports_unsafe_docker_restart_policy(node, unit, policy, code):
    node.join_unit("shop.service")
    (node.bin_dir / "systemctl").write_text(
        f"#!/bin/sh\ncat << 'END'\nId=db.service\n\n{unit.replace('POLICY', policy)}\nEND\n"
    )
    (node.bin_dir / "systemctl").chmod(0o755)
    directory = Path(node.paths.root, "opt/shop")
    directory.mkdir(parents=True)
    (directory / "docker-compose.yml").write_text(f'services:\n  shop:\n    restart: "{policy}"\n')
    result = node.run("check")
    assert result.code == code
    assert ("shop.service" in result.errors and 'restart: "no"' in result.errors) == bool(code)


@pytest.mark.slow
def test_check_command_fails_once_an_installed_file_is_modified(node):
    node.adopt_release(node.make_release())
    node.install_all_files()
    before = node.snapshot_files()
    result = node.run("check")
    assert result.code == 0
    assert result.errors == ""
    assert node.snapshot_files() == before
    assert result.journal.startswith(node.read_status()["reason"])
    node.paths.agent_unit.write_text("[Service]\n")
    result = node.run("check")
    assert result.code == 2
    assert str(node.paths.agent_unit) in result.errors
    assert result.journal == ""  # Nothing beside a problem may read like a success.


def test_check_command_fails_if_unit_has_part_of_but_no_wanted_by(node):
    """After `systemctl edit`, the unit's own target still starts it on every node."""
    edited = node.paths.agent_unit.parent / "billing.service.d/override.conf"
    edited.parent.mkdir(parents=True)
    edited.write_text("[Unit]\nPartOf=active.target\n")
    result = node.run("check")
    assert result.code == 2
    assert "`systemctl add-wants active.target billing.service`" in result.errors
    node.join_unit("billing.service")
    assert "billing" not in node.run("check").errors


def test_check_command_lists_dependencies_that_run_only_on_active_node(node):
    node.paths.managed_units.write_text("shop.service\nworker.service shop.service\n")
    assert_names(node.run("check").journal, "worker.service", "shop.service")


def test_check_command_names_units_that_are_not_confined(node):
    notes = Path(node.paths.root, UNCONFINED_UNITS_PATH[1:])
    notes.parent.mkdir(parents=True, exist_ok=True)
    notes.write_text("shop.service is not confined, because it has its own root directory.\n")
    assert_names(node.run("check").journal, "shop.service", "root directory")


def test_check_command_fails_if_apache_would_run_only_on_active_node(node):
    drop_in = node.paths.agent_unit.parent / "apache2.service.d/bootstrap.conf"
    drop_in.parent.mkdir()
    drop_in.write_text("[Unit]\n")
    (drop_in.parent / "override.conf").write_text("[Unit]\nPartOf=active.target\n")
    node.join_unit("apache2.service", "active")
    node.systemd.properties["apache2.service"] = {
        **{"DropInPaths": str(drop_in), "WantedBy": "active.target"}
    }
    result = node.run("check")
    assert result.code == 2
    assert result.errors.startswith("loader.py: apache2.service ")
    assert result.errors.count("\n") == 1


def test_check_command_reports_all_problems_at_once(node):
    write_program(node.paths.config_dir / "health.d/disk", "echo hunter2\nexit 3")
    node.join_unit("writer.service", "failed")
    fake_configtest(node, 1)
    node.serve_own_pages(Page())
    write_program(node.bin_dir / "systemd-analyze", ANALYZED)
    write_program(node.bin_dir / "systemctl", "exit 0")  # This computer may have none.
    for peer in node.peers:
        node.serve_marker(peer, Page("", 403))
    before = node.snapshot_files()
    result = node.run("check", prepare=[fake_disks(system=100)])
    assert result.code == 2
    assert node.snapshot_files() == before
    lines = result.errors.splitlines()
    facts = (
        ("node2: HTTP", "node3: HTTP", 403),
        ("writer.service",),
        ("disk", "(exit code 3)"),
        (LEASE_IGNORED_REASON,),
        ("apache2ctl",),
        ("system disk",),
        ("writer.service: Command /opt/write is not executable",),
    )
    for line, names in zip(lines, facts, strict=True):
        assert_names(line, "loader.py: ", *names)
    assert "`env APACHE_CONFDIR=/etc/apache2 apache2ctl" in result.errors
    assert "hunter2" not in result.errors + result.journal


def test_check_command_ignores_blank_lines_in_file_of_unit_names(node):
    node.join_unit("shop.service", "active")
    node.paths.managed_units.write_text("\n  \nworker.service shop.service\n\n")
    assert known_units(node.paths) == ("shop.service", "worker.service")
    assert_names(node.run("check").journal, "worker.service", "shop.service")


@pytest.mark.slow
@pytest.mark.parametrize("alias_directory", ["lib/systemd/system", "etc/systemd/system"])
@pytest.mark.parametrize("edited", ["mysql.service", "mariadb.service"])
@pytest.mark.parametrize("enabled", ["mysql.service", "mariadb.service"])
def test_check_command_accepts_unit_that_is_enabled_under_an_alias(
    node, alias_directory, edited, enabled
):
    unit_file = Path(node.paths.root, "lib/systemd/system/mariadb.service")
    unit_file.parent.mkdir(parents=True, exist_ok=True)
    unit_file.write_text("[Service]\n")
    drop_in = node.paths.agent_unit.parent / f"{edited}.d/cluster.conf"
    drop_in.parent.mkdir(parents=True)
    drop_in.write_text("[Unit]\nPartOf=active.target\n")
    Path(node.paths.root, alias_directory, "mysql.service").symlink_to(unit_file)
    assert "add-wants active.target mariadb.service`" in node.run("check").errors
    node.join_unit(enabled)
    assert "add-wants" not in node.run("check").errors


@pytest.mark.parametrize(
    ("setting", "effective", "requested"),
    [
        ("TimeoutStopSec=0", "infinity", "infinity"),
        ("TimeoutSec=900", "15min", "15min"),
        ("TimeoutStopSec=90", "1min 30s", "1min 30s"),
        ("TimeoutStopSec=60.5", "1min 500ms", "1min 500ms"),
        ("TimeoutStopSec=60", "1min", None),
        ("TimeoutStopSec=500ms", "500ms", None),
        ("TimeoutStartSec=900", "1min 30s", None),  # This is systemd's default.
    ],
)
def test_check_command_warns_if_unit_stop_timeout_exceeds_cluster_limit(
    node, setting, effective, requested
):
    node.join_unit("redis.service")
    node.systemd.unit_files["redis.service"] = f"[Service]\n{setting}\n"
    node.systemd.properties["redis.service"] = {"TimeoutStopUSec": effective}
    result = node.run("check")
    assert result.code == 0
    warnings = [line for line in result.journal.splitlines() if "stop_seconds" in line]
    assert len(warnings) == bool(requested)
    for warning in warnings:
        assert_names(warning, "redis.service", requested, "60 s")
        assert "raise" not in warning  # 60 is the highest value.


@pytest.mark.parametrize(("drop_in", "is_reported"), [("Nice=1", False), ("TimeoutSec=0", True)])
def test_check_command_ignores_stop_timeout_that_only_the_package_sets(node, drop_in, is_reported):
    node.join_unit("redis.service")
    node.systemd.unit_files["redis.service"] = (
        "# /usr/lib/systemd/system/redis.service\n[Service]\n# /etc/redis\nTimeoutStopSec=0\n\n"
        f"# /etc/systemd/system/redis.service.d/own.conf\n[Service]\n{drop_in}\n"
    )
    node.systemd.properties["redis.service"] = {"TimeoutStopUSec": "infinity"}
    assert ("stop_seconds" in node.run("check").journal) == is_reported


def test_check_command_repeats_warnings_of_running_agent_and_claims_no_success(node):
    node.run(prepare=[fake_disks(system=95)])
    result = node.run("check", prepare=[fake_disks(system=95)])
    assert (result.code, result.errors) == (0, "")
    (line,) = result.journal.splitlines()
    assert line.startswith("Warning: the system disk")


def test_unit_that_would_not_start_is_a_warning_of_the_running_agent(world):
    edited = world.paths.agent_unit.parent / "billing.service.d/override.conf"
    edited.parent.mkdir(parents=True)
    edited.write_text("[Unit]\nPartOf=active.target\n")
    run_periods(world, 2)
    assert "billing.service" in read_warnings(world)["unit_never_starts"]["message"]
