"""Test what the agent concludes from the packages of the service."""

import hashlib
import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from agent.features.changed_installation import find_restore_command, list_edited_files
from agent.features.differing_nodes import find_software_differences
from agent.packages.service_packages import read_service_packages
from agent.packages.version_hashes import read_version_hashes
from agent.util.json_codec import to_json
from agent.util.paths import Paths
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.packages import describe_service, format_package, write_packages
from tests.agent.support.world import KEY
from tests.agent.test_apache_restart import run_until_warning_changes
from tests.agent.test_required_files import write_files
from tests.support.http_server import Page
from tests.support.messages import assert_names

DAYS_AGO = 3 * 86_400
LOCK_SCRIPT = """
import fcntl, sys
lock = open(sys.argv[1], "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
print(flush=True)
sys.stdin.read()
"""


def install_postgresql(root, version="15.1", state="installed", other="installed", age=DAYS_AGO):
    server = format_package("postgresql-15", version, state, Depends="libc6, libpq5 (>= 15)")
    packages = {
        format_package("postgresql", Depends="debconf, postgresql-15"): ["/usr/share/doc/pg"],
        server: ["/usr/lib/postgresql"],
        format_package("libpq5", Source="postgresql-15 (15.1)"): ["/usr/lib/libpq.so"],
        format_package("debconf", Priority="required"): ["/usr/bin/debconf"],
        format_package("libc6", state=other): ["/lib/libc.so"],
        format_package("shop"): ["/usr/lib/systemd/system/shop@.service"],
    }
    write_packages(root, packages, age)


@contextmanager
def hold_apt_lock(root):
    command = [sys.executable, "-c", LOCK_SCRIPT, root / "var/lib/dpkg/lock-frontend"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        yield


def make_version_hashes(root, os_release="12", key=KEY, **options):
    describe_service(root, "postgresql")
    install_postgresql(root, **options)
    write_files(root, {"etc/os-release": f'ID=debian\nVERSION_ID="{os_release}"\n'})
    return read_version_hashes(Paths(str(root)), bytes.fromhex(key))


def test_service_includes_packages_behind_a_metapackage_and_those_of_its_units(tmp_path):
    describe_service(tmp_path, "postgresql")
    install_postgresql(tmp_path)
    write_files(tmp_path, {"etc/systemd/system/active.target.wants/shop@eu.service": ""})
    names = list(read_service_packages(Paths(str(tmp_path))))
    assert names == ["libpq5", "postgresql", "postgresql-15", "shop"]


def test_running_agent_notices_that_a_new_package_ships_the_unit(tmp_path):
    paths = Paths(str(tmp_path))
    write_files(tmp_path, {"etc/systemd/system/active.target.wants/shop@eu.service": ""})
    write_packages(tmp_path, {format_package("libc6"): ["/lib/libc.so"]})
    assert not read_service_packages(paths)
    install_postgresql(tmp_path)
    assert list(read_service_packages(paths)) == ["shop"]


def test_step_of_dpkg_does_not_make_a_cycle_read_unrelated_file_lists(tmp_path, monkeypatch):
    paths = Paths(str(tmp_path))
    write_files(tmp_path, {"etc/systemd/system/active.target.wants/shop@eu.service": ""})
    install_postgresql(tmp_path)
    read_service_packages(paths)
    write_files(tmp_path, {"var/lib/dpkg/updates/0000": format_package("libc6", "2")})
    opened = create_autospec(Path.read_text, side_effect=Path.read_text)
    monkeypatch.setattr(Path, "read_text", opened)
    assert list(read_service_packages(paths)) == ["shop"]
    files = [call.args[0] for call in opened.call_args_list]
    assert {file.stem for file in files if file.suffix == ".list"} == {"shop"}


def test_step_that_dpkg_has_only_journaled_counts(tmp_path):
    paths = Paths(str(tmp_path))
    describe_service(tmp_path, "postgresql")
    install_postgresql(tmp_path)
    assert not read_service_packages(paths)["postgresql-15"].is_half_installed
    step = format_package("postgresql-15", state="half-configured")
    write_files(tmp_path, {"var/lib/dpkg/updates/0000": step})
    assert read_service_packages(paths)["postgresql-15"].is_half_installed


@pytest.mark.slow
@pytest.mark.parametrize("state", ["half-installed", "unpacked", "half-configured"])
def test_half_installed_node_stays_passive_even_without_an_active_peer(world, state):
    describe_service(world.root, "postgresql")
    install_postgresql(world.root, state=state)
    world.run()
    assert not world.is_active
    assert world.read_status()["codes"]["unfit"]["package"] == "postgresql-15"
    assert_names(read_warnings(world)["package_half_installed"]["remedy"], "dpkg --configure -a")
    install_postgresql(world.root)
    world.run()
    assert world.is_active


def test_open_apt_and_unrelated_package_block_nothing(world):
    describe_service(world.root, "postgresql")
    install_postgresql(world.root, other="unpacked", state="triggers-pending")
    with hold_apt_lock(world.root):
        world.run()
    assert world.is_active
    assert read_warnings(world) == {}


@pytest.mark.slow
def test_active_node_delays_a_planned_move_only_while_dpkg_is_at_work(world):
    describe_service(world.root, "postgresql")
    install_postgresql(world.root)
    world.run()
    install_postgresql(world.root, state="unpacked", age=120)
    world.adopt_release(world.make_release(drained=[world.me]))
    world.set_peer_voting("node2", is_candidate=True)
    with hold_apt_lock(world.root):
        world.run()
    assert world.is_active
    assert read_warnings(world) == {}
    world.run()
    assert not world.is_active


@pytest.mark.parametrize(
    ("peer_options", "codes"),
    [
        ({}, []),
        ({"version": "15.2"}, ["packages_differ"]),
        ({"version": "15.2", "age": 20 * 3600}, []),
        ({"version": "17.1", "os_release": "13", "age": 0}, ["os_differs"]),
        ({"key": "77" * 32}, []),
    ],
    ids=["equal", "other version", "update on its way", "other release", "key rotation"],
)
def test_differences_between_nodes_are_reported_once_they_last(tmp_path, peer_options, codes):
    own = make_version_hashes(tmp_path / "own")
    peer = make_version_hashes(tmp_path / "peer", **peer_options)
    found = find_software_differences("node1", own, {"node2": own, "node3": peer})
    assert [warning.code for warning in found] == codes


def test_active_node_names_the_differing_package_and_peer_but_no_version(world, tmp_path):
    make_version_hashes(world.root, version="15.1-own")
    peer = make_version_hashes(tmp_path / "peer", version="15.2-peer")
    page = Page(json.dumps({"version_hashes": to_json(peer)}))
    world.serve_peer_page("node3", "/status.json", page)
    world.run()
    run_until_warning_changes(world, "")
    assert_names(read_warnings(world)["packages_differ"]["message"], "postgresql-15", "node3")
    assert "-own" not in world.paths.status.read_text()


def test_file_counts_as_edited_only_if_it_has_changed_after_the_installation(tmp_path):
    names = ("same", "by-script", "edited", "deleted")
    record = {f"/etc/{name}": [hashlib.sha256(b"ours").hexdigest()] for name in names}
    write_files(tmp_path, {"etc/bootstrap/installer/files.json": json.dumps(record)})
    write_files(tmp_path, {"etc/by-script": "script's"})
    installed_at = (tmp_path / "etc/by-script").stat().st_ctime
    while not (tmp_path / "etc/same").exists() or (
        (tmp_path / "etc/same").stat().st_ctime == installed_at
    ):
        write_files(tmp_path, {"etc/same": "ours", "etc/edited": "theirs"})
    assert list_edited_files(Paths(str(tmp_path)), installed_at) == ["/etc/deleted", "/etc/edited"]


@pytest.mark.parametrize(
    ("name", "script", "is_copied"),
    [("edited", "", True), ("edited", "setup.sh", False), ("deleted", "", False)],
)
def test_edit_is_undone_by_a_copy_if_that_restores_the_file(tmp_path, name, script, is_copied):
    service = {"files": {"/etc/edited": "a.conf", "/etc/deleted": "a.conf"}, "script": script}
    files = {"etc/bootstrap/setup/service.json": json.dumps(service), "etc/edited": "theirs"}
    write_files(tmp_path, files)
    command = find_restore_command(Paths(str(tmp_path)), f"/etc/{name}")
    assert command == ("cp /etc/bootstrap/setup/a.conf /etc/edited" if is_copied else None)


@pytest.mark.parametrize("path", ["/etc/crontab", "/etc/cron.d/bill", "/etc/cron.daily/bill"])
def test_cron_file_is_not_restored_by_a_copy_whose_jobs_would_run_on_a_standby(tmp_path, path):
    service = json.dumps({"files": {path: "bill"}})
    write_files(tmp_path, {"etc/bootstrap/setup/service.json": service, path[1:]: "theirs"})
    assert find_restore_command(Paths(str(tmp_path)), path) is None


@pytest.mark.slow
def test_purged_package_is_reported_until_the_installation_is_repeated(world):
    describe_service(world.root, "postgresql", "virtual-name")
    install_postgresql(world.root)
    world.start_as_passive()
    world.set_peer_active("node2")
    world.run()
    write_packages(world.root, {})
    world.run()
    install_postgresql(world.root)
    world.paths.runtime_dir.joinpath("ChangedInstallationFeature.json").unlink()
    status = run_until_warning_changes(world, "")
    assert list(read_warnings(world)) == ["package_removed"]
    assert "virtual-name" not in status["warning"]
    os.utime(world.paths.config_dir / "setup.done")
    assert not run_until_warning_changes(world, status["warning"])["warning"]


def test_status_page_begins_with_the_node_name_that_the_wrapper_of_dpkg_reads(world):
    world.run()
    assert world.paths.status.read_text().startswith('{"node": "node1"')
