"""What only a booted node shows of a service: an internal load balancer, and a shutdown."""

import json
import subprocess
import sys
import time

import pytest

from deploy.lab import LAB_STATE_DIR
from deploy.lab.demo import DEMO_UNIT_NAME
from tests.lab.experiments import fates
from tests.lab.support.cluster import CHECKOUT, build_of, lab, systems, verb
from tests.lab.test_lab_verbs import without_a_lab
from tests.lab.test_upgrade import (
    AGENT,
    OLDEST,
    SECONDS,
    is_started_by_an_order_alone,
    nodes,
    publish_from,
)

POSTFIX_SETUP = """#!/bin/sh
set -e
export DEBIAN_FRONTEND=noninteractive
apt-get update
apt-get install --yes postfix
mkdir -p /etc/systemd/system/postfix.service.d
printf '[Unit]\\nPartOf=active.target\\n' > /etc/systemd/system/postfix.service.d/override.conf
systemctl daemon-reload
systemctl add-wants active.target postfix.service
"""
"""As docs/service.md says. In Debian 12 that unit is an empty shell: `postfix@-` is the server."""
PODMAN_SETUP = """#!/bin/sh
set -e
export DEBIAN_FRONTEND=noninteractive
apt-get update
apt-get install --yes podman
install --mode=755 podman /usr/bin/podman
mkdir -p /etc/containers/systemd
cp shop.container /etc/containers/systemd/
systemctl daemon-reload
"""
QUADLET = """[Unit]
PartOf=active.target
[Container]
Image=localhost/shop:1
[Service]
Restart=always
[Install]
WantedBy=active.target
"""
PODMAN = """#!/bin/sh
[ "$1" = run ] || exit 0
(sleep 1; systemd-notify --ready --pid=$$) &
exec sleep infinity
"""
"""Instead of a container: the generator is Podman's own."""
NODES = ("node1", "node2", "node3")
UP = ("up", "--lived-in", "--nodes", "3", "--period-seconds", "6", "--look-seconds", "2")

STUBBORN_SETUP = """#!/bin/sh
set -e
cp stubborn.service /etc/systemd/system/
systemctl daemon-reload
systemctl enable stubborn.service
"""
STUBBORN = """[Unit]
PartOf=active.target
[Service]
ExecStart=/bin/sh -c 'trap "" TERM; while :; do date +%%s.%%N >> /srv/beats; sleep 0.1; done'
[Install]
WantedBy=active.target
"""
"""Ignores SIGTERM, and writes the time all the while."""


def wait(what, condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not {what} within {seconds:g} s"
        time.sleep(0.2)


def status():
    """What `status --json` says of the lab."""
    command = [sys.executable, "-m", "deploy", "status", "--json"]
    ran = subprocess.run(command, cwd=CHECKOUT, capture_output=True, timeout=30, check=False)
    return json.loads(ran.stdout)


def beats(node):
    """When the stubborn service wrote there, wall clock."""
    path = LAB_STATE_DIR / "containers" / node / "root/srv/beats"
    return [float(line) for line in path.read_text().split()] if path.exists() else []


PACKAGES = {
    "postfix": ("bookworm", {"setup.sh": POSTFIX_SETUP}, "postfix", "postfix@-"),
    "podman": (
        *("trixie", {"setup.sh": PODMAN_SETUP, "shop.container": QUADLET, "podman": PODMAN}),
        *("shop", "shop"),
    ),
}
"""Debian's suite, the files of `setup`, what somebody restarts, and the server itself."""


@without_a_lab
@pytest.mark.parametrize("suite", systems())
def test_the_agent_says_of_each_unit_what_was_done_to_it(suite):
    """`python -m tests.lab.experiments.fates` plays any number of cases. These have found faults."""
    machine = fates.Machine(suite)
    for seed in (8, 150, 234, 295):
        fates.Case(machine, seed).plays()


@without_a_lab
@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_s_server_runs_with_the_role_and_nowhere_else_whoever_restarts_it(
    tmp_path, package
):
    suite, files, restarted, server = PACKAGES[package]
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    setup = [word for name in files for word in ("--setup", str(tmp_path / name))]
    lab("up", "--nodes", "3", "--suite", suite, "--package", package, *setup)

    def is_served_by(active):
        ask = (sys.executable, "-m", "deploy", "lab", "shell")
        words = {name: (*ask, name, "systemctl", "is-active", "--quiet", server) for name in NODES}
        codes = {
            n: subprocess.run(w, cwd=CHECKOUT, check=False).returncode for n, w in words.items()
        }
        return [name for name in NODES if codes[name] == 0] == [active]

    wait("served by node1", lambda: is_served_by("node1"), 300)
    for name in ("node2", "node3"):
        lab("shell", name, "systemctl", "restart", restarted)  # as an upgrade does
    assert is_served_by("node1")
    verb("drain", "node1")
    wait("served by node2", lambda: is_served_by("node2"), 120)


@pytest.mark.long
@nodes((OLDEST, "808af81b"))
def test_who_upgrades_with_a_service_that_was_stopped_by_hand_finds_it_stopped(cluster):
    for name in ("node2", "node3"):
        verb("drain", name)
    cluster.shell("node1", "systemctl", "stop", DEMO_UNIT_NAME)
    stopped, new = time.time(), build_of(AGENT)
    publish_from(CHECKOUT)
    wait("new agents", lambda: cluster.runs(new) >= {"node2", "node3"}, SECONDS)
    is_started_by_an_order_alone(cluster, stopped)
    wait("a new agent there, too", lambda: cluster.runs(new) == {*NODES}, SECONDS)


@pytest.mark.long
@without_a_lab
def test_an_internal_load_balancer_serves_the_nodes_network_alone():
    """The nodes have no public addresses; one gateway is their way to the web site."""
    lab(*UP, "--frontend", "internal", "--public-ips", "false")
    curl = ("curl", "--silent", "--max-time", "2", "http://10.0.0.254/status.json")
    shell = (sys.executable, "-m", "deploy", "lab", "shell", "node3", *curl)

    def serves():
        """Which node answers to node3 behind the load balancer."""
        ran = subprocess.run(shell, cwd=CHECKOUT, capture_output=True, timeout=30, check=False)
        return str(json.loads(ran.stdout or "{}").get("node", ""))

    wait("node1 served", lambda: serves() == "node1")
    view = status()
    assert (view["verdict"], view["active"]) == ("unserved", "node1")
    assert "An internal one answers in its network alone: ask from there." in view["sentence"]
    verb("drain", "node2")
    lab("off", "node1")
    wait("node3 served", lambda: serves() == "node3")


@pytest.mark.long
@without_a_lab
def test_a_node_that_shuts_down_and_whose_agent_can_not_run_ends_its_service_with_its_lease(
    tmp_path,
):
    """systemd alone would wait a minute and a half for it to heed SIGTERM."""
    for name, text in (("setup.sh", STUBBORN_SETUP), ("stubborn.service", STUBBORN)):
        (tmp_path / name).write_text(text)
    files = [w for n in ("setup.sh", "stubborn.service") for w in ("--setup", str(tmp_path / n))]
    lab(*UP, "--pause-seconds", "0", "--stop-seconds", "3", *files)
    wait("node1 at work", lambda: len(beats("node1")) > 20)
    began = time.time()
    lab("shell", "node1", "mv", "/etc/bootstrap/loader.py", "/root/")
    lab("shell", "node1", "systemctl", "--no-block", "reboot")
    wait("node2 at work", lambda: len(beats("node2")) > 20)
    assert began + 1 < max(beats("node1")) < min(beats("node2"))
