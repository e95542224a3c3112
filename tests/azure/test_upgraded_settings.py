"""Upgrade what the last release has created, without an edit of its project, and go back."""

import json

import pytest

from deploy.operations.project.init import list_examples
from deploy.release.edit import build_agent
from tests.azure.support.helpers import list_mutations
from tests.azure.support.templates import generate_template
from tests.azure.test_production_review import drop_custom_data
from tests.support.printed_lines import paste_printed_lines
from tests.support.released import PREVIOUS_RELEASE, extract_release

OWN_PROJECTS = {
    "plain": "",
    "defaults": 'ports = ["5432"]\nhttp_from = ["Internet"]\n[service]\nunits = ["shop"]\n',
    "internal": 'frontend = "internal"\nhttp_from = ["10.1.0.0/24"]\n',
}
"""The settings of projects that rely on the defaults."""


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


@pytest.mark.rotating
@pytest.mark.parametrize("project", [*OWN_PROJECTS, *list_examples()])
def test_upgrade_writes_to_no_resource_and_can_go_back(operator, run_released, project):
    config = operator.folder / "cluster.toml"
    text = OWN_PROJECTS.get(project, "")
    access = config.read_text()
    if project not in OWN_PROJECTS:
        config.unlink()
        run_released("init", project)
        text = "\n".join(
            line for line in config.read_text().split("\n") if not line.startswith("name =")
        )
        text = text.replace("192.0.2.0/24", "Internet")  # The example's range admits no client.
    config.write_text(access + text)
    run_released(*operator.build_arguments("up", "--yes"))
    created = read_release(operator)
    operator.azure.log.records.clear()

    operator.run("up", "--yes").expect_success()
    assert operator.azure.web_files["bootstrap/loader.py"] == build_agent()
    assert read_release(operator)["settings"] == created["settings"]
    operator.run("plan").expect_success()

    run_released("publish", "--downgrade", "--no-wait")
    run_released(*operator.build_arguments("up", "--yes"))
    assert read_release(operator)["files"] == created["files"]
    assert read_release(operator)["settings"] == created["settings"]
    assert [one for one in list_mutations(operator.azure) if "/subscriptions/" in one.path] == []

    if project in OWN_PROJECTS:  # A template is made without Azure, so it needs these settings.
        paste_printed_lines(operator.run("template").expect_error(), config)
    old_template = run_released(*operator.build_arguments("template"))
    old_template = json.JSONDecoder().raw_decode(old_template)[0]
    assert drop_custom_data(generate_template(operator)) == drop_custom_data(old_template)
