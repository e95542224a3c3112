"""`publish` compares a version's directories and users with those of the version that serves."""

import json
import os

import pytest

from agent.directories.shared_directory import MountedDirectory, Ownership, SharedDirectory
from agent.features.shared_directories import list_ownerships
from agent.util.reason import Reason
from deploy import CommandError
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow

cluster = fake_cluster.cluster
app = test_application.app

OLD = "/var/lib/shop"
NEW = "/var/lib/store"


def owned_by(user, uid=700, mode=0o750):
    return MountedDirectory(has_files=True, inode=1, ownerships=(Ownership(user, uid, user, mode),))


DATA = owned_by("shop")
EMPTY = DATA._replace(has_files=False, inode=2)
DISK = "active-passive shell active -- python3 /etc/bootstrap/disk.py"


class Project:
    """A `[service]` whose first version serves, and what its active node reports."""

    def __init__(self, app):
        self.app = app
        self.mounted = {OLD: DATA}  # None stands for an agent that reports no directories.
        app.cluster.extra_status = self.get_status

    def get_status(self, name):
        status = self.app.get_node_status(name)
        if name == "node1" and self.mounted is not None:
            entries = {path: SharedDirectory(True, each) for path, each in self.mounted.items()}
            status |= {"disk_used_percent": 1, "shared_directories": entries}
        return status

    def write(self, directories=(OLD,), units=None, files=""):
        units = units or {"shop": "User=shop"}
        for name, lines in units.items():
            if lines is not None:  # Otherwise, the unit is that of a package.
                text = f"[Service]\nExecStart=/bin/true\n{lines}\n"
                (self.app.folder / f"{name}.service").write_text(text)
        (self.app.folder / "cluster.toml").write_text(
            "cluster_port = 80\nperiod_seconds = 2\ndisk_gib = 1\nports = [8080]\n[service]\n"
            f"units = {json.dumps(list(units))}\ndirectories = {json.dumps(directories)}\n"
            f"local_directories = []\nfiles = {{{files}}}\n"
        )

    def publish(self, *arguments, **options):
        self.write(*arguments, **options)
        return self.app.publish("--no-wait")

    def refuse(self, *arguments, **options):
        self.write(*arguments, **options)
        before = self.app.cluster.read_release()
        config = f"--config={self.app.folder / 'cluster.toml'}"
        error = self.app.cluster.run("publish", config, "--no-wait").exception
        assert isinstance(error, CommandError)
        assert self.app.cluster.read_release() == before
        return str(error)


@pytest.fixture
def project(app):
    project = Project(app)
    project.publish()
    return project


def test_rename_is_refused_until_the_new_path_has_the_data(project):
    assert f"{DISK} adopt {NEW} {OLD}\n" in project.refuse([NEW])
    project.mounted[NEW] = EMPTY
    assert f"{DISK} copy-back {NEW}\n  {DISK} adopt {NEW} {OLD}\n" in project.refuse([NEW])
    project.mounted[NEW] = DATA
    assert "stays on the shared disk" not in project.publish([NEW])


def test_first_version_that_has_never_served_may_be_corrected(project):
    project.mounted = None
    project.app.get_node_status = lambda _: {"application": ""}
    project.publish([NEW])


def test_empty_directory_may_be_replaced(project):
    project.mounted[OLD] = EMPTY
    project.publish([NEW])


def test_directory_counts_as_having_data_unless_a_node_reports_it(project):
    project.mounted = None
    assert_names(project.refuse([NEW]), OLD, NEW)
    project.publish([OLD, NEW])  # The operator says so.
    assert_names(project.publish([NEW]), OLD)


def test_version_is_compared_with_the_one_that_serves_and_not_with_a_failed_one(project):
    serving = project.app.application.version
    project.publish([OLD, NEW])
    due = Reason("application_failed", "it failed", version=project.app.application.version)
    project.app.get_node_status = lambda _: {"application": serving, "application_due": due}
    assert_names(project.refuse([NEW]), OLD)
    project.mounted[NEW] = DATA._replace(inode=2)
    assert_names(project.publish(), NEW)


def test_parent_gets_steps_and_subdirectory_is_refused(app):
    project = Project(app)
    project.mounted = {"/srv/app/data": DATA}
    project.publish(["/srv/app/data"])
    steps = f"{DISK} copy-back /srv/app/data\n  {DISK} add /srv/app"
    assert steps in project.refuse(["/srv/app"])
    project.mounted = {"/srv/app": DATA}
    project.publish(["/srv/app"])
    assert "List /srv/app in" in project.refuse(["/srv/app/other"])


def test_files_below_a_directory_that_is_still_shared_are_refused(project):
    build = project.app.folder / "build"
    (build / "uploads").mkdir(parents=True)
    (build / "main.js").write_text("main")
    (build / "uploads/.keep").touch()
    files = '"/opt/app" = "build"'
    project.mounted["/opt/app/uploads"] = EMPTY
    project.publish(files=files)
    (build / "uploads/logo.png").write_text("logo")
    assert_names(project.refuse(files=files), "/opt/app/uploads/logo.png", "copy-back")
    del project.mounted["/opt/app/uploads"]
    project.publish(files=files)


@pytest.mark.parametrize("unit", ["shop", "renamed"])
def test_new_user_is_refused_until_it_owns_the_data(project, unit):
    output = project.refuse(units={unit: "User=store"})
    steps = [
        "stop\n",
        "systemd-sysusers",
        f"chown -R --from=shop store {OLD}",
        "publish\n",
        "start\n",
    ]
    assert sorted(steps, key=output.index) == steps
    project.mounted[OLD] = owned_by("store", 701)
    project.publish(units={unit: "User=store"})


@pytest.mark.parametrize("lines", ["", "User=700", "User=700\nStateDirectory=shop"])
def test_new_user_that_keeps_the_access_is_accepted(project, lines):
    project.publish(units={"shop": lines})


@pytest.mark.parametrize("line", ["StateDirectory=shop", f"ExecStartPre=+chown -R {{user}} {OLD}"])
def test_new_user_takes_the_data_only_if_the_old_version_can_take_it_back(project, line):
    def describe_unit(user):
        return {"shop": f"User={user}\n{line.format(user=user)}"}

    assert_names(project.refuse(units=describe_unit("store")), OLD, "User=shop")
    project.publish(units=describe_unit("shop"))
    project.publish(units=describe_unit("store"))


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to give a directory away")
def test_new_user_needs_the_subdirectory_of_roots_directory(project, tmp_path):
    (tmp_path / "data/a/uploads").mkdir(parents=True)
    os.chown(tmp_path / "data/a/uploads", 12345, 12345)
    project.publish(units={"shop": "User=12345\nReadOnlyPaths=/"})
    project.mounted[OLD] = DATA._replace(ownerships=list_ownerships(tmp_path / "data"))
    assert f"chown -R --from=12345 store {OLD}" in project.refuse(units={"shop": "User=store"})


def test_return_to_the_old_user_needs_the_files_back(project):
    serving = project.app.application.version
    project.mounted[OLD] = owned_by("store", 701)
    project.publish(units={"shop": "User=store"})
    project.app.get_node_status = lambda _: {"application": serving}
    assert f"chown -R --from=store shop {OLD}" in project.refuse()


def test_data_of_another_unit_is_not_given_away(project):
    project.publish(units={"shop": "User=shop", "worker": "User=shop"})
    output = project.refuse(units={"shop": "User=shop", "worker": "User=worker"})
    assert "chown" not in output
    assert_names(output, "SupplementaryGroups=shop", "chmod")
    project.mounted[OLD] = owned_by("shop", mode=0o770)
    project.publish(units={"shop": "User=shop", "worker": "User=worker\nSupplementaryGroups=shop"})


def test_packaged_server_that_replaces_another_needs_its_data(app):
    project = Project(app)
    redis = owned_by("redis")
    project.mounted = {"/var/lib/redis": redis}
    project.publish(["/var/lib/redis"], {"redis-server": None})
    project.mounted["/var/lib/valkey"] = redis
    output = project.refuse(["/var/lib/valkey"], {"valkey-server": None})
    assert "chown -R --from=redis valkey /var/lib/valkey" in output
