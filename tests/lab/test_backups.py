"""docs/backups.md leads from a cluster without backups to a restore in a new cluster."""

import json
import shutil
from pathlib import Path

import pytest

from deploy.lab import LOAD_BALANCER_IP
from tests.docs.support.documents import DOCS_DIR
from tests.lab.support.backup_storage import install_backup_tools, redirect_to_webdav, serve_storage
from tests.lab.support.cluster import run_lab
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.example_pages import (
    add_settings,
    create_example_lab,
    read_blocks,
    run_block,
    stop_service,
)
from tests.lab.support.local_changes import assert_no_local_changes
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.lab.test_example_restores import CLIENTS, ROWS, insert_rows

pytestmark = pytest.mark.long

PAGE = DOCS_DIR / "backups.md"
UNITS_DIR = DOCS_DIR / "applications/parts/backup"
LOAD_ENVIRONMENT = "set -a; . ./restic.env; set +a\n"
UPLOADS = "/opt/billing/storage"
LATER_ROWS = set(range(3001, 3501))


def list_backups(path="/backup.sql"):
    """Return the backups of a path, oldest first."""
    run_block(f"{LOAD_ENVIRONMENT}restic snapshots --json --path={path} > snapshots.json")
    return json.loads(Path("snapshots.json").read_text())


def add_backup_files(lab, name):
    """Add the page's files and settings for a nightly backup to the example."""
    _, environment, _, settings, _, _ = read_blocks("Schedule a nightly backup", PAGE)
    Path("restic.env").write_text(redirect_to_webdav(environment))
    shutil.copy(UNITS_DIR / "backup.timer", ".")
    shutil.copy(UNITS_DIR / name / "backup.service", ".")
    add_settings(lab.config, settings)


def make_first_backup(name):
    """Create the repository, turn on the backups, and run the job."""
    _, _, init, _, _, turn_on = read_blocks("Schedule a nightly backup", PAGE)
    run_block(init)
    run_block(turn_on.replace("=NAME", f"={name}"))


def download_newest_backup(download, path):
    list_command, _ = read_blocks("Restore a nightly backup", PAGE)
    backup_id = list_backups(path)[-1]["short_id"]
    assert backup_id in run_block(list_command + download.replace(" ID ", f" {backup_id} "))


def download_newest_dump():
    _, download = read_blocks("Restore a nightly backup", PAGE)
    download_newest_backup(download, "/backup.sql")


def restore_dump(*more_blocks):
    """Follow the example's steps for a dump, and run more commands before `start`."""
    stop, move_aside, _, start_empty_server, load_dump, start = read_blocks("Restore a backup")
    node = stop_service(stop)
    for block in (move_aside, start_empty_server, load_dump, *more_blocks, start):
        run_block(block, node)
    return node


def schedule_backup(lab, name):
    """Follow the page, also for the uploads, up to the first backup."""
    add_backup_files(lab, name)
    unit = Path("backup.service").read_text()
    forget = "ExecStart=restic forget"
    save_files, *_ = read_blocks("Back up files", PAGE)
    Path("backup.service").write_text(unit.replace(forget, save_files + forget))
    *_, publish, _ = read_blocks("Schedule a nightly backup", PAGE)
    run_block(publish)
    lab.fail_back()
    make_first_backup(name)


def restore_backup(lab):
    """Follow the page, and the example's steps, with the newest dump and the newest uploads."""
    _, download_files, unpack_files = read_blocks("Back up files", PAGE)
    download_newest_dump()
    download_newest_backup(download_files, UPLOADS)
    run_script(lab, "node1", f"cd {UPLOADS}; echo refunded > invoice; echo newer > .note")
    node = restore_dump(unpack_files)
    assert run_script(lab, node, f"ls -A {UPLOADS}; cat {UPLOADS}/invoice") == "invoice\npaid"
    kept_files = "/srv/active/damaged-*/invoice /srv/active/damaged-*/.note"
    assert run_script(lab, node, f"cat {kept_files}") == "refunded\nnewer"


@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("name", CLIENTS)
def test_backups_go_on_after_a_failover_and_fill_a_new_cluster(name, tmp_path, monkeypatch):
    client = CLIENTS[name]
    install_backup_tools(tmp_path / "tools", monkeypatch)
    old_lab = create_example_lab(name, tmp_path, monkeypatch)
    add_settings(old_lab.config, f'directories = ["{UPLOADS}"]')
    with old_lab.run() as lab, serve_storage(lab, tmp_path / "storage"):
        insert_rows(lab, client, ROWS)
        run_script(lab, "node1", f"echo paid > {UPLOADS}/invoice; sync")
        schedule_backup(lab, name)
        assert_no_local_changes()
        run_script(lab, "node3", "systemctl start backup.service || :")
        assert len(list_backups()) == 1

        lab.power_off("node1")
        successor = lab.wait_until_active("node2", "node3")
        insert_rows(lab, client, LATER_ROWS)
        run_script(lab, successor, "systemctl start backup.service")
        backups = list_backups()
        assert [backup["hostname"] for backup in backups] == [name, name]
    run_lab("down")

    new_lab = ServiceLab(Path.cwd(), old_lab.suite)
    with new_lab.run() as lab, serve_storage(lab, tmp_path / "storage"):
        assert not succeeds(lab, "node1", "systemctl start backup.service")
        assert list_backups() == backups
        lab.wait_for("a warning", lambda: "unit_failed" in lab.list_warning_codes(), SLOW_SECONDS)
        assert "backup.service has failed" in run_slow_command("status")

        restore_backup(lab)
        assert client.read(LOAD_BALANCER_IP) == ROWS | LATER_ROWS
