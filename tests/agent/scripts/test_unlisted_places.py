"""An installation fails if a known data directory is in neither list, and only then."""

import json
import os
import re

import pytest

from agent.util.paths import Paths
from agent.version.install.description import EXIT_EXPLAINED, INSTALLER_NAME
from agent.version.rollout.start_setup import read_refused_places
from tests.agent.support.disk_nodes import boot_disk_nodes
from tests.agent.support.installer_node import InstallerNode

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

SHOP = 'units = ["shop"]'
SHOP_UNIT = {"shop.service": "User=shop\n"}
SCRIPT_SETTING = 'setup = ["setup.sh"]'


@pytest.fixture
def node(tmp_path):
    with boot_disk_nodes(tmp_path) as pair:
        yield InstallerNode(pair[0], tmp_path)


def get_printed_lines(node, table, files=None, settings=""):
    """Expect a refusal, and return the lines to paste."""
    output = node.install(table, files, settings, code=EXIT_EXPLAINED)
    assert "directory_unlisted" in output
    return re.findall(r"(?m)^  ((?:local_)?directories = .*)", output)


def write_script(commands):
    return SHOP_UNIT | {"setup.sh": f"#!/bin/sh\n{commands}\n"}


@pytest.mark.parametrize(
    ("settings", "directories"),
    [
        ("User=shop\nStateDirectory=shop a/b", ["/var/lib/a/b", "/var/lib/shop"]),
        ("User=x\nDynamicUser=yes\nStateDirectory=shop", ["/var/lib/private/shop"]),
        ("ReadWritePaths=/srv/uploads /var/log/shop /srv/active/a", ["/srv/uploads"]),
    ],
)
def test_place_that_a_packages_unit_declares_is_refused_until_it_is_pasted(
    node, settings, directories
):
    node.write("/run/packaged-units/shop.service", f"{settings}\n")
    lines = get_printed_lines(node, SHOP)
    assert lines == [f"directories = {json.dumps(directories)}", "local_directories = []"]
    node.install("\n".join([SHOP, *lines]))


def test_agent_publishes_all_places_although_the_reason_is_cut(node):
    names = [f"/srv/a-directory-with-a-long-name-{number:02}" for number in range(20)]
    files = write_script(f"install -d -o shop {' '.join(names)}")
    get_printed_lines(node, SHOP, files, SCRIPT_SETTING)
    node.write("/etc/bootstrap/setup.failed", f"{INSTALLER_NAME} failed (exit code 78)")
    node.get_path("/etc/bootstrap/setup.done").unlink()
    paths = Paths(node.root)
    assert read_refused_places(paths).paths == names
    node.fail('units = ["missing"]')
    assert read_refused_places(paths) is None


def test_packaged_server_without_a_user_setting_is_refused(node):
    node.write("/run/packaged-units/mail.service")
    names = "/run/packaged-units/mail.service\n/var/spool/mail-queue/new\n/var/lib/nginx\n"
    node.write("/var/lib/dpkg/info/mail.list", names)
    node.write("/var/lib/dpkg/info/mail.postinst", "chown redis /var/lib/redis /var/lib/misc\n")
    node.shell("mkdir -p /var/spool/mail-queue/new /var/lib/nginx /var/lib/misc")
    lines = get_printed_lines(node, 'units = ["mail"]')
    assert lines[0] == 'directories = ["/var/lib/redis", "/var/spool/mail-queue"]'
    node.install('units = ["mail"]\nlocal_directories = ["/"]')


def test_server_that_only_another_unit_requires_counts(node):
    files = {"shop.service": "User=shop\nRequires=mariadb.service\n"}
    assert get_printed_lines(node, SHOP, files)[0] == 'directories = ["/var/lib/mysql"]'


def test_data_of_the_serving_version_fails_no_installation(node):
    node.install(SHOP, SHOP_UNIT)
    node.shell("install -d -o shop /srv/late; echo note > /srv/late/notes")
    node.install(SHOP, write_script("chown -R shop /srv/late"), SCRIPT_SETTING)
    files = write_script("install -d -o shop /srv/new; install -d -m 777 /srv/open")
    for _ in range(2):  # A retry finds the directories, and does not create them.
        lines = get_printed_lines(node, SHOP, files, SCRIPT_SETTING)
        assert lines[0] == 'directories = ["/srv/new"]'


def test_data_of_the_last_release_fails_no_installation(node):
    node.write("/etc/bootstrap/service", "shop.service\n")
    node.shell("install -d -o shop /srv/late; echo note > /srv/late/notes")
    node.install(SHOP, SHOP_UNIT)


def test_leftovers_of_a_refused_version_do_not_fail_the_corrected_one(node):
    lines = get_printed_lines(node, 'units = ["mariadb"]\ndirectories = ["/var/lib/mariadb"]')
    assert lines[0] == 'directories = ["/var/lib/mariadb", "/var/lib/mysql"]'
    node.install('units = ["mariadb"]\ndirectories = ["/var/lib/mysql"]')
    get_printed_lines(node, 'units = ["redis-server"]')
    node.install(SHOP, SHOP_UNIT)


def test_leftovers_of_a_refused_setup_script_do_not_fail_the_earlier_version(node):
    node.install(SHOP, SHOP_UNIT)
    files = write_script("install -d -o shop /srv/new; install -d -m 777 /srv/open")
    get_printed_lines(node, SHOP, files, SCRIPT_SETTING)
    node.install(SHOP, SHOP_UNIT)


def test_empty_directory_that_is_open_to_all_is_accepted_on_a_new_node(node):
    """PHP's package has such a directory for its sessions."""
    node.install(SHOP, write_script("install -d -m 1733 /var/lib/php/sessions"), SCRIPT_SETTING)


def test_share_from_fstab_and_queue_of_another_mail_server_need_no_entry(node):
    files = {"shop.service": "ReadWritePaths=/mnt/documents /var/spool/postfix/maildrop\n"}
    node.write("/etc/fstab", "//files/documents /mnt/documents cifs nofail 0 0\n")
    node.install(SHOP, files)


def test_code_that_belongs_to_the_services_user_is_no_data(node):
    files = write_script("chown -R shop /srv/shop") | {"shop.py": ""}
    node.install(f'{SHOP}\nfiles = {{ "/srv/shop/lib/a.py" = "shop.py" }}', files, SCRIPT_SETTING)
