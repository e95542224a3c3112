"""Test which units the installer confines, and what it lets them write to.

tests/lab/test_confinement.py shows what systemd makes of the drop-ins.
"""

import os
import shlex

import pytest

from agent.data.listed_places import CONFINEMENT_DROP_IN, UNCONFINED_UNITS_PATH
from agent.version.install.confinement import PREPARATION_PATH
from tests.agent.support.disk_nodes import boot_disk_nodes
from tests.agent.support.installer_node import USER_IDS, InstallerNode
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

SHOP = 'units = ["shop"]'
PLAIN = "[Service]\n"


@pytest.fixture
def node(tmp_path):
    with boot_disk_nodes(tmp_path) as (first, _):
        node = InstallerNode(first, tmp_path)
        node.shell("rm -r /var/lib/mysql /var/lib/redis")
        yield node


def show_command(command):
    """Return a command as systemctl shows it. The fake prints a unit file's lines as they are."""
    return f"{{ path={command.split()[0]} ; argv[]={command} ; ignore_errors=no ; pid=0 }}"


def set_home(node, user, home):
    node.shell(f"sed -i '/^{user}:/s,::/:,::{home}:,' /etc/passwd")


def list_confined(node):
    drop_ins = node.get_path("/etc/systemd/system").glob(f"*.d/{CONFINEMENT_DROP_IN}")
    return {drop_in.parent.stem for drop_in in drop_ins}


def read_paths(node, key):
    lines = node.read(f"/etc/systemd/system/shop.service.d/{CONFINEMENT_DROP_IN}").splitlines()
    values = [line.partition("=")[2] for line in lines if line.startswith(f"{key}=")]
    return {path.lstrip("-") for path in shlex.split(" ".join(values))}


def test_own_units_and_what_they_start_are_confined_until_everything_is_listed(node):
    for name, text in {
        "worker": "",
        "vendor": "",
        "always": "WantedBy=multi-user.target\n",
    }.items():
        node.write(f"/etc/systemd/system/{name}.service", text)
    node.write("/run/packaged-units/multi-user.target")
    node.write("/var/lib/dpkg/info/vendor.list", "/etc/systemd/system/vendor.service\n")
    table = 'units = ["shop", "mariadb", "nightly.timer"]'
    shop = "Wants=worker.service vendor.service always.service missing.service\n"
    node.install(
        table, {"shop.service": shop, "nightly.timer": "[Timer]\n", "nightly.service": PLAIN}
    )
    assert list_confined(node) == {"shop.service", "worker.service", "nightly.service"}
    assert_names(node.read(UNCONFINED_UNITS_PATH), "always.service", "every node")
    node.install(f'{table}\nlocal_directories = ["/"]')
    assert list_confined(node) == set()
    assert_names(node.read(UNCONFINED_UNITS_PATH), "worker.service", "`local_directories`")


def test_confined_unit_can_hand_mail_to_the_nodes_own_mail_server(node):
    node.install(SHOP, {"shop.service": PLAIN})
    mail = {"/var/spool/exim4", "/var/spool/postfix", "/var/mail"}
    assert mail | {"/var/backups"} < read_paths(node, "ReadWritePaths")

    node.write("/run/packaged-units/exim4.service")
    node.install('units = ["shop", "exim4"]')
    assert mail.isdisjoint(read_paths(node, "ReadWritePaths"))


def test_caches_of_a_home_are_created_for_its_user_without_following_links(node):
    set_home(node, "shop", "/srv/shop")
    node.install(SHOP, {"shop.service": "User=shop\n"})
    node.shell("install -d -o shop /srv/shop; ln -s /etc/planted /srv/shop/.npm")
    node.install(SHOP)
    assert {"/srv/shop/.cache", "/srv/shop/.gnupg"} < read_paths(node, "ReadWritePaths")
    assert "/srv/shop" not in read_paths(node, "ReadWritePaths")
    node.shell(f"{PREPARATION_PATH}; test ! -e /etc/planted")
    assert node.shell("stat -c '%U %a' /srv/shop/.gnupg").strip() == "shop 700"


def test_user_whose_home_belongs_to_root_gets_caches_too(node):
    set_home(node, "shop", "/var/www")
    node.shell("mkdir -p /var/www")
    node.install(SHOP, {"shop.service": "User=shop\n"})
    node.shell(PREPARATION_PATH)
    as_shop = "setpriv --reuid=shop --regid=shop --clear-groups"
    node.shell(f"{as_shop} touch /var/www/.npm/a /var/www/.gnupg/a")


@pytest.mark.parametrize("home", ["/srv/nonexistent", "/etc", "/srv/data"])
def test_nothing_is_created_in_a_missing_or_foreign_or_listed_home(node, home):
    set_home(node, "shop", home)
    node.install(f'{SHOP}\nlocal_directories = ["/srv/data"]', {"shop.service": "User=shop\n"})
    node.shell(f"{PREPARATION_PATH}; test ! -e {home}/.cache; test ! -e /srv/nonexistent")


def test_socket_prepares_the_places_once_for_all_of_its_connections(node):
    node.write("/etc/systemd/system/echo@any-instance.service")
    node.install('units = ["echo.socket"]', {"echo.socket": "Accept=yes\nTriggers=\n"})
    drop_in = f"/etc/systemd/system/{{}}.d/{CONFINEMENT_DROP_IN}"
    assert "Exec" not in node.read(drop_in.format("echo@.service"))
    assert PREPARATION_PATH in node.read(drop_in.format("echo.socket"))


def test_vanished_local_directory_comes_back_and_an_existing_one_is_left_alone(node):
    set_home(node, "root", "/nonexistent")
    node.shell("install -d -o redis -m 2770 '/srv/temporary/100% a' /srv/kept")
    table = f'{SHOP}\nlocal_directories = ["/srv/temporary/100% a", "/srv/kept"]'
    node.install(table, {"shop.service": PLAIN})
    node.shell(f"rm -r /srv/temporary; chown shop /srv/kept; {PREPARATION_PATH}")
    rights = node.shell("stat -c '%U %a' /srv/temporary/* /srv/kept").splitlines()
    assert rights == ["redis 2770", "shop 2770"]


@pytest.mark.parametrize(
    ("stop", "script", "is_confined"),
    [
        ("/bin/kill -TERM $MAINPID", "cat /run/credentials/shop.service/key", True),
        ("/srv/shop.sh", 'cat "$CREDENTIALS_DIRECTORY/key"', True),
        ("/srv/shop.sh", "cat /run/credentials/other.service/key", True),
        ("/srv/shop.sh", "ExecStop=cat /run/credentials/%n/key", True),
        ("/srv/shop.sh", "cat /run/credentials/shop.service/key", False),
        ("/bin/sh -c kill $MAINPID; /srv/shop.sh", "cat /run/credentials/$UNIT/key", False),
        ("/bin/cat %d/key", "true", False),
    ],
)
def test_unit_is_exempt_only_if_it_may_need_the_usual_path_of_a_credential(
    node, stop, script, is_confined
):
    unit = f"LoadCredential=key:/etc/key\nExecStop={show_command(stop)}\n"
    table = f'{SHOP}\nfiles = {{ "/srv/shop.sh" = "a" }}'
    node.install(table, {"shop.service": unit, "a": f"{script}\n"})
    assert bool(list_confined(node)) == is_confined
    assert node.get_path(UNCONFINED_UNITS_PATH).exists() != is_confined


@pytest.mark.parametrize(
    ("command", "is_confined"),
    [
        ("/usr/bin/blobfuse2 mount /mnt/blobs", False),
        ("/usr/bin/podman run --cgroups=disabled shop", False),
        ("/bin/sh -ec mkdir -p /mnt/a; mount -t cifs //a/b /mnt/a", False),
        ("/bin/sh -c if ! mount /mnt/a; then exit 1; fi", False),
        ("/bin/sh -c until mount files.example.com:/a /mnt/a; do sleep 1; done", False),
        ("/usr/bin/timeout 30 mount LABEL=a /mnt/a", False),
        ("/bin/sh /srv/mounts.sh", False),
        ("/usr/bin/mount tmpfs /mnt/a -t tmpfs", False),
        ("/bin/sh -c /srv/mounts.sh; true", False),
        ("/bin/sh /srv/talks.sh", True),
        ("/usr/bin/podman exec db pg_dump", True),
        ("/opt/shop --mount /shop", True),
    ],
)
def test_unit_that_mounts_for_the_node_is_not_confined(node, command, is_confined):
    node.write("/srv/mounts.sh", "mountpoint /mnt/a || mount /mnt/a\n")
    node.write("/srv/talks.sh", "# mount /mnt/a\necho cannot mount it\nmount | grep a\n")
    node.install(SHOP, {"shop.service": f"ExecStart={show_command(command)}\n"})
    assert bool(list_confined(node)) == is_confined


@pytest.mark.parametrize(
    ("script", "is_confined"),
    [
        ("/srv/bin/inner.sh", False),
        ('"$(dirname "$0")/inner.sh" || exit', False),
        ("sh bin/inner.sh", False),
        ("MOUNT=/bin/mount\n$MOUNT /mnt/a", False),
        ('MOUNT="$(command -v mount)"\n$MOUNT /mnt/a', False),
        ("DATA=/srv/amount\nexec /srv/bin/outer.sh", True),
    ],
)
def test_mount_is_found_through_the_scripts_of_the_service(node, script, is_confined):
    table = f'{SHOP}\n[service.files]\n"/srv/bin/outer.sh" = "a"\n"/srv/bin/inner.sh" = "b"'
    shown = "{ path=/bin/sh ; argv[]=/bin/sh bin/outer.sh ; ignore_errors=no ; pid=0 }"
    unit = f"WorkingDirectory=/srv\nExecStart={shown}\n"
    node.install(table, {"shop.service": unit, "a": f"{script}\n", "b": "mount /mnt/a\n"})
    assert bool(list_confined(node)) == is_confined


@pytest.mark.parametrize(
    ("setting", "closed"),
    [
        ("ProtectSystem=strict", {"/var/log", "/etc/shop", "/srv/active"}),
        ("ProtectSystem=full", {"/etc/shop", "/etc/postgresql"}),
        ("ProtectHome=read-only", {"/home"}),
        ("ReadOnlyPaths=-/var", {"/var/log", "/var/cache"}),
        ("TemporaryFileSystem=/var/cache:ro", {"/var/cache"}),
        ("BindReadOnlyPaths=/opt/logs:/var/log:rbind", {"/var/log"}),
    ],
)
def test_hardening_of_the_unit_is_not_weakened(node, setting, closed):
    table = f'{SHOP}\nlocal_directories = ["/etc/shop", "/home"]'
    node.install(table, {"shop.service": PLAIN})
    assert closed <= read_paths(node, "ReadWritePaths")
    node.install(table, {"shop.service": f"{setting}\n"})
    assert closed.isdisjoint(read_paths(node, "ReadWritePaths"))


def test_missing_local_directory_belongs_to_the_unit_that_needs_it(node):
    node.shell("install -d -o redis /srv/existing")
    table = 'units = ["mariadb", "shop"]\n'
    table += 'local_directories = ["/srv/a/thumbnails", "/srv/mysql/sort", "/srv/existing"]'
    node.install(table, {"shop.service": "User=shop\n"})
    owners = node.shell("stat -c %u /srv/a/thumbnails /srv/mysql/sort /srv/existing").split()
    assert owners == [str(USER_IDS[name]) for name in ("shop", "mysql", "redis")]


def test_cron_job_writes_wherever_its_user_may_but_only_while_the_service_may_start(node):
    node.fake_program("dpkg-query", "echo cron installed")
    table = f'{SHOP}\nfiles = {{ "/etc/cron.d/a" = "a.cron" }}'
    node.install(table, {"shop.service": PLAIN, "a.cron": "@daily root touch /etc/backup\n"})
    launch = node.read("/etc/cron.d/a").rpartition(" exec ")[2].strip()
    node.shell("mount --bind $(command -v systemctl) /usr/bin/systemctl; mkdir -p /run/bootstrap")
    node.shell(f"rm -f /run/bootstrap/starts; {launch} in-scope; test ! -e /etc/backup")
    node.shell(f"touch /run/bootstrap/starts; {launch} in-scope; test -e /etc/backup")
