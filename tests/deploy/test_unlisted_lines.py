"""`publish`, `status` and `lab up` show the complete lines that list a service's data."""

import pytest

from agent.data.unlisted import UnlistedData, UnlistedPlace, format_lines_to_paste
from agent.features.unlisted_data import describe_unlisted_data
from agent.util.reason import Reason
from agent.version.rollout.failed_setup import FailedSetup
from deploy.operations.change import rollout_progress
from deploy.status.explaining.sharing_steps import explain_stranded_data
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.deploy import test_strict_publish
from tests.deploy.support import fake_cluster, lab_rollouts

cluster = fake_cluster.cluster
lab_up = lab_rollouts.lab_up
project = test_strict_publish.project

PATHS = [f"/srv/a-directory-with-a-long-name-{number:02}" for number in range(30)]
DATA = UnlistedData(tuple(UnlistedPlace(path, "owned") for path in PATHS), ("/var/lib/shop",))
LINE = '  directories = ["' + '", "'.join(["/var/lib/shop", *PATHS]) + '"]'


def refuse_on_node2(project):
    def report(name):
        if not project.version:
            return {}
        if name != "node2":
            return project.report_waiting()
        problem = Reason("setup_failed", "no list has it", cause=Reason("installer_failed", ""))
        failed = {"failed_setup": FailedSetup(project.version), "setup_unlisted": DATA}
        return project.report_waiting() | failed | {"setup": problem}

    project.overrides = report


def test_parent_replaces_the_entries_inside_it():
    data = UnlistedData(
        (UnlistedPlace("/srv/a", "declared"),), ("/srv/a/b", "/srv/ab"), ("/srv/a/c",)
    )
    assert format_lines_to_paste(data) == [
        'directories = ["/srv/ab", "/srv/a"]',
        "local_directories = []",
    ]


def test_advice_for_an_anonymous_volume_still_fits_after_the_next_start():
    store = "/var/lib/containers/storage/volumes"
    places = tuple(UnlistedPlace(f"{store}/{digit * 64}/_data", "volume") for digit in "ab")
    advice = explain_stranded_data(
        {"node1": UnlistedData(places, ("/srv/container",))}, "node1", ()
    )
    assert '  directories = ["/srv/container"]' in advice.splitlines()
    assert f'  local_directories = ["{store}"]' in advice.splitlines()
    assert "save that data before you publish" in advice
    assert "--volume" in advice
    assert "save the data" in str(describe_unlisted_data(UnlistedData(places)))
    assert "disk.py" not in advice
    assert UnlistedData(places).compare_with(["/srv/container"], [store]).places == ()


@pytest.mark.slow
def test_refused_version_ends_the_wait_and_prints_the_lines(project, lab_up, monkeypatch):
    monkeypatch.setattr(rollout_progress, "ROLLOUT_TIMEOUT_SECONDS", 3600)
    refuse_on_node2(project)
    assert LINE in project.publish(code=1).splitlines()
    assert LINE in project.cluster.run("status").output.splitlines()

    view = fetch_cluster_view(load_cluster_endpoints(project.cluster.state))
    release = project.cluster.read_release()
    result = lab_up([view, view], release=release)
    assert result[:2] == (False, 0)
    assert result.output.splitlines().count(LINE) == 1
    other = release._replace(application=release.application._replace(version="another"))
    assert LINE not in lab_up([view], release=other).output


@pytest.mark.slow
def test_status_joins_the_data_of_all_nodes_into_one_line(project):
    parts = {"node1": DATA.places[:10], "node3": DATA.places[5:]}

    def report(name):
        data = DATA._replace(places=parts.get(name, ()))
        return (
            {"unlisted_data": data, "warnings": [describe_unlisted_data(data)]}
            if data.places
            else {}
        )

    project.overrides = report
    output = project.cluster.run("status").output
    assert LINE in output.splitlines()
    assert output.count(" directories = ") == 1
