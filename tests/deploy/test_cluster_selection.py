"""Test which cluster a command acts on."""

import io
import sys
from pathlib import Path
from typing import NamedTuple

import click
import pytest
from click.testing import CliRunner

from deploy import CommandError
from deploy.cli import cluster_selection
from deploy.cli.cluster_selection import (
    resolve_cluster,
    select_cluster_for_change,
    select_cluster_for_publish,
    select_cluster_for_read,
)
from deploy.operations.change.signing_key import resolve_signing_key
from deploy.root_command import root_command
from deploy.state_dir import get_state_dir
from tests.support.messages import assert_names, raises_naming
from tests.support.ssh_keys import make_ssh_key

REFUSED = "refused"
SHOP = "shop"
MAIL = "mail"


class Scenario(NamedTuple):
    """The clusters that exist, and the one that `status`, a change and `publish` each select."""

    known: tuple[str, ...] = ()
    lab: str = ""  # Either "up" or "half made".
    file: str = ""  # The contents of cluster.toml.
    status: str = REFUSED
    order: str = REFUSED
    publish: str = REFUSED


NAMED = f'name = "{SHOP}"'
SCENARIOS = {
    "nothing": Scenario(),
    "a lab": Scenario((), "up", "", "lab", "lab", "lab"),
    "a lab, and a cluster on Azure beside the lab's cluster.toml": Scenario(
        (MAIL,), "up", NAMED, "lab", "lab", "lab"
    ),
    "a lab that is half made": Scenario((), "half made"),
    "a lab that is half made, and a cluster on Azure": Scenario((SHOP,), "half made"),
    "a cluster": Scenario((SHOP,), "", "", SHOP, SHOP, SHOP),
    "a cluster with its cluster.toml": Scenario((SHOP,), "", NAMED, SHOP, SHOP, SHOP),
    "a cluster that was named by an option, and a cluster.toml without a name": Scenario(
        (SHOP,), "", "disk_gib = 64", SHOP, SHOP, SHOP
    ),
    "two clusters": Scenario((MAIL, SHOP)),
    "two clusters, one with its cluster.toml": Scenario((MAIL, SHOP), "", NAMED, SHOP, SHOP, SHOP),
    "a cluster.toml from another computer": Scenario((MAIL,), "", NAMED),
}


class Terminal(io.StringIO):
    """Standard input that claims to be a terminal."""

    def isatty(self):
        return True


@pytest.fixture
def create_scenario(tmp_path, monkeypatch):
    """Return a function that creates the directories and files of a scenario."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(cluster_selection, "LAB_STATE", tmp_path / "run/lab")
    monkeypatch.chdir(tmp_path)

    def make(scenario):
        folders = [get_state_dir(name).path for name in scenario.known]
        folders += [tmp_path / "run/lab"] * (scenario.lab == "up")
        for folder in folders:
            folder.mkdir(parents=True)
            (folder / "endpoints.json").write_text("{}")
        if scenario.lab == "half made":
            (tmp_path / "run/lab").mkdir(parents=True)
        if scenario.file:
            (tmp_path / "cluster.toml").write_text(scenario.file)

    return make


def select_or_refuse(select, *words):
    try:
        return select(*words).name
    except CommandError:
        return REFUSED


@pytest.mark.parametrize("name", SCENARIOS)
def test_commands_select_default_cluster_only_if_unambiguous(create_scenario, monkeypatch, name):
    scenario = SCENARIOS[name]
    create_scenario(scenario)
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    assert select_or_refuse(select_cluster_for_read, None) == scenario.status
    assert select_or_refuse(select_cluster_for_change, None) == scenario.order
    # Without a terminal, a change never goes to an unnamed cluster other than the lab.
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert select_or_refuse(select_cluster_for_publish, None, None) == scenario.publish
    assert select_or_refuse(select_cluster_for_change, None) == (
        "lab" if scenario.order == "lab" else REFUSED
    )


@pytest.mark.parametrize(
    ("scenario", "expected"),
    [
        (Scenario((), "up", NAMED), "lab"),
        (Scenario((MAIL,), "up", NAMED), "lab"),
        (Scenario((MAIL, SHOP), "", NAMED), SHOP),
        (Scenario((MAIL,), "", NAMED), REFUSED),
        (Scenario((SHOP,), "half made", NAMED), REFUSED),
    ],
)
def test_publish_with_file_asks_nothing_if_one_cluster_can_be_meant(
    create_scenario, monkeypatch, scenario, expected
):
    create_scenario(scenario)
    monkeypatch.setattr(sys, "stdin", Terminal())
    assert select_or_refuse(select_cluster_for_publish, None, Path("cluster.toml")) == expected


@pytest.mark.parametrize("file", [NAMED, "disk_gib = 4", ""])
@pytest.mark.parametrize("command", ["publish", "status", "drain node1", "stop", "shell node1"])
def test_command_without_terminal_names_lab_and_cluster(
    create_scenario, expect_error, file, command
):
    create_scenario(Scenario((SHOP,), "up", file))
    assert_names(expect_error(*command.split()), "--cluster lab", "--cluster shop")


@pytest.mark.parametrize("answer", ["lab", SHOP])
def test_command_at_terminal_asks_for_lab_or_cluster(create_scenario, monkeypatch, answer):
    """Neither an empty answer nor a cluster that the file is not for is accepted."""
    create_scenario(Scenario((MAIL, SHOP), "up", NAMED))
    monkeypatch.setattr(sys, "stdin", Terminal(f"\n{MAIL}\n{answer}\n" * 3 + "y\n"))
    assert select_cluster_for_publish(None, Path("cluster.toml")).name == answer
    assert select_cluster_for_read(None).name == answer
    assert select_cluster_for_change(None).name == answer


def test_status_beside_settings_file_says_that_no_lab_is_running(create_scenario):
    create_scenario(Scenario(file=NAMED))
    with pytest.raises(CommandError, match=r"lab up --config cluster\.toml`"):
        select_cluster_for_read(None)


@pytest.mark.parametrize("verb", ["status", "publish"])
def test_unknown_cluster_name_lists_known_clusters(create_scenario, monkeypatch, verb):
    create_scenario(Scenario((SHOP,), "up"))
    # Azure's packages must not be needed.
    monkeypatch.setitem(sys.modules, "deploy.operations.azure.workflows", None)
    result = CliRunner().invoke(root_command, [verb, "--cluster", "shpo"])
    assert_names(result.exception, "'shpo'", "--cluster lab", "--cluster shop")


CLUSTER_COMMANDS = [["status"], ["watch"], ["publish"], ["drain", "node1"], ["keys", "replace"]]


@pytest.mark.parametrize("words", CLUSTER_COMMANDS)
def test_missing_state_dir_suggests_recovering_it(create_scenario, words):
    create_scenario(Scenario())
    result = CliRunner().invoke(root_command, [*words, "--cluster", SHOP])
    assert_names(result.exception, "'shop'", "`active-passive recover ADDRESS`")


def test_declining_cluster_confirmation_aborts(create_scenario, monkeypatch):
    create_scenario(SCENARIOS["a cluster"])
    monkeypatch.setattr(sys, "stdin", Terminal("n\n"))
    with pytest.raises(click.Abort):
        select_cluster_for_change(None)


def test_cluster_option_accepts_name_or_directory(create_scenario, tmp_path):
    create_scenario(Scenario((MAIL, SHOP), "up"))
    (tmp_path / "shop").mkdir()  # An unrelated directory with the same name.
    folder = get_state_dir(SHOP).path
    assert resolve_cluster("shop") == resolve_cluster(str(folder)) == folder
    assert resolve_cluster("lab") == tmp_path / "run/lab"


def test_cluster_name_that_clashes_with_running_local_cluster_is_rejected(create_scenario):
    create_scenario(Scenario(("lab",), "up"))
    with raises_naming(CommandError, f"--cluster {get_state_dir('lab').path}") as raised:
        resolve_cluster("lab")
    assert str(raised.value).count("--cluster /") == 2


def test_selected_cluster_is_announced_on_stderr(create_scenario):
    create_scenario(Scenario((SHOP,)))
    result = CliRunner().invoke(root_command, ["status", "--json"])
    assert result.stdout == ""
    assert result.stderr == "Using cluster shop.\n"


def test_configured_signing_key_applies_only_to_its_cluster(create_scenario, tmp_path):
    named = make_ssh_key(tmp_path / "mine", "me")
    usual = make_ssh_key(tmp_path / "usual", "me")
    create_scenario(Scenario((MAIL, SHOP), "", f'{NAMED}\nsigning_key = "{named}"'))
    assert resolve_signing_key("", get_state_dir(SHOP).path) == named
    with pytest.raises(CommandError, match="SSH"):
        resolve_signing_key("", get_state_dir(MAIL).path)
    assert resolve_signing_key(str(usual), get_state_dir(MAIL).path) == usual
    (tmp_path / "cluster.toml").write_text(f'signing_key = "{named}"\n')
    assert resolve_signing_key("", get_state_dir(MAIL).path) == named
