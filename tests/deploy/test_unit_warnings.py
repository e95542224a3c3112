"""Test the warnings about unit files that are empty, misnamed, or migrate at every start."""

from pathlib import Path

import pytest

from deploy import CommandError
from deploy.operations.project.init import build_example_files, create_new_files
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.deploy.test_configuration_warnings import list_warnings
from tests.docs.support.documents import DOCS_DIR
from tests.support.messages import assert_names, raises_naming

cluster = fake_cluster.cluster
app = test_application.app

UNIT = "[Service]\nExecStart=/opt/billing/serve\n"
SERVICE = '[service]\nunits = ["billing"]\n'
OLD_RECIPE = f"{UNIT}ExecStartPre=/usr/bin/python3 manage.py migrate\n"
RECIPE_LINK = "docs/recipes.md#create-and-migrate-the-database"
EXAMPLES = sorted(path.parent.name for path in DOCS_DIR.glob("applications/*/cluster.toml"))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    directory = tmp_path / "project"
    directory.mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return directory


def review_project(files, settings=SERVICE, **text_options):
    for name, text in {"cluster.toml": settings, **files}.items():
        Path(name).write_text(text, **text_options)
    return list_warnings()


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_gets_no_warning(example, project):
    create_new_files(project, build_example_files(example))
    assert list_warnings() == []


@pytest.mark.slow
def test_plan_and_publish_warn_and_succeed(app, run_cli):
    review_project({"billing.service": OLD_RECIPE})
    exit_code, _, errors = run_cli("plan")
    assert exit_code == 0
    for output in (errors, app.cluster.run_checked("publish", "--config", "cluster.toml")):
        assert_names(output, RECIPE_LINK)


# ---- Migrations


@pytest.mark.parametrize(
    "command",
    [
        "/usr/bin/python3 manage.py migrate",
        "/opt/billing/bin/rails db:migrate",
        "/usr/bin/bundle exec rake db:prepare",
        "/usr/bin/python3.13 -m alembic -c /etc/billing/alembic.ini upgrade head",
        "-/opt/billing/vendor/bin/flask --app billing db upgrade",
        "/usr/bin/php8.4 artisan migrate --force",
        "/usr/bin/php bin/console doctrine:migrations:migrate --no-interaction",
        "/usr/bin/env NODE_ENV=production npx prisma migrate deploy",
        "/opt/billing/node_modules/.bin/knex migrate:latest",
        "/usr/bin/npm run migrate",
        "/usr/bin/npm --prefix /opt/billing run --silent db:migrate",
        "/usr/bin/env yarn migration:run",
        "/opt/flyway/flyway -url=jdbc:postgresql:billing migrate",
        '/usr/local/bin/migrate -database "postgres://db/billing?a=1&b=2" -path migrations up',
        "+/bin/sh -ec 'cd /opt/billing && ./manage.py migrate --check || ./manage.py migrate'",
        "/usr/bin/podman run --cgroups=split billing alembic upgrade head",
        "/usr/bin/python3 \\\n# A comment.\n    manage.py migrate",
    ],
)
def test_migration_before_each_start_gets_warning(command):
    (warning,) = review_project({"billing.service": f"{UNIT}ExecStartPre={command}\n"})
    assert_names(warning, "billing.service", RECIPE_LINK)


@pytest.mark.parametrize(
    "line",
    [
        "ExecStartPre=",
        "# ExecStartPre=/usr/bin/python3 manage.py migrate",
        "ExecStart=/usr/bin/python3 manage.py migrate",
        "ExecStartPre=/usr/local/bin/migrate-once run /usr/bin/python3 manage.py migrate",
        "ExecStartPre=/bin/sh -c 'exec /usr/local/bin/migrate-once run alembic upgrade head'",
        "ExecStartPre=/opt/billing/only-for-new-builds alembic upgrade head",
        "ExecStartPre=/usr/bin/python3 manage.py migrate --check",
        "ExecStartPre=/usr/bin/python3 manage.py collectstatic --no-input",
        "ExecStartPre=/bin/sh -c './manage.py check; echo migrate'",
        "ExecStartPre=/opt/billing/bin/rails db:migrate:status",
        "ExecStartPre=/usr/bin/npx prisma migrate status",
        "ExecStartPre=/usr/bin/yarn prisma migrate status",
        "ExecStartPre=/usr/bin/npm run migrate:status",
        "ExecStartPre=/usr/bin/psql --file=/opt/shop/migrate.sql",
    ],
)
def test_other_command_gets_no_warning(line):
    assert review_project({"billing.service": f"{UNIT}{line}\n"}) == []


@pytest.mark.parametrize("database", ["mariadb", "postgresql"])
def test_recipe_of_the_manual_gets_no_warning(database):
    unit = DOCS_DIR / f"applications/parts/migrate/{database}/migrate.service"
    assert review_project({"billing.service": unit.read_text()}) == []


@pytest.mark.parametrize(
    "settings",
    [
        f'{SERVICE}files = {{ "/etc/systemd/system/billing.service.d/a.conf" = "unit" }}',
        'setup = ["setup.sh", "unit"]',
    ],
)
def test_migration_in_drop_in_or_setup_file_gets_warning(settings):
    (warning,) = review_project({"setup.sh": "#!/bin/sh\n", "unit": OLD_RECIPE}, settings)
    assert_names(warning, "unit runs `manage.py migrate`")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_migration_in_unit_from_windows_editor_gets_warning(encoding):
    files = {"billing.service": OLD_RECIPE.replace(" migrate", " \\\n migrate")}
    (warning,) = review_project(files, encoding=encoding, newline="\r\n")
    assert_names(warning, RECIPE_LINK)


def test_warning_does_not_show_the_password_of_the_database():
    line = "ExecStartPre=/usr/bin/flyway -password=correct-horse migrate\n"
    (warning,) = review_project({"billing.service": UNIT + line})
    assert "correct-horse" not in warning


# ---- Empty and misnamed files


@pytest.mark.parametrize(("text", "encoding"), [("", "utf-8"), ("\n", "utf-8-sig"), ("", "utf-16")])
def test_empty_unit_file_is_refused(text, encoding):
    with raises_naming(CommandError, "billing.service", "empty"):
        review_project({"billing.service": text}, encoding=encoding, newline="\r\n")


def test_empty_unit_file_of_a_setup_script_is_refused():
    files = {"setup.sh": "#!/bin/sh\n", "billing.service": "", "__init__.py": ""}
    with raises_naming(CommandError, "billing.service", "empty"):
        review_project(files, f"setup = {list(files)}")


def test_empty_file_that_masks_another_unit_gets_no_warning():
    settings = f'{SERVICE}files = {{ "/etc/systemd/system/exim4.service" = "exim4.service" }}'
    assert review_project({"billing.service": UNIT, "exim4.service": ""}, settings) == []


@pytest.mark.parametrize(
    ("unit", "saved_as", "expected"),
    [
        ("billing", "billing.service.txt", "billing.service"),
        ("billing", "Billing.service", "billing.service"),
        ("billing", "BILLING.SERVICE.TXT", "billing.service"),
        ("Billing", "billing.service", "Billing.service"),
        ("backup.timer", "backup.service.txt", "backup.service"),
        ("worker@1", "Worker@.service", "worker@.service"),
    ],
)
def test_misnamed_unit_file_is_refused(unit, saved_as, expected):
    with raises_naming(CommandError, saved_as, f"to {expected}"):
        review_project({saved_as: UNIT}, SERVICE.replace("billing", unit))
    Path(saved_as).rename(expected)
    assert list_warnings() == []


def test_copy_beside_the_unit_file_gets_no_warning():
    assert review_project({"billing.service": UNIT, "billing.service.txt": UNIT}) == []


def test_file_that_is_installed_under_the_right_name_gets_no_warning():
    settings = f'{SERVICE}files = {{ "/etc/systemd/system/billing.service" = "Billing.service" }}'
    assert review_project({"Billing.service": UNIT}, settings) == []
