"""Three machines in three regions, as docs/regions.md says it: one region is lost."""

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
from deploy.status.fetch import fetch_url
from tests.lab.distance import move_apart
from tests.lab.support.cluster import CHECKOUT, lab, verb
from tests.lab.test_lab_verbs import nothing
from tests.lab.test_running import ADDRESSES, BILLING, join, on

PAGE = (CHECKOUT / "docs/regions.md").read_text()
NAME = "billing.trafficmanager.net"


class TrafficManager(threading.Thread):
    """What Azure does with a `MultiValue` profile, and a resolver that keeps its answers.

    https://learn.microsoft.com/azure/traffic-manager/traffic-manager-monitoring
    """

    def __init__(self, template, hosts):
        super().__init__(daemon=True)
        (profile,) = template["resources"]
        properties = profile["properties"]
        self.name_of_all = f"{properties['dnsConfig']['relativeName']}.trafficmanager.net"
        self.ttl_seconds = properties["dnsConfig"]["ttl"]
        self.monitor = properties["monitorConfig"]
        self.targets = [each["properties"]["target"] for each in properties["endpoints"]]
        self.hosts, self.ends = hosts, threading.Event()

    def is_online(self, target):
        url = f"http://{target}:{self.monitor['port']}{self.monitor['path']}"
        return fetch_url(url, timeout_seconds=self.monitor["timeoutInSeconds"]).status_code == 200

    def run(self):
        before = self.hosts.read_text()
        while not self.ends.is_set():
            online = [target for target in self.targets if self.is_online(target)]
            lines = [f"{target} {self.name_of_all}\n" for target in online or self.targets]
            self.hosts.write_text(before + "".join(lines))
            self.ends.wait(self.monitor["intervalInSeconds"] + self.ttl_seconds)


@pytest.fixture
def hosts(tmp_path):
    """This machine's names, for the test alone."""
    file = tmp_path / "hosts"
    file.write_text("127.0.0.1 localhost\n")
    subprocess.run(["mount", "--bind", file, "/etc/hosts"], check=True)
    yield file
    subprocess.run(["umount", "/etc/hosts"], check=True)


def block(language):
    """The block of that language in the page, as its reader copies it."""
    text = re.search(rf"^   ```{language}\n(.*?)^   ```", PAGE, re.DOTALL | re.MULTILINE)[1]
    return re.sub("^   ", "", text, flags=re.MULTILINE)


def answer():
    """What a client gets that asks for the name each time, "" for nothing."""
    try:
        with urlopen(f"http://{NAME}:8080/", timeout=2) as page:
            return page.read().decode()
    except OSError:
        return ""


def told_by_status():
    """What `status` says of the lab, whatever its exit code."""
    return " ".join(
        CliRunner().invoke(status_command, [f"--cluster={LAB_STATE_DIR}"]).output.split()
    )


def seconds_until(is_so, limit_seconds):
    began = time.monotonic()
    while not is_so():
        assert time.monotonic() - began < limit_seconds
        time.sleep(0.2)
    return time.monotonic() - began


@nothing
@pytest.mark.lab
@pytest.mark.long
def test_clients_are_served_again_after_a_region_was_lost(no_lab, tmp_path, monkeypatch, hosts):  # noqa: ARG001 - a lab
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    lab("up", "--bare", "--ports=8080", "--cluster-port=8001")
    move_apart(100)
    for name in ADDRESSES:
        root = LAB_STATE_DIR / "containers" / name / "root"
        shutil.copytree(BILLING, root / "opt/billing")
        shutil.copy(BILLING / "billing.service", root / "etc/systemd/system")
        on(name, "systemctl daemon-reload", "systemctl enable billing.service")

    nodes, config = tmp_path / "nodes_info.json", tmp_path / "cluster.toml"
    nodes.write_text(block("json"))
    config.write_text(block("toml"))
    assert "AzureTrafficManager" in verb("plan", f"--nodes-info={nodes}", f"--config={config}")
    folder, _ = join(tmp_path, nodes, NAME)
    template = json.loads((folder / "join/traffic-manager.json").read_text())
    azure = TrafficManager(template, hosts)
    azure.start()

    seconds_until(lambda: answer().startswith("node1"), 180)
    status = " ".join(verb("status", "--cluster=billing").split())
    assert f"node1 is active, and {NAME} leads clients there." in status
    lab("off", "node1")
    away_seconds = seconds_until(lambda: answer().startswith("node2"), 180)
    print(f"clients that ask for the name were served again after {away_seconds:.1f} s")
    status = " ".join(verb("status", "--cluster=billing").split())
    assert f"node2 is active, and {NAME} leads clients there." in status
    azure.ends.set()


@nothing
@pytest.mark.lab
@pytest.mark.long
def test_nodes_are_as_far_apart_as_asked_or_the_kernel_is_named(no_lab):  # noqa: ARG001 - a lab
    command = [sys.executable, "-m", "deploy", "lab", "up", "--round-trip-ms=100"]
    said = subprocess.run(command, capture_output=True, text=True, check=False, timeout=180)
    if said.returncode:
        assert "this machine's kernel can't delay packets" in said.stderr
        assert not LAB_STATE_DIR.exists()
        return
    assert "100 ms apart" in said.stdout
    began = time.monotonic()
    fetch_url("http://198.51.100.4/")  # one way of two, for the connection and for the answer
    assert time.monotonic() - began > 0.1


@nothing
@pytest.mark.lab
@pytest.mark.long
def test_status_names_the_setting_once_the_nodes_are_too_far_apart(no_lab):  # noqa: ARG001 - a lab
    lab("up")
    seconds_until(lambda: "is active" in told_by_status(), 120)
    assert "apart" not in told_by_status()
    move_apart(260)
    sentence = "ms apart, so the role may move without a reason: set look_seconds = 20."
    seconds_until(lambda: sentence in told_by_status(), 60)
