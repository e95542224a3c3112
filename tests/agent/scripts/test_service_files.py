"""Test how the installer of `[service]` writes files, and takes them back."""

import os
import subprocess

import pytest

from agent.version.install.debian_packages import (
    APT_VARIABLES,
    START_POLICY_PATH,
    forbid_service_starts,
)
from agent.version.install.own_files import (
    install_files,
    uninstall_all_files_except,
    validate_versioned_paths,
)
from tests.support.messages import raises_refusal

CONFIG = "/etc/shop/shop.conf"


@pytest.fixture
def config(tmp_path):
    path = tmp_path / CONFIG[1:]
    path.parent.mkdir(parents=True)
    return path


def test_dropped_file_is_removed_and_others_stay(tmp_path, config):
    install_files(tmp_path, {CONFIG: b"one", "/opt/shop/run": b"#!/bin/sh\n"})
    install_files(tmp_path, {CONFIG: b"two"})
    assert config.read_bytes() == b"two"
    uninstall_all_files_except(tmp_path, {"/opt/shop/run"})
    assert not config.exists()
    assert (tmp_path / "opt/shop/run").stat().st_mode & 0o777 == 0o755


def test_replaced_file_keeps_its_mode_and_comes_back_when_dropped(tmp_path, config):
    config.write_text("from the package")
    config.chmod(0o640)
    for version in (b"one", b"two"):
        install_files(tmp_path, {CONFIG: version})
        assert config.stat().st_mode & 0o777 == 0o640
    uninstall_all_files_except(tmp_path, ())
    assert config.read_text() == "from the package"
    assert config.stat().st_mode & 0o777 == 0o640


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to change the owners of files")
def test_replaced_file_keeps_its_owner_and_setuid_bit(tmp_path, config):
    config.write_text("from the package")
    os.chown(config, 104, 105)
    config.chmod(0o4750)
    install_files(tmp_path, {CONFIG: b"one"})
    status = config.stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o7777) == (104, 105, 0o4750)


def test_replaced_link_comes_back_and_its_target_is_untouched(tmp_path, config):
    config.with_name("default").write_text("from the package")
    config.symlink_to("default")
    install_files(tmp_path, {CONFIG: b"one"})
    assert config.with_name("default").read_text() == "from the package"
    uninstall_all_files_except(tmp_path, ())
    assert config.readlink().name == "default"


def test_dropped_file_stays_if_somebody_has_edited_it(tmp_path, config):
    config.write_text("from the package")
    install_files(tmp_path, {CONFIG: b"one"})
    config.write_text("edited")
    uninstall_all_files_except(tmp_path, ())
    assert config.read_text() == "edited"


def test_original_of_an_earlier_round_does_not_come_back(tmp_path, config):
    config.write_text("from a package that was then purged")
    install_files(tmp_path, {CONFIG: b"one"})
    uninstall_all_files_except(tmp_path, ())
    config.unlink()
    install_files(tmp_path, {CONFIG: b"two"})
    uninstall_all_files_except(tmp_path, ())
    assert not config.exists()


def test_directory_is_not_replaced_by_file(tmp_path, config):
    config.mkdir()
    with raises_refusal("destination_is_directory", CONFIG):
        install_files(tmp_path, {CONFIG: b"one"})


def test_file_of_a_package_gives_way_to_a_directory_once_it_is_deleted(tmp_path, config):
    config.write_text("from the package")
    install_files(tmp_path, {CONFIG: b"one"})
    contents = {f"{CONFIG}/a": b"two"}
    uninstall_all_files_except(tmp_path, contents)
    with raises_refusal("parent_is_file", CONFIG):
        install_files(tmp_path, contents)
    config.unlink()
    install_files(tmp_path, contents)
    assert (config / "a").read_bytes() == b"two"


def test_numbered_directories_of_the_application_are_not_taken_for_versions_of_a_package(tmp_path):
    for target in ("/etc/shop/1/shop.conf", "/etc/shop/2/shop.conf"):
        uninstall_all_files_except(tmp_path, {target})
        install_files(tmp_path, {target: b""})
        validate_versioned_paths(tmp_path, {target})
    (tmp_path / "etc/shop/1/packaged.conf").touch()
    with raises_refusal("wrong_package_version", "/etc/shop/2"):
        validate_versioned_paths(tmp_path, {target})


@pytest.mark.parametrize("own_exit_code", [None, 104])
def test_start_policy_refuses_only_the_installer_and_survives_power_cut(tmp_path, own_exit_code):
    policy = tmp_path / START_POLICY_PATH
    policy.parent.mkdir(parents=True)
    own_policy = f"#!/bin/sh\nexit {own_exit_code}\n"
    if own_exit_code:
        policy.write_text(own_policy)
        policy.chmod(0o755)
    interrupted = forbid_service_starts(tmp_path)
    interrupted.__enter__()
    assert subprocess.call([policy, "shop", "start"]) == (own_exit_code or 0)
    with forbid_service_starts(tmp_path):
        assert subprocess.call([policy, "shop", "start"], env=os.environ | APT_VARIABLES) == 101
    remaining = [path.read_text() for path in policy.parent.iterdir()]
    assert remaining == ([own_policy] if own_exit_code else [])
    policy.touch()  # The interrupted block ends when it is collected.
