"""The page that a real agent writes fits `NodeStatus`, so that its readers lose no value."""

import pytest

from agent.reporting.failure_status import write_failure_status
from agent.reporting.node_status import decode_node_status, encode_node_status


def assert_fits_record(page):
    assert encode_node_status(decode_node_status(page)) == page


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
    write_failure_status(world.paths, ValueError())
    failed = world.read_status()
    assert (failed["role"], failed["peers"], failed["at"]) == ("passive", page["peers"], page["at"])
    assert_fits_record(failed)


def test_status_of_passive_node_has_empty_lists_but_no_stop(node2):
    node2.run()
    page = node2.read_status()
    assert page["failed_units"] == []
    assert page.keys().isdisjoint({"stop", "killed_stop", "jobs"})
    assert_fits_record(page)
