"""Tests for the unit that keeps the service's units loaded in systemd."""

import logging
import os

import pytest

from agent.service.loaded_units import LoadedUnits


@pytest.fixture
def units(world, caplog):
    caplog.set_level(logging.WARNING)  # The simulator turns logging off when it is loaded.
    world.join_unit("web.service")
    return LoadedUnits()


def find_unit_file(world):
    """Return the file that systemd keeps for as long as the transient unit exists."""
    return world.root / f"run/systemd/transient/keep-loaded-{os.getpid()}.service"


def test_unit_that_keeps_failing_is_logged_once(world, units, caplog):
    for _ in range(20):
        units.keep(world.paths)
        find_unit_file(world).unlink()
    (record,) = caplog.records
    assert f"journalctl -u {find_unit_file(world).name}" in record.getMessage()


def test_unit_that_is_only_stopped_now_and_then_is_not_logged(world, units, caplog):
    for _ in range(20):
        units.keep(world.paths)
        units.keep(world.paths)
        units.unload()
    assert caplog.records == []


def test_units_are_unloaded_once_after_the_stop_that_ends_a_term(world, units):
    """systemd would otherwise remember the term's runs, and not fire `OnBootSec=` in the next."""

    def is_unit_replaced():
        find_unit_file(world).write_text("running")
        units.keep(world.paths)
        return not find_unit_file(world).read_text()

    units.keep(world.paths)
    assert not is_unit_replaced()
    world.paths.start_allowed_flag.write_text("10 web.service\n")
    assert not is_unit_replaced()
    world.paths.start_allowed_flag.rename(world.paths.stopping_flag)
    assert not is_unit_replaced()
    world.paths.stopping_flag.unlink()
    assert is_unit_replaced()
    assert not is_unit_replaced()
