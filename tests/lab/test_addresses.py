"""Which addresses a lab takes from this machine: its own few, and others where those are in use."""

import shutil
import subprocess
import sys

import pytest

from tests.lab.support.cluster import CHECKOUT, VERB_SECONDS
from tests.lab.test_lab_verbs import without_a_lab

LAB = f"{sys.executable} -m deploy lab"

BESIDE_A_VPN = """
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
    """What a lab needs of this one, for an operator who changes it."""
    for folder in ("agent", "deploy", "systemd"):
        shutil.copytree(CHECKOUT / folder, tmp_path / folder)
    shutil.copy(CHECKOUT / "nodes_info.json", tmp_path)
    return tmp_path


def beside_a_vpn(checkout, script, code=0):
    """What a script says on a machine of which a VPN has some addresses; expects that exit code."""
    done = subprocess.run(
        ["unshare", "--mount", "--net", "sh", "-ec", BESIDE_A_VPN + script],
        cwd=checkout,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=VERB_SECONDS,
        check=False,
    )
    assert done.returncode == code, done.stdout
    return done.stdout


def write_other(file, before, after):
    text = file.read_text()
    assert before in text
    file.write_text(text.replace(before, after))


def write_others(checkout):
    """As the lab says, one refusal after the other."""
    for number in "45":
        write_other(checkout / "nodes_info.json", f"198.51.100.{number}", f"198.51.100.1{number}")
    yield
    write_other(checkout / "deploy/lab/__init__.py", "203.0.113.20", "203.0.113.21")
    yield
    write_other(checkout / "deploy/lab/__init__.py", "203.0.113.254", "203.0.113.2")


@without_a_lab
def test_a_lab_takes_no_address_that_is_in_use(checkout):
    written = write_others(checkout)
    said = beside_a_vpn(checkout, f"{LAB} up", code=2)
    assert "needs 198.51.100.4, 198.51.100.5, but this machine has a route to" in said
    assert "198.51.100.4/31 by vpn: write others into nodes_info.json" in said
    next(written)
    said = beside_a_vpn(checkout, f"{LAB} up", code=2)
    assert "203.0.113.20 by vpn: write others into deploy/lab/__init__.py" in said
    next(written)
    said = beside_a_vpn(checkout, f"{LAB} up", code=2)
    assert "needs 203.0.113.254, but this machine has a route to 203.0.113.128/25 by vpn" in said


@pytest.mark.long
@without_a_lab
def test_it_comes_up_at_others_that_are_written_as_it_says(checkout):
    list(write_others(checkout))
    script = f"""
        {LAB} up --period-seconds 2 >&2
        curl --silent --show-error --retry 20 --retry-all-errors --max-time 2 http://203.0.113.21/
        for other in 198.51.100.4 198.51.100.77 203.0.113.20 203.0.113.77; do
            ip route get $other
        done
        {LAB} down >&2
    """
    said = beside_a_vpn(checkout, script)
    assert "node1" in said, "the load balancer serves it"
    assert said.count(" dev vpn ") == 4, said
