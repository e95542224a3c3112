"""`azure prove`, whole: a fake resource manager, and nodes that boot from what it was sent.

tests/azure/test_prove.py has what needs no nodes.
"""

import json
import os
import re
import time
from contextlib import contextmanager
from unittest.mock import patch

import pytest

pytest.importorskip("azure.mgmt.network", reason="needs the packages of the extra `azure`")

from deploy.azure.client import AzureTarget
from deploy.cli.azure import create_plain_console
from deploy.cluster.settings import load_settings
from deploy.lab import cloud_services, container, network, rootfs
from deploy.prove.checks import CREATION_CHECK, DELETION_CHECK
from deploy.prove.failover_checks import wait_until_served
from deploy.prove.report import VERDICT_DIFFERENT, VERDICT_EXPECTED
from deploy.prove.run import CheckRunner
from deploy.prove.temporary_cluster import plan_temporary_cluster
from deploy.util.checkout import CHECKOUT_DIR
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import Operator
from tests.azure.support.prove import find_row, verdict
from tests.conftest import NO_LAB
from tests.lab.azure import booting_azure

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.parametrize("machine", [NO_LAB], indirect=True),
]

WHOLE_SECONDS = 840
NO_DISK = "Azure has not attached the disk"
"""The nodes are containers, and share a folder; tests/lab/test_disk.py asks about a real disk."""


@pytest.fixture(scope="module")
def booting(machine, azures_address, certificate, tmp_path_factory):
    """An operator of an Azure whose machines boot."""
    del machine
    with booting_azure(f"https://127.0.0.1:{azures_address.server_port}") as azure:
        azures_address.azure = azure
        yield Operator(azure, tmp_path_factory.mktemp("operator"), certificate[0])


@pytest.fixture(scope="module")
def record(booting):
    """Of a cluster that serves, made by this process."""
    with patch.dict(os.environ, booting.environment):
        place = AzureTarget(SUBSCRIPTION, booting.azure.url, booting.azure.url)
        given = load_settings(booting.folder / "cluster.toml", {})
        cluster = plan_temporary_cluster(place, given, create_plain_console(), booting.folder)
        made = CheckRunner(cluster, booting.folder / "page.html")
        assert verdict(made, CREATION_CHECK) == VERDICT_EXPECTED
        yield made
        assert verdict(made, DELETION_CHECK) == VERDICT_EXPECTED


def test_all_is_as_expected_of_a_cloud_that_does_it(booting):
    process, output = booting.start("prove", "--yes", "--page", "page.html")
    process.join(WHOLE_SECONDS)
    assert process.exitcode == 1, output.read_text()
    assert booting.azure.snapshot()["groups"] == {}
    raw = (booting.folder / "page.json").read_text()
    rows = {row["question"]: row for row in json.loads(raw)["checks"]}
    disk, runs = (rows.pop(find_row(word).question) for word in ("shared disk", "begin its runs"))
    assert {row["verdict"] for row in rows.values()} == {VERDICT_EXPECTED}, output.read_text()
    assert NO_DISK in disk["came"]
    assert runs["raw"]["node1"], "they are as late as this machine is busy"
    text = (booting.folder / "page.html").read_text() + raw
    assert SUBSCRIPTION not in text
    assert re.findall(r"\d+\.\d+\.\d+\.\d+", text) == []
    print(output.read_text())


# ---------------------------------------------------------------- what turns which line red


@contextmanager
def balancer_with(azure, change):
    """Another load balancer, until the block ends."""
    usual, plan, lower = (
        cloud_services.render_haproxy_config,
        azure.lab.plan,
        rootfs.get_cache_path(azure.lab.suite),
    )
    box = container.Container("load-balancer", network.FABRIC_NAMESPACE)
    container.stop_container(box)
    with patch.object(cloud_services, "render_haproxy_config", lambda plan: change(usual(plan))):
        cloud_services.start_services(CHECKOUT_DIR, plan, lower)
    try:
        time.sleep(6)  # it asks all nodes once
        yield
    finally:
        container.stop_container(box)
        cloud_services.start_services(CHECKOUT_DIR, plan, lower)
        time.sleep(6)


def slow_probes(text):
    return re.sub(r"fall \d+", "fall 9", text)


def cuts_connections(text):
    return text.replace(" check port ", " on-marked-down shutdown-sessions check port ")


def without_probes(text):
    """AllProbedUp: while no probe succeeds, connections go to all nodes."""
    servers = re.findall(r"    server (\S+ \S+) source", text)
    others = "".join(f"    server any-{server} backup\n" for server in servers)
    return text.replace("\nbackend nodes\n", f"\nbackend nodes\n    option allbackups\n{others}")


@contextmanager
def set_to(azure, **values):
    """An Azure that behaves so until the block ends."""
    with patch.multiple(azure, **values):
        yield


FAULTS = {
    "a load balancer that follows late": (
        ["moves and comes back"],
        lambda azure: balancer_with(azure, slow_probes),
    ),
    "a load balancer that cuts connections": (
        ["moves and comes back", "stayed open"],
        lambda azure: balancer_with(azure, cuts_connections),
    ),
    "a load balancer that leads to passive nodes": (
        ["loses its power"],
        lambda azure: balancer_with(azure, without_probes),
    ),
    "power that is not cut": (["loses its power"], lambda azure: set_to(azure, switches=False)),
    "a web site that serves old files": (
        ["have an order"],
        lambda azure: set_to(azure, serves_uploads=False),
    ),
}
"""What is wrong, and which check then says so, after others that have to be made before it."""


@pytest.mark.parametrize("fault", FAULTS)
def test_a_check_notices_what_it_is_about(record, booting, fault):
    assert wait_until_served(record.cluster, "node1").verdict == "served"
    words, breaks = FAULTS[fault]
    with breaks(booting.azure):
        found = [verdict(record, find_row(word)) for word in words]
    assert found == [VERDICT_EXPECTED] * (len(words) - 1) + [VERDICT_DIFFERENT], record.results[-1]
    assert record.results[-1].raw, "it failed, and noticed nothing"
