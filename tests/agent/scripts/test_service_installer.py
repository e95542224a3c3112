"""Test whole runs of the installer of `[service]`: what it decides, and what a refusal leaves."""

import hashlib
import json
import os
import random

import pytest

from agent.util.paths import Paths
from agent.version.install.accounts import ACCOUNTS_STATE_FILE, snapshot_accounts
from agent.version.install.description import EXIT_EXPLAINED, INSTALLER_NAME
from agent.version.install.state_files import load_state_file
from agent.version.install.units import get_drop_in_path
from agent.version.rollout.setup_result import find_setup_problem
from tests.agent.support.disk_nodes import boot_disk_nodes
from tests.agent.support.installer_node import FAKE_SYSTEMCTL, InstallerNode
from tests.support.builds import LARGE_BYTES, write_tree
from tests.support.journal import parse_unit_output
from tests.support.messages import assert_names

pytestmark = pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")

SHOP_UNIT = {"shop.service": "User=shop\n"}
SCRIPT_SETTING = 'setup = ["setup.sh"]'
MARIADB = 'units = ["mariadb"]\ndirectories = ["/var/lib/mysql"]'
SITE = "/etc/apache2/sites-enabled/shop.conf"
DECLARATIONS = "/etc/systemd/system/active-disk.service.d/directories.conf"


@pytest.fixture
def node(tmp_path):
    with boot_disk_nodes(tmp_path) as pair:
        yield InstallerNode(pair[0], tmp_path)


def make_table(units, directories):
    return f"units = {json.dumps(units)}\ndirectories = {json.dumps(directories)}"


def make_files_table(*targets):
    entries = "".join(f'"{target}" = "source"\n' for target in targets)
    return f"{MARIADB}\n[service.files]\n{entries}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("units", "directory", "unit_text", "owner"),
    [
        (["redis-server", "shop"], "/var/lib/shop", "User=shop\n", "shop"),
        (["redis-server", "shop"], "/var/lib/shop", "", "root"),
        (["shop.socket", "web"], "/srv/uploads", "User=shop\n", "shop"),
        (["shop.timer", "web"], "/srv/uploads", "User=shop\n", "root"),
    ],
    ids=["beside a cache", "run by root", "behind a socket", "job"],
)
def test_missing_directory_is_created_for_the_application(node, units, directory, unit_text, owner):
    files = {"shop.service": f"[Service]\n{unit_text}", "web.service": "[Service]\n"}
    files |= {unit: "[Unit]\n" for unit in units if "." in unit}
    table = make_table(units, [directory]) + '\nlocal_directories = ["/var/lib/redis"]'
    output = node.install(table, files)
    assert node.shell(f"stat -c %U {directory}") == owner
    assert_names(output, directory, owner)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("units", "php_server", "directory", "owner"),
    [
        (["mariadb"], "apache2", "/srv/blog/uploads", "www-data"),
        (["redis-server", "mariadb"], "fpm", "/srv/blog/uploads", "www-data"),
        (["mariadb", "web"], "fpm", "/srv/blog/uploads", "shop"),
        (["mariadb"], "fpm", "/srv/mysql/logs", "mysql"),
        (["mariadb", "web"], "cli", "/srv/uploads", "shop"),
        (["redis-server", "mariadb", "web"], "cli", "/srv/data", "redis"),
        (["mariadb"], "cli", "/srv/logs", "mysql"),
    ],
)
def test_database_gets_a_second_directory_only_if_nothing_else_wants_it(
    node, units, php_server, directory, owner
):
    node.write(f"/etc/php/8.4/{php_server}/php.ini")
    table = make_table(units, ["/var/lib/mysql", directory])
    table += '\nlocal_directories = ["/var/lib/redis"]'
    node.install(table, {"web.service": "[Service]\nUser=shop\n"})
    assert node.shell(f"stat -c %U {directory}") == owner


@pytest.mark.slow
def test_directory_of_a_dynamic_user_is_refused_with_advice_that_works(node):
    files = {"billing.service": "User=billing\nDynamicUser=yes\n"}
    output = node.install(make_table(["billing"], ["/var/lib/billing"]), files, code=EXIT_EXPLAINED)
    assert_names(parse_unit_output("setup.service", output)[-1].message, "/var/lib/private")
    failure = f"{INSTALLER_NAME} failed (exit code {EXIT_EXPLAINED})"
    node.write("/etc/bootstrap/setup.failed", failure)
    paths = Paths(node.root)
    paths.setup_checksums.touch()
    node.get_path("/etc/bootstrap/setup.done").unlink()
    assert_names(find_setup_problem(paths).message, "billing.service", "/var/lib/private")

    files["billing.service"] += "StateDirectory=billing\n"
    node.install(make_table(["billing"], ["/var/lib/private/billing"]), files)


@pytest.mark.slow
def test_account_that_another_program_creates_meanwhile_is_not_claimed(node):
    snapshot_accounts(node.root)  # A power cut has left this.
    node.fake_program("systemctl", f"echo other$$:x:2000:0::/: >> /etc/passwd{FAKE_SYSTEMCTL}")
    script = "#!/bin/sh\necho own:x:2001:0::/: >> /etc/passwd\n"
    node.install(MARIADB, {"setup.sh": script}, SCRIPT_SETTING)
    assert load_state_file(node.root, ACCOUNTS_STATE_FILE)["user"]["created"] == ["own"]


@pytest.mark.slow
def test_path_changes_between_file_and_directory(node):
    for target in ("/etc/shop", "/etc/shop/conf.d/a.conf", "/etc/shop"):
        node.install(make_files_table(target), {"source": target})
        assert node.read(target) == target


@pytest.mark.parametrize("unit", ["apache2", "chronyd"])
def test_refused_unit_of_the_cluster_gets_no_start_guard(node, unit):
    node.shell("ln -s /run/packaged-units/chrony.service /etc/systemd/system/chronyd.service")
    problem = node.refuse(f'units = ["{unit}"]', settings="cluster_port = 8001")
    assert problem.code == "unit_of_cluster"
    assert_names(problem, f"{unit}.service", "`units`")
    assert not node.get_path(get_drop_in_path(f"{unit}.service")).exists()


@pytest.mark.slow
def test_apache_can_still_restart_after_its_configuration_was_refused(node):
    table = make_files_table(SITE)
    assert_names(node.fail(table, {"source": "Misspelled"}), "apache2ctl configtest")
    node.shell("apache2ctl configtest")
    node.install(table, {"source": "first"})
    assert_names(node.fail(table, {"source": "Misspelled"}), "apache2ctl configtest")
    assert node.read(SITE) == "first"


@pytest.mark.slow
def test_refused_directory_leaves_only_the_earlier_ones_bound_and_apache_running(node):
    node.write("/etc/apache2-bootstrap/apache2.conf")
    node.install(MARIADB)
    declarations = node.read(DECLARATIONS)
    table = make_table(["mariadb"], ["/var/lib/mysql", "/var/lib/redis", "/home"])
    assert_names(node.refuse(table, settings='ports = ["80"]\ncluster_port = 8001'), "/home")
    assert node.read(DECLARATIONS) == declarations
    assert "apache2" not in node.read("/run/systemctl-calls")


@pytest.mark.slow
def test_file_for_another_version_of_a_package_is_refused_each_time(node):
    node.write("/etc/postgresql/15/main/postgresql.conf")
    right, wrong = (f"/etc/postgresql/{version}/main/conf.d/a.conf" for version in (15, 16))
    for _ in range(2):
        problem = node.refuse(make_files_table(wrong), {"source": ""})
        assert problem.code == "wrong_package_version"
        assert_names(problem, "/etc/postgresql/16", "/etc/postgresql/15")
    node.install(make_files_table(right, wrong))


def test_refusal_of_the_disk_program_is_passed_on(node):
    program = "import sys\nprint('Refused (overlap):\\nIt overlaps.', file=sys.stderr)\n"
    node.write("/etc/bootstrap/disk.py", program + "sys.exit(2 if 'bind' in sys.argv else 0)")
    problem = node.refuse(MARIADB)
    assert (problem.code, str(problem)) == ("overlap", "It overlaps")


@pytest.mark.slow
def test_setup_script_sees_a_large_file_whole(node, tmp_path):
    package = random.Random(1).randbytes(LARGE_BYTES)
    (tmp_path / "maker.deb").write_bytes(package)
    files = {"setup.sh": "#!/bin/sh\nls\nsha256sum maker.deb\n"}
    output = node.install(MARIADB, files, 'setup = ["setup.sh", "maker.deb"]')
    assert f"{hashlib.sha256(package).hexdigest()}  maker.deb" in output
    assert "-maker.deb" not in output


@pytest.mark.slow
def test_links_remain_after_a_whole_installation(node, tmp_path):
    write_tree(tmp_path / "source", {"1/main": "code", "current": "-> 1", "run": "-> 1/main"})
    node.install(make_files_table("/srv/app"))
    assert node.read("/srv/app/current/main") == "code"
    assert node.get_path("/srv/app/run").is_symlink()


@pytest.mark.slow
def test_version_without_room_leaves_the_installed_one_whole(node, tmp_path):
    node.shell("mkdir /srv/app; mount -t tmpfs -o size=1m none /srv/app")
    write_tree(tmp_path / "source", {"app": "old"})
    node.install(make_files_table("/srv/app"))
    write_tree(tmp_path / "source", {"app": "new", "library": bytes(2 << 20)})
    assert node.refuse(make_files_table("/srv/app")).code == "no_room"
    assert node.read("/srv/app/app") == "old"


@pytest.mark.slow
@pytest.mark.parametrize("is_in_units", [False, True])
def test_cron_that_does_not_start_is_refused_until_it_is_in_units(node, is_in_units):
    node.fake_program("dpkg-query", "echo cron installed")
    node.fake_program("systemctl", f'[ "$1" != is-active ] || exit 3\n{FAKE_SYSTEMCTL}')
    node.write("/run/packaged-units/cron.service")
    table = make_files_table("/etc/cron.d/billing")
    files = {"source": "@daily shop bill\n"}
    if is_in_units:
        node.install(table.replace('"mariadb"', '"mariadb", "cron"'), files)
        assert "enable" not in node.read("/run/systemctl-calls")
    else:
        assert_names(str(node.refuse(table, files)), "cron", "`units`")


BUILD_TABLE = MARIADB + '\nfiles = { "/srv/app" = "app", "/etc/app.conf" = "app.conf" }\n'
LISTING_SCRIPT = (
    "#!/bin/sh\nfind /srv/app /etc/app.conf ! -type d 2> /dev/null | sort > /run/seen\n"
)


@pytest.mark.slow
def test_setup_script_sees_no_build_with_keep_running(node, tmp_path):
    write_tree(tmp_path / "app", {"old/code": "one", "code": "one", "link": "-> code"})
    files = {"setup.sh": LISTING_SCRIPT, "app.conf": ""}
    node.install(BUILD_TABLE, files, SCRIPT_SETTING)
    assert "/srv/app/code" in node.read("/run/seen")

    (tmp_path / "app/old/code").unlink()
    write_tree(tmp_path / "app", {"code": "two", "new/code": "two"})
    for _ in range(2):
        node.install(f"{BUILD_TABLE}keep_running = []", files, SCRIPT_SETTING)
        assert node.read("/run/seen") == "/etc/app.conf\n"
        assert node.shell("ls -A /srv/app").split() == ["code", "link", "new"]
        assert node.shell("cat /srv/app/link /srv/app/new/code").strip() == "twotwo"

    files["setup.sh"] = "#!/bin/sh\ncat /srv/app/code\n"
    problem = node.fail(f"{BUILD_TABLE}keep_running = []", files, SCRIPT_SETTING)
    assert_names(problem, "setup.sh", "keep_running", "before the build")
