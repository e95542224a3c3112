"""The command refuses a data directory that the project's unit files declare and no list has."""

from pathlib import Path

import pytest

from tests.support.messages import assert_names
from tests.support.upgrade_steps import paste_service_lines

CONFIG = Path("cluster.toml")
DROP_IN = 'files = { "/etc/systemd/system/shop.service.d/more.conf" = "more.conf" }\n'


def write_project(settings, *, unit="shop", file="shop.service", table="", disk="disk_gib = 4"):
    CONFIG.write_text(f'{disk}\nhttp_from = ["10.0.0.0/8"]\n[service]\nunits = ["{unit}"]\n{table}')
    Path(file).write_text(f"[Service]\nExecStart=/usr/bin/true\n{settings}\n")


def follow_refusal(run_cli):
    """Paste the lines that `plan` prints, assert that this suffices, and return them."""
    code, _, errors = run_cli("plan")
    assert code == 2, errors
    lines = paste_service_lines(errors, CONFIG)
    assert run_cli("plan")[0] == 0
    return lines


@pytest.mark.parametrize(
    ("settings", "directories", "local"),
    [
        ("StateDirectory=shop", '["/var/lib/shop"]', "[]"),
        ("StateDirectory=a/b a c:link", '["/var/lib/a", "/var/lib/c"]', "[]"),
        ("StateDirectory=a\nStateDirectory=\nStateDirectory=b", '["/var/lib/b"]', "[]"),
        ("StateDirectory=shop\nDynamicUser=yes", '["/var/lib/private/shop"]', "[]"),
        ('StateDirectory=a \\\n  "my files"', '["/var/lib/a"]', '["/var/lib/my files"]'),
    ],
)
def test_pasted_lines_lift_the_refusal(run_cli, settings, directories, local):
    write_project(settings)
    assert follow_refusal(run_cli) == {"directories": directories, "local_directories": local}


@pytest.mark.parametrize(
    ("unit", "file", "directory"),
    [("shop@a", "shop@.service", "data-a"), ("shop.timer", "shop.service", "data-")],
)
def test_template_and_job_count(run_cli, unit, file, directory):
    write_project("StateDirectory=data-%i", unit=unit, file=file)
    assert follow_refusal(run_cli)["directories"] == f'["/var/lib/{directory}"]'


def test_state_directory_of_a_dynamic_user_replaces_the_link_to_it(run_cli):
    table = 'directories = ["/var/lib/shop"]\n'
    write_project("StateDirectory=shop\nDynamicUser=yes", table=table)
    assert follow_refusal(run_cli)["directories"] == '["/var/lib/private/shop"]'


def test_files_of_the_version_are_not_proposed_for_the_shared_disk(run_cli):
    Path("settings.json").write_text("{}")
    table = 'files = { "/var/lib/shop/settings.json" = "settings.json" }\n'
    write_project("StateDirectory=shop shop/uploads", table=table)
    lines = {"directories": '["/var/lib/shop/uploads"]', "local_directories": '["/var/lib/shop"]'}
    assert follow_refusal(run_cli) == lines


def test_network_share_needs_no_entry(run_cli):
    Path("share").write_text("[Mount]\nWhat=//host/files\nWhere=/var/lib/files\nType=cifs\n")
    table = 'files = { "/etc/systemd/system/var-lib-files.mount" = "share" }\n'
    write_project("StateDirectory=files/shop", table=table)
    code, _, errors = run_cli("plan")
    assert code == 0, errors


@pytest.mark.parametrize("path", ["/mnt/share-from-fstab", "/var/spool/postfix/maildrop"])
def test_writable_path_is_left_to_the_node(run_cli, path):
    write_project(f"ProtectSystem=strict\nReadWritePaths={path}")
    code, _, errors = run_cli("plan")
    assert code == 0, errors


def test_drop_in_of_a_packaged_unit_counts(run_cli):
    write_project("StateDirectory=shop", file="more.conf", table=DROP_IN)
    assert follow_refusal(run_cli)["directories"] == '["/var/lib/shop"]'


@pytest.mark.parametrize(
    ("settings", "table"),
    [
        ("StateDirectory=shop/db", 'directories = ["/var/lib/shop"]'),
        ("StateDirectory=shop", 'local_directories = ["/var/lib/shop"]'),
        ("StateDirectory=shop", 'local_directories = ["/"]'),
        ("#StateDirectory=shop\nCacheDirectory=shop\nLogsDirectory=shop", ""),
        ("ReadWritePaths=/var/log/shop /srv/active/shop /var/run/shop /dev/shm %t/shop", ""),
        ("StateDirectory=shop", DROP_IN),
    ],
)
def test_listed_and_scratch_places_are_accepted(run_cli, settings, table):
    write_project(settings, table=table)
    Path("more.conf").write_text("[Service]\nStateDirectory=\n")
    code, _, errors = run_cli("plan")
    assert code == 0, errors


def test_unit_that_is_not_part_of_the_service_is_accepted(run_cli):
    table = 'files = { "/etc/systemd/system/monitor.service" = "monitor.service" }'
    write_project("StateDirectory=monitor", file="monitor.service", table=table)
    assert run_cli("plan")[0] == 0


def test_cluster_without_disk_is_told_to_add_one(run_cli):
    write_project("StateDirectory=shop", disk="")
    assert_names(run_cli("plan")[2], "cluster.toml", "/var/lib/shop", "disk_gib")
