"""Test the warnings about configuration files that do not fit the secrets or the service check."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from deploy.cli.plan import plan_command
from deploy.cluster.settings import load_settings
from deploy.operations.project.init import build_example_files, create_new_files
from deploy.release.version_content import build_version_files
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names

cluster = fake_cluster.cluster
app = test_application.app

BACKUP_DIR = Path(__file__).parents[1] / "support/backup_recipe"
NEW_CHECK = "mariadb-admin --skip-ssl ping"
OLD_CHECK = "mariadb-admin ping"
CERTIFICATE = "ssl_cert = /etc/mysql/tls.crt\n"
VALUE = "correct-horse"
EXPORTED = f"RESTIC_REPOSITORY=rclone::azureblob:restic\nexport RESTIC_PASSWORD={VALUE}\n"


def replace_text(name, old, new):
    text = Path(name).read_text()
    assert old in text
    Path(name).write_text(text.replace(old, new))


def add_settings(lines):
    replace_text("cluster.cnf", "[mysqld]\n", f"[mysqld]\n{lines}")


def list_warnings():
    warnings = []
    build_version_files(load_settings(Path("cluster.toml"), {}), warnings.append)
    return warnings


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """Change into a copy of the MariaDB example that has the backup job of 0.18.0's manual."""
    directory = tmp_path / "project"
    directory.mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    create_new_files(directory, build_example_files("mariadb"))
    for name in ("backup.timer", "backup.service"):
        shutil.copy(BACKUP_DIR / name, directory)
    Path("restic.env").write_text(EXPORTED.replace("export ", ""))
    replace_text("cluster.toml", '"db-password"]', '"db-password", "restic.env"]')
    replace_text("cluster.toml", '["mariadb"]', '["mariadb", "backup.timer"]')
    return directory


@pytest.mark.parametrize(
    ("check", "settings", "count"),
    [
        (OLD_CHECK, CERTIFICATE, 1),
        ("mariadb -e 'SELECT 1'", CERTIFICATE, 1),
        ("mariadb --skip-ssl -e 'SELECT 1'", CERTIFICATE, 0),
        (OLD_CHECK, "ssl-cert=/etc/mysql/tls.crt\r\n", 1),
        ("timeout 3 /usr/bin/mysqladmin ping", CERTIFICATE, 1),
        ("mariadb-admin --ssl-verify-server-cert ping", CERTIFICATE, 1),
        (OLD_CHECK, f"{CERTIFICATE}[client]\n# skip-ssl\n", 1),
        (OLD_CHECK, f"{CERTIFICATE}[client]\n[mariadb-dump]\nskip-ssl\n", 1),
        (OLD_CHECK, "", 0),
        (OLD_CHECK, f"#{CERTIFICATE}", 0),
        (OLD_CHECK, f"{CERTIFICATE}[client]\nssl-verify-server-cert = OFF\n[mysqld]\n", 0),
        (NEW_CHECK, CERTIFICATE, 0),
        ("mariadb-admin ping --skip-ssl-verify-server-cert", CERTIFICATE, 0),
        ("mariadb-admin --ssl=0 ping", CERTIFICATE, 0),
    ],
)
def test_only_check_that_verifies_own_certificate_gets_warning(check, settings, count):
    replace_text("cluster.toml", NEW_CHECK, check)
    add_settings(settings)
    assert len(list_warnings()) == count


def test_certificate_that_setup_script_sets_gets_warning():
    replace_text("cluster.toml", NEW_CHECK, OLD_CHECK)
    replace_text("cluster.toml", "[service]\n", 'setup = ["setup.sh"]\n[service]\n')
    Path("setup.sh").write_text(f"#!/bin/sh\necho '{CERTIFICATE}' >> /etc/mysql/my.cnf\n")
    (warning,) = list_warnings()
    assert_names(warning, "setup.sh")


def test_mysql_gets_no_advice_for_mariadb():
    replace_text("cluster.toml", NEW_CHECK, "mysqladmin ping")
    replace_text("cluster.toml", '["mariadb', '["mysql')
    add_settings(CERTIFICATE)
    assert list_warnings() == []


@pytest.mark.parametrize(
    ("line", "secret", "is_refused"),
    [
        ("EnvironmentFile=/etc/credstore/restic.env", EXPORTED, 1),
        ("EnvironmentFile = -/etc/credstore/restic.env\r", f"\texport  A={VALUE}", 1),
        ("EnvironmentFile=/etc/credstore/*.env", EXPORTED, 1),
        ("EnvironmentFile=/etc/credstore/%i.env", EXPORTED, 1),
        ("EnvironmentFile=/etc/credstore/restic.env", f"export A = {VALUE}", 1),
        ("EnvironmentFile=/etc/credstore/restic.env", "# export A=1\nexport_b=export C=1\n", 0),
        ("EnvironmentFile=/etc/default/restic.env", EXPORTED, 0),
        ("#EnvironmentFile=/etc/credstore/restic.env", EXPORTED, 0),
        ("LoadCredential=restic.env:/etc/credstore/restic.env", EXPORTED, 0),
    ],
)
def test_only_export_in_secret_that_systemd_reads_is_refused(run_cli, line, secret, is_refused):
    replace_text("backup.service", "EnvironmentFile=/etc/credstore/restic.env", line)
    Path("restic.env").write_text(secret)
    code, _, errors = run_cli("plan")
    assert (code, "`export`" in errors) == ((2, True) if is_refused else (0, False))
    assert VALUE not in errors


def test_export_is_found_for_drop_in(expect_error):
    replace_text("mariadb.conf", "Restart=always", "EnvironmentFile=/etc/credstore/db-password")
    Path("db-password").write_text(EXPORTED)
    assert_names(expect_error("plan"), "db-password", "mariadb.conf")


def test_export_is_found_for_unit_that_setup_script_installs(expect_error):
    Path("setup.sh").write_text("#!/bin/sh\ncp backup.service /etc/systemd/system\n")
    Path("cluster.toml").write_text(
        'setup = ["setup.sh", "backup.service"]\nsecrets = ["restic.env"]'
    )
    Path("restic.env").write_text(EXPORTED)
    assert_names(expect_error("plan"), "restic.env", "line 2", "backup.service")


def make_mistake():
    replace_text("cluster.toml", NEW_CHECK, OLD_CHECK)
    add_settings(CERTIFICATE)


def assert_warning(output):
    assert_names(output, "cluster.toml, line", "cluster.cnf", "mariadb-admin --skip-ssl")


def test_plan_warns_without_failing():
    make_mistake()
    result = CliRunner().invoke(plan_command, ["--config=cluster.toml"])
    assert result.exit_code == 0
    assert_warning(result.stderr)


@pytest.mark.slow
def test_publish_warns_without_failing(app, project, monkeypatch):
    monkeypatch.chdir(project)
    make_mistake()
    service = Path("cluster.toml").read_text().partition("\n[service]\n")[2]
    app.folder = project
    config = f'disk_gib = 4\nsecrets = ["restic.env"]\n[service]\n{service}'
    (app.folder / "cluster.toml").write_text(config)
    assert_warning(app.publish())
