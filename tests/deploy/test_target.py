"""Which cluster a command means, for each way in which people have some."""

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
from deploy.operations import apply_release as order
from deploy.root_command import root_command
from deploy.state_dir import get_state_dir
from tests.support.ssh_keys import make_ssh_key

REFUSED = "refused"
SHOP, MAIL = "shop", "mail"


class Row(NamedTuple):
    """What is there, and which cluster `status`, an order and `publish` mean then."""

    known: tuple[str, ...] = ()
    lab: str = ""  # "up" or "half made"
    file: str = ""  # the text of cluster.toml
    status: str = REFUSED
    order: str = REFUSED
    publish: str = REFUSED


NAMED = f'name = "{SHOP}"'
ROWS = {
    "nothing": Row(),
    "a lab": Row((), "up", "", "lab", "lab", "lab"),
    "a lab, and a cluster on Azure": Row((SHOP,), "up", "", "lab", "lab"),
    "a lab, and a cluster on Azure with its cluster.toml": Row((SHOP,), "up", NAMED, "lab", "lab"),
    "a lab that is half made": Row((), "half made"),
    "a lab that is half made, and a cluster on Azure": Row((SHOP,), "half made"),
    "a cluster": Row((SHOP,), "", "", SHOP, SHOP, SHOP),
    "a cluster with its cluster.toml": Row((SHOP,), "", NAMED, SHOP, SHOP, SHOP),
    "a cluster that was named by an option, and a cluster.toml without a name": Row(
        (SHOP,), "", "disk_gib = 64", SHOP, SHOP, SHOP
    ),
    "two clusters": Row((MAIL, SHOP)),
    "two clusters, one with its cluster.toml": Row((MAIL, SHOP), "", NAMED, SHOP, SHOP, SHOP),
    "a cluster.toml from another computer": Row((MAIL,), "", NAMED),
}


class Terminal(io.StringIO):
    """Somebody who types."""

    def isatty(self):
        return True


@pytest.fixture
def place(tmp_path, monkeypatch):
    """Makes what a row has, with the current folder in it."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(cluster_selection, "LAB_STATE", tmp_path / "run/lab")
    monkeypatch.chdir(tmp_path)

    def make(row):
        folders = [get_state_dir(name).path for name in row.known]
        folders += [tmp_path / "run/lab"] * (row.lab == "up")
        for folder in folders:
            folder.mkdir(parents=True)
            (folder / "endpoints.json").write_text("{}")
        if row.lab == "half made":
            (tmp_path / "run/lab").mkdir(parents=True)
        if row.file:
            (tmp_path / "cluster.toml").write_text(row.file)

    return make


def meant(choice, *words):
    try:
        return choice(*words).name
    except CommandError:
        return REFUSED


@pytest.mark.parametrize("who", ROWS)
def test_which_cluster_is_meant_if_nobody_names_one(place, monkeypatch, who):
    row = ROWS[who]
    place(row)
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    found = (
        meant(select_cluster_for_read, None),
        meant(select_cluster_for_change, None),
        meant(select_cluster_for_publish, None, None),
    )
    assert found == (row.status, row.order, row.publish)
    # Where nobody answers, as in a pipeline, an order never goes to a cluster that was not named.
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert meant(select_cluster_for_change, None) == ("lab" if row.order == "lab" else REFUSED)


def test_an_application_that_only_the_lab_has_is_led_there(place):
    place(Row((), "up", NAMED))
    with pytest.raises(CommandError, match="In the lab, use"):
        select_cluster_for_publish(None, Path("cluster.toml"))


@pytest.mark.parametrize("verb", ["status", "publish"])
def test_a_mistyped_name_gets_the_names_of_the_clusters_there_are(place, monkeypatch, verb):
    place(Row((SHOP,), "up"))
    monkeypatch.setitem(sys.modules, "deploy.operations.azure", None)  # it needs no Azure packages
    ran = CliRunner().invoke(root_command, [verb, "--cluster", "shpo"])
    said = "no cluster 'shpo': use --cluster lab or --cluster shop, or copy its state folder"
    assert said in str(ran.exception)


ABOUT_ONE = [["status"], ["watch"], ["publish"], ["drain", "node1"], ["keys", "rotate"]]


@pytest.mark.parametrize("words", ABOUT_ONE)
def test_a_colleague_who_names_the_cluster_is_told_to_copy_its_state_folder(place, words):
    place(Row())
    ran = CliRunner().invoke(root_command, [*words, "--cluster", SHOP])
    folder = get_state_dir(SHOP).path.parent
    assert f"no cluster 'shop': copy its state folder into {folder}, from" in str(ran.exception)


def test_who_does_not_confirm_the_cluster_changes_nothing(place, monkeypatch):
    place(ROWS["a cluster"])
    monkeypatch.setattr(sys, "stdin", Terminal("n\n"))
    with pytest.raises(click.Abort):
        select_cluster_for_change(None)


def test_a_cluster_is_named_by_name_or_folder(place, tmp_path):
    place(Row((MAIL, SHOP), "up"))
    (tmp_path / "shop").mkdir()  # of another program
    folder = get_state_dir(SHOP).path
    assert resolve_cluster("shop") == resolve_cluster(str(folder)) == folder
    assert resolve_cluster("lab") == tmp_path / "run/lab"


def test_a_cluster_may_be_called_lab_too(place):
    place(Row(("lab",), "up"))
    with pytest.raises(CommandError, match="--cluster lab: use "):
        resolve_cluster("lab")


def test_the_line_that_names_the_cluster_is_not_in_the_way_of_json(place):
    place(Row((SHOP,)))
    ran = CliRunner().invoke(root_command, ["status", "--json"])
    assert (ran.stdout, ran.stderr) == ("", "Cluster shop:\n")


def test_the_signing_key_of_a_file_is_for_its_own_cluster(place, tmp_path):
    named, usual = make_ssh_key(tmp_path / "mine", "me"), make_ssh_key(tmp_path / "usual", "me")
    place(Row((MAIL, SHOP), "", f'{NAMED}\nsigning_key = "{named}"'))
    assert order.resolve_signing_key("", get_state_dir(SHOP).path) == named
    with pytest.raises(CommandError, match="no file"):
        order.resolve_signing_key("", get_state_dir(MAIL).path)
    assert order.resolve_signing_key(str(usual), get_state_dir(MAIL).path) == usual
    (tmp_path / "cluster.toml").write_text(f'signing_key = "{named}"\n')
    assert order.resolve_signing_key("", get_state_dir(MAIL).path) == named
