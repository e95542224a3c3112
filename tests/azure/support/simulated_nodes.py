"""Web servers that behave like the nodes and the load balancer of `azure prove`'s cluster.

They follow the release and the VM operations of a fake Azure. Tests change their attributes.
"""

import json
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import patch

from deploy.prove.temporary_cluster import TemporaryCluster
from deploy.release.site_releases import CURRENT_RELEASE_PATH
from deploy.status.reading.fetch import fetch_url
from deploy.util.files import write_json
from tests.agent.support.fake_clock import LONG
from tests.azure.support.fake_azure import azure as fake_azure
from tests.deploy.support.fake_cluster import parse_published
from tests.deploy.support.fake_nodes import NODES
from tests.support.fake_status import make_status_page
from tests.support.http_server import CLOSES, NOT_FOUND, Page, open_web_servers

ADDRESSES = {"node1": "127.0.0.11", "node2": "127.0.0.12", "node3": "127.0.0.13"}
BALANCER_ADDRESS = "127.0.0.1"
ANNOUNCED = {"reason": {"code": "passive", "cause": {"code": "azure_event", "event": "Reboot"}}}


@dataclass
class SimulatedNodes:
    """A healthy cluster, until a test changes an attribute."""

    azure: Any
    # These fields replace those of a node's status.json, prove.json and prove-values.json.
    status: dict = field(default_factory=lambda: defaultdict(dict))
    measurements: dict = field(default_factory=lambda: defaultdict(dict))
    values: dict = field(default_factory=lambda: defaultdict(dict))
    forced_active: str | None = None  # "" means that no node is active.
    forced_backend: str | None = None  # The load balancer's choice, or "" for none.
    keeps_connections: bool = True
    takeover_seconds: float = 3.0  # The time without an active node after a loss of power.
    announces_restart: bool = True
    boots_vms: bool = True  # Whether a restarted or recreated VM really boots.
    # This is called with each request to Azure, a node or the load balancer.
    on_request: Any = lambda _: None
    powered_off: set = field(default_factory=set)
    leaving: set = field(default_factory=set)  # These nodes have handed over before a restart.
    boots: Counter = field(default_factory=Counter)
    elected_at: float = 0.0
    backends: dict = field(default_factory=dict)  # The node of each open connection.

    def follow_azure(self, request):
        """Apply a request for a VM to its node."""
        name, _, action = request.path.partition("/virtualMachines/")[2].partition("/")
        if action == "powerOff":
            self.elected_at = time.monotonic() + self.takeover_seconds
            self.powered_off.add(name)
        if action == "start":
            self.powered_off.discard(name)
        if action == "restart":
            self.leaving.add(name)
        if self.boots_vms and (action == "restart" or request.method == "DELETE"):
            self.boots[name] += 1
        self.on_request(request)

    def read_release(self):
        return parse_published(self.azure.web_files[CURRENT_RELEASE_PATH])

    def find_active_node(self):
        if self.forced_active is not None:
            return self.forced_active
        if time.monotonic() < self.elected_at:
            return ""
        release = self.read_release()
        preferred = [release.preferred.node] if release.preferred else []
        absent = self.powered_off | self.leaving
        return next(name for name in [*preferred, *release.nodes] if name not in absent)

    def serve_node(self, name, request):
        self.on_request(request)
        if name in self.powered_off or not name:
            return CLOSES
        active = self.find_active_node()
        term = ["", *NODES].index(active)
        if request.path == "/probe.html":
            return Page() if name == active else NOT_FOUND
        if request.path == "/status.json":
            role = "active" if name == active else "passive"
            fields = self.build_status(name) | {"term": term} | self.status[name]
            return make_status_page(name, role, **fields)(request)
        if request.path == "/prove.json":
            fields = {"events_seconds": 290, "late_seconds": dict.fromkeys("1234", 0.31)}
            fields |= {"disk": "/dev/sdc", "reserved": term, "boot": f"{name} {self.boots[name]}"}
            fields |= {} if name == active else {"late_writes": {"EBADE": 9}}
            return Page(json.dumps(fields | self.measurements[name]))
        return Page(json.dumps({"flushed": "new", "found": ["old", "new"]} | self.values[name]))

    def build_status(self, name):
        number = NODES.index(name)
        release = self.read_release()
        generations = dict.fromkeys(("held", "effective"), release.generation)
        is_announced = self.announces_restart and name in self.leaving
        return {
            "private_ip": f"10.0.0.{4 + number}",
            "zone": str(number + 1),
            "peers": {peer: {"sees": True} for peer in NODES if peer != name},
            "release": generations | {"waits_for": [], "runs": release.build},
            "serving_seconds": 600 if name == self.find_active_node() else 0,
            "codes": ANNOUNCED if is_announced else {},
        }

    def serve_balancer(self, request):
        backend = self.find_active_node() if self.forced_backend is None else self.forced_backend
        is_persistent = request.headers.get("Connection") != "close"
        if is_persistent and self.keeps_connections:
            backend = self.backends.setdefault(request.connection, backend)
        return self.serve_node(backend, request)


def find_public_address(resource_id):
    name = resource_id.rpartition("/")[2].removesuffix("PublicIp")
    return ADDRESSES.get(name, BALANCER_ADDRESS)


@contextmanager
def open_node_servers():
    """Start web servers at the addresses that the fake Azure then assigns.

    Yield a function that connects new `SimulatedNodes` to a fake Azure, and returns them.
    """

    def save_ports(cluster):
        """Replace port 80, which only root may open."""
        endpoints = cluster.state.read_endpoints_or_empty()
        ports = {"load_balancer": web.site(BALANCER_ADDRESS).url, "cluster_port": str(web.port)}
        write_json(cluster.state.endpoints_file, endpoints | ports)

    def simulate_nodes(azure):
        nodes = SimulatedNodes(azure)
        azure.gate = nodes.follow_azure
        for path in ("/status.json", "/probe.html", "/prove.json", "/prove-values.json"):
            web.site(BALANCER_ADDRESS).pages[path] = nodes.serve_balancer
            for name, address in ADDRESSES.items():
                web.site(address).pages[path] = partial(nodes.serve_node, name)
        return nodes

    with (
        open_web_servers() as web,
        patch.object(fake_azure, "derive_public_address", find_public_address),
        patch.object(TemporaryCluster, "save_http_frontend", save_ports),
        patch.dict(fetch_url.__kwdefaults__, timeout_seconds=LONG),
    ):
        yield simulate_nodes
