"""A project that follows "Deploy your own build" keeps its data, and shows no stale template."""

import random
import re

import pytest

from deploy.lab import LOAD_BALANCER_IP
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.status.reading.fetch import fetch_url
from tests.docs.support.documents import read_document
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree

# tests/agent/scripts/test_placeholders.py checks the installer's part of this.
pytestmark = pytest.mark.long

PROJECT = {
    "cluster.toml": """\
ports = ["8080"]
disk_gib = 1

[service]
units = ["billing"]
directories = ["/opt/billing/storage", "/var/lib/billing"]
check = "http://localhost:8080/tmp/page"
files = { "/opt/billing" = "dist" }
""",
    # Like Twig, the server compiles its template only if the cache lacks it.
    "dist/server": """\
#!/bin/sh -e
test -e tmp/page || cp template tmp/page
test -e ~/login-key || cat /proc/sys/kernel/random/uuid > ~/login-key
cp ~/login-key tmp/login-key
grep -qv broken tmp/page
exec python3 -m http.server 8080
""",
    "dist/bin/prepare": "#!/bin/sh\necho migrated > storage/uploads/schema\n",
    "dist/template": "first price formula",
    "dist/library": random.Random(1).randbytes(200_000),  # This exceeds a VM's custom data.
    "dist/public": "-> storage/uploads",
    "dist/storage/uploads/.gitignore": "*\n",
    "dist/tmp/.keep": "",
}


def render_unit_from_manual():
    section = read_document("docs/recipes.md").partition("## Deploy your own build")[2]
    lines = ["[Service]", "User=billing", "ExecStart=/opt/billing/server"]
    lines.append("ExecStartPre=/opt/billing/bin/prepare")
    for key in ("WorkingDirectory", "TemporaryFileSystem", "Environment=HOME"):
        lines.append(re.search(f"`({key}=.+?)`", section)[1])
    return "\n".join(lines) + "\n"


def fetch_page(lab, path):
    responses = []

    def is_answered():
        responses.append(fetch_url(f"http://{LOAD_BALANCER_IP}:8080/{path}"))
        return responses[-1].status_code == 200

    lab.wait_for(path, is_answered, SLOW_SECONDS)
    return responses[-1].body.decode().strip()


@with_no_lab
def test_project_survives_a_new_version_a_failed_version_and_a_failover(tmp_path):
    write_tree(tmp_path, PROJECT | {"billing.service": render_unit_from_manual()})
    lab = ServiceLab(tmp_path, period_seconds=6)

    def run_as_service(script):
        user = ("setpriv", "--reuid=billing", "--regid=billing", "--clear-groups")
        lab.shell("node1", *user, "sh", "-ec", f"cd /opt/billing; {script}")

    def has_warning():
        return "setup_changes_hidden" in lab.list_warning_codes("node1")

    def assert_second_version_serves():
        assert fetch_page(lab, "tmp/page") == "second price formula"
        assert fetch_page(lab, "public/note") == "uploaded"
        assert fetch_page(lab, "tmp/login-key") == login_key

    with lab.run():
        assert fetch_page(lab, "tmp/page") == "first price formula"
        assert fetch_page(lab, "public/schema") == "migrated"
        login_key = fetch_page(lab, "tmp/login-key")
        run_as_service("echo uploaded > public/note")
        assert not has_warning()

        write_tree(tmp_path / "dist", {"template": "second price formula", "storage/new/.keep": ""})
        assert "/opt/billing/storage/new" in lab.publish(code=1)
        lab.fail_back()
        assert_second_version_serves()
        lab.wait_for("the warning", has_warning, SLOW_SECONDS)
        run_as_service("mkdir -m 755 storage/new")
        lab.wait_for("the end of the warning", lambda: not has_warning(), SLOW_SECONDS)

        write_tree(tmp_path / "dist", {"template": "broken"})
        lab.publish(code=1)
        lab.fail_back()
        assert_second_version_serves()

        lab.power_off("node1")
        lab.wait_until_active("node2", "node3")
        assert_second_version_serves()
        published = [path for path in LAB_SITE_DIR.glob("bootstrap/**/*") if path.is_file()]
        assert published
        assert [path for path in published if b"price formula" in path.read_bytes()] == []
