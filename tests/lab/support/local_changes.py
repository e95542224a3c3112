"""Read what `check` and `status` say about changes that were made on the active node alone."""

from deploy.lab import LAB_STATE_DIR
from deploy.operations.check.compare_nodes import compare_nodes
from deploy.operations.nodes.access import open_node_access
from deploy.status.explaining.differing_units import find_differing_units
from deploy.status.judging.cluster_view import poll_cluster_views
from deploy.status.reading.fetch import load_cluster_endpoints

STATUS_SECONDS = 10


def assert_no_local_changes():
    """Assert that all nodes can be compared with the active one, and that none of them differs."""
    access = open_node_access(LAB_STATE_DIR)
    # A node writes its status a moment after it has begun to pass the probe.
    views = poll_cluster_views(load_cluster_endpoints(LAB_STATE_DIR), STATUS_SECONDS)
    view = next((view for view in views if view.active), None)
    assert view, "no node is active"
    standbys = [name for name in access.nodes if name != view.active]
    assert list(compare_nodes(access, view.active, standbys)) == []
    assert list(find_differing_units(view.nodes)) == []
