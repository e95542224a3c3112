"""Nodes in several regions: where the cluster's name leads, and how far apart the nodes are."""

import socket

import pytest

from deploy.operations import availability_sampler
from deploy.operations.availability_sampler import BALANCER_TARGET, AvailabilitySampler
from deploy.status.fetch import load_cluster_endpoints
from tests.deploy import test_operate

cluster = test_operate.cluster
NAME = "billing.trafficmanager.net"


@pytest.fixture
def named(cluster, monkeypatch):
    """A cluster whose name has these addresses in DNS."""
    port = cluster.balancer.url.rpartition(":")[2]
    cluster.endpoints(load_balancer=f"http://{NAME}:{port}", frontend="dns")
    addresses, ask = ["127.0.0.11"], socket.getaddrinfo

    def answer(name, *rest):
        if name != NAME:
            return ask(name, *rest)
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [found for address in addresses for found in ask(address, *rest)]

    monkeypatch.setattr(socket, "getaddrinfo", answer)
    return cluster, addresses


@pytest.mark.parametrize(
    ("addresses", "verdict", "words"),
    [
        (["127.0.0.11"], "served", f"node1 is active, and {NAME} leads clients there."),
        (["127.0.0.13", "127.0.0.12", "127.0.0.11"], "served", "leads clients there"),
        (["127.0.0.12"], "unserved", f"{NAME} leads to node2: port "),
        (["127.0.0.12"], "unserved", "; after a failover, that may take 20 s."),
        (["127.0.0.99"], "unserved", "leads to 127.0.0.99, and no node is there"),
        ([], "unserved", "DNS knows no address of it"),
    ],
)
def test_status_says_where_the_name_leads(named, addresses, verdict, words):
    sites, known = named
    known[:] = addresses
    view, result = sites.view(), sites.status()
    assert (view["verdict"], words in view["sentence"]) == (verdict, True), view["sentence"]
    assert result.exit_code == (0 if verdict == "served" else 3)
    assert "load balancer" not in view["sentence"]


def test_a_drill_asks_for_the_name_as_its_clients_do(named, monkeypatch):
    sites, addresses = named
    monkeypatch.setattr(
        availability_sampler, "REQUEST_TIMEOUT_SECONDS", 10
    )  # a busy machine answers late
    watched = load_cluster_endpoints(sites.state)
    assert watched.frontend_delay_seconds == 20
    for known, is_served in ((["127.0.0.11"], True), (["127.0.0.12"], False)):
        addresses[:] = known
        with AvailabilitySampler(watched) as asked:
            while not asked.get_samples()[BALANCER_TARGET]:
                pass
        assert {sample.is_served for sample in asked.get_samples()[BALANCER_TARGET]} == {is_served}


@pytest.mark.parametrize(
    ("milliseconds", "look_seconds", "remedy"),
    [
        (200, 2, ""),
        (240, 2, "set look_seconds = 20"),
        (240, 10, "set look_seconds = 20"),
        (350, 20, ""),
        (2000, 2, "use regions that are closer"),
    ],
)
def test_status_names_the_setting_for_nodes_that_are_far_apart(
    cluster, milliseconds, look_seconds, remedy
):
    peers = {"node1": {"sees": True, "round_trip_seconds": milliseconds / 1000}}
    times = {"period_seconds": 20, "look_seconds": look_seconds, "pause_seconds": 5}
    cluster.says("node3", "passive", peers=peers, **times)
    sentence = cluster.view()["sentence"]
    assert (f"node3 and node1 are {milliseconds} ms apart" in sentence) == bool(remedy)
    assert remedy in sentence
