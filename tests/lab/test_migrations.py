"""A project that follows docs/recipes.md keeps its data and its clients in a deploy."""

import os
import pty
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from tests.docs.support.migration_recipe import read_script_with_identify
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.example_pages import add_settings, read_blocks, run_block, stop_service
from tests.lab.support.local_changes import assert_no_local_changes
from tests.lab.support.marks import with_no_lab
from tests.lab.support.migrating_app import (
    ALEMBIC_PACKAGES,
    DJANGO_PACKAGES,
    RECIPES,
    UNIT,
    add_packages,
    change_build,
    create_application_lab,
    fetch_page,
    set_migration_line,
    wait_for_page,
)
from tests.lab.support.service_lab import CHECKOUT, run_slow_command
from tests.support.builds import write_tree
from tests.support.messages import assert_names

# tests/docs/test_migrate_once.py checks the script's rules without a lab.
pytestmark = pytest.mark.long

PRICE = "SELECT max(price) FROM items"
PRICE_AND_COLOR = "SELECT max(price), max(color) FROM items"
CREATE_ITEMS = (
    "CREATE TABLE items AS SELECT 'pen' AS name, 100 AS price UNION ALL SELECT 'pen', 100"
)
ADD_COLOR = "ALTER TABLE items ADD COLUMN color VARCHAR(9) DEFAULT 'red'"
DOUBLE_PRICES = "UPDATE items SET price = price * 2"
ADD_UNIQUE_INDEX = "CREATE UNIQUE INDEX names ON items (name)"  # Two items have the same name.
PSQL = "runuser -u postgres -- psql -At billing --command"
CLEAR_COMMAND_PATTERN = r"active-passive shell active -- .*DELETE.*"
RECOVERY_LINK = "docs/recipes.md#if-a-migration-fails"

# The manual advised these lines up to version 0.17.0.
OLD_RECIPE = """\
[Unit]
After=postgresql.service
[Service]
ExecStartPre=+/usr/bin/setpriv --reuid=postgres --regid=postgres --init-groups \\
    psql --no-psqlrc --set=ON_ERROR_STOP=1 --file=/etc/billing/create-database.sql
ExecStartPre=/usr/bin/python3 vendor/bin/alembic upgrade head
"""

ALEMBIC_PROJECT = {
    "vendor/bin/alembic": "from alembic.config import main\nmain()\n",  # pip writes this file.
    "alembic.ini": "[alembic]\nscript_location = db\n",
    "db/env.py": """\
import sqlalchemy
from alembic import context
with sqlalchemy.create_engine("postgresql+psycopg2:///billing").connect() as connection:
    context.configure(connection=connection)
    with context.begin_transaction():
        context.run_migrations()
""",
}
ALEMBIC_MIGRATION = """\
from alembic import op
revision = "{number}"
down_revision = {previous!r}
def upgrade():
    for statement in {statements!r}:
        with op.get_context().autocommit_block():
            op.execute(statement)
"""

# Like golang-migrate, this tool records a failure, and then refuses to run until that is resolved.
RECORDING_TOOL = """\
#!/bin/sh -e
sql() { mariadb --skip-ssl --skip-column-names billing "$@"; }
sql --execute "CREATE TABLE IF NOT EXISTS versions (file VARCHAR(20), dirty BOOL)"
if [ "$(sql --execute "SELECT file FROM versions WHERE dirty")" ]; then
    echo "error: the database is dirty" >&2
    exit 1
fi
for file in db/*.sql; do
    [ -z "$(sql --execute "SELECT file FROM versions WHERE file = '$file'")" ] || continue
    sql --execute "INSERT INTO versions VALUES ('$file', true)"
    sql < "$file"
    sql --execute "UPDATE versions SET dirty = false"
done
"""

DJANGO_PROJECT = {
    "manage.py": """\
import os
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
""",
    "settings.py": """\
INSTALLED_APPS = ["django.contrib.contenttypes", "items"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "billing"}}
""",
    "items/__init__.py": "",
    "items/migrations/__init__.py": "",
}
DJANGO_MIGRATION = """\
from django.db import migrations
class Migration(migrations.Migration):
    dependencies = {dependencies!r}
    operations = [migrations.RunSQL({statement!r})]
"""


def render_alembic_migration(number, *statements):
    previous = str(number - 1) if number > 1 else None
    text = ALEMBIC_MIGRATION.format(number=number, previous=previous, statements=statements)
    return {f"db/versions/{number}.py": text}


def render_django_migration(number, statement):
    dependencies = [("items", f"step{number - 1}")] if number > 1 else []
    text = DJANGO_MIGRATION.format(dependencies=dependencies, statement=statement)
    return {f"items/migrations/step{number}.py": text}


def create_alembic_lab(tmp_path, monkeypatch):
    lab = create_application_lab("postgresql", tmp_path, monkeypatch)
    alembic_line, *_ = read_blocks("Create and migrate the database", RECIPES)
    set_migration_line(alembic_line)
    add_packages(lab, ALEMBIC_PACKAGES)
    change_build("first", PRICE, ALEMBIC_PROJECT | render_alembic_migration(1, CREATE_ITEMS))
    return lab


def load_dump_by_hand(directory):
    """Load backup.sql by the steps of docs/stop.md, and return the node that has the data."""
    page = CHECKOUT / "docs/stop.md"
    _, move_aside, load_dump, _ = read_blocks("Stop the service to restore its data", page)
    node = stop_service("active-passive stop")
    for block in (move_aside.replace("var-lib-postgresql", directory), load_dump):
        run_block(block.replace("node1", node))
    return node


def restore_dump_and_migrate(lab, query_command):
    """Restore backup.sql into PostgreSQL. Return what a query shows after `start`."""
    load_dump_by_hand("var-lib-postgresql")
    run_block("active-passive start")
    return run_script(lab, lab.wait_until_active(*lab.nodes), query_command)


def find_clear_command():
    """Return the newest command that `logs` advises for clearing a mark."""
    return re.findall(CLEAR_COMMAND_PATTERN, run_slow_command("logs"))[-1]


@with_no_lab
def test_old_version_serves_after_failed_deploys_with_alembic(tmp_path, monkeypatch):
    with create_alembic_lab(tmp_path, monkeypatch).run() as lab:
        wait_for_page(lab, "first 100")
        assert_no_local_changes()
        (dump,) = read_blocks("Make a dump")
        run_block(dump)

        # The migration is good, but the code is broken. The first build does not know revision 2.
        change_build("broken", "SELECT typo", render_alembic_migration(2, ADD_COLOR))
        server = Path("dist/server.py").read_text()
        Path("dist/server.py").write_text("import missing_module\n")
        lab.publish(code=1)
        wait_for_page(lab, "first 100")

        # A node that has never run the first build takes over after a crash.
        lab.fail_back()
        lab.power_off("node1")
        lab.wait_until_active("node3")
        wait_for_page(lab, "first 100")
        lab.power_on("node1")
        lab.fail_back()

        # The revert keeps the migration's file.
        change_build("reverted", PRICE_AND_COLOR, {"server.py": server})
        lab.publish()
        lab.fail_back()
        wait_for_page(lab, "reverted 100 red")

        halfway = render_alembic_migration(3, DOUBLE_PRICES, ADD_UNIQUE_INDEX)
        change_build("halfway", PRICE, halfway)
        lab.publish(code=1)
        wait_for_page(lab, "reverted 200 red")
        assert "could not create unique index" in run_slow_command("logs")
        assert "psql" in find_clear_command()
        lab.publish(code=1)
        wait_for_page(lab, "reverted 200 red")
        assert "DELETE 1" in run_block(find_clear_command())

        # The dump is older than the column that the running build needs.
        lab.fail_back()
        assert restore_dump_and_migrate(lab, f"{PSQL} '{PRICE_AND_COLOR}'") == "100|red"
        wait_for_page(lab, "reverted 100 red")


def publish_in_terminal(lab):
    """Run a `publish` that must fail, and return what its terminal shows."""
    options = (f"--cluster={LAB_STATE_DIR}", f"--config={lab.config}")
    command = [sys.executable, "-m", "deploy", "publish", *options]
    reader, writer = pty.openpty()
    streams = {"stdin": subprocess.DEVNULL, "stdout": writer, "stderr": writer}
    output = b""
    with subprocess.Popen(
        command, cwd=CHECKOUT, env=os.environ | {"TERM": "dumb"}, **streams
    ) as run:
        os.close(writer)
        with suppress(OSError):  # Linux ends the output of a closed terminal with EIO.
            while chunk := os.read(reader, 4096):
                output += chunk
    os.close(reader)
    screen = output.decode().replace("\r\n", "\n")
    print(screen, flush=True)
    assert run.returncode == 1
    return screen


@with_no_lab
def test_half_failed_migration_changes_the_data_once(tmp_path, monkeypatch):
    """The cluster begins with the files of 0.17.1's recipe, and the second build has today's."""
    lab = create_alembic_lab(tmp_path, monkeypatch)
    script, setup = Path("migrate-once"), Path("setup.sh")
    new_recipe = {path.name: path.read_text() for path in (script, setup)}
    script.write_text(read_script_with_identify())
    setup.write_text(f"{setup.read_text()}migrate-once identify /opt/billing\n")
    with lab.run():
        wait_for_page(lab, "first 100")
        write_tree(Path.cwd(), new_recipe)
        change_build("second", PRICE)
        lab.publish()
        assert fetch_page().body == b"second 100"

        change_build("third", PRICE, render_alembic_migration(2, DOUBLE_PRICES, ADD_UNIQUE_INDEX))
        screen = publish_in_terminal(lab)
        assert fetch_page().body == b"second 200"
        assert_names(screen, "serves again", "could not create unique index", RECOVERY_LINK)
        assert "active-passive publish" not in screen

        # A colleague's pipeline deploys a change that has nothing to do with the migration.
        change_build("unrelated", PRICE)
        output = lab.publish(code=1)
        assert fetch_page().body == b"second 200"
        assert_names(output, "serves again", RECOVERY_LINK)
        assert "DELETE" not in output
        assert "active-passive publish" not in output

        # The operator undoes the committed statement, and removes the cause of the failure.
        summary = run_slow_command("logs").partition("The latest errors")[2]
        clear_mark = re.search(CLEAR_COMMAND_PATTERN, summary)[0]
        assert clear_mark in screen
        repair = "UPDATE items SET price = 100, name = ctid"
        run_block(f"active-passive shell active -- {PSQL} '{repair}'")
        assert "DELETE 1" in run_block(clear_mark)
        lab.publish()
        assert fetch_page().body == b"unrelated 200"


@with_no_lab
def test_project_with_the_old_recipe_switches_and_survives_a_crash_in_a_migration(
    tmp_path, monkeypatch
):
    lab = create_alembic_lab(tmp_path, monkeypatch)
    names = ("cluster.toml", "billing.service", "create-database.sql")
    new_recipe = {name: Path(name).read_text() for name in names}
    old_recipe = {
        "cluster.toml": re.sub(r', "migrate"|.*migrate-once.*', "", new_recipe["cluster.toml"]),
        "billing.service": OLD_RECIPE + UNIT.format(port=8080),
        "create-database.sql": new_recipe["create-database.sql"].partition("-- The marks")[0],
    }
    write_tree(Path.cwd(), old_recipe)
    with lab.run():
        wait_for_page(lab, "first 100")
        run_script(lab, "node1", f"{PSQL} '{DOUBLE_PRICES}'")
        write_tree(Path.cwd(), new_recipe)
        lab.publish()
        lab.fail_back()
        wait_for_page(lab, "first 200")

        slow_migration = render_alembic_migration(2, DOUBLE_PRICES, "SELECT pg_sleep(500)")
        change_build("slow", PRICE, slow_migration)
        with lab.start_publishing() as publish:
            is_halfway = partial(succeeds, lab, "node2", f"{PSQL} '{PRICE}' | grep -x 400")
            lab.wait_for("the prices are doubled", is_halfway, SLOW_SECONDS)
            lab.power_off("node2")
            wait_for_page(lab, "first 400")
            lab.power_on("node2")
            print(publish.communicate()[0])
        assert publish.returncode == 1
        wait_for_page(lab, "first 400")
        assert "DELETE 1" in run_block(find_clear_command())


@with_no_lab
def test_migration_goes_on_after_a_tool_has_recorded_its_failure_in_mariadb(tmp_path, monkeypatch):
    lab = create_application_lab("mariadb", tmp_path, monkeypatch)
    set_migration_line("ExecStart=/usr/local/bin/migrate-once run /opt/billing/tool\n")
    change_build("first", PRICE, {"tool": RECORDING_TOOL, "db/1.sql": CREATE_ITEMS})
    with lab.run():
        wait_for_page(lab, "first 100")
        (dump,) = read_blocks("Make a dump")
        run_block(dump)

        change_build("second", PRICE, {"db/2.sql": f"{DOUBLE_PRICES}; {ADD_UNIQUE_INDEX}"})
        lab.publish(code=1)
        wait_for_page(lab, "first 200")
        assert "Duplicate entry" in run_slow_command("logs")

        # Undo the committed statement, remove the cause, and resolve the tool's own record.
        for statement in (
            "UPDATE items SET price = 100",
            "DELETE FROM items LIMIT 1",
            "DELETE FROM versions WHERE dirty",
        ):
            run_block(f"active-passive shell active -- mariadb --skip-ssl billing -e '{statement}'")
        run_block(dump)
        run_block(find_clear_command())
        lab.publish()
        lab.fail_back()
        wait_for_page(lab, "second 200")

        # This dump has the mark of the failure, so the restored data is not migrated unasked.
        migrate = "active-passive shell NODE -- systemctl start migrate.service"
        node = load_dump_by_hand("var-lib-mysql")
        run_script(lab, node, "systemctl start mariadb")
        run_block(f"! {migrate}", node)
        run_block(find_clear_command().replace("shell active", "shell NODE"), node)
        run_block(migrate, node)
        assert run_script(lab, node, f"mariadb --skip-ssl -N billing -e '{PRICE}'") == "200"
        run_block("active-passive start")
        wait_for_page(lab, "second 200")


def add_nginx(lab):
    """Put nginx in front of the application, with the drop-ins of both recipes."""
    keep_assets, locations = read_blocks("Keep the previous build's JavaScript files", RECIPES)
    (long_requests,) = read_blocks("Let nginx finish long requests", RECIPES)
    proxy = "location / { proxy_pass http://127.0.0.1:8000; }"
    files = {
        "/etc/nginx/sites-available/default": f"server {{ listen 8080;\n{locations}{proxy} }}\n",
        "/etc/systemd/system/nginx.service.d/assets.conf": keep_assets,
        "/etc/systemd/system/nginx.service.d/stop.conf": long_requests,
    }
    with lab.config.open("a") as config:
        for target, text in files.items():
            name = Path(target).name
            Path(name).write_text(text)
            config.write(f'"{target}" = "{name}"\n')
    add_settings(lab.config, 'units = ["nginx"]')


def request_slow_page():
    opener = build_opener(ProxyHandler({}))
    with opener.open(f"http://{LOAD_BALANCER_IP}:8080/slow", timeout=60) as response:
        return response.read().decode()


@with_no_lab
def test_django_deploy_keeps_previous_scripts_and_long_requests(tmp_path, monkeypatch):
    lab = create_application_lab("postgresql", tmp_path, monkeypatch, server_port=8000)
    add_packages(lab, DJANGO_PACKAGES)
    add_nginx(lab)
    change_build("first", PRICE, DJANGO_PROJECT | render_django_migration(1, CREATE_ITEMS))
    write_tree(Path("dist/assets"), {"app-1.js": "first script"})
    with lab.run():
        wait_for_page(lab, "first 100")
        # The first build has run for a month, and an earlier build has left a file.
        age_files = "cd /srv/active/assets; touch --date='30 days ago' app-0.js app-1.js"
        run_script(lab, "node1", age_files)
        assert fetch_page("assets/app-0.js").status_code == 200

        Path("dist/assets/app-1.js").unlink()
        write_tree(Path("dist/assets"), {"app-2.js": "second script"})
        change_build("second", PRICE_AND_COLOR, render_django_migration(2, ADD_COLOR))
        lab.publish()
        lab.fail_back()
        wait_for_page(lab, "second 100 red")
        assert fetch_page("assets/app-2.js").body == b"second script"
        assert fetch_page("assets/app-1.js").body == b"first script"
        assert fetch_page("assets/app-0.js").status_code == 404
        assert_no_local_changes()

        with ThreadPoolExecutor() as pool:
            slow_page = pool.submit(request_slow_page)
            has_begun = "journalctl --unit=billing --grep='slow request'"
            lab.wait_for("the request has begun", lambda: succeeds(lab, "node1", has_begun))
            run_slow_command("switchover", "--to=node2")
            assert slow_page.result() == "second 100 red"
        wait_for_page(lab, "first script", "assets/app-1.js")
