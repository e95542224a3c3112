"""Test how the `[backup]` table becomes a part of a version, and what `restore` accepts."""

import json
import re

import pytest

from agent.backup.records import BACKUP_TIMER, TABLE_PATH
from agent.util.refusal import RefusalError
from agent.version.install.backup_tools import validate_restic
from agent.version.install.description import DESCRIPTION_NAME, NodeService
from deploy import CommandError
from deploy.cli.backup import validate_restore_arguments
from deploy.cluster.settings import load_settings
from deploy.operations.project.init import build_example_files, create_new_files
from deploy.release.version_content import build_version_files
from tests.support.messages import assert_names

SETTINGS = """\
disk_gib = 4
secrets = ["restic.env"]

[service]
units = ["postgresql"]
directories = ["/var/lib/postgresql", "/srv/uploads"]
files = {}

[backup]
repository = "restic.env"
files = ["/srv/uploads"]
dumps = { "/var/lib/postgresql" = "dump.sh" }
"""


def build(directory, text, warn=print):
    (directory / "restic.env").write_text("RESTIC_PASSWORD=sesame\n")
    (directory / "restic.env").chmod(0o600)
    (directory / "cluster.toml").write_text(text)
    files = build_version_files(load_settings(directory / "cluster.toml", {}), warn)
    description = json.loads(files[DESCRIPTION_NAME])
    return description, {path: files[name] for path, name in description["files"].items()}


@pytest.fixture
def project(tmp_path):
    (tmp_path / "dump.sh").write_bytes(b"#!/bin/sh\r\npg_dumpall\r\n")
    (tmp_path / "commands.sh").write_text("pg_dumpall\n")
    return tmp_path


def test_table_adds_tools_timer_and_script_to_the_version(project):
    description, files = build(project, f'{SETTINGS}schedule = "*:0/15"\n')
    assert description["packages"] == ["restic", "rclone"]
    assert description["units"] == ["postgresql.service", BACKUP_TIMER]
    assert b"OnCalendar=*:0/15\n" in files[f"/etc/systemd/system/{BACKUP_TIMER}"]
    table = json.loads(files[TABLE_PATH])
    assert (table["keep_days"], table["keep_months"]) == (30, 12)
    assert files[table["dumps"]["/var/lib/postgresql"]] == b"#!/bin/sh\npg_dumpall\n"


def test_apache_that_a_restore_could_not_stop_is_refused(project):
    text = "cluster_port = 8001\n" + SETTINGS.replace(
        "files = {}", 'packages = ["libapache2-mod-php"]'
    )
    with pytest.raises(CommandError, match='Add "apache2" to `units`'):
        build(project, text)
    build(project, text.replace('units = ["postgresql"', 'units = ["postgresql", "apache2"'))
    build(project, text.replace("8001", "80"))


def test_restic_from_files_replaces_the_package(project):
    text = SETTINGS.replace("files = {}", 'files = { "/usr/local/bin/restic" = "dump.sh" }')
    assert build(project, text)[0]["packages"] == ["rclone"]


def test_node_refuses_only_a_restic_that_is_too_old(project, fake_program):
    service = NodeService(**build(project, SETTINGS)[0])
    fake_program("restic", "echo restic 0.14.0 compiled with go1.19.8")
    validate_restic(service)
    fake_program("restic", "echo restic 0.12.1 compiled with go1.18.1")
    with pytest.raises(RefusalError, match="/usr/local/bin/restic"):
        validate_restic(service)
    validate_restic(service._replace(files={}))  # Without the table, the timer is the user's own.


@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        ('files = ["/srv/uploads"]', "", ["/srv/uploads", "`skip`"]),
        ('files = ["/srv/uploads"]', 'files = ["/srv/upload"]', ["line 11", "/srv/upload "]),
        ('files = ["/srv/uploads"]', "files = 1", ["line 11", "files = 1"]),
        ('["/srv/uploads"]\ndumps', '["/srv/uploads", "/var/lib/postgresql"]\n#', ["`dumps`"]),
        ("dumps =", 'skip = "/srv/uploads/"\ndumps =', ["/srv/uploads", "twice"]),
        ("dumps =", "keep_days = 0\ndumps =", ["line 12", "keep_days = 0"]),
        ("dumps =", 'schedule = "daily\\nUnit=x"\ndumps =', ["line 12", "schedule"]),
        ("dumps =", 'schedule = "30 2 * * *"\ndumps =', ["line 12", "schedule"]),
        ('"dump.sh"', '"commands.sh"', ["line 12", "commands.sh", "#!/bin/sh"]),
        ("dumps =", "nodes = 5\ndumps =", ["line 12", "'nodes'"]),
        ('"dump.sh"', '"absent.sh"', ["absent.sh"]),
        ('secrets = ["restic.env"]', "", ["restic.env", "`secrets`"]),
        ('repository = "restic.env"', "", ["repository"]),
    ],
)
def test_mistake_is_refused_with_its_place(project, old, new, names):
    with pytest.raises(CommandError) as error:
        build(project, SETTINGS.replace(old, new))
    assert_names(str(error.value), "cluster.toml", *names)


@pytest.mark.parametrize("name", ["container", "mariadb", "postgresql", "sftp", "shop"])
def test_table_of_each_example_works_without_its_comment_signs(tmp_path, name):
    create_new_files(tmp_path, build_example_files(name))
    settings, heading, table = (tmp_path / "cluster.toml").read_text().partition("#[backup]")
    if "\nsecrets" not in settings:
        settings = f"secrets = []\n{settings}"
    settings = settings.replace("secrets = [", 'secrets = ["restic.env", ')
    text = settings + re.sub("(?m)^#", "", heading + table)
    assert TABLE_PATH in build(tmp_path, text, warn=pytest.fail)[1]


@pytest.mark.parametrize(
    ("ids", "given"),
    [
        ([], []),
        (["latest"], []),
        (["../kept"], ["undo"]),
        ([], ["undo", "discard_present"]),
        (["0123abcd"], ["delete_kept"]),
    ],
)
def test_restore_refuses_unclear_arguments(ids, given):
    flags = {name: name in given for name in ("undo", "discard_present", "delete_kept", "no_start")}
    with pytest.raises(CommandError):
        validate_restore_arguments(ids, flags)
