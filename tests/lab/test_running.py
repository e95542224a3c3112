"""Machines that run already, one of them with a service, become a cluster, and leave it again."""

import re
import shutil
import time
from contextlib import suppress
from itertools import pairwise

import pytest
import requests

from deploy.lab import BOOTSTRAP_URL, LAB_STATE_DIR
from deploy.state_dir import get_state_dir
from tests.lab.prepare import DATABASE, PACEMAKER
from tests.lab.sampler import Sampler, longest_gap_seconds, moments_with_two
from tests.lab.support.cluster import CHECKOUT, lab, verb
from tests.lab.test_lab_verbs import nothing
from tests.support.ssh_keys import make_ssh_key

ADDRESSES = {"node1": "198.51.100.4", "node2": "198.51.100.5", "node3": "198.51.100.6"}
BILLING = CHECKOUT / "docs/applications/billing"
BEFORE = "[Install]\nWantedBy=multi-user.target\n"
"""How the unit began at boot, before there was a cluster."""

SETTINGS = """
name = "billing"
cluster_port = 8001
ports = ["8080"]
period_seconds = 6
look_seconds = 2
web_site = "https://releases.example.com"
"""

LOOKS_LIKE = r"""
find /etc /usr/local /var/www /var/log ! -path '*/ssl/*' ! -path '/var/log/*/*' \
    \( -type f -o -type l \) -printf '%p %s %m %l\n' | grep -v '^/var/log/.*log ' | sort
systemctl list-unit-files --state=enabled,masked --no-legend
dpkg-query --show
ss --no-header --listening --tcp --numeric | awk '{print $4}' | sort
ip rule
hostname
"""
"""All that joining could change on a machine."""


def on(node, *lines):
    return lab("shell", node, "sh", "-euc", "\n".join(lines))


def unit(text, install):
    return text.partition("[Install]")[0] + install


@pytest.fixture
def packages():
    """What the machines can install."""
    return ()


@pytest.fixture
def machines(no_lab, tmp_path, monkeypatch, packages):  # noqa: ARG001 - a lab
    """Three machines with Apache at port 80, which have the unit of a service."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    options = [f"--package={name}" for name in packages]
    lab("up", "--bare", "--ports=8080", "--cluster-port=8001", "--period-seconds=6", *options)
    for name in ADDRESSES:
        root = LAB_STATE_DIR / "containers" / name / "root"
        shutil.copytree(BILLING, root / "opt/billing")
        text = (BILLING / "billing.service").read_text().replace("PartOf=active.target\n", "")
        text = text.replace("[Service]", "[Service]\nEnvironment=CLUSTER_TERM=0")
        (root / "etc/systemd/system/billing.service").write_text(unit(text, BEFORE))
        on(name, "systemctl daemon-reload")
    (tmp_path / "cluster.toml").write_text(SETTINGS)
    return tmp_path


def join(folder, nodes=LAB_STATE_DIR / "nodes_info.json", load_balancer="203.0.113.20"):
    """Have all machines run their scripts; the cluster's state folder, and the operator's key."""
    state = get_state_dir("billing")
    state.path.mkdir(parents=True)
    state.site_dir.symlink_to(LAB_STATE_DIR / "site")  # what the lab's web server serves
    key, config = make_ssh_key(folder / "key", "me@home"), f"--config={folder / 'cluster.toml'}"
    words = [str(nodes), f"--load-balancer={load_balancer}"]
    said = verb("join", *words, config, f"--key={key}")
    for name in ADDRESSES:
        script = state.path / "join" / f"{name}.sh"
        assert str(script) in said
        text = script.read_text().replace("https://releases.example.com/bootstrap", BOOTSTRAP_URL)
        (LAB_STATE_DIR / "containers" / name / "root/root/join.sh").write_text(text)
        assert "now" in on(name, "sh /root/join.sh")
    until(lambda: is_active("node1"))
    return state.path, f"--key={key}"


STARTS = "unit=/etc/systemd/system/billing.service"
INTO = (  # the two lines of docs/service.md
    STARTS,
    "sed -i 's/^.Service.$/PartOf=active.target\\n&/' $unit",
    "sed -i 's/^WantedBy=.*/WantedBy=active.target/' $unit",
    "sed -i /CLUSTER_TERM/d $unit",
    "systemctl daemon-reload",
    "systemctl reenable billing.service",
)
OUT = (
    STARTS,
    "sed -i '/^PartOf=/d; s/^WantedBy=.*/WantedBy=multi-user.target/' $unit",
    "sed -i 's/^.Service.$/&\\nEnvironment=CLUSTER_TERM=0/' $unit",
    "systemctl daemon-reload",
    "systemctl reenable billing.service",
)


def until(is_so):
    deadline = time.time() + 90
    while not is_so():
        assert time.time() < deadline
        time.sleep(0.5)


def is_active(name):
    with suppress(requests.RequestException):  # a busy node may take longer to answer
        status = requests.get(f"http://{ADDRESSES[name]}:8001/status.json", timeout=2).json()
        return status["role"] == "active"
    return False


def away_seconds(clients, moments):
    """For how long at most nobody answered, from each moment to the next; and never two did."""
    clients.stop()
    answers = clients.of_nodes()
    assert moments_with_two(answers) == []
    return [longest_gap_seconds(answers, *span) for span in pairwise(moments)]


def come_under_the_role(folder, key):
    """The service of node1, as docs/running-machines.md says it."""
    for name in ("node2", "node3"):
        verb("drain", name, f"--cluster={folder}", key)
        on(name, *INTO)
    until(lambda: is_active("node1"))
    on(
        "node1",
        "systemctl stop loader.timer",
        *INTO,
        "systemctl start loader.timer",
    )
    until(lambda: is_active("node1"))
    for name in ("node2", "node3"):
        verb("undrain", name, f"--cluster={folder}", key)


@nothing
@pytest.mark.lab
@pytest.mark.long
def test_a_service_that_runs_somewhere_comes_under_the_role_and_out_again(machines):
    """As docs/running-machines.md says it: one short absence each way, and never two of it."""
    on("node1", "systemctl enable --now billing.service")
    looked = {name: on(name, LOOKS_LIKE) for name in ADDRESSES}
    clients = Sampler(ADDRESSES, port=8080)
    clients.start()
    moments = [time.time() + 1]
    folder, key = join(machines)
    moments.append(time.time())

    come_under_the_role(folder, key)
    moments.append(time.time())
    verb("switchover", "--to=node2", f"--cluster={folder}", key)
    until(lambda: is_active("node2"))
    verb("switchover", "off", f"--cluster={folder}", key)
    until(lambda: is_active("node1"))
    moments.append(time.time())

    for name in ("node2", "node3"):
        verb("drain", name, f"--cluster={folder}", key)
        on(name, *OUT, "systemctl disable billing.service")
    on(
        "node1",
        "systemctl stop loader.timer",
        *OUT,
        "systemctl start billing.service",
    )
    for name in ADDRESSES:
        on(name, "python3 /etc/bootstrap/loader.py remove")
    time.sleep(1)
    moments.append(time.time())
    away = away_seconds(clients, moments)
    print("away while joining, coming under the role, moving, leaving:", away)
    assert away[0] < 1
    assert max(away) < 30
    for name, before in looked.items():
        changed = {*before.splitlines()} ^ {*on(name, LOOKS_LIKE).splitlines()}
        assert changed == set(), name


# ------------------------------------------------ from Pacemaker

COROSYNC = """
totem {
    version: 2
    cluster_name: billing
}
quorum {
    provider: corosync_votequorum
}
nodelist {
"""
CRM = """
property stonith-enabled=false
primitive billing systemd:billing op monitor interval=10s
location first billing 100: node1
"""
"""The lab has nothing that could fence a machine."""


def start_pacemaker():
    """Have it run the service of these machines, on node1 if it can."""
    nodes = "".join(
        f"node {{\n name: {node}\n nodeid: {number}\n ring0_addr: 10.0.0.{number + 3}\n}}\n"
        for number, node in enumerate(ADDRESSES, 1)
    )
    for name in ADDRESSES:
        root = LAB_STATE_DIR / "containers" / name / "root"
        on(
            name,
            "export DEBIAN_FRONTEND=noninteractive",
            "apt-get --quiet update",
            f"apt-get --quiet install --yes --no-install-recommends {' '.join(PACEMAKER)}",
            "systemctl stop pacemaker corosync",
        )
        (root / "etc/corosync/corosync.conf").write_text(f"{COROSYNC}{nodes}}}\n")
        (root / "root/crm.conf").write_text(CRM)
    for name in ADDRESSES:
        on(name, "rm -f /var/lib/pacemaker/cib/*", "systemctl start corosync pacemaker")
    until(lambda: "Online: [ node1 node2 node3 ]" in on("node1", "crm_mon --one-shot"))
    on("node1", "crm configure load update /root/crm.conf")
    until(lambda: "Started node1" in on("node1", "crm_mon --one-shot"))


@nothing
@pytest.mark.lab
@pytest.mark.long
@pytest.mark.parametrize("packages", [PACEMAKER], ids=["pacemaker"])
def test_a_service_under_pacemaker_comes_under_the_role(machines):
    """With the commands of docs/running-machines.md: away once, and never two of it."""
    start_pacemaker()
    clients = Sampler(ADDRESSES, port=8080)
    clients.start()
    moments = [time.time() + 1]
    folder, key = join(machines)

    page = (CHECKOUT / "docs/running-machines.md").read_text()
    lines = re.search(r"```sh\n(crm .*?)```", page, re.DOTALL)[1].splitlines()
    on("node1", *(line for line in lines if line.endswith("# once")))
    for name in ADDRESSES:
        on(name, *(line for line in lines if not line.endswith("# once")))
        assert on(name, "systemctl is-active pacemaker corosync || true").split() == 2 * [
            "inactive"
        ]
    assert "Restart=always" in on("node1", "systemctl show --property=Restart billing.service")
    moments.append(time.time())

    come_under_the_role(folder, key)
    time.sleep(1)
    moments.append(time.time())
    away = away_seconds(clients, moments)
    print("away while Pacemaker goes, coming under the role:", away)
    assert away[0] < 1
    assert 0.1 < away[1] < 30


# ------------------------------------------------ what came after it


@nothing
@pytest.mark.lab
@pytest.mark.long
@pytest.mark.parametrize("packages", [DATABASE], ids=["postgresql"])
def test_a_database_that_was_installed_on_a_node_stays_when_it_leaves(machines):
    """Its packages need some that came when it joined."""
    join(machines)
    on(
        "node2",
        "printf 'apache2\nssl-cert\n' >/etc/bootstrap/joined",  # as if they had been missing
        "export DEBIAN_FRONTEND=noninteractive",
        "apt-get --quiet update",
        "apt-get --quiet install --yes postgresql",
        "cd /",
        "su postgres -c 'psql --command \"create table customers as select 42\"'",
    )
    assert "apt-get autoremove" in on("node2", "python3 /etc/bootstrap/loader.py remove")
    asks = "psql --tuples-only --no-align --command 'table customers'"
    assert on("node2", "cd /", f'su postgres -c "{asks}"').strip() == "42"
