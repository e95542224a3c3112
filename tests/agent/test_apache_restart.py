"""Test the warning about an Apache that could not restart, and what its unit needs to start."""

import pytest

from agent.update.render_files import render_node_files
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import run_periods


def run_until_warning_changes(world, old_warning):
    """Return the status once its warning changes. A run may exit before its test has finished."""
    for _ in range(20):
        run_periods(world)
        if world.read_status()["warning"] != old_warning:
            break
    return world.read_status()


@pytest.mark.slow
def test_passive_node_warns_until_apache_configuration_is_repaired(world):
    world.start_as_passive()
    world.set_peer_active("node2")
    write_program(world.bin_dir / "apache2ctl", "echo secret; exit 1")
    status = run_until_warning_changes(world, "")
    assert list(read_warnings(world)) == ["apache_cannot_restart"]
    assert "apache2ctl configtest" in status["warning"]
    assert "secret" not in status["warning"]
    assert not status["unfit"]
    write_program(world.bin_dir / "apache2ctl", "exit 0")
    assert not run_until_warning_changes(world, status["warning"])["warning"]


def test_only_dedicated_apache_gets_its_own_log_and_cache_directories():
    drop_in = "/etc/systemd/system/{}.service.d/bootstrap.conf"
    dedicated = render_node_files(20, 8001, "", ())[drop_in.format("apache2@bootstrap")]
    service_section = dedicated.rpartition("\n[Service]\n")[2]
    assert "\nLogsDirectory=apache2-bootstrap\n" in service_section
    assert "\nCacheDirectory=apache2-bootstrap/mod_cache_disk\n" in service_section
    assert "Directory=" not in render_node_files(20, 80, "", ())[drop_in.format("apache2")]
