"""Test the README's two scripts and the lab's downloads on computers that differ from ours."""

import os
import shutil
import subprocess
import sys

import pytest

from deploy import CommandError
from deploy.lab import package_cache, process, rootfs
from deploy.lab.proxy import COPY_APT_PROXY_HOOK
from tests.support.messages import assert_names
from tests.support.packaging import CHECKOUT

PROXY = "http://user:pa$s=w0rd@127.0.0.1:9"
PRINT_ENVIRONMENT = {
    "script": ["sh", "-euc", ". deploy/setup.sh; restore_proxy_variables; env"],
    "command": [
        sys.executable,
        "-c",
        "from deploy.lab.proxy import build_download_environment as build\n"
        "for entry in build().items(): print(*entry, sep='=')",
    ],
}
BUILD_IMAGE = """
import pathlib, sys
from deploy.lab import process, rootfs
directory = rootfs.LAB_CACHE_DIR = process.PARENT_CGROUP = pathlib.Path(sys.argv[1])
rootfs.run_mmdebstrap(rootfs.get_host_codename(), directory, "minbase", [])
"""
APT_WITH_DEAD_REPOSITORY = """
case $* in
    *update*) echo "E: Failed to fetch dead.example" >&2; exit 100 ;;
    *misspelled*) echo "E: Unable to locate package misspelled" >&2; exit 100 ;;
esac
echo apt-get "$@"
"""


def run_script(*command, cwd=CHECKOUT, **variables):
    environment = os.environ | variables
    return subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("parent", ["sudo", "other"])
@pytest.mark.parametrize("kind", PRINT_ENVIRONMENT)
def test_only_the_proxy_is_taken_and_only_from_sudo(fake_program, kind, parent):
    fake_program(parent, 'env -i PATH="$PATH" no_proxy=roots "$@"; exit $?')
    result = run_script(parent, *PRINT_ENVIRONMENT[kind], http_proxy=PROXY, EDITOR="ed")
    lines = result.stdout.splitlines()
    assert (f"http_proxy={PROXY}" in lines) == (parent == "sudo")
    assert "no_proxy=roots" in lines
    assert "EDITOR=ed" not in lines


@pytest.mark.parametrize("option", ["--all", "--changed", "--long"])
def test_first_installation_of_the_tests_gets_the_proxy_despite_sudo(fake_program, option):
    fake_program("sudo", '[ "$1" != -n ] || shift; env -i PATH="$PATH" HOME=/ ID=0 "$@"; exit $?')
    fake_program("id", 'echo "${ID-1000}"')
    fake_program("dpkg-query", "exit 1")
    fake_program("chown", "")
    fake_program("apt-get", 'echo "$http_proxy"; exit 100')  # This ends the script.
    assert PROXY in run_script("sh", "tests/run.sh", option, http_proxy=PROXY).stdout


def test_image_build_gets_the_proxy_despite_sudo(fake_program, tmp_path):
    if not rootfs.can_build(rootfs.get_host_codename()):
        pytest.skip("needs APT sources")
    fake_program("sudo", 'env -u http_proxy "$@"; exit $?')
    fake_program("mmdebstrap", f'printf %s "$http_proxy" > "{tmp_path}/proxy"')
    result = run_script("sudo", sys.executable, "-c", BUILD_IMAGE, tmp_path, http_proxy=PROXY)
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "proxy").read_text() == PROXY


def test_image_build_gets_apts_proxy_in_a_private_file(fake_program, tmp_path):
    program = shutil.which("apt-config") or pytest.skip("needs apt")
    lines = [f'Acquire::http::Proxy "{PROXY}";', 'Acquire::http::Proxy::mirror.example "DIRECT";']
    (tmp_path / "host.conf").write_text("\n".join([*lines, 'Acquire::Retries "9";\n']))
    fake_program("apt-config", f'{program} -c "{tmp_path}/host.conf" "$@"')
    config = tmp_path / "image.conf"
    config.touch()
    run_script("sh", "-c", COPY_APT_PROXY_HOOK, MMDEBSTRAP_APT_CONFIG=str(config))
    assert set(lines) <= set(config.read_text().splitlines())
    assert "Retries" not in config.read_text()
    assert config.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("package", "code"), [("billing", 0), ("misspelled", 100)])
def test_dead_repository_stops_no_installation(fake_program, package, code):
    fake_program("apt-get", APT_WITH_DEAD_REPOSITORY)
    result = run_script("sh", "-euc", f". deploy/setup.sh; install_packages {package}")
    assert result.returncode == code
    assert ("install -y" in result.stdout) == (code == 0)


def test_dead_repository_stops_no_download_of_the_lab_but_is_named(fake_program, tmp_path, capsys):
    fake_program("apt-get", APT_WITH_DEAD_REPOSITORY)
    (tmp_path / "lists").mkdir()
    package_cache.download_packages(tmp_path, ["billing"], tmp_path)
    assert "dead.example" in capsys.readouterr().err
    with pytest.raises(CommandError) as error:
        package_cache.download_packages(tmp_path, ["misspelled"], tmp_path)
    assert_names(error.value, "locate package misspelled", "dead.example")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "fact"),
    [("Failed to fetch dead.example", "dead.example"), ("It is not signed.", "archive-keyring")],
)
def test_failed_image_build_names_a_failed_update(fake_program, monkeypatch, tmp_path, cause, fact):
    if not rootfs.can_build(rootfs.get_host_codename()):
        pytest.skip("needs APT sources")
    monkeypatch.setattr(rootfs, "LAB_CACHE_DIR", tmp_path)
    monkeypatch.setattr(process, "PARENT_CGROUP", tmp_path)
    log = f"E: {cause}\n" + "E: Unable to locate package\n" * 20
    fake_program("mmdebstrap", f'echo "{log}" > "{tmp_path}/rootfs.log"; exit 1')
    with pytest.raises(CommandError, match=fact):
        rootfs.ensure_built(rootfs.get_host_codename())


def run_as_user_with_programs(script, directory, programs):
    """Run a script on a computer with few programs, until it would need more."""
    scripts = dict.fromkeys(programs, "exit 0")
    scripts["id"] = "echo 1000"
    scripts["sudo"] = 'echo sudo "$@"; case $* in *true) exit 0 ;; esac; exit 77'
    scripts["python3"] = "exit 1"
    for name, text in scripts.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)
    for name in ("dirname", "echo", "xargs"):
        (directory / name).symlink_to(shutil.which(name))
    for name in ("deploy", "tests"):  # This checkout has no .venv.
        (directory / name).symlink_to(CHECKOUT / name)
    return run_script("/bin/sh", script, cwd=directory, PATH=str(directory))


def test_try_script_says_what_it_needs_before_it_asks_for_sudo(tmp_path):
    result = run_as_user_with_programs("deploy/try.sh", tmp_path, [])
    assert (result.returncode, result.stdout) == (2, "")
    assert_names(result.stderr, "Debian", "Ubuntu")


def test_quick_tests_call_no_sudo_for_optional_packages(tmp_path):
    programs = ["apt-get", "ssh-keygen", "openssl"]
    result = run_as_user_with_programs("tests/run.sh", tmp_path, programs)
    assert result.stdout == ""
    assert_names(result.stderr, "Python 3.15")


def test_try_script_refuses_an_old_python_before_it_asks_for_sudo(tmp_path):
    result = run_as_user_with_programs("deploy/try.sh", tmp_path, ["apt-get"])
    assert (result.returncode, result.stdout) == (2, "")
    assert_names(result.stderr, "Python 3.15", "uv python install")


def test_python_in_the_users_path_is_found_despite_sudo(fake_program, tmp_path):
    fake_program("python3", "exit 1")
    fake_program("python3.15", "echo own-python")
    fake_program("sudo", 'env -i PATH=/usr/bin:/bin "$@"; exit $?')
    script = f". '{CHECKOUT}/deploy/setup.sh'; find_python"
    assert run_script("sudo", "sh", "-euc", script, cwd=tmp_path).stdout == "own-python\n"


def test_command_names_the_remedy_if_its_python_is_too_old():
    program = "import sys; sys.version_info = (3, 14); import deploy.__main__"
    result = run_script(sys.executable, "-c", program)
    assert result.returncode == 2
    assert_names(result.stderr, "Python 3.15", "docs/computers.md")


def test_quick_tests_call_sudo_only_to_install_what_they_need(tmp_path):
    result = run_as_user_with_programs("tests/run.sh", tmp_path, ["apt-get", "openssl"])
    assert result.stdout.endswith("install_packages openssh-client\n")
