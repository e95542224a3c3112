"""Test that `status`, `watch` and `drill` rarely connect to the application's port."""

import time
from types import SimpleNamespace

import pytest

from deploy.operations.drill.availability_sampler import BALANCER_TARGET, AvailabilitySampler
from deploy.status.judging.cluster_view import fetch_cluster_view, poll_cluster_views
from deploy.status.reading import port_probe
from deploy.status.reading.fetch import FetchResult, load_cluster_endpoints
from tests.deploy.support import fake_nodes
from tests.support.messages import assert_names

cluster = fake_nodes.cluster
URL = "tcp://127.0.0.1:5432"


@pytest.fixture
def port(monkeypatch):
    """Replace the application's port with one that counts connections and returns `result`."""
    port = SimpleNamespace(connections=0, result=FetchResult())

    def connect(*_, **__):
        port.connections += 1
        return port.result

    monkeypatch.setattr(port_probe, "fetch_url", connect)
    return port


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(port_probe, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


def test_polling_service_port_for_a_day_opens_fewer_than_ten_connections(port, clock):
    probe = port_probe.PortProbe(URL)
    for _ in range(86_400):
        clock.now += 1
        assert probe.check("node1").is_success
    assert port.connections == 9


@pytest.mark.usefixtures("clock")
def test_service_port_is_probed_immediately_after_failover(port):
    probe = port_probe.PortProbe(URL)
    assert probe.check("node1").is_success
    port.result = FetchResult(error="refuses connections")
    assert not probe.check("node2").is_success


def test_closed_service_port_is_probed_until_it_accepts_connections(port, clock):
    probe = port_probe.PortProbe(URL)
    port.result = FetchResult(error="refuses connections")
    for _ in range(20):
        clock.now += 1
        assert not probe.check("node1").is_success
    port.result = FetchResult()
    clock.now += 1
    assert probe.check("node1").is_success


@pytest.mark.slow
@pytest.mark.usefixtures("clock")
def test_watch_command_connects_to_service_once_while_same_node_is_active(cluster, port):
    cluster.set_endpoints(load_balancer=URL)
    views = list(poll_cluster_views(load_cluster_endpoints(cluster.state), 3))
    assert [view.verdict for view in views] == ["served"] * 3
    assert port.connections == 1


@pytest.mark.slow
@pytest.mark.usefixtures("clock")
def test_drill_command_connects_to_service_once_while_same_node_is_active(cluster, port):
    cluster.set_endpoints(load_balancer=URL)
    with AvailabilitySampler(load_cluster_endpoints(cluster.state)) as sampler:
        time.sleep(1)
    outcomes = [sample.is_served for sample in sampler.get_samples()[BALANCER_TARGET]]
    assert len(outcomes) > 2
    assert all(outcomes)
    assert port.connections == 1


def test_mysql_port_is_never_connected_to(cluster, port):
    cluster.set_endpoints(load_balancer="tcp://127.0.0.1:3306")
    endpoints = load_cluster_endpoints(cluster.state)
    view = fetch_cluster_view(endpoints)
    assert view.verdict == "served"
    assert_names(view.summary, ":3306")
    assert BALANCER_TARGET not in AvailabilitySampler(endpoints).get_samples()
    assert port.connections == 0


@pytest.mark.wording
@pytest.mark.parametrize(
    ("url", "is_tested"),
    [("tcp://127.0.0.1:3306", False), ("udp://127.0.0.1:53", False), ("tcp://127.0.0.1:25", True)],
)
def test_first_line_of_status_says_if_port_was_not_tested(cluster, port, url, is_tested):
    cluster.set_endpoints(load_balancer=url)
    result = cluster.run_status(columns=80)
    first_line = result.output.splitlines()[0]
    assert first_line.startswith("Clients are served by node1 ")
    assert ("not tested" not in first_line) == is_tested == bool(port.connections)
    assert result.exit_code == 0


@pytest.mark.wording
def test_status_page_on_cluster_port_is_no_test_of_the_service(cluster):
    """A load balancer that forwards all ports is asked only for the cluster's own page."""
    cluster.set_endpoints(load_balancer=cluster.nodes["node1"].url)
    assert "not tested" in cluster.run_status(columns=80).output.splitlines()[0]
