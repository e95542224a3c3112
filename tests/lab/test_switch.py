"""A deploy in place works with the parts that projects have, and none sees a mix of two builds."""

import shutil
from pathlib import Path

import pytest

from agent.version.switch.restart import GATE_UNIT
from tests.lab.support import applications
from tests.lab.support.cluster import repeat_in_background
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.switching_shop import MANY_PARTS_PACKAGES, SwitchingShop, fetch
from tests.support.builds import write_tree

pytestmark = pytest.mark.long

PHP_BY_SUITE = {"bookworm": "8.2", "trixie": "8.4"}
MIGRATE_DIR = applications.FOLDER / "parts/migrate"
PHP_SITE = """\
server {{
    listen 8082;
    root /opt/billing;
    location / {{
        include fastcgi_params;
        fastcgi_param SCRIPT_FILENAME /opt/billing/index.php;
        fastcgi_pass unix:/run/php/php{php}-fpm.sock;
    }}
}}
"""
# It reads the first and the last file of the build, with a pause in between.
READ_BUILD = """\
#!/bin/sh
first=$(cat /opt/billing/a)
touch "/opt/billing/uploads/$1.runs"
sleep "$2"
echo "$first $(cat /opt/billing/z)" >> "/opt/billing/uploads/$1.log"
rm "/opt/billing/uploads/$1.runs"
"""
OTHER_FILES = {
    "opcache.ini": "opcache.validate_timestamps=0\n",
    "setup.sh": "#!/bin/sh\n[ ! -e /opt/billing/a ] || exit 9\necho ran >> /var/log/setups\n",
    "jobs.cron": "* * * * * root /opt/billing/read-build cron 25\n",
    "report.timer": "[Timer]\nOnCalendar=yearly\n",
    "report.service": "[Service]\nType=oneshot\nExecStart=/opt/billing/read-build job 45\n",
    "ask.socket": "[Socket]\nListenStream=8081\nAccept=yes\n",
    "ask@.service": (
        "[Service]\nStandardInput=socket\nExecStart=/bin/sh -c"
        " 'sed -n \"/^.$$/q\"; echo HTTP/1.0 200 OK; echo; cat /opt/billing/a /opt/billing/z'\n"
    ),
}
LIST_BUILD = (
    "cd /opt/billing; find . -path ./uploads -prune -o -printf '%p %y %m %U %l\\n' | sort;"
    " cat a z /usr/local/lib/active-passive/build-id /etc/credstore/db-password"
)


def write_billing_build(name, migration, more=None):
    shutil.rmtree("build", ignore_errors=True)
    files = {
        "a": f"{name}\n",
        "z": f"{name}\n",
        "index.php": f"<?php echo '{name}';\n",
        "read-build": READ_BUILD,
        "migrate.sql": migration,
        "uploads/.keep": "",
        f"assets/{name}/app.js": name,
    }
    write_tree(Path("build"), files | (more or {}))
    Path("build/current").symlink_to(f"assets/{name}")


def add_many_parts(lab):
    php = PHP_BY_SUITE[lab.suite]
    write_tree(Path.cwd(), OTHER_FILES | {"php.conf": PHP_SITE.format(php=php)})
    for source in ("migrate-once", "postgresql/create-database.sql"):
        shutil.copy(MIGRATE_DIR / source, ".")
    unit = (MIGRATE_DIR / "postgresql/migrate.service").read_text()
    tool = "/usr/bin/psql --set=ON_ERROR_STOP=1 --file=migrate.sql billing"
    Path("migrate.service").write_text(unit.replace("/usr/bin/python3 manage.py migrate", tool))
    for name in ("shop.service", "worker.service"):
        text = Path(name).read_text()
        needs = "[Unit]\nRequires=migrate.service\nAfter=migrate.service"
        Path(name).write_text(text.replace("[Unit]", needs))
    lab.edit('ports = ["8080"', 'ports = ["8080", "8081", "8082"')
    lab.edit('setup = ["VERSION"]', 'setup = ["setup.sh", "VERSION"]')
    lab.edit('"python3-psycopg2"', str(list(MANY_PARTS_PACKAGES[2:]))[1:-1].replace("'", '"'))
    lab.edit("units = [", f'units = ["migrate", "php{php}-fpm", "report.timer", "ask.socket", ')
    lab.edit('\ndirectories = ["', '\ndirectories = ["/opt/billing/uploads", "')
    lab.edit("local_directories = [", 'local_directories = ["/var/lib/php"')
    entries = {
        "/opt/billing": "build",
        "/usr/local/bin/migrate-once": "migrate-once",
        "/etc/billing/create-database.sql": "create-database.sql",
        "/etc/nginx/conf.d/php.conf": "php.conf",
        f"/etc/php/{php}/fpm/conf.d/99-cache.ini": "opcache.ini",
        "/etc/cron.d/billing": "jobs.cron",
    }
    lines = "".join(f'"{path}" = "{source}"\n' for path, source in entries.items())
    lab.edit("\n[service.files]\n", f"\n[service.files]\n{lines}")
    write_billing_build("first", "CREATE TABLE runs (build TEXT);")


def query_billing(lab, statement):
    psql = ("runuser", "-u", "postgres", "--", "env", "-C", "/", "psql", "-At", "billing")
    return lab.shell("node1", *psql, "--command", statement).split()


@with_no_lab
@pytest.mark.parametrize("suite", PHP_BY_SUITE)
def test_all_parts_get_new_build_in_place(tmp_path, monkeypatch, suite):
    lab = SwitchingShop(tmp_path, monkeypatch, suite)
    add_many_parts(lab)
    answers = []
    with lab.run():
        lab.wait_for("PHP answers", lambda: fetch(8082) == "first", SLOW_SECONDS)
        database = lab.identify_database()
        setups = lab.shell("node1", "cat", "/var/log/setups")
        # Like a connection or a cron job, this unit keeps systemd from forgetting the gate.
        options = ("--slice=active.slice", f"--property=After={GATE_UNIT}")
        lab.shell("node1", "systemd-run", *options, "sleep", "infinity")
        with repeat_in_background(lambda: answers.append(fetch(8081)), 0.1):
            lab.write_build("second")
            more = {f"many/{number}": "x" for number in range(2000)}
            write_billing_build("second", "INSERT INTO runs VALUES ('second');", more)
            Path("db-password").write_text("another-password\n")
            worker = Path("worker.service")
            worker.write_text(worker.read_text() + "Environment=COLOR=red\n")
            publisher = lab.start_publishing()
            lab.wait_for(
                "the new release", lambda: lab.fetch_status("node1")["application_due"], 300
            )
            lab.shell("node1", "systemctl", "start", "--no-block", "report.service")
            output = lab.finish_publishing(publisher, code=0)
            assert "restarts in place" in output
            assert "report.service" in output
            lab.wait_for_build("second")
            assert fetch(8082) == "second"
            assert "COLOR=red" in lab.shell("node1", "systemctl", "show", "worker")
            second = lab.shell("node1", "sh", "-c", LIST_BUILD)
            assert "first" not in second
            assert "another-password" in second

            lab.write_build("third")
            write_billing_build("third", "INSERT INTO no_such_table VALUES (1);")
            assert "migrate.service" in lab.publish(code=1)
            lab.wait_for_build("second")
            assert fetch(8082) == "second"

        assert lab.list_role_holders(0)[-1] == "node1"
        assert lab.identify_database() == database
        assert query_billing(lab, "SELECT build FROM runs") == ["second"]
        assert lab.shell("node1", "cat", "/var/log/setups") == setups
        logs = lab.shell("node1", "sh", "-c", "cd /opt/billing/uploads; cat job.log cron.log")
        assert set(logs.splitlines()) == {"first first", "second second"}
        # Only a request that is in progress ends with its old server.
        assert answers.count(None) <= 3
        assert all(len(set(answer.split())) == 1 for answer in answers if answer)
        for name in lab.nodes:
            assert lab.shell(name, "sh", "-c", LIST_BUILD) == second
        assert not set(lab.list_warning_codes()) & {"file_edited", "unlisted_data"}
