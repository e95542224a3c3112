"""The lab refuses addresses that the host already routes, and works with replacements."""

import shutil
import subprocess
import sys

import pytest

from tests.lab.support.cluster import CHECKOUT, COMMAND_TIMEOUT_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.support.messages import assert_names

LAB = f"{sys.executable} -m deploy lab"

ADD_VPN_ROUTES_SCRIPT = """
mount -t tmpfs none /run
ip link set lo up
ip link add vpn type bridge
ip link set vpn up
for network in default 198.51.100.4/31 203.0.113.20 203.0.113.128/25; do
    ip route add $network dev vpn
done
"""


@pytest.fixture
def checkout(tmp_path):
    """Return an editable copy of the parts of the checkout that a lab needs."""
    for folder in ("agent", "deploy", "systemd"):
        shutil.copytree(CHECKOUT / folder, tmp_path / folder)
    shutil.copy(CHECKOUT / "nodes_info.json", tmp_path)
    return tmp_path


def run_with_vpn_routes(checkout, script, code=0):
    """Run a script on a host whose VPN uses some lab addresses, and return its output."""
    result = subprocess.run(
        ["unshare", "--mount", "--net", "sh", "-ec", ADD_VPN_ROUTES_SCRIPT + script],
        cwd=checkout,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=COMMAND_TIMEOUT_SECONDS,
        check=False,
    )
    assert result.returncode == code, result.stdout
    return result.stdout


def replace_in_file(file, before, after):
    text = file.read_text()
    assert before in text
    file.write_text(text.replace(before, after))


def replace_conflicting_addresses(checkout):
    """Follow the lab's advice for one conflict at each step of the iteration."""
    for number in "45":
        replace_in_file(
            checkout / "nodes_info.json", f"198.51.100.{number}", f"198.51.100.1{number}"
        )
    yield
    replace_in_file(checkout / "deploy/lab/__init__.py", "203.0.113.20", "203.0.113.21")
    yield
    replace_in_file(checkout / "deploy/lab/__init__.py", "203.0.113.254", "203.0.113.2")


@with_no_lab
def test_local_cluster_refuses_ip_addresses_that_conflict_with_host_routes(checkout):
    fixes = replace_conflicting_addresses(checkout)
    output = run_with_vpn_routes(checkout, f"{LAB} up", code=2)
    assert_names(output, "198.51.100.4, 198.51.100.5", "198.51.100.4/31", "vpn", "nodes_info.json")
    next(fixes)
    output = run_with_vpn_routes(checkout, f"{LAB} up", code=2)
    assert_names(output, "203.0.113.20", "vpn", "deploy/lab/__init__.py")
    next(fixes)
    output = run_with_vpn_routes(checkout, f"{LAB} up", code=2)
    assert_names(output, "203.0.113.254", "203.0.113.128/25", "vpn")


@with_no_lab
def test_lab_names_a_vpn_whose_routing_table_comes_first(checkout):
    script = f"""
        ip route flush dev vpn
        ip route add default dev vpn table 52
        ip rule add pref 5270 table 52
        {LAB} up
    """
    assert_names(run_with_vpn_routes(checkout, script, code=2), "203.0.113.10", "vpn", "ip rule")


@pytest.mark.long
@with_no_lab
def test_local_cluster_starts_after_conflicting_ip_addresses_are_replaced(checkout):
    list(replace_conflicting_addresses(checkout))
    script = f"""
        {LAB} up --period-seconds 2 >&2
        curl --silent --show-error --retry 20 --retry-all-errors --max-time 2 http://203.0.113.21/
        for other in 198.51.100.4 198.51.100.77 203.0.113.20 203.0.113.77; do
            ip route get $other
        done
        {LAB} down >&2
    """
    output = run_with_vpn_routes(checkout, script)
    assert "node1" in output, "the load balancer must serve node1"
    assert output.count(" dev vpn ") == 4, output
