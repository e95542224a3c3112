"""Add an application to a database example, with the migration recipe of docs/recipes.md."""

import re
import shutil
from pathlib import Path

from deploy.lab import LOAD_BALANCER_IP
from deploy.status.reading.fetch import fetch_url
from tests.docs.support.documents import DOCS_DIR
from tests.docs.support.migration_recipe import PART_DIR
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.example_pages import add_settings, create_example_lab, read_blocks
from tests.support.builds import write_tree

RECIPES = DOCS_DIR / "recipes.md"
ALEMBIC_PACKAGES = ("python3-psycopg2", "python3-alembic")
DJANGO_PACKAGES = ("python3-psycopg2", "python3-django", "nginx")

UNIT = """\
[Service]
User=billing
WorkingDirectory=/opt/billing
ExecStart=/usr/bin/python3 server.py {port}
Restart=always
"""

# The page shows the build's name, and the result of the build's query. /slow takes 12 seconds.
SERVER = """\
import subprocess, sys, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/slow":
            print("a slow request has begun", flush=True)
            time.sleep(12)
        rows = subprocess.check_output([*{client!r}, Path("query.sql").read_text()])
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b" ".join([Path("name").read_bytes(), *rows.split()]))

ThreadingHTTPServer(("", int(sys.argv[1])), Handler).serve_forever()
"""
SQL_CLIENTS = {
    "postgresql": ["psql", "-XqAt", "--field-separator= ", "billing", "--command"],
    "mariadb": ["mariadb", "--skip-ssl", "--skip-column-names", "billing", "--execute"],
}


def create_application_lab(database, tmp_path, monkeypatch, *, server_port=8080):
    """Change into a project that follows the recipe with Django's command, and return its lab."""
    lab = create_example_lab(database, tmp_path, monkeypatch)
    lab.period_seconds = 6
    _, settings, dependency = read_blocks("Create and migrate the database", RECIPES)
    shutil.copy(PART_DIR / "migrate-once", ".")
    shutil.copytree(PART_DIR / database, ".", dirs_exist_ok=True)

    text = lab.config.read_text()
    text = re.sub(r"(?m)^ports = .*", 'ports = ["8080"]', text)
    text = re.sub(r"(?m)^check = .*", 'check = "http://localhost:8080/"', text)
    text = re.sub(r"(?m)^files = \{ (.*) \}$", r"[service.files]\n\1", text)
    text += settings.partition("[service.files]\n")[2]
    lab.config.write_text(f'{text}"/opt/billing" = "dist"\n')
    add_settings(lab.config, f'{settings}\nunits = ["billing"]')
    Path("billing.service").write_text(dependency + UNIT.format(port=server_port))
    write_tree(Path("dist"), {"server.py": SERVER.format(client=SQL_CLIENTS[database])})
    return lab


def set_migration_line(line):
    """Replace the last line of migrate.service."""
    unit = Path("migrate.service")
    unit.write_text("".join(unit.read_text().splitlines(keepends=True)[:-1]) + line)


def add_packages(lab, names):
    for name in names:
        add_settings(lab.config, f'packages = ["{name}"]')


def change_build(name, query, files=None):
    write_tree(Path("dist"), {"name": name, "query.sql": query, **(files or {})})


def fetch_page(path=""):
    return fetch_url(f"http://{LOAD_BALANCER_IP}:8080/{path}")


def wait_for_page(lab, text, path=""):
    def is_shown():
        return fetch_page(path).body == text.encode()

    lab.wait_for(f"/{path} shows {text!r}", is_shown, SLOW_SECONDS)
