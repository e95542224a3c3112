"""Upgrade what the last release has created, by following only the printed lines."""

import json

import pytest

from deploy.operations.project.init import list_examples
from deploy.release.edit import build_agent
from tests.azure.support.helpers import list_mutations
from tests.azure.support.templates import generate_template
from tests.azure.test_production_review import drop_custom_data
from tests.support.messages import assert_names
from tests.support.printed_lines import paste_printed_lines
from tests.support.released import PREVIOUS_RELEASE, extract_release
from tests.support.routes import write_program
from tests.support.upgrade_steps import delete_local_directories, paste_service_lines

OWN_PROJECTS = {
    "plain": ("", {"image"}),
    "defaults": (
        'ports = ["5432"]\n[service]\nunits = ["shop"]\n',
        {"image", "http_from", "cluster_port"},
    ),
    "internal": ('frontend = "internal"\nhttp_from = ["10.1.0.0/24"]\n', {"image"}),
}
"""The settings of projects that rely on the old defaults, and the lines that they must add."""

NODE_WITHOUT_DATA = """\
[ "$1" = -G ] && exit
cat > /dev/null
case $* in *json.load*) echo true ;; *) echo '{"places": [], "complete": true}' ;; esac"""
"""An `ssh` that leads to an active node, on which the search finds nothing."""


@pytest.fixture
def quick_openssl():
    """Let the commands encrypt as they do for users."""


@pytest.fixture(scope="module")
def released_source(tmp_path_factory):
    directory = tmp_path_factory.mktemp("released")
    extract_release(PREVIOUS_RELEASE, directory, "docs/applications", "nodes_info.json")
    return directory


def read_release(operator):
    return json.loads(operator.azure.web_files["bootstrap/release.json"])


@pytest.fixture
def run_released(operator, released_source):
    def run(*arguments):
        today = operator.environment
        operator.environment = today | {"PYTHONPATH": str(released_source)}
        outcome = operator.run_python("-m", "deploy", *arguments)
        operator.environment = today
        return outcome.expect_success()

    return run


def replace_ssh(operator, script):
    (operator.folder / "bin").mkdir(exist_ok=True)
    write_program(operator.folder / "bin/ssh", f"#!/bin/sh\n{script}\n")
    operator.environment["PATH"] = f"{operator.folder / 'bin'}:{operator.environment['PATH']}"


@pytest.mark.rotating
@pytest.mark.parametrize("project", [*OWN_PROJECTS, *list_examples()])
def test_upgrade_writes_to_no_resource_and_can_go_back(operator, run_released, project):
    replace_ssh(operator, NODE_WITHOUT_DATA)
    config = operator.folder / "cluster.toml"
    text, expected_names = OWN_PROJECTS.get(project, ("", set()))
    access = config.read_text()
    if project not in OWN_PROJECTS:
        config.unlink()
        run_released("init", project)
        text = "\n".join(
            line for line in config.read_text().split("\n") if not line.startswith("name =")
        )
    config.write_text(access + text)
    run_released(*operator.build_arguments("up", "--yes"))
    old_template = run_released(*operator.build_arguments("template"))
    created = read_release(operator)
    operator.azure.log.records.clear()

    has_service = "\n[service]" in text
    if expected_names or has_service:
        refusal = operator.run("up", "--yes").expect_error()
        assert list_mutations(operator.azure) == []
    if expected_names:
        assert paste_printed_lines(refusal, config) == expected_names
    if has_service:
        assert paste_service_lines(refusal, config) == {"local_directories": "[]"}
    operator.run("up", "--yes").expect_success()
    assert operator.azure.web_files["bootstrap/loader.py"] == build_agent()
    assert read_release(operator)["settings"] == created["settings"]
    operator.run("plan").expect_success()

    old_template = json.JSONDecoder().raw_decode(old_template)[0]
    assert drop_custom_data(generate_template(operator)) == drop_custom_data(old_template)

    delete_local_directories(config)
    run_released(*operator.build_arguments("up", "--yes"))
    assert read_release(operator)["files"] == created["files"]
    assert read_release(operator)["settings"] == created["settings"]
    assert [one for one in list_mutations(operator.azure) if "/subscriptions/" in one.path] == []


def test_upgrade_without_a_login_changes_only_the_firewall_that_may_admit_it(
    operator, run_released
):
    config = operator.folder / "cluster.toml"
    config.write_text(config.read_text() + OWN_PROJECTS["defaults"][0])
    run_released(*operator.build_arguments("up", "--yes"))
    created = read_release(operator)
    operator.azure.log.records.clear()
    replace_ssh(operator, "exit 255")
    refusal = operator.run("up", "--yes").expect_error()
    paste_printed_lines(refusal, config)
    paste_service_lines(refusal, config)

    assert_names(operator.run("up", "--yes").expect_error(), "SSH")
    assert list_mutations(operator.azure) == []

    moved = ("up", "--yes", "--ssh-from", "192.0.2.99/32")
    assert_names(operator.run(*moved).expect_error(), "SSH")
    assert any("networkSecurityGroups" in one.path for one in list_mutations(operator.azure))
    assert read_release(operator) == created

    replace_ssh(operator, NODE_WITHOUT_DATA)
    operator.run(*moved).expect_success()
    assert operator.azure.web_files["bootstrap/loader.py"] == build_agent()
