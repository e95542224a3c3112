"""A project with `migrate-once` is refused if it would start without having migrated."""

from pathlib import Path

import pytest

from deploy import CommandError
from deploy.cluster.settings import load_settings
from deploy.release.version_content import build_version_files
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.docs.support.migration_recipe import PART_DIR, read_build_id, read_script_with_identify
from tests.support.builds import write_tree
from tests.support.messages import assert_names

cluster = fake_cluster.cluster
app = test_application.app

MIGRATE = (PART_DIR / "postgresql/migrate.service").read_text()
SERVER = "[Service]\nExecStart=/opt/billing/serve\n"
WAITS = "[Unit]\nRequires=migrate.service\nAfter=migrate.service\n"
RUN = "/usr/local/bin/migrate-once run /opt/billing/migrate"
SHIP_MIGRATE = '"/etc/systemd/system/migrate.service" = "migrate.service"\n'
LISTED = ("postgresql", "billing", "migrate")
UNLISTED = ("postgresql", "billing")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def write_project(units=LISTED, files=None, entries="", settings="", table=""):
    """Write the manual's recipe with some changes."""
    files = files or {}
    if "setup.sh" in files:
        settings += 'setup = ["setup.sh"]\n'
    config = (
        f"{settings}[service]\nunits = {list(units)}\n{table}[service.files]\n"
        f'"/usr/local/bin/migrate-once" = "migrate-once"\n"/opt/billing" = "dist"\n{entries}'
    )
    recipe = {
        "cluster.toml": config,
        "migrate-once": (PART_DIR / "migrate-once").read_text(),
        "migrate.service": MIGRATE,
        "billing.service": WAITS + SERVER,
        "dist/serve": "first",
    }
    write_tree(Path.cwd(), recipe | files)


def build(**changes):
    write_project(**changes)
    return build_version_files(load_settings(Path("cluster.toml"), {}))


ACCEPTED = {
    "recipe": {},
    "only required": {"units": UNLISTED, "entries": SHIP_MIGRATE},
    "only ordered": {"files": {"billing.service": f"[Unit]\nAfter=migrate.service\n{SERVER}"}},
    "Before=": {
        "files": {
            "billing.service": SERVER,
            "migrate.service": f"{MIGRATE}[Unit]\nBefore=billing.service\n",
        }
    },
    "Windows": {"files": {"billing.service": (WAITS + SERVER).replace("\n", "\r\n")}},
    "drop-in": {
        "units": ("postgresql", "php8.4-fpm", "migrate"),
        "files": {"wait.conf": WAITS},
        "entries": '"/etc/systemd/system/php8.4-fpm.service.d/wait.conf" = "wait.conf"\n',
    },
    "template": {"units": ("web@1", "migrate"), "files": {"web@.service": WAITS + SERVER}},
    "socket": {
        "units": ("billing.socket", "migrate"),
        "files": {"billing.socket": "[Socket]\nListenStream=8080\n"},
    },
    "unit that a listed one wants": {
        "units": ("postgresql", "front"),
        "files": {"front.service": f"[Unit]\nWants=billing.service\n{SERVER}"},
        "entries": f'{SHIP_MIGRATE}"/etc/systemd/system/billing.service" = "billing.service"\n',
    },
    "in the server's own unit": {
        "units": UNLISTED,
        "files": {"billing.service": f"{SERVER}ExecStartPre={RUN}\n"},
    },
    "in a start script": {
        "units": UNLISTED,
        "files": {"billing.service": SERVER, "dist/serve": f"#!/bin/sh -e\n{RUN}\nexec server\n"},
    },
    "setup script adds the order": {
        "files": {
            "billing.service": SERVER,
            "setup.sh": "#!/bin/sh\nprintf '[Unit]\\nAfter=migrate.service' > $DROP_IN\n",
        }
    },
    "only a database": {"units": ("postgresql", "migrate")},
    "Apache": {"units": ("redis-server", "migrate"), "table": 'packages = ["apache2"]\n'},
    "another program of that name": {"units": UNLISTED, "files": {"migrate-once": "#!/bin/sh\n"}},
}
REFUSED = {
    "not listed, so not installed": ({"units": UNLISTED}, '"migrate"'),
    "not listed, and only wanted": (
        {
            "units": UNLISTED,
            "entries": SHIP_MIGRATE,
            "files": {"billing.service": WAITS.replace("Requires", "Wants") + SERVER},
        },
        '"migrate.service"',
    ),
    "tool runs without the script": (
        {"files": {"migrate.service": MIGRATE.replace("/usr/local/bin/migrate-once run ", "")}},
        "ExecStart=",
    ),
    "no order": ({"files": {"billing.service": SERVER}}, "After=migrate.service"),
    "order in a comment": (
        {"files": {"billing.service": WAITS.replace("After", "#After") + SERVER}},
        "After=migrate.service",
    ),
    "setup script of 0.17.1": (
        {"files": {"billing.service": SERVER, "setup.sh": "#!/bin/sh\nmigrate-once identify /o\n"}},
        "After=migrate.service",
    ),
}


@pytest.mark.parametrize("name", ACCEPTED)
def test_project_that_waits_for_its_migration_is_accepted(name):
    assert build(**ACCEPTED[name])


@pytest.mark.parametrize("name", REFUSED)
def test_project_that_would_not_wait_is_refused_with_a_remedy(name):
    changes, remedy = REFUSED[name]
    with pytest.raises(CommandError) as error:
        build(**changes)
    assert_names(str(error.value), "cluster.toml", remedy)


def test_script_of_0_17_1_is_accepted_only_with_its_identify_step():
    files = {"migrate-once": read_script_with_identify()}
    assert build(files=files | {"setup.sh": "#!/bin/sh\nmigrate-once identify /opt/billing\n"})
    with pytest.raises(CommandError, match="identify"):
        build(files=files | {"setup.sh": "#!/bin/sh\n# migrate-once identify /opt/billing\n"})


@pytest.mark.slow
def test_plan_and_publish_refuse(app, run_cli):
    write_project(files={"billing.service": SERVER})
    exit_code, _, errors = run_cli("plan")
    assert exit_code == 2
    assert_names(errors, "After=migrate.service")
    result = app.cluster.run("publish", "--config", "cluster.toml")
    assert_names(str(result.exception), "After=migrate.service")
    assert app.application is None


def test_build_id_changes_with_whatever_may_bring_a_migration():
    versions = [
        {},
        {"files": {"dist/serve": "second"}},
        {"files": {"setup.sh": "#!/bin/sh\ncurl -O https://example.com/2.tar\n"}},
        {"files": {"migrate.service": f"{MIGRATE}Environment=PLUGIN=1\n"}},
        {"table": 'packages = ["billing-plugin"]\n'},
    ]
    assert len({read_build_id(build(**version)) for version in versions}) == len(versions)


def test_build_id_survives_a_new_password_and_a_new_check():
    first = read_build_id(build())
    changes = {"settings": 'secrets = ["password"]\n', "table": 'check = "true"\n'}
    assert read_build_id(build(files={"password": "new"}, **changes)) == first
