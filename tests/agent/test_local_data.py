"""Tests for the advice on data that a failover would leave on the active node's own disk.

The service is a real process. tests/lab/test_local_data.py tries Debian's packages.
"""

import os
import subprocess
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.agent.support import loader
from tests.agent.support.fake_systemd import write_program
from tests.support.messages import assert_names

SERVICE_USER_ID = 4321

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give files away")


class Node:
    """An active node in a temporary directory."""

    def __init__(self, root, stack):
        self.root = root
        self.stack = stack
        self.paths = loader.Paths(str(root))

    def write(self, name, text="", *, owned_from=None):
        """Write a file. The service's user gets the path `owned_from` and all down to the file."""
        path = self.root / name[1:]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        for part in (path, *path.parents):
            if owned_from and part.is_relative_to(self.root / owned_from[1:]):
                os.chown(part, SERVICE_USER_ID, -1)
        return path

    def share(self, directory):
        drop_in = "/etc/systemd/system/active-disk.service.d/directories.conf"
        self.write(drop_in, f"X-Stored={directory}\n")

    def start_service(self, *open_files, mode="a", user=SERVICE_USER_ID):
        files = [self.stack.enter_context(path.open(mode)) for path in open_files]
        descriptors = [file.fileno() for file in files]
        process = subprocess.Popen(["sleep", "60"], pass_fds=descriptors, user=user)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        self.write("/sys/fs/cgroup/active.slice/shop.service/cgroup.procs", f"{process.pid}\n")

    def advise(self, **options):
        return loader.advise_on_local_data(self.paths, **options)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(loader, "CGROUP_ROOT", tmp_path / "sys/fs/cgroup")
    with ExitStack() as stack:
        node = Node(tmp_path, stack)
        node.write("/etc/bootstrap/service", "shop.service\nactive-disk.service\n")
        node.write("/etc/bootstrap/setup/service.json")
        node.write("/run/bootstrap/groups", "/active.slice\n")
        os.utime(node.write("/run/bootstrap/starts"), (1000, 1000))
        yield node


def test_advice_has_whole_line_with_directories_that_are_already_shared(node):
    node.share("/var/lib/mysql")
    files = [node.write("/var/lib/mysql/ibdata1"), node.write("/var/lib/samba/private/a.tdb")]
    node.start_service(*files, user=0)
    _, finding, instruction, setting = node.advise()
    assert_names(finding, "/var/lib/samba", "private/a.tdb")
    assert_names(instruction, "[service]", "cluster.toml")
    assert setting == '  directories = ["/var/lib/mysql", "/var/lib/samba"]'


def test_cluster_without_disk_is_told_to_add_one(node):
    node.write("/etc/bootstrap/service", "shop.service\n")
    node.start_service(node.write("/data/orders"))
    assert {'  directories = ["/data"]', "  disk_gib = 64"} <= set(node.advise())


def test_hand_written_service_is_told_how_to_share_a_directory_without_the_table(node):
    (node.paths.config_dir / "setup/service.json").unlink()
    node.start_service(node.write("/data/orders"))
    *_, line, hint = node.advise()
    assert line == '  directories = ["/data"]'
    assert "docs/setup-scripts.md" in hint


def test_state_directory_of_service_user_is_named_before_anything_is_written(node):
    node.write("/var/lib/redis/old", owned_from="/var/lib/redis").unlink()
    node.start_service()
    assert node.advise()[-1] == '  directories = ["/var/lib/redis"]'


@pytest.mark.parametrize(
    ("file", "owned_from", "directory"),
    [
        ("/opt/app/uploads/2026/a.png", "/opt/app/uploads", "/opt/app/uploads"),
        ("/etc/ldap/slapd.d/cn=config/a.ldif", "/etc/ldap/slapd.d", "/etc/ldap/slapd.d"),
        ("/var/spool/postfix/deferred/A/1", "/var/spool/postfix/deferred", "/var/spool/postfix"),
        ("/var/lib/private/app/count", "/var/lib/private/app", "/var/lib/private/app"),
        ("/srv/shop/orders", None, "/srv/shop"),
    ],
)
def test_closed_file_that_service_changed_leads_to_its_data_directory(
    node, file, owned_from, directory
):
    node.write(file, owned_from=owned_from)
    node.start_service()
    assert node.advise()[-1] == f'  directories = ["{directory}"]'


def test_logs_code_shares_and_files_of_other_programs_cause_no_advice(node):
    mounts = [
        "/dev/sda1 / ext4 rw",
        "/dev/sdb /srv/active ext4 rw",
        "/dev/sdb /bound ext4 rw",
        r"server:/export /mnt/my\040share nfs4 rw",
    ]
    node.write("/proc/self/mounts", "\n".join(mounts))
    node.share("/var/lib/app/data")
    node.write("/var/lib/app/data/a", owned_from="/var/lib/app")
    node.write("/var/lib/chrony/drift")
    node.write("/etc/shop/shop.conf")
    node.write("/opt/app/__pycache__/a.pyc", owned_from="/opt/app")
    os.utime(node.write("/opt/app/a.py", owned_from="/opt/app"), (0, 0))
    names = ["/var/log/app/a", "/tmp/a", "/srv/active/a", "/bound/a", "/mnt/my share/a"]  # noqa: S108
    node.start_service(*(node.write(name, owned_from=name) for name in names))
    assert node.advise() == []


def test_binary_log_is_found_among_text_logs(node):
    contents = {
        "mysql/mysql-bin.000001": "\xfebin\0\0\x0f",
        "shop/truncated.log": "\0\0\0started\n",
        "shop/shop.log.2.gz": "\x1f\0\x03",
        "wtmp": "\x07\0pts/0",
    }
    files = [
        node.write(f"/var/log/{name}", text, owned_from=f"/var/log/{name}")
        for name, text in contents.items()
    ]
    node.start_service(*files)
    _, finding, _, setting = node.advise()
    assert_names(finding, "mysql-bin.000001")
    assert setting == '  directories = ["/var/log/mysql"]'


def test_directory_that_logins_need_is_not_proposed(node):
    node.start_service(node.write("/home/azureuser/shop.db"))
    (_, line) = node.advise()
    assert_names(line, "/home/azureuser")


def test_file_that_is_open_only_for_reading_causes_no_advice(node):
    node.start_service(node.write("/data/table"), mode="r")
    assert node.advise() == []


def test_directory_that_cannot_be_shared_is_named_but_not_proposed(node):
    node.start_service(node.write("/var/www/html/\x1b[2J.db"))
    (_, line) = node.advise()
    assert_names(line, "/var/www/html", "?[2J.db")


def test_search_that_runs_out_of_time_says_so(node):
    node.start_service(node.write("/data/orders"))
    (line,) = node.advise(seconds=0)
    assert_names(line, 0)


def test_passive_node_gives_no_advice(node):
    node.start_service(node.write("/data/orders"))
    node.paths.start_allowed_flag.unlink()
    assert node.advise() == []
    with pytest.raises(loader.ConfigError):
        loader.print_local_data_advice(node.paths)


def move_cgroup_root(root):
    loader.CGROUP_ROOT = root / "sys/fs/cgroup"


@pytest.mark.slow
def test_check_prints_advice_and_still_succeeds(world):
    write_program(world.bin_dir / "apache2ctl", "exit 0")
    world.join_unit("shop.service")
    world.systemd.properties["shop.service"] = {"ControlGroup": "/active.slice/shop.service"}
    world.run()
    root = Path(world.paths.root)
    with ExitStack() as stack:
        node = Node(root, stack)
        node.start_service(node.write("/data/orders"))
        result = world.run("check", prepare=[partial(move_cgroup_root, root)])
    assert 'directories = ["/data"]' in result.journal
    assert result.code == 0, result.errors
