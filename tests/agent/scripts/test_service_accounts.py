"""Test how the installer of `[service]` gives users and groups the same IDs on all nodes."""

import itertools
import os
import struct
import subprocess
import sys

import pytest

from agent.version.install.accounts import (
    DERIVED_IDS,
    Accounts,
    align_account_ids,
    derive_id,
    plan_id_changes,
    read_account_ids,
    record_new_accounts,
)
from agent.version.install.renumber import ACL_ENTRY, GROUP, USER, apply_pending_id_changes
from deploy.util.checkout import CHECKOUT_DIR
from tests.support.messages import raises_refusal

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to change the owners of files")

DATA = "/var/lib/shop"
NO_DISK_IDS = {USER: {}, GROUP: {}}
NET_BIND_SERVICE = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
KILL_AT_STEP_SCRIPT = f"""
import os, pathlib, sys
from agent.version.install.accounts import align_account_ids
steps_left = int(sys.argv[2])
def count_step(event, arguments):
    global steps_left
    if event in ("subprocess.Popen", "os.chown", "os.chmod", "os.setxattr", "os.rename"):
        steps_left -= 1
        if steps_left < 0:
            os._exit(9)
sys.addaudithook(count_step)
align_account_ids(pathlib.Path(sys.argv[1]), [{DATA!r}], {NO_DISK_IDS!r})
"""


def settle_ids(local_ids, disk_ids=None, *, created=None, owners=("shop",), busy_ids=()):
    """Apply the planned changes until none is left, and return the resulting IDs."""
    local_ids = dict(local_ids)
    created = set(local_ids) if created is None else created
    for _ in range(10):
        changes = plan_id_changes(
            Accounts(USER, local_ids, disk_ids or {}, created, owners, busy_ids)
        )
        if not changes:
            return local_ids
        assert not {change.new_id for change in changes} & set(local_ids.values())
        local_ids |= {change.name: change.new_id for change in changes}
    pytest.fail("the changes do not end")


def test_nodes_agree_on_ids_whatever_their_packages_have_chosen():
    first = settle_ids({"shop": 104, "mail": 105})
    assert first == settle_ids({"mail": 104, "shop": 998})
    assert set(first.values()) <= set(DERIVED_IDS)


def test_derived_id_is_the_same_in_all_versions():
    assert derive_id("openldap", ()) == 677


def test_names_with_the_same_hash_get_different_ids():
    names = (f"user{number}" for number in itertools.count())
    twin = next(name for name in names if derive_id(name, ()) == derive_id("shop", ()))
    assert len(set(settle_ids({"shop": 104, twin: 105}).values())) == 2


@pytest.mark.parametrize("local_ids", [*itertools.permutations((104, 105, 106))])
def test_ids_on_the_disk_win_even_if_accounts_must_swap_theirs(local_ids):
    disk_ids = {"shop": 104, "mail": 105}
    settled = settle_ids(zip(("shop", "mail", "other"), local_ids, strict=True), disk_ids)
    assert settled == disk_ids | {"other": derive_id("other", ())}


def test_id_of_another_account_fails_the_setup_and_names_both():
    with raises_refusal("account_id_taken", "shop", 544, "backup"):
        settle_ids({"shop": 104, "backup": 544}, {"shop": 544}, created={"shop"})


def test_account_that_existed_before_is_never_changed():
    assert settle_ids({"shop": 104}, created=()) == {"shop": 104}
    with raises_refusal("foreign_account", "shop", 544, 104):
        settle_ids({"shop": 104}, {"shop": 544}, created=())


def test_running_account_is_left_alone_unless_it_owns_data():
    assert settle_ids({"shop": 104, "bus": 105}, busy_ids={105})["bus"] == 105
    with raises_refusal("account_in_use", "shop"):
        settle_ids({"shop": 104}, busy_ids={104})


def make_acl(user_id):
    entries = [(1, 6, 2**32 - 1), (2, 4, user_id), (4, 4, 2**32 - 1), (16, 4, 2**32 - 1)]
    entries.append((32, 0, 2**32 - 1))
    return struct.pack("<I", 2) + b"".join(ACL_ENTRY.pack(*entry) for entry in entries)


def install_package(root):
    """Create a node, and on it the user `shop` with files that have all kinds of privileges."""
    for directory in ("etc", "usr/bin", "var/lib/docker", DATA[1:]):
        (root / directory).mkdir(parents=True)
    (root / "etc/passwd").write_text("old:x:103:103::/:/bin/false\n")
    (root / "etc/group").write_text("old:x:103:\n")
    with record_new_accounts(root):
        with (root / "etc/passwd").open("a") as file:
            file.write(f"shop:x:104:105::{DATA}:/bin/false\n")
        with (root / "etc/group").open("a") as file:
            file.write("shop:x:105:\n")
    for name in ("usr/bin/shop", "var/lib/docker/layer", DATA[1:]):
        (root / name).touch()
        os.chown(root / name, 104, 105)
    (root / "usr/bin/shop").chmod(0o6755)
    (root / "etc/key").touch()
    try:
        os.setxattr(root / "usr/bin/shop", "security.capability", NET_BIND_SERVICE)
        os.setxattr(root / "etc/key", "system.posix_acl_access", make_acl(104))
    except OSError as error:
        pytest.skip(f"needs a file system with capabilities and ACLs: {error}")


def assert_renumbered(root):
    number = derive_id("shop", ())
    assert (
        read_account_ids(root, USER)
        == read_account_ids(root, GROUP)
        == {"old": 103, "shop": number}
    )
    assert f"shop:x:{number}:{number}:" in (root / "etc/passwd").read_text()
    for name in ("usr/bin/shop", DATA[1:]):
        status = (root / name).stat()
        assert (status.st_uid, status.st_gid) == (number, number)
    assert (root / "usr/bin/shop").stat().st_mode & 0o7777 == 0o6755
    assert os.getxattr(root / "usr/bin/shop", "security.capability") == NET_BIND_SERVICE
    assert os.getxattr(root / "etc/key", "system.posix_acl_access") == make_acl(number)
    assert (root / "var/lib/docker/layer").stat().st_uid == 104


@as_root
@pytest.mark.slow
def test_renumbering_keeps_privileges_wherever_it_is_interrupted(tmp_path):
    for step in itertools.count():
        root = tmp_path / str(step)
        install_package(root)
        command = [sys.executable, "-c", KILL_AT_STEP_SCRIPT, str(root), str(step)]
        exit_code = subprocess.call(command, cwd=CHECKOUT_DIR)
        assert exit_code in (0, 9)
        apply_pending_id_changes(root)
        align_account_ids(root, [DATA], NO_DISK_IDS)
        assert_renumbered(root)
        if exit_code == 0:
            break
    assert step > 8


@as_root
def test_ids_do_not_change_on_the_active_node(tmp_path):
    install_package(tmp_path)
    (tmp_path / "run/bootstrap").mkdir(parents=True)
    (tmp_path / "run/bootstrap/starts").touch()
    with raises_refusal("node_is_active"):
        align_account_ids(tmp_path, [DATA], NO_DISK_IDS)
    assert (tmp_path / DATA[1:]).stat().st_uid == 104
