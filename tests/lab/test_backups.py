"""Each example is backed up while a client writes, is damaged, and is restored with one command.

tests/agent/test_backup_program.py interrupts a restore at each of its steps.
"""

from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from deploy.cluster.settings import load_settings
from deploy.lab import LOAD_BALANCER_IP
from tests.lab.support import applications
from tests.lab.support.applications import Client
from tests.lab.support.backup_storage import (
    enable_backups,
    insert_rows,
    list_backups,
    make_first_backup,
    serve_storage,
)
from tests.lab.support.cluster import repeat_in_background, run_lab
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.example_pages import create_example_lab, run_block, stop_service
from tests.lab.support.local_changes import assert_no_local_changes
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command, start_command
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

DAMAGE = "This file is damaged."
DESCRIBE_FILES = (
    "cd {0}; find . -printf '%p %y %u %g %m %l\\n' | sort; find . -type f | sort | xargs sha256sum"
)
# The script waits while this file exists, so that the test can interrupt it.
PAUSE = "while [ -e /srv/active/pause ]; do touch /run/paused; sleep 1; done\n"
LOSE_HOLD = """cd /etc
    rm tmpfiles.d/stop-of-cluster.conf bootstrap/stopped bootstrap/masked_by_stop
    find systemd/system.control -lname /dev/null -delete; sync"""
RECIPE_OF_0_18 = "set -a; . /etc/credstore/restic.env; restic backup --no-cache --host=lab {0}"


def list_directories(lab):
    return load_settings(lab.config, {}).service.directories


@contextmanager
def boot_with_storage(lab, client, storage, *, use_azurite=False):
    """Boot a lab, and let the client write a few numbers."""
    # The client also loads what nodes can't download, which `lab up` waits for.
    writing = repeat_in_background(client.write, 0.2)
    with ExitStack() as writer:
        writer.enter_context(writing)
        with lab.run(), serve_storage(lab, storage, use_azurite=use_azurite):
            client.assert_no_writes_lost(lab, SLOW_SECONDS)
            writer.close()
            yield


def list_confirmed(client):
    return {number for _, number in client.confirmed}


def damage_files(lab, directory):
    """Overwrite every file, so that a database no longer starts on any node."""
    script = f"""
        for file in $(find {directory} -type f); do echo {DAMAGE} > $file || :; done
        systemctl kill --signal=KILL mariadb 'postgresql@*' || :"""
    run_script(lab, lab.wait_until_active(*lab.nodes), script)


@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("name", applications.list_names())
def test_example_is_backed_up_under_load_and_restored_after_damage(name, tmp_path, monkeypatch):
    lab = create_example_lab(name, tmp_path, monkeypatch)
    use_azurite = name == "sftp"
    enable_backups(lab, use_azurite=use_azurite)
    (directory,) = list_directories(lab)
    has_dump = Path("dump.sh").exists()
    client = Client(name)
    with boot_with_storage(lab, client, tmp_path / "storage", use_azurite=use_azurite):
        before = list_confirmed(client)
        with repeat_in_background(client.write, 0.05):
            busy_id = make_first_backup()
        assert list_confirmed(client) > before
        run_block("active-passive backup")
        rows = client.application.read(LOAD_BALANCER_IP)
        files = has_dump or run_script(lab, "node1", DESCRIBE_FILES.format(directory))
        assert_no_local_changes()
        lab.wait_for("the backup in the status", lambda: lab.fetch_status("node1").get("backup"))
        assert "last backup" in run_slow_command("status")

        quiet_id = list_backups()[-1]["id"]
        damage_files(lab, directory)
        run_block(f"active-passive restore --yes --no-start {quiet_id}")
        node = stop_service("active-passive stop")
        assert has_dump or run_script(lab, node, DESCRIBE_FILES.format(directory)) == files
        assert succeeds(lab, node, f"grep -rqF '{DAMAGE}' /srv/active/cluster-backups/kept")
        run_block("active-passive start")
        assert client.application.read(LOAD_BALANCER_IP) == rows

        run_block("active-passive restore --yes --delete-kept")
        run_block(f"active-passive restore --yes {busy_id}")
        assert before <= client.application.read(LOAD_BALANCER_IP) <= rows
    if name == "sftp":
        run_lab("down")
        new_lab = ServiceLab(Path.cwd(), lab.suite)
        with new_lab.run(), serve_storage(new_lab, tmp_path / "storage", use_azurite=use_azurite):
            restore_into_new_cluster(new_lab, directory, files)


def restore_into_new_cluster(lab, directory, files):
    """Restore the newest backup, and then what the job in the manual of 0.18.0 would save."""
    backups = list_backups()
    assert not succeeds(lab, "node1", "systemctl start cluster-backup")
    lab.wait_for("a warning", lambda: "unit_failed" in lab.list_warning_codes(), SLOW_SECONDS)
    run_block(f"active-passive restore --yes {backups[-1]['id']}")
    assert run_script(lab, "node1", DESCRIBE_FILES.format(directory)) == files
    assert_names(run_slow_command("backup", "--create-repository", code=2), "--take-over")
    run_block("active-passive backup --take-over")

    run_script(lab, "node1", RECIPE_OF_0_18.format(directory))
    *older, _, by_recipe = list_backups()
    assert older == backups
    damage_files(lab, f"{directory}/accounts")
    run_block(f"active-passive restore --yes {by_recipe['id']}")
    assert run_script(lab, "node1", DESCRIBE_FILES.format(directory)) == files


@pytest.fixture
def pausing_lab(tmp_path, monkeypatch):
    """Return the PostgreSQL example, whose dump and load can be paused, and its client."""
    lab = create_example_lab("postgresql", tmp_path, monkeypatch)
    enable_backups(lab)
    script = Path("dump.sh").read_text().replace("pg_dumpall\n", f"pg_dumpall\n{PAUSE}")
    Path("dump.sh").write_text(script.replace("# Every server", f"{PAUSE}# Every server"))
    return lab, Client("postgresql")


def crash_during(lab, *arguments):
    """Power node1 off while a command runs its script there, and return the command's exit code."""
    run_script(lab, "node1", "touch /srv/active/pause")
    with start_command(*arguments) as command:
        lab.wait_for("a pause", lambda: succeeds(lab, "node1", "rm /run/paused"), SLOW_SECONDS)
        is_open = succeeds(lab, "node1", "ss -Hltn | grep ':5432 '")
        assert is_open == (arguments[0] == "backup")
        lab.power_off("node1")
        print(command.stdout.read())
    return command.returncode


@with_no_lab
def test_failover_during_a_backup_leaves_no_backup_and_blocks_no_other(pausing_lab, tmp_path):
    lab, client = pausing_lab
    with boot_with_storage(lab, client, tmp_path / "storage"):
        first_id = make_first_backup()
        assert crash_during(lab, "backup")
        successor = lab.wait_until_active("node2", "node3")
        assert [backup["id"] for backup in list_backups()] == [first_id]
        run_script(lab, successor, "rm /srv/active/pause")
        run_block("active-passive backup")  # The lock of node1 is still there.
        assert len(list_backups()) == 2


@with_no_lab
def test_restore_whose_node_crashes_is_finished_on_another_node_and_undone(pausing_lab, tmp_path):
    lab, client = pausing_lab
    with boot_with_storage(lab, client, tmp_path / "storage"):
        backup_id = make_first_backup()
        saved_rows = client.application.read(LOAD_BALANCER_IP)
        insert_rows(lab, client.application, {-1})

        assert crash_during(lab, "restore", "--yes", backup_id) == 1
        run_slow_command("start", code=2)
        node = stop_service("active-passive stop")
        assert_names(run_slow_command("start", "--allow-empty", code=2), "restore --undo")
        run_script(lab, node, "rm /srv/active/pause")

        run_script(lab, node, LOSE_HOLD)  # A VM that is replaced now has none.
        lab.power_off(node)
        lab.power_on(node, "node1")
        has_refused = "journalctl -b -u active-disk | grep 'restore --undo'"
        lab.wait_for("a refusal", lambda: succeeds(lab, node, has_refused), SLOW_SECONDS)
        assert not succeeds(lab, node, "journalctl -b | grep 'Starting postgresql@'")

        run_block(f"active-passive restore --yes {backup_id}")
        assert client.application.read(LOAD_BALANCER_IP) == saved_rows
        run_block("active-passive restore --yes --undo")
        assert client.application.read(LOAD_BALANCER_IP) == saved_rows | {-1}
