"""Test clusters that span regions: the DNS front end and the latency between nodes."""

import re
import socket
import time

import pytest

from deploy.operations.drill import availability_sampler
from deploy.operations.drill.availability_sampler import BALANCER_TARGET, AvailabilitySampler
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.deploy.support import fake_nodes
from tests.support.messages import assert_names, names

cluster = fake_nodes.cluster
NAME = "billing.trafficmanager.net"


@pytest.fixture
def dns_cluster(cluster, monkeypatch):
    """Return a cluster with a DNS front end, and the mutable list of its name's addresses."""
    port = cluster.balancer.url.rpartition(":")[2]
    cluster.set_endpoints(load_balancer=f"http://{NAME}:{port}", frontend="dns")
    addresses = ["127.0.0.11"]
    getaddrinfo = socket.getaddrinfo

    def resolve(name, *rest):
        if name != NAME:
            return getaddrinfo(name, *rest)
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [found for address in addresses for found in getaddrinfo(address, *rest)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return cluster, addresses


@pytest.mark.parametrize(
    ("addresses", "verdict", "facts"),
    [
        (["127.0.0.11"], "served", []),
        (["127.0.0.13", "127.0.0.12", "127.0.0.11"], "served", []),
        (["127.0.0.12"], "unserved", ["node2", 20]),  # DNS can take 20 s after a failover.
        (["127.0.0.99"], "unserved", ["127.0.0.99"]),
        ([], "unserved", []),
    ],
)
def test_status_command_checks_that_dns_name_points_to_active_node(
    dns_cluster, addresses, verdict, facts
):
    sites, known = dns_cluster
    known[:] = addresses
    view = sites.fetch_view()
    result = sites.run_status()
    assert view["verdict"] == verdict, view["sentence"]
    assert_names(view["sentence"], "node1", NAME, *facts)
    assert result.exit_code == (0 if verdict == "served" else 3)


@pytest.mark.wording
@pytest.mark.parametrize(
    ("addresses", "words"),
    [
        (["127.0.0.11"], f"Clients are served by node1 at {NAME}"),
        (["127.0.0.12"], f"{NAME}: the DNS name points to node2, where the health"),
        (["127.0.0.99"], "resolves to 127.0.0.99, which is not a node's address"),
        ([], "the DNS name cannot be resolved"),
    ],
)
def test_summary_speaks_of_dns_name_instead_of_load_balancer(dns_cluster, addresses, words):
    sites, known = dns_cluster
    known[:] = addresses
    summary = sites.fetch_view()["sentence"]
    assert words in summary
    assert "load balancer" not in summary


def test_failover_drill_measures_availability_through_dns_name(dns_cluster, monkeypatch):
    sites, addresses = dns_cluster
    monkeypatch.setattr(availability_sampler, "REQUEST_TIMEOUT_SECONDS", 10)
    endpoints = load_cluster_endpoints(sites.state)
    assert endpoints.frontend_delay_seconds == 20
    for known, is_served in ((["127.0.0.11"], True), (["127.0.0.12"], False)):
        addresses[:] = known
        with AvailabilitySampler(endpoints) as sampler:
            while not sampler.get_samples()[BALANCER_TARGET]:
                pass
        assert {sample.is_served for sample in sampler.get_samples()[BALANCER_TARGET]} == {
            is_served
        }


@pytest.fixture
def connections(monkeypatch):
    """Return the list of all (address, port) pairs to which the command connects."""
    destinations = []
    connect = socket.create_connection

    def record(destination, *rest):
        destinations.append(destination)
        return connect(destination, *rest)

    monkeypatch.setattr(socket, "create_connection", record)
    return destinations


@pytest.mark.parametrize("url", [f"tcp://{NAME}:3306", f"udp://{NAME}:3306"])
@pytest.mark.parametrize(
    ("addresses", "verdict"),
    [(["127.0.0.12", "127.0.0.11"], "served"), (["127.0.0.12"], "unserved")],
)
def test_dns_name_is_checked_without_connecting_to_untestable_port(
    dns_cluster, connections, url, addresses, verdict
):
    sites, known = dns_cluster
    known[:] = addresses
    sites.set_endpoints(load_balancer=url)
    view = sites.fetch_view()
    assert view["verdict"] == verdict, view["sentence"]
    assert ("not tested" in view["sentence"]) == (verdict == "served")
    assert connections
    assert 3306 not in [port for _, port in connections]


@pytest.mark.slow
def test_drill_rarely_connects_to_service_behind_dns_name(dns_cluster, connections):
    sites, _ = dns_cluster
    with socket.create_server(("127.0.0.11", 0)) as service:
        address = service.getsockname()
        sites.set_endpoints(load_balancer=f"tcp://{NAME}:{address[1]}")
        with AvailabilitySampler(load_cluster_endpoints(sites.state)) as sampler:
            while len(sampler.get_samples()[BALANCER_TARGET]) < 20:
                time.sleep(0.1)
        assert any(sample.is_served for sample in sampler.get_samples()[BALANCER_TARGET])
        assert 1 <= connections.count(address) <= 3
    view = sites.fetch_view()
    assert view["verdict"] == "unserved"
    assert_names(view["sentence"], address[1], "node1")


@pytest.mark.parametrize(
    ("milliseconds", "look_seconds", "is_too_slow", "suggested"),
    [
        (200, 2, False, []),
        (240, 2, True, ["20"]),
        (240, 10, True, ["20"]),
        (350, 20, False, []),
        (2000, 2, True, []),  # No setting allows for this latency.
    ],
)
def test_status_suggests_remedy_for_high_latency(
    cluster, milliseconds, look_seconds, is_too_slow, suggested
):
    peers = {"node1": {"sees": True, "round_trip_seconds": milliseconds / 1000}}
    times = {"period_seconds": 20, "look_seconds": look_seconds, "pause_seconds": 5}
    cluster.set_status("node3", "passive", peers=peers, **times)
    message = cluster.run_status(columns=200).output
    assert names(message, milliseconds) == is_too_slow
    assert names(message, "between node3") == is_too_slow
    assert re.findall(r"look_seconds = (\d+)", message) == suggested
