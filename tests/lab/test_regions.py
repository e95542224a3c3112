"""Nodes in three regions, set up as docs/regions.md describes."""

import json
import re
import shutil
import subprocess
import sys
import threading
import time
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from deploy.cli.status import status_command
from deploy.lab import LAB_STATE_DIR
from deploy.status.reading.fetch import fetch_url
from tests.lab.support.cluster import CHECKOUT, run_cli, run_lab
from tests.lab.support.defaults import INIT_OPTIONS
from tests.lab.support.host import fetch_cluster_status
from tests.lab.support.joining import ADDRESSES, BILLING, join_machines, run_on_node
from tests.lab.support.latency import add_latency
from tests.lab.support.marks import with_no_lab

PAGE = (CHECKOUT / "docs/regions.md").read_text()
NAME = "billing.trafficmanager.net"


class TrafficManager(threading.Thread):
    """Simulates a `MultiValue` profile and a caching resolver by rewriting a hosts file.

    https://learn.microsoft.com/azure/traffic-manager/traffic-manager-monitoring
    """

    def __init__(self, template, hosts):
        super().__init__(daemon=True)
        (profile,) = template["resources"]
        properties = profile["properties"]
        self.dns_name = f"{properties['dnsConfig']['relativeName']}.trafficmanager.net"
        self.ttl_seconds = properties["dnsConfig"]["ttl"]
        self.monitor = properties["monitorConfig"]
        self.targets = [endpoint["properties"]["target"] for endpoint in properties["endpoints"]]
        self.hosts = hosts
        self.stopping = threading.Event()

    def is_online(self, target):
        url = f"http://{target}:{self.monitor['port']}{self.monitor['path']}"
        return fetch_url(url, timeout_seconds=self.monitor["timeoutInSeconds"]).status_code == 200

    def run(self):
        before = self.hosts.read_text()
        while not self.stopping.is_set():
            online = [target for target in self.targets if self.is_online(target)]
            lines = [f"{target} {self.dns_name}\n" for target in online or self.targets]
            self.hosts.write_text(before + "".join(lines))
            self.stopping.wait(self.monitor["intervalInSeconds"] + self.ttl_seconds)


@pytest.fixture
def hosts(tmp_path):
    """Yield a temporary file that is mounted over /etc/hosts."""
    file = tmp_path / "hosts"
    file.write_text("127.0.0.1 localhost\n")
    subprocess.run(["mount", "--bind", file, "/etc/hosts"], check=True)
    yield file
    subprocess.run(["umount", "/etc/hosts"], check=True)


def read_code_block(language):
    """Return the page's code block in the given language, without its indentation."""
    text = re.search(rf"^   ```{language}\n(.*?)^   ```", PAGE, re.DOTALL | re.MULTILINE)[1]
    return re.sub("^   ", "", text, flags=re.MULTILINE)


def fetch_by_dns_name():
    """Resolve the cluster's name and return the service's page, or an empty string."""
    try:
        with urlopen(f"http://{NAME}:8080/", timeout=2) as page:
            return page.read().decode()
    except OSError:
        return ""


def read_status_output():
    """Return the output of `status` on one line, regardless of its exit code."""
    return " ".join(
        CliRunner().invoke(status_command, [f"--cluster={LAB_STATE_DIR}"]).output.split()
    )


def measure_wait(condition, limit_seconds):
    started_at = time.monotonic()
    while not condition():
        assert time.monotonic() - started_at < limit_seconds
        time.sleep(0.2)
    return time.monotonic() - started_at


@with_no_lab
@pytest.mark.long
def test_clients_are_served_again_after_region_outage(tmp_path, monkeypatch, hosts):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    run_lab("up", "--bare", "--ports=8080", *INIT_OPTIONS)
    add_latency(100)
    for name in ADDRESSES:
        root = LAB_STATE_DIR / "containers" / name / "root"
        shutil.copytree(BILLING, root / "opt/billing")
        shutil.copy(BILLING / "billing.service", root / "etc/systemd/system")
        run_on_node(name, "systemctl daemon-reload", "systemctl enable billing.service")

    nodes = tmp_path / "nodes_info.json"
    config = tmp_path / "cluster.toml"
    nodes.write_text(read_code_block("json"))
    config.write_text(read_code_block("toml"))
    assert "AzureTrafficManager" in run_cli("plan", f"--nodes-info={nodes}", f"--config={config}")
    folder, _ = join_machines(tmp_path, nodes, NAME)
    template = json.loads((folder / "join/traffic-manager.json").read_text())
    traffic_manager = TrafficManager(template, hosts)
    traffic_manager.start()

    measure_wait(lambda: fetch_by_dns_name().startswith("node1"), 180)
    status = " ".join(run_cli("status", "--cluster=billing").split())
    assert re.search(rf"node1 \D*{NAME}", status)
    run_lab("off", "node1")
    outage_seconds = measure_wait(lambda: fetch_by_dns_name().startswith("node2"), 180)
    print(f"clients that ask for the name were served again after {outage_seconds:.1f} s")
    status = " ".join(run_cli("status", "--cluster=billing").split())
    assert re.search(rf"node2 \D*{NAME}", status)
    traffic_manager.stopping.set()


@with_no_lab
@pytest.mark.long
def test_local_cluster_simulates_network_latency_if_kernel_supports_it():
    command = [sys.executable, "-m", "deploy", "lab", "up", "--round-trip-ms=100"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=180)
    if result.returncode:
        assert "netem" in result.stderr
        assert not LAB_STATE_DIR.exists()
        return
    assert "100 ms" in result.stdout
    started_at = time.monotonic()
    fetch_url("http://198.51.100.4/")  # delayed one way, for both the handshake and the response
    assert time.monotonic() - started_at > 0.1


@with_no_lab
@pytest.mark.long
def test_status_recommends_longer_election_interval_when_latency_is_high():
    run_lab("up", *INIT_OPTIONS)
    measure_wait(lambda: fetch_cluster_status()["active"], 120)
    assert "look_seconds" not in read_status_output()
    add_latency(260)
    measure_wait(lambda: "look_seconds = 20" in read_status_output(), 60)
