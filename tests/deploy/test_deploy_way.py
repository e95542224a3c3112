"""`publish` says beforehand whether the service restarts in place or moves, and why."""

import pytest

from agent.config.service_stop import ServiceStop
from agent.runtime.start_watch import describe_escape
from agent.util.reason import Reason
from deploy.release.service_stop import set_service_stop
from deploy.release.signing import find_signing_key
from deploy.release.version_changes import LocalVersion
from deploy.review.cluster.deploy_way import describe_deploy_way
from deploy.status.judging.running_cluster import RunningCluster
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.deploy.test_version_base import edit
from tests.support.builds import write_tree
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.wording]

cluster = fake_cluster.cluster
app = test_application.app
KEY = 'keep_running = ["nginx"]\n'
PROJECT = {
    "cluster.toml": f"""\
cluster_port = 80
period_seconds = 2
secrets = ["api-token", "tls.key"]
[service]
units = ["nginx", "web"]
{KEY}files = {{ "/opt/web/app.py" = "app.py", "/etc/nginx/web.conf" = "nginx.conf" }}
""",
    "web.service": "[Service]\nLoadCredential=api-token\nExecStart=/opt/web/app.py\n",
    "nginx.conf": "ssl_certificate_key /etc/credstore/tls.key;\n",
    "app.py": "one\n",
    "api-token": "first token",
    "tls.key": "first key",
}


def find_way(app, *options):
    key = find_signing_key("", app.cluster.state)
    lines = app.publish("--key", str(key), *(options or ["--dry-run"])).splitlines()
    return "\n".join(line for line in lines if line.startswith(("The service m", "The service r")))


def change_build(app):
    edit(app.folder, "app.py", "", "more\n")
    edit(app.folder, "api-token", "", "more")
    edit(app.folder, "web.service", "", "Environment=A=1\n")


def test_line_follows_the_change(app):
    write_tree(app.folder, PROJECT)
    assert find_way(app, "--no-wait") == ""  # Nothing serves yet.
    assert find_way(app) == ""
    change_build(app)
    assert_names(find_way(app, "--no-wait"), "in place", "nginx")
    edit(app.folder, "tls.key", "first", "second")
    assert_names(find_way(app), "moves", "tls.key")
    edit(app.folder, "nginx.conf", "", "gzip on;\n")
    assert_names(find_way(app), "moves", "/etc/nginx/web.conf")
    edit(app.folder, "cluster.toml", "[service]", "start_seconds = 90\n[service]")
    assert_names(find_way(app), "moves", "start_seconds")


def test_line_compares_with_the_version_that_serves(app):
    write_tree(app.folder, PROJECT)
    app.publish("--no-wait")
    serving = app.application.version
    edit(app.folder, "nginx.conf", "", "mistake;\n")
    app.publish("--no-wait")
    due = Reason("application_failed", "it failed", node="node2", version=app.application.version)
    app.cluster.extra_status = lambda _name: {"application": serving, "application_due": due}
    assert_names(find_way(app), "moves", "/etc/nginx/web.conf")  # This is a second attempt.
    edit(app.folder, "nginx.conf", "mistake;\n", "")
    assert find_way(app) == ""  # This is the version that serves.
    change_build(app)
    assert_names(find_way(app), "in place")


def test_escaped_process_moves_the_service(app):
    write_tree(app.folder, PROJECT)
    app.publish("--no-wait")
    change_build(app)
    warnings = [describe_escape("system.slice/helper.service")]
    status = {"application": app.application.version, "warnings": warnings}
    app.cluster.extra_status = lambda _name: status
    assert_names(find_way(app), "moves", "outside your units")


def test_key_is_named_only_if_it_would_have_spared_the_move(app):
    write_tree(app.folder, PROJECT)
    edit(app.folder, "cluster.toml", KEY, f"#{KEY}")
    app.publish("--no-wait")
    change_build(app)
    assert_names(find_way(app), "moves", "keep_running")
    edit(app.folder, "tls.key", "first", "second")
    way = find_way(app)
    assert_names(way, "moves", "tls.key")
    assert "keep_running" not in way
    edit(app.folder, "cluster.toml", f"#{KEY}", KEY)
    assert_names(find_way(app), "moves", "change to `keep_running`")


def test_new_agent_moves_the_service_unless_it_is_stopped(app):
    write_tree(app.folder, PROJECT)
    app.publish("--no-wait")
    latest = app.cluster.read_release()
    running = RunningCluster(None, latest, app.cluster.state)
    release = latest._replace(application=app.application._replace(version="01234567"), files={})
    assert_names(describe_deploy_way(running, release, LocalVersion()), "moves", "agent")
    stopped = set_service_stop(release, ServiceStop(node="node1"))
    assert describe_deploy_way(running, stopped, LocalVersion()) == ""
