"""Test which copy of a shared directory the scripts of a package see, with real apt and mounts."""

import json
import os
import re
import shutil
import subprocess

import pytest

from agent.directories.dpkg_wrapper import DPKG_WRAPPER
from tests.agent.support.disk_nodes import DATA, boot_disk_nodes

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

DUMP_AND_LOAD = {"preinst": f"cp {DATA}/table /run/dump", "postinst": f"cp /run/dump {DATA}/table"}
APPEND = {"postinst": f"echo upgraded >> {DATA}/table"}
PREPARE_SCRIPT = """
mkdir -p /run/deb/DEBIAN /var/lib/dpkg /var/cache/apt/archives/partial /var/log/apt
touch /var/lib/dpkg/status
find /etc/apt/apt.conf.d -type f ! -name '*bootstrap' -delete
cd /run/deb/DEBIAN
printf '%s: %s\\n' Package shop Version 1 Architecture all Maintainer x Description x > control
"""
REPOSITORY_SCRIPT = """
cd /run; mkdir -p /var/lib/apt/lists/partial; rm -rf /etc/apt/sources.list.d/*
for file in *.deb; do
    dpkg-deb --field $file; echo "Filename: ./$file"; echo "Size: $(stat -c %s $file)"
    echo "SHA256: $(sha256sum < $file | cut -c -64)"; echo
done > Packages
echo 'deb [trusted=yes] file:/run ./' > /etc/apt/sources.list; apt-get update
"""
REINSTALL = "apt-get install --reinstall --yes"
WRAPPER_OF_0_10 = """#!/bin/sh
exec /usr/bin/python3 -B /etc/bootstrap/disk.py with-local /usr/bin/dpkg "$@"
"""


def build_package(node, scripts, name="shop", version=1, depends=""):
    commands = [
        f"cat > {script} <<'END'\n#!/bin/sh -e\n{text}\nEND" for script, text in scripts.items()
    ]
    commands.append(f"sed -i 's/^Version.*/Version: {version}/' control")
    if depends:
        commands.append(f"echo 'Depends: {depends}' >> control")
    build = f"chmod -R 755 .; dpkg-deb --build .. /run/{name}.deb; rm -r /run/deb"
    node.shell("\n".join([PREPARE_SCRIPT.replace("shop", name), *commands, build]))


def promote(node):
    node.shell("touch /run/bootstrap/starts")
    node.disk("take")


def demote(node):
    node.shell("rm /run/bootstrap/starts")
    node.disk("leave")


def follow_advice(node, refusal):
    """Run all commands in a refusal of the wrapper, in their order."""
    for command in re.findall("run: (.*)", refusal):
        if command.startswith("active-passive drain "):
            demote(node)
        elif command.startswith("active-passive undrain "):
            promote(node)
        else:
            node.shell(f"set +e; {command}")


@pytest.fixture
def sharing(tmp_path):
    """Return an active node and a passive one, whose local copy is stale."""
    with boot_disk_nodes(tmp_path) as (active, passive):
        for node in (active, passive):
            node.disk(f"bind {DATA}")
        promote(active)
        active.write("orders")
        passive.disk("refresh")
        yield active, passive


@pytest.mark.parametrize(
    "command",
    [
        "apt-get install --yes /run/shop.deb",
        "dpkg -i /run/shop.deb",
        "dpkg --unpack /run/shop.deb; dpkg --configure -a",
    ],
)
def test_package_gets_the_shared_copy_on_the_active_node_and_else_the_local_one(sharing, command):
    active, passive = sharing
    for node in sharing:
        build_package(node, APPEND)
        node.shell(command)
    assert active.read() == "orders\nupgraded"
    assert passive.read_local() == "package of node2\nupgraded"
    assert passive.is_covered()


@pytest.mark.parametrize("repair", ["dpkg --configure -a", "dpkg -i /run/shop.deb"])
def test_upgrade_that_began_on_the_local_copy_ends_there_after_a_promotion(sharing, repair):
    old, new = sharing
    build_package(new, DUMP_AND_LOAD)
    new.shell("dpkg --unpack /run/shop.deb")
    demote(old)
    promote(new)
    new.shell(repair)
    assert new.read() == "orders"

    build_package(new, APPEND)
    new.shell("dpkg -i /run/shop.deb")
    assert new.read() == "orders\nupgraded"


@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param({"postinst": "test -e /run/mended"}, id="half configured"),
        pytest.param({"preinst": "test -e /run/mended || kill -9 $PPID"}, id="half installed"),
        pytest.param({"prerm": "test -e /run/mended || kill -9 $PPID"}, id="not yet unpacked"),
    ],
)
def test_upgrade_beside_a_broken_package_waits_for_the_printed_repair(sharing, scripts):
    old, new = sharing
    build_package(new, APPEND)
    build_package(new, scripts, "kernel")
    build_package(new, {}, "editor")
    new.shell(f"""{REPOSITORY_SCRIPT}
        echo shop > /run/bootstrap/service_packages
        dpkg -i shop.deb editor.deb
        dpkg -i kernel.deb && dpkg -i kernel.deb || :""")
    demote(old)
    promote(new)
    new.shell("dpkg -i /run/editor.deb")
    refusal = new.shell(f"{REINSTALL} shop", code=100)
    new.shell(
        "mkdir /run/many; ln -s ../shop.deb /run/many; dpkg --unpack --recursive /run/many", 2
    )

    new.shell("touch /run/mended")
    follow_advice(new, refusal)
    new.shell(f"{REINSTALL} shop")
    assert new.read() == "orders\nupgraded"


def test_printed_repair_works_if_it_must_upgrade_the_service_and_removes_nothing(sharing):
    old, new = sharing
    build_package(new, {})
    new.shell("dpkg -i /run/shop.deb; echo shop > /run/bootstrap/service_packages")
    build_package(new, APPEND, version=2)
    build_package(new, {}, "plugin", depends="shop (= 2)")
    build_package(new, {}, "sshd")
    new.shell(f"{REPOSITORY_SCRIPT}dpkg --unpack sshd.deb plugin.deb")
    demote(old)
    promote(new)
    status = json.dumps({"node": "beta", "codes": {"reason": {"node": "alpha"}}})
    new.shell(f"mkdir -p /var/www/bootstrap; echo '{status}' > /var/www/bootstrap/status.json")
    refusal = new.shell("apt-get install --fix-broken --yes", code=100)
    follow_advice(new, refusal)
    assert "active-passive drain beta" in refusal
    states = new.shell("dpkg-query --show --showformat '${db:Status-Status} ' shop plugin sshd")
    assert states.split() == ["installed"] * 3
    assert new.read() == "orders"


def test_upgrade_does_not_begin_between_the_promotion_and_the_mount(sharing):
    _, node = sharing
    build_package(node, APPEND)
    node.shell("dpkg -i /run/shop.deb; touch /run/bootstrap/starts")
    node.shell("dpkg -i /run/shop.deb", code=2)
    assert node.read_local() == "package of node2\nupgraded"


@pytest.mark.parametrize("end", ["exit 0", "kill -HUP 0", "kill -KILL 0"])
def test_process_that_outlives_dpkg_keeps_neither_the_disk_nor_the_local_copy(sharing, end):
    node, _ = sharing
    daemon = "setsid --fork sh -c 'echo $$ > /run/pid; exec sleep 90' > /dev/null 2>&1"
    wait = "until [ -s /run/pid ]; do sleep 0.1; done"
    build_package(node, {"postinst": f"{daemon}; {wait}; {end}"})
    pid = node.shell("setsid --wait dpkg -i /run/shop.deb > /dev/null 2>&1 || :; cat /run/pid")
    pid = pid.split()[-1]
    try:
        has_copy = f"test -e /proc/{pid}/root{DATA}/table"
        node.shell(f"timeout 15 sh -c 'while {has_copy}; do sleep 0.1; done'")
        assert node.read() == "orders"
        demote(node)
        assert "cluster-directories" not in node.shell(f"cat /proc/{pid}/mountinfo")
        assert node.refresh() == []
    finally:
        node.shell(f"kill {pid}")


def test_script_goes_from_the_shared_copy_straight_to_the_local_one_at_a_demotion(sharing):
    active, passive = sharing
    follow = f"""echo; timeout 30 sh -ec '
        until [ "${{table-}}" = "package of node1" ]; do read -r table < {DATA}/table; done'"""
    build_package(active, {"postinst": follow})
    active.shell("dpkg --unpack /run/shop.deb")
    with active.start("dpkg --configure -a") as process:
        process.stdout.readline()
        demote(active)
        assert active.refresh() == []
        assert process.wait(timeout=40) == 0
    assert active.is_covered()
    promote(passive)
    assert passive.read() == "orders"


def test_running_upgrade_is_not_reported_as_holding_the_local_copy(sharing):
    _, passive = sharing
    build_package(passive, {"postinst": f"cd {DATA}; echo; read -r _"})
    passive.shell("dpkg --unpack /run/shop.deb")
    with passive.start("dpkg --configure -a") as process:
        process.stdout.readline()
        assert passive.refresh() == []
        process.communicate("\n", timeout=10)


def test_packages_are_installed_while_python_is_broken_and_see_no_chroot(sharing):
    _, passive = sharing
    build_package(passive, {"postinst": f"ischroot || {APPEND['postinst']}"})
    passive.shell("mount --bind /bin/false /usr/bin/python3; apt-get install --yes /run/shop.deb")
    passive.shell("umount /usr/bin/python3")
    assert passive.read_local() == "package of node2\nupgraded"


@pytest.mark.parametrize("program", ["unshare", "umount"])
def test_no_script_runs_if_the_cover_cannot_be_removed(sharing, program):
    _, passive = sharing
    build_package(passive, {"preinst": "touch /run/has-run"})
    passive.fake_program(program, "exit 1")
    passive.shell("dpkg -i /run/shop.deb", code=1)
    passive.shell("test ! -e /run/has-run; dpkg --print-architecture")


def test_wrapper_of_an_earlier_release_is_replaced(sharing):
    _, passive = sharing
    passive.call("sh", "-c", 'echo "$0" > /etc/bootstrap/dpkg', WRAPPER_OF_0_10)
    passive.disk("refresh")
    assert passive.shell("cat /etc/bootstrap/dpkg") == DPKG_WRAPPER.strip()


@pytest.mark.skipif(not shutil.which("shellcheck"), reason="needs shellcheck")
def test_wrapper_passes_shellcheck():
    subprocess.run(["shellcheck", "-"], input=DPKG_WRAPPER, text=True, check=True, timeout=30)
