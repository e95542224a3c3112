"""What npm and pip have built runs on all nodes, as docs/recipes.md describes it."""

import random
import shutil

import pytest

from deploy.lab import LOAD_BALANCER_IP
from deploy.status.reading.fetch import fetch_url
from tests.lab.support.build_tools import build_with_npm, build_with_pip
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import LARGE_BYTES, describe_tree, write_tree

# tests/agent/scripts/test_service_trees.py and tests/deploy/test_routes.py check the parts of this.
pytestmark = [pytest.mark.long, pytest.mark.skipif(not shutil.which("npm"), reason="needs npm")]

PROJECT = {
    "cluster.toml": """\
ports = ["8080", "8081"]

[service]
packages = ["nodejs"]
units = ["web"]
check = "http://localhost:8080/"

[service.files]
"/opt/web" = "web"
""",
    # The command of knex finds its modules only if it stays a link.
    "web.service": """\
[Service]
User=web
WorkingDirectory=/opt/web
ExecStartPre=/opt/web/node_modules/.bin/knex --version
ExecStart=/usr/bin/node server.js
""",
    "web/server.js": """\
const name = require("os").hostname()
require("express")().get("/", (_, response) => response.send(`express on ${name}`)).listen(8080)
""",
    "api.service": """\
[Service]
User=api
WorkingDirectory=/opt/api
Environment=PYTHONPATH=vendor
CacheDirectory=api
Environment=PYTHONPYCACHEPREFIX=/var/cache/api
ExecStart=/usr/bin/python3 vendor/bin/gunicorn --bind :8081 api:app
""",
    "api/api.py": """\
import socket, bottle
app = bottle.Bottle()
app.route("/")(lambda: f"bottle on {socket.gethostname()}")
""",
}


def wait_for_answer(lab, port, text):
    def is_answered():
        return fetch_url(f"http://{LOAD_BALANCER_IP}:{port}/").body == text.encode()

    lab.wait_for(text, is_answered, SLOW_SECONDS)


@with_no_lab
def test_builds_of_npm_and_pip_are_rolled_out_and_fail_over(tmp_path):
    write_tree(tmp_path, PROJECT)
    build_with_npm(tmp_path / "web")
    build_with_pip(tmp_path / "api")
    write_tree(tmp_path, {"api/model.bin": random.Random(1).randbytes(LARGE_BYTES)})
    lab = ServiceLab(tmp_path, period_seconds=6)
    with lab.run():
        wait_for_answer(lab, 8080, "express on node1")
        lab.edit('["web"]', '["web", "api"]')
        lab.edit('= "web"\n', '= "web"\n"/opt/api" = "api"\n')
        output = lab.publish()
        assert "directory api: added" in output
        assert "-api.zip" not in output
        for name in ("web", "api"):
            tree = describe_tree(tmp_path / name)
            shipped = {path: text for path, text in tree.items() if "__pycache__" not in path}
            for node in lab.nodes:
                assert describe_tree(lab.get_root(node) / "opt" / name) == shipped

        lab.fail_back()
        lab.power_off("node1")
        successor = lab.wait_until_active("node2", "node3")
        wait_for_answer(lab, 8080, f"express on {successor}")
        wait_for_answer(lab, 8081, f"bottle on {successor}")
        assert any((lab.get_root(successor) / "var/cache/api/opt/api").rglob("bottle*.pyc"))
        assert {"file_edited", "write_failed"}.isdisjoint(lab.list_warning_codes(successor))
