"""Tests for the agent's part in keeping directories on the shared disk."""

import pytest

from agent.directories.service_pause import PAUSED_PREFIX
from agent.directories.validation import SERVICE_HAS_RUN_PATH
from agent.disk.disk import DISK_FINDINGS_PATH, DISK_TAKEN_FLAG_PATH
from agent.disk.findings import DiskFinding, PromotionFailure, format_disk_findings
from agent.features import unit_mistakes
from agent.protocol.rank import Tier
from agent.service.records import read_service_record
from agent.service.systemd import DISK_UNIT, Unit
from agent.util.paths import Paths
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.notifications import run_periods


@pytest.mark.parametrize(
    ("units", "is_serving", "is_recorded"),
    [
        (("active-disk.service", "shop.service"), True, True),
        (("active-disk.service", "shop.service"), False, False),
        (("active-disk.service",), True, False),
    ],
    ids=["service runs", "service is starting", "only the disk"],
)
@pytest.mark.usefixtures("disk_calls")
def test_passive_node_records_that_service_has_run_on_peer(world, units, is_serving, is_recorded):
    world.set_peer_active("node2", enabled_units=units, is_serving=is_serving)
    world.take_offline("node3")
    world.run()
    assert (world.root / SERVICE_HAS_RUN_PATH.relative_to("/")).exists() == is_recorded


@pytest.mark.usefixtures("disk_calls")
def test_application_without_a_unit_counts_as_a_service(world):
    world.set_peer_active("node2", enabled_units=("active-disk.service",), installed_version="1")
    world.take_offline("node3")
    world.run()
    assert (world.root / SERVICE_HAS_RUN_PATH.relative_to("/")).exists()


def test_active_node_records_that_service_has_run(world):
    world.join_unit("shop.service")
    world.run()
    assert world.is_active
    assert (world.root / SERVICE_HAS_RUN_PATH.relative_to("/")).exists()


@pytest.fixture
def disk_calls(world):
    """Return the subcommands of disk.py that the agent starts in the background."""
    world.install_all_files()
    return world.systemd.disk_tasks


def test_passive_node_enables_the_disk_when_the_active_node_has_it(world, disk_calls):
    world.set_peer_active("node2", enabled_units=(DISK_UNIT,))
    world.take_offline("node3")
    world.run()
    assert disk_calls == ["link-unit"]


@pytest.mark.usefixtures("disk_calls")
@pytest.mark.parametrize("failure", PromotionFailure)
def test_only_certain_failure_keeps_passive_node_out_of_planned_moves(world, failure):
    world.join_unit(DISK_UNIT)
    world.start_as_passive()
    world.set_peer_active("node2")
    finding = DiskFinding("disk_owner_differs", "Shop is 543", "Fix it", failure)
    (world.root / DISK_FINDINGS_PATH.relative_to("/")).write_text(format_disk_findings([finding]))
    world.run()
    is_unfit = world.read_marker_for("node2").rank.tier == Tier.UNFIT
    assert is_unfit == (failure == PromotionFailure.CERTAIN)


@pytest.mark.slow
@pytest.mark.usefixtures("disk_calls")
@pytest.mark.parametrize("was_taken", [True, False], ids=["after a long pause", "faulty disk"])
def test_node_recovers_from_failed_disk_only_if_a_peer_took_it(world, was_taken):
    world.join_unit(DISK_UNIT, "failed")
    world.join_unit("shop.service", "failed")
    if was_taken:
        (world.root / DISK_TAKEN_FLAG_PATH.relative_to("/")).touch()
    world.set_peer_active("node2")
    world.take_offline("node3")
    run_periods(world, 2)
    assert bool(world.read_status()["unfit"]) != was_taken


@pytest.mark.slow
def test_idle_node_starts_no_transient_unit(world, disk_calls):
    """systemd often logs "Failed to open /run/systemd/transient/..." when it removes one."""
    world.join_unit(DISK_UNIT)
    run_periods(world, 2)
    world.systemd.transient_units.clear()
    disk_calls.clear()
    run_periods(world, 4)
    assert world.is_active
    assert "refresh" in disk_calls
    assert world.systemd.transient_units == []


@pytest.mark.slow
def test_shared_disk_warnings_are_shown_to_operator(world, disk_calls):
    world.run()
    assert disk_calls == []
    world.join_unit(DISK_UNIT)
    findings_path = world.root / DISK_FINDINGS_PATH.relative_to("/")
    finding = DiskFinding("disk_owner_differs", "Shop is 543", "Fix it", PromotionFailure.LIKELY)
    findings_path.write_text(format_disk_findings([finding]))
    world.run()
    assert world.read_status()["warnings"] == [
        {"code": finding.code, "message": "shop is 543", "remedy": "fix it", "notify": True}
    ]
    assert disk_calls == ["refresh"]

    write_program(world.bin_dir / "apache2ctl", "exit 0")
    (world.paths.config_dir / "disk.py").write_text(f"print({findings_path.read_text()!r})")
    result = world.run("check")
    assert result.code == 2
    assert "loader.py: shop is 543; fix it" in result.errors.splitlines()
    assert "543" not in result.journal
    (world.paths.config_dir / "disk.py").write_text("raise SystemExit('mail is 9')")
    assert "mail is 9" in world.run("check").errors


@pytest.mark.parametrize("server_has_bind", [False, True])
def test_agent_warns_if_bind_paths_is_set_only_on_wrapper_unit(monkeypatch, server_has_bind):
    wrapper = {"Type": "oneshot", "RemainAfterExit": "yes", "Wants": "postfix@-.service"}
    units = {"postfix.service": Unit(wrapper), "postfix@-.service": Unit({"Type": "forking"})}
    binds = "-/srv/active/postfix:/var/spool/postfix:rbind /opt/keys:/etc/keys:rbind\n"

    def show_bind_paths(*argv):
        return binds if server_has_bind or argv[-1] == "postfix.service" else "\n"

    monkeypatch.setattr(unit_mistakes, "show_units", lambda _: units)
    monkeypatch.setattr(unit_mistakes, "run_systemd_command", show_bind_paths)
    warnings = list(unit_mistakes.find_ineffective_binds(Paths(), units))
    assert len(warnings) == (0 if server_has_bind else 1)
    assert all(warning.remedy.endswith("disk.py copy /var/spool/postfix`") for warning in warnings)


@pytest.mark.slow
def test_node_says_that_disk_program_has_stopped_the_service(world):
    world.join_unit("shop.service")
    world.run()
    (world.paths.config_dir / f"{PAUSED_PREFIX}var-lib-shop").write_text("shop.service\n")
    world.systemd.units["shop.service"] = "inactive"
    world.systemd.stop_requested_at["shop.service"] = 2
    world.run()
    assert "disk_copy_unfinished" in [each["code"] for each in world.read_status()["warnings"]]
    assert read_service_record(world.paths).manually_stopped_units == ("shop.service",)


@pytest.mark.parametrize("own_stops", [(), ("mail.service",)], ids=["none", "another unit"])
def test_only_the_operators_own_stops_outlast_a_crash_during_a_move(world, own_stops):
    world.set_peer_active("node2")
    world.take_offline("node3")
    world.join_unit("shop.service")
    world.join_unit("mail.service")
    pause_file = world.paths.config_dir / f"{PAUSED_PREFIX}var-lib-shop"
    pause_file.write_text("shop.service")
    world.paths.manually_stopped_units.write_text(" ".join(["0", "shop.service", *own_stops]))
    world.run()
    assert read_service_record(world.paths).manually_stopped_units == own_stops
    assert not pause_file.exists(), "disk.py would undo a stop right after the next promotion"
