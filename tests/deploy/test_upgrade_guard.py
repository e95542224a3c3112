"""A cluster that is older than 0.18.0 is refused, and the refusal names the step to take."""

import shutil
import time

import pytest

from agent import __version__
from deploy import CommandError
from deploy.cli.stop_and_start import NOT_CONFIRMED
from deploy.lab import cloud_services
from deploy.lab.lab_record import Lab, build_lab_plan
from deploy.operations.lab import up_and_down
from deploy.release.edit import describe_agent_files
from deploy.release.signing import find_signing_key
from deploy.release.site_releases import (
    DirectorySite,
    cache_release,
    fetch_and_cache_release,
    get_agent_path,
    publish_release,
)
from deploy.state_dir import SITE_DIR_NAME
from tests.deploy.support import fake_cluster, held_nodes
from tests.deploy.support.fake_cluster import AGENT
from tests.support.messages import assert_names

cluster = fake_cluster.cluster
nodes = held_nodes.nodes

STEP = ("0.18.0", "dc0e7ac5", "Upgrade from 0.17.1 or older")
WAYS_TO_PUBLISH = pytest.mark.parametrize("to_directory", [False, True], ids=["cluster", "--to"])


def make_agent(version):
    code = AGENT.replace(f'__version__ = "{__version__}"'.encode(), b'__version__ = "%s"' % version)
    return code + b"# another build\n"


def open_site(cluster):
    return DirectorySite(cluster.state / SITE_DIR_NAME)


def publish_agent(cluster, version):
    site = open_site(cluster)
    key = find_signing_key("", cluster.state)
    previous = fetch_and_cache_release(site, cluster.state, key)
    code = make_agent(version)
    release = previous.release._replace(files=describe_agent_files(code))
    published = publish_release(site, previous, release, key=key, now=time.time(), code=code)
    cache_release(cluster.state, published.after)


def report_versions(cluster, **versions):
    build_status = cluster.extra_status
    cluster.extra_status = lambda name: (
        build_status(name) | {"version": versions.get(name, "0.18.0")}
    )


def silence(cluster, *names):
    for name in names:
        cluster.sites.nodes[name].pages.clear()


def list_publish_arguments(cluster, to_directory):
    return ["publish", f"--to={open_site(cluster).path}"] if to_directory else ["publish"]


def refuse(cluster, *arguments):
    """Return the error of a command that must print no notice, and publish nothing."""
    before = open_site(cluster).list_checksums()
    result = cluster.run(*arguments)
    assert isinstance(result.exception, CommandError), result.output
    assert result.output.strip() == (NOT_CONFIRMED if arguments == ("stop",) else "")
    assert open_site(cluster).list_checksums() == before
    assert_names(str(result.exception), *STEP)
    return str(result.exception)


@WAYS_TO_PUBLISH
def test_old_site_is_refused_even_if_no_node_answers(cluster, to_directory):
    publish_agent(cluster, b"0.17.1")
    silence(cluster, *cluster.sites.nodes)
    assert "version 0.17.1" in refuse(cluster, *list_publish_arguments(cluster, to_directory))


@WAYS_TO_PUBLISH
def test_node_that_has_missed_0_18_0_is_named(cluster, to_directory):
    publish_agent(cluster, b"0.18.0")
    report_versions(cluster, node3="0.9.0")
    error = refuse(cluster, *list_publish_arguments(cluster, to_directory))
    assert [name in error for name in ("node1", "node2", "node3")] == [False, False, True]


@WAYS_TO_PUBLISH
@pytest.mark.parametrize("code", [make_agent(b"0.2.0"), b"print()\n"], ids=["0.2.0", "0.1.0"])
def test_site_from_before_signed_releases_is_refused(cluster, to_directory, code):
    shutil.rmtree(open_site(cluster).path / "bootstrap")
    (cluster.state / "release.json").unlink()
    open_site(cluster).write("bootstrap/loader.py", code)
    silence(cluster, *cluster.sites.nodes)
    refuse(cluster, *list_publish_arguments(cluster, to_directory))


@pytest.mark.parametrize("silent", [(), ("node2",)], ids=["all answer", "one is silent"])
def test_upgrade_names_only_the_nodes_that_it_could_not_check(cluster, silent):
    publish_agent(cluster, b"0.18.0")
    report_versions(cluster)
    silence(cluster, *silent)
    output = cluster.run_checked(*list_publish_arguments(cluster, to_directory=True))
    warnings = " ".join(line for line in output.splitlines() if "could not be checked" in line)
    assert tuple(name for name in cluster.sites.nodes if name in warnings) == silent
    assert cluster.read_release().files == describe_agent_files(AGENT)


def test_damaged_agent_on_the_site_does_not_prevent_its_replacement(cluster):
    publish_agent(cluster, b"0.18.0")
    open_site(cluster).write(get_agent_path(cluster.read_release().agent_file.sha256), b"cut off")
    cluster.run_checked(*list_publish_arguments(cluster, to_directory=True))
    assert cluster.read_release().files == describe_agent_files(AGENT)


def test_old_cluster_can_still_be_drained(cluster):
    publish_agent(cluster, b"0.17.1")
    report_versions(cluster, node1="0.17.1", node2="0.17.1", node3="0.17.1")
    cluster.run_checked("drain", "node1")
    assert cluster.read_release().drained == ["node1"]
    assert cluster.read_release().files == describe_agent_files(make_agent(b"0.17.1"))


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize("command", ["stop", "start"])
@pytest.mark.parametrize("is_site_old", [True, False], ids=["site", "node"])
def test_commands_that_would_misread_old_agents_refuse_them(cluster, command, is_site_old):
    if is_site_old:
        publish_agent(cluster, b"0.17.1")
    else:
        report_versions(cluster, node2="0.17.1")
    refuse(cluster, *command.split())


def test_lab_up_refuses_an_old_lab_before_it_touches_this_computer(cluster, monkeypatch):
    publish_agent(cluster, b"0.17.1")
    monkeypatch.setattr(up_and_down, "LAB_STATE_DIR", cluster.state)
    monkeypatch.setattr(cloud_services, "LAB_SITE_DIR", open_site(cluster).path)
    monkeypatch.setattr(up_and_down, "network", None)  # The first step of a lab needs this module.
    with pytest.raises(CommandError) as refusal:
        up_and_down.bring_up_lab(Lab(build_lab_plan()))
    assert_names(str(refusal.value), "version 0.17.1", *STEP)
