"""Follow docs/pipeline.md for VMs from the user's own tools, until MariaDB serves clients."""

import shlex
import subprocess
import time

import pytest

from deploy.cluster.nodes_info import read_nodes
from deploy.cluster.settings import load_settings
from deploy.lab import LOAD_BALANCER_IP, WEB_SITE_IP, cloud_services, lab_disk, rootfs
from deploy.lab.lab_mounts import mount_lab_memory
from deploy.lab.lab_record import Lab, build_lab_plan, save_endpoints, save_lab
from deploy.lab.node import build_exec_command, get_container
from deploy.lab.package_cache import CACHE_BIND_OPTION
from deploy.operations.lab import up_and_down as lab_operations
from deploy.operations.lab.differences import choose_suite
from deploy.status.judging.cluster_view import Verdict, fetch_cluster_view
from deploy.status.reading.fetch import fetch_url, load_cluster_endpoints
from tests.lab.support.cluster import boot_lock
from tests.lab.support.defaults import PATCH_WINDOW
from tests.lab.support.marks import with_no_lab
from tests.support.routes import Computer, make_nodes, read_commands, write_program

ADDRESSES = {"db-a": "198.51.100.41", "db-b": "198.51.100.42", "db-c": "198.51.100.43"}
WAIT_SECONDS = 600


def wait_for(description, condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, description
        time.sleep(2)


def create_network(project):
    """Create everything but the VMs, as the user's tools would, and return it as a bare lab."""
    settings = load_settings(project / "cluster.toml", {})
    names = ("ports", "cluster_port", "disk_gib")
    nodes = read_nodes(project / "nodes_info.json")
    plan = build_lab_plan(nodes, **{name: getattr(settings, name) for name in names})
    lab = Lab(plan, suite=choose_suite(settings.image), bare=True)
    mount_lab_memory()
    lab_operations.provide_service_packages(lab, settings.service)
    save_lab(lab)
    lab_operations.ensure_network(lab)
    lab_disk.ensure_shared_disk(lab)
    lab_operations.prepare_user_data(lab)  # This creates the web server's directory.
    image = rootfs.get_cache_path(lab.suite)
    cloud_services.start_services(lab.checkout, plan, image, CACHE_BIND_OPTION)
    cloud_services.wait_for_services(demo=False)
    save_endpoints(lab)
    return lab


def render_ssh_script(lab):
    """Return an `ssh` that enters the running node with the given address."""
    cases = [
        f'{node.public_ip}) exec {shlex.join(build_exec_command(node, ("sh", "-c")))} "$2" ;;'
        for node in lab.plan.nodes
    ]
    return "\n".join(["#!/bin/sh", "shift $(($# - 2))", 'case "$1" in', *cases, "esac", "exit 255"])


def run_sql(lab, operator, statement):
    """Return the output of a statement sent through the load balancer, or None if it fails."""
    client = ["chroot", str(get_container(lab.plan.nodes[2]).root), "mariadb"]
    password = operator.read("db-password").strip()
    login = [f"--host={LOAD_BALANCER_IP}", "--user=app", f"--password={password}"]
    command = [
        *client,
        *login,
        "--connect-timeout=10",
        "--skip-column-names",
        "app",
        "-e",
        statement,
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return None if result.returncode else result.stdout


def has_active_node():
    pages = (fetch_url(f"http://{address}:8001/probe.html") for address in ADDRESSES.values())
    return any(page.status_code == 200 for page in pages)


@pytest.mark.long  # tests/deploy/test_routes.py follows the same page with stand-in nodes.
@with_no_lab
def test_own_tools_route_ends_with_serving_cluster(tmp_path):
    ann = Computer(tmp_path / "ann", "#!/bin/sh\nexit 255")
    ann.init(web_site=f"http://{WEB_SITE_IP}/ann", patch_window=PATCH_WINDOW)
    nodes = make_nodes(ADDRESSES)
    for number, entry in enumerate(nodes.values(), 41):
        entry["private_ip"] = f"10.0.0.{number}"  # This is in the lab's virtual network.
    ann.write_nodes(nodes)
    ann.own_values |= {
        "vm-": "db-",
        "/srv/releases": cloud_services.LAB_SITE_DIR / "ann",
        "10.1.0.4": ADDRESSES["db-a"],
        "10.0.0.9": LOAD_BALANCER_IP,
    }
    lab = create_network(ann.project)
    *preparation, recover, status = read_commands(
        "pipeline.md", "Create the VMs with your own tools"
    )
    for command in preparation:
        ann.type(command)
    with boot_lock():
        lab_operations.boot_nodes(lab, {name: ann.read(f"{name}.yaml") for name in ADDRESSES})
    write_program(tmp_path / "ann/bin/ssh", render_ssh_script(lab))
    wait_for("an active node", has_active_node)
    ann.type(recover)

    def is_served():
        view = fetch_cluster_view(load_cluster_endpoints(ann.state))
        return view.verdict == Verdict.SERVED and all(node.is_reachable for node in view.nodes)

    statement = "CREATE OR REPLACE TABLE entry AS SELECT 'booked' AS text"
    wait_for("a write", lambda: run_sql(lab, ann, statement) is not None)
    wait_for("served", is_served)
    ann.type(status)

    ann.change("active-passive drain db-a")
    query = "SELECT text, @@hostname <> 'db-a' FROM entry"
    wait_for("the row on another node", lambda: run_sql(lab, ann, query) == "booked\t1\n")
    leaked_key = ann.read_cluster_key()
    ann.change("active-passive keys replace")
    keys = ann.type("active-passive shell all --cluster billing -- cat /etc/bootstrap/cluster.key")
    assert (keys.count(ann.read_cluster_key()), keys.count(leaked_key)) == (3, 0)
    wait_for("the row with the new key", lambda: run_sql(lab, ann, query) == "booked\t1\n")
