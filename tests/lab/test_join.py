"""Existing machines, one of which runs a service, join a cluster and leave it again."""

import re
import shutil
import time
from itertools import pairwise

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.prepare import DATABASE, PACEMAKER
from tests.lab.support.cluster import CHECKOUT, run_cli, run_lab
from tests.lab.support.defaults import INIT_OPTIONS
from tests.lab.support.joining import (
    ADDRESSES,
    BILLING,
    is_active,
    join_machines,
    run_on_node,
    wait_until,
)
from tests.lab.support.marks import with_no_lab
from tests.lab.support.sampler import Sampler, describe_double_active, measure_probe_gap

STANDALONE_INSTALL_SECTION = "[Install]\nWantedBy=multi-user.target\n"
"""Starts the unit at boot, as before the machine joined a cluster."""

SETTINGS = """
name = "billing"
cluster_port = 8001
ports = ["8080"]
period_seconds = 6
look_seconds = 2
web_site = "https://releases.example.com"
"""

SNAPSHOT_SCRIPT = r"""
find /etc /usr/local /var/www /var/log ! -path '*/ssl/*' ! -path '/var/log/*/*' \
    \( -type f -o -type l \) -printf '%p %s %m %l\n' | grep -v '^/var/log/.*log ' | sort
systemctl list-unit-files --state=enabled,masked --no-legend
dpkg-query --show
ss --no-header --listening --tcp --numeric | awk '{print $4}' | sort
ip rule
hostname
"""
"""Lists everything on a machine that joining could change."""


def replace_install_section(text, install):
    return text.partition("[Install]")[0] + install


@pytest.fixture
def packages():
    """Return the packages that the machines can install. Tests override this by parameter."""
    return ()


@pytest.fixture
def machines(no_lab, tmp_path, monkeypatch, packages):  # noqa: ARG001 - a lab
    """Boot three machines with Apache on port 80 and a service's unit, but without the agent."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    options = [f"--package={name}" for name in packages]
    run_lab("up", "--bare", "--ports=8080", *INIT_OPTIONS, "--period-seconds=6", *options)
    for name in ADDRESSES:
        root = LAB_STATE_DIR / "containers" / name / "root"
        shutil.copytree(BILLING, root / "opt/billing")
        text = (BILLING / "billing.service").read_text().replace("PartOf=active.target\n", "")
        text = text.replace("[Service]", "[Service]\nEnvironment=CLUSTER_TERM=0")
        (root / "etc/systemd/system/billing.service").write_text(
            replace_install_section(text, STANDALONE_INSTALL_SECTION)
        )
        run_on_node(name, "systemctl daemon-reload")
    (tmp_path / "cluster.toml").write_text(SETTINGS)
    return tmp_path


SET_UNIT_PATH = "unit=/etc/systemd/system/billing.service"
TIE_UNIT_TO_ROLE = (  # the two edits from docs/service.md
    SET_UNIT_PATH,
    "sed -i 's/^.Service.$/PartOf=active.target\\n&/' $unit",
    "sed -i 's/^WantedBy=.*/WantedBy=active.target/' $unit",
    "sed -i /CLUSTER_TERM/d $unit",
    "systemctl daemon-reload",
    "systemctl reenable billing.service",
)
UNTIE_UNIT_FROM_ROLE = (
    SET_UNIT_PATH,
    "sed -i '/^PartOf=/d; s/^WantedBy=.*/WantedBy=multi-user.target/' $unit",
    "sed -i 's/^.Service.$/&\\nEnvironment=CLUSTER_TERM=0/' $unit",
    "systemctl daemon-reload",
    "systemctl reenable billing.service",
)


def measure_outages(clients, timestamps):
    """Assert that two nodes never served at once, and return the longest gap in each phase."""
    clients.stop()
    samples = clients.get_node_samples()
    assert describe_double_active(samples) == []
    return [measure_probe_gap(samples, *span) for span in pairwise(timestamps)]


def migrate_service(folder, key):
    """Put node1's service under the cluster's control, as docs/running-machines.md describes."""
    for name in ("node2", "node3"):
        run_cli("drain", name, f"--cluster={folder}", key)
        run_on_node(name, *TIE_UNIT_TO_ROLE)
    wait_until(lambda: is_active("node1"))
    run_on_node(
        "node1",
        "systemctl stop loader.timer",
        *TIE_UNIT_TO_ROLE,
        "systemctl start loader.timer",
    )
    wait_until(lambda: is_active("node1"))
    for name in ("node2", "node3"):
        run_cli("undrain", name, f"--cluster={folder}", key)


@with_no_lab
@pytest.mark.long
def test_moving_running_service_into_and_out_of_cluster_causes_only_short_outages(machines):
    """Follows docs/running-machines.md. The machines must end up as they were before."""
    run_on_node("node1", "systemctl enable --now billing.service")
    snapshots = {name: run_on_node(name, SNAPSHOT_SCRIPT) for name in ADDRESSES}
    clients = Sampler(ADDRESSES, port=8080)
    clients.start()
    timestamps = [time.time() + 1]
    folder, key = join_machines(machines)
    timestamps.append(time.time())

    migrate_service(folder, key)
    timestamps.append(time.time())
    run_cli("switchover", "--to=node2", f"--cluster={folder}", key)
    wait_until(lambda: is_active("node2"))
    run_cli("switchover", "off", f"--cluster={folder}", key)
    wait_until(lambda: is_active("node1"))
    timestamps.append(time.time())

    for name in ("node2", "node3"):
        run_cli("drain", name, f"--cluster={folder}", key)
        run_on_node(name, *UNTIE_UNIT_FROM_ROLE, "systemctl disable billing.service")
    run_on_node(
        "node1",
        "systemctl stop loader.timer",
        *UNTIE_UNIT_FROM_ROLE,
        "systemctl start billing.service",
    )
    for name in ADDRESSES:
        run_on_node(name, "python3 /etc/bootstrap/loader.py remove")
    time.sleep(1)
    timestamps.append(time.time())
    outages = measure_outages(clients, timestamps)
    print("away while joining, coming under the role, moving, leaving:", outages)
    assert outages[0] < 1
    assert max(outages) < 30
    for name, before in snapshots.items():
        changed = {*before.splitlines()} ^ {*run_on_node(name, SNAPSHOT_SCRIPT).splitlines()}
        assert changed == set(), name


# ---- Migration from Pacemaker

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
"""Fencing is disabled, because the lab has no fencing device."""


def start_pacemaker():
    """Install Pacemaker and let it run the service, preferably on node1."""
    nodes = "".join(
        f"node {{\n name: {node}\n nodeid: {number}\n ring0_addr: 10.0.0.{number + 3}\n}}\n"
        for number, node in enumerate(ADDRESSES, 1)
    )
    for name in ADDRESSES:
        root = LAB_STATE_DIR / "containers" / name / "root"
        run_on_node(
            name,
            "export DEBIAN_FRONTEND=noninteractive",
            "apt-get --quiet update",
            f"apt-get --quiet install --yes --no-install-recommends {' '.join(PACEMAKER)}",
            "systemctl stop pacemaker corosync",
        )
        (root / "etc/corosync/corosync.conf").write_text(f"{COROSYNC}{nodes}}}\n")
        (root / "root/crm.conf").write_text(CRM)
    for name in ADDRESSES:
        run_on_node(name, "rm -f /var/lib/pacemaker/cib/*", "systemctl start corosync pacemaker")
    wait_until(
        lambda: "Online: [ node1 node2 node3 ]" in run_on_node("node1", "crm_mon --one-shot")
    )
    run_on_node("node1", "crm configure load update /root/crm.conf")
    wait_until(lambda: "Started node1" in run_on_node("node1", "crm_mon --one-shot"))


@with_no_lab
@pytest.mark.long
@pytest.mark.parametrize("packages", [PACEMAKER], ids=["pacemaker"])
def test_service_migrates_from_pacemaker_with_one_short_outage(machines):
    """Follows docs/running-machines.md. The service must never run on two nodes."""
    start_pacemaker()
    clients = Sampler(ADDRESSES, port=8080)
    clients.start()
    timestamps = [time.time() + 1]
    folder, key = join_machines(machines)

    page = (CHECKOUT / "docs/running-machines.md").read_text()
    lines = re.search(r"```sh\n(crm .*?)```", page, re.DOTALL)[1].splitlines()
    run_on_node("node1", *(line for line in lines if line.endswith("# once")))
    for name in ADDRESSES:
        run_on_node(name, *(line for line in lines if not line.endswith("# once")))
        assert run_on_node(name, "systemctl is-active pacemaker corosync || true").split() == 2 * [
            "inactive"
        ]
    assert "Restart=always" in run_on_node(
        "node1", "systemctl show --property=Restart billing.service"
    )
    timestamps.append(time.time())

    migrate_service(folder, key)
    time.sleep(1)
    timestamps.append(time.time())
    outages = measure_outages(clients, timestamps)
    print("away while Pacemaker goes, coming under the role:", outages)
    assert outages[0] < 1
    assert 0.1 < outages[1] < 30


# ---- Software that was installed after joining


@with_no_lab
@pytest.mark.long
@pytest.mark.parametrize("packages", [DATABASE], ids=["postgresql"])
def test_uninstalling_agent_keeps_database_that_was_installed_later(machines):
    """The database depends on packages that were installed by joining."""
    join_machines(machines)
    run_on_node(
        "node2",
        "printf 'apache2\nssl-cert\n' >/etc/bootstrap/joined",  # as if they had been missing
        "export DEBIAN_FRONTEND=noninteractive",
        "apt-get --quiet update",
        "apt-get --quiet install --yes postgresql",
        "cd /",
        "su postgres -c 'psql --command \"create table customers as select 42\"'",
    )
    assert "apt-get autoremove" in run_on_node("node2", "python3 /etc/bootstrap/loader.py remove")
    query = "psql --tuples-only --no-align --command 'table customers'"
    assert run_on_node("node2", "cd /", f'su postgres -c "{query}"').strip() == "42"
