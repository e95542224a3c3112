"""The page that a real agent writes fits `NodeStatus`, so that its readers lose no value."""

import pytest

from tests.agent.support import loader


def assert_fits_record(page):
    assert loader.encode_node_status(loader.decode_node_status(page)) == page


@pytest.mark.slow
def test_status_of_active_node_fits_the_record_also_after_a_failure(world):
    world.join_unit("app.service")
    world.run()
    world.systemd.units["app.service"] = "inactive"
    world.systemd.stop_requested_at["app.service"] = 2
    world.run()
    page = world.read_status()
    assert page["units"] == ["app.service"]
    assert page["warnings"]
    assert_fits_record(page)
    loader.write_failure_status(world.paths, ValueError())
    failed = world.read_status()
    assert (failed["role"], failed["peers"], failed["at"]) == ("passive", page["peers"], page["at"])
    assert_fits_record(failed)


def test_status_of_passive_node_has_empty_lists_but_no_stop(node2):
    node2.run()
    page = node2.read_status()
    assert page["failed_units"] == []
    assert page.keys().isdisjoint({"stop", "killed_stop", "jobs"})
    assert_fits_record(page)
