"""Read what `check` and `status` say about changes that were made on the active node alone."""

from deploy.lab import LAB_STATE_DIR
from deploy.operations.check.compare_nodes import compare_nodes
from deploy.operations.nodes.access import find_active_node, open_node_access
from deploy.status.explaining.differing_units import find_differing_units
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints


def assert_no_local_changes():
    """Assert that all nodes can be compared with the active one, and that none of them differs."""
    access = open_node_access(LAB_STATE_DIR)
    active = find_active_node(LAB_STATE_DIR, access)
    standbys = [name for name in access.nodes if name != active]
    assert list(compare_nodes(access, active, standbys)) == []
    view = fetch_cluster_view(load_cluster_endpoints(LAB_STATE_DIR))
    assert list(find_differing_units(view.nodes)) == []
