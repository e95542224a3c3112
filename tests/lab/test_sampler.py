"""The sampler's detection of two active nodes and of gaps."""

from tests.lab.support.sampler import Sample, describe_double_active, measure_probe_gap


def make_samples(node, *responses):
    return [Sample(node, started_at, started_at + 0.01, status) for started_at, status in responses]


def test_overlapping_http_200_responses_count_as_two_active_nodes():
    samples = make_samples("node1", (1.0, 200), (1.1, 200), (1.2, 404)) + make_samples(
        "node2", (1.05, 200)
    )
    assert len(describe_double_active(samples)) == 1


def test_handover_between_samples_does_not_count_as_two_active_nodes():
    samples = make_samples("node1", (1.0, 200), (1.1, 404)) + make_samples(
        "node2", (1.05, 200), (1.15, 200)
    )
    assert describe_double_active(samples) == []


def test_unresponsive_node_is_not_counted_as_active():
    samples = make_samples("node1", (1.0, 200), (1.1, None), (1.3, 200)) + make_samples(
        "node2", (1.2, 200)
    )
    assert describe_double_active(samples) == []


def test_failover_gap_is_time_between_http_200_of_old_and_new_node():
    samples = make_samples("node1", (1.0, 200), (1.5, 404)) + make_samples(
        "node2", (1.5, 404), (4.0, 200)
    )
    assert round(measure_probe_gap(samples, 1.0, 4.05), 2) == 3.0
