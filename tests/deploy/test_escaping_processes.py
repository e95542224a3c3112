"""Test that containers and cron jobs which the cluster could not control are refused."""

from pathlib import Path

import pytest

from agent.update.embedded_files import EMBEDDED_FILES
from deploy import CommandError
from deploy.cluster.settings import load_settings
from deploy.release.version_content import build_version_files
from tests.deploy import test_application, test_unit_warnings
from tests.deploy.support import fake_cluster
from tests.support.builds import write_tree
from tests.support.messages import assert_names

cluster = fake_cluster.cluster
app = test_application.app
project = test_unit_warnings.project

SERVICE = '[service]\nunits = ["shop"]\n'
EXAMPLE = "docs/applications/container/README.md"
DOCKER_UNIT = "[Service]\nExecStart=/usr/bin/docker run shop\n"
PLAIN_UNIT = "[Service]\nExecStart=/opt/shop\n"


def build(files, settings=SERVICE):
    write_tree(Path.cwd(), {"cluster.toml": settings, "shop.service": PLAIN_UNIT, **files})
    return build_version_files(load_settings(Path("cluster.toml"), {}))


def build_with_file(destination, text, unit=PLAIN_UNIT):
    settings = f'{SERVICE}files = {{ "{destination}" = "extra" }}\n'
    return build({"shop.service": unit, "extra": text}, settings)


@pytest.mark.parametrize(
    "command",
    [
        "/usr/bin/docker run --rm shop",
        "-/usr/bin/docker start -a shop",
        "docker --log-level warn container run shop",
        "/usr/bin/docker compose -f /opt/shop.yml --project-name=shop up -d",
        "/usr/local/bin/docker-compose up",
        "/bin/sh -c 'cd /opt/shop && exec docker compose up'",
        "/bin/sh -c 'cd /opt/shop;docker compose up'",
        "/bin/sh -c 'if test -d /opt/shop; then docker run shop; fi'",
        "/bin/sh -c 'while true; do docker run shop; done'",
        "/usr/bin/flock /run/lock/docker /usr/bin/docker run shop",
        "/usr/bin/sudo -u podman podman run shop",
        "/usr/bin/su - shop -c 'podman run shop'",
        "/usr/bin/podman run \\\n# --cgroups=split \\\n  ${IMAGE}",
        "/usr/bin/podman run --cgroups=no-conmon shop",
        "/usr/bin/podman start shop",
        "/usr/bin/podman kube play shop.yml",
    ],
)
def test_unit_that_starts_a_container_outside_itself_is_refused(command):
    with pytest.raises(CommandError) as error:
        build({"shop.service": f"[Service]\nExecStart={command}\n"})
    assert_names(str(error.value), "shop.service", EXAMPLE)


def test_refusal_names_the_command_without_its_options():
    with pytest.raises(CommandError, match="`docker compose up`"):
        build({"shop.service": "[Service]\nExecStart=docker compose -f shop.yml up -d\n"})


@pytest.mark.parametrize(
    "lines",
    [
        "ExecStartPre=/usr/bin/podman pull shop",
        "ExecStart=/usr/bin/docker exec shop npm run start",
        "ExecStart=/usr/bin/docker compose -f up.yml exec shop run",
        "ExecStart=/usr/bin/sudo docker exec builder docker run shop",
        "ExecStartPre=/bin/sh -c 'until docker info; do echo docker start; done'",
        "ExecStop=/usr/bin/docker stop shop",
        "ExecStart=/usr/bin/docker -H ssh://builder run shop",
        "ExecStart=/usr/bin/podman run --cgroups=split shop",
        "ExecStart=/usr/bin/podman run \\\n --cgroups disabled shop",
        "Environment=OPTIONS=--cgroups=split\nExecStart=/usr/bin/podman run $OPTIONS shop",
        "ExecStartPre=podman create --cgroups=disabled shop\nExecStart=podman start -a shop",
        "ExecStart=/opt/runner --executor docker run",
        "ExecStart=/bin/sh -c 'echo docker run'",
        "# ExecStart=/usr/bin/docker run shop",
    ],
)
def test_other_use_of_a_container_engine_is_accepted(lines):
    assert build({"shop.service": f"[Service]\n{lines}\n"})


@pytest.mark.parametrize(
    ("destination", "unit"),
    [
        ("/etc/systemd/system/shop.service.d/a.conf", PLAIN_UNIT),
        ("/etc/systemd/system/db@.service", f"[Unit]\nWants=db@1.service\n{PLAIN_UNIT}"),
        ("/etc/systemd/system/db.service", f"[Unit]\nUpholds=db.service\n{PLAIN_UNIT}"),
    ],
)
def test_container_of_a_drop_in_or_a_dependency_is_refused(destination, unit):
    with pytest.raises(CommandError, match=EXAMPLE):
        build_with_file(destination, DOCKER_UNIT, unit)


def test_container_of_a_unit_that_a_setup_script_ties_to_the_cluster_is_refused():
    files = {"setup.sh": "#!/bin/sh\n", "a.service": f"[Unit]\nPartOf=active.target\n{DOCKER_UNIT}"}
    with pytest.raises(CommandError, match=EXAMPLE):
        build(files, 'setup = ["setup.sh", "a.service"]\n')


@pytest.mark.parametrize(
    "destination", ["/etc/systemd/system/exporter.service", "/etc/systemd/user/shop.service"]
)
def test_container_of_a_unit_outside_the_service_is_accepted(destination):
    assert build_with_file(destination, "[Service]\nExecStart=/usr/bin/podman run exporter\n")


def test_podman_is_accepted_if_its_configuration_keeps_containers_in_the_unit():
    unit = "[Service]\nExecStart=/usr/bin/podman run shop\n"
    assert build_with_file("/etc/containers/containers.conf", 'cgroups = "split"\n', unit)


@pytest.mark.parametrize(
    ("destination", "text", "remedy"),
    [
        ("/etc/cron.d/billing.cron", "@daily root bill\n", "/etc/cron.d/billing-cron"),
        ("/etc/cron.d/billing", "# Bill.\n0 2 * * * /opt/bill --all\n", "line 2"),
        ("/etc/cron.d/billing", "@reboot root bill\n", "`units`"),
        ("/etc/cron.d/billing", "0 1,24 * * * root bill\n", "from 0 to 23"),
        ("/etc/cron.d/billing", "0 2 0-31/2 * * root bill\n", "from 1 to 31"),
        ("/etc/cron.d/billing", "@nightly root bill\n", "@daily"),
        ("/etc/cron.d/billing", "0/15 * * * * root bill\n", "0-59/2"),
        ("/etc/cron.daily/billing", "bill\n", "#!/bin/sh"),
        ("/etc/cron.yearly/billing", "#!/bin/sh\nbill\n", "@yearly root"),
        ("/var/spool/cron/crontabs/app", "@daily bill\n", "/etc/cron.d/"),
        ("/etc/anacrontab", "1 5 billing /opt/bill\n", "/etc/cron.daily"),
    ],
)
def test_cron_file_that_would_not_run_is_refused(destination, text, remedy):
    with pytest.raises(CommandError) as error:
        build_with_file(destination, text)
    assert_names(str(error.value), "cluster.toml", destination, remedy)


def test_yearly_script_is_accepted_if_a_crontab_runs_it():
    files = {
        "shop.service": PLAIN_UNIT,
        "bill": "#!/bin/sh\nbill\n",
        "yearly": "@yearly root run-parts /etc/cron.yearly\n",
    }
    table = 'files = { "/etc/cron.yearly/bill" = "bill", "/etc/cron.d/yearly" = "yearly" }\n'
    assert "bill" in build(files, SERVICE + table)


def test_yearly_script_is_accepted_beside_anacron():
    files = {"shop.service": PLAIN_UNIT, "bill": "#!/bin/sh\nbill\n"}
    table = 'packages = ["anacron"]\nfiles = { "/etc/cron.yearly/bill" = "bill" }\n'
    assert "bill" in build(files, SERVICE + table)


@pytest.mark.parametrize("time", ["*/90 0-23 31 12 7", "05,59 00 1 jan-mar Sun", "@midnight"])
def test_cron_time_at_the_limits_is_accepted(time):
    assert build_with_file("/etc/cron.d/billing", f"{time} root bill 99\n")


def test_shipped_pam_file_gets_the_rule():
    files = build_with_file("/etc/pam.d/common-session", "session required pam_unix.so\n")
    assert files["extra"].decode() == EMBEDDED_FILES["pam.conf"] + Path("extra").read_text()


@pytest.mark.slow
def test_plan_and_publish_refuse(app, run_cli):
    write_tree(Path.cwd(), {"cluster.toml": SERVICE, "shop.service": DOCKER_UNIT})
    exit_code, _, errors = run_cli("plan")
    assert exit_code == 2
    refusal = app.cluster.run("publish", "--config", "cluster.toml").exception
    assert isinstance(refusal, CommandError)
    for output in (errors, str(refusal)):
        assert_names(output, EXAMPLE)
