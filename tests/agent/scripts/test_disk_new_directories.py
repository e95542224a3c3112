"""Test how disk.py shares a version's new directory, a second path, and a parent directory."""

import json
import os

import pytest

from agent.directories.survey import DirectorySurvey, PeerFiles
from tests.agent.support.disk_nodes import DATA, boot_disk_nodes, move_role
from tests.agent.support.installer_node import InstallerNode
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

NEW = "/var/lib/new"


@pytest.fixture
def nodes(tmp_path):
    """Return two nodes, of which the first is active and shares a directory with orders."""
    with boot_disk_nodes(tmp_path) as pair:
        pair[0].disk(f"bind {DATA}")
        pair[0].disk("take")
        pair[0].write("orders")
        for node in pair:
            node.shell("touch /etc/bootstrap/service-has-run")
        yield pair


def install_new_directory(node, listed=(DATA, NEW)):
    description = json.dumps({"directories": listed})
    node.shell(f"cd /etc/bootstrap; mkdir setup; echo '{description}' > setup/service.json")
    node.shell(f"mkdir {NEW}; echo initial > {NEW}/table")
    node.disk(f"bind {NEW}")


def format_survey_command(term=0, dropped=(), **answers):
    survey = json.dumps(DirectorySurvey({NEW: answers}, dropped, "node1", term)._asdict())
    return f"cd /run/bootstrap; echo '{survey}' > staged; mv staged directory_survey.json"


def answer(node, **answers):
    """Write what the node's agent has heard from its peers."""
    node.shell(format_survey_command(**answers))


def test_directory_without_files_on_other_nodes_is_shared_at_the_promotion(nodes):
    node1, node2 = nodes
    install_new_directory(node2)
    answer(node2, node1=PeerFiles.NONE_SO_FAR, node3=PeerFiles.AWAITED)
    assert node2.refresh() == [("disk_directory_pending", "certain")]
    answer(node2, node1=PeerFiles.NONE_SO_FAR, node3=PeerFiles.NONE)
    assert node2.refresh() == []
    answer(node2, term=1, node1=PeerFiles.NONE, node3=PeerFiles.NONE)
    move_role(node1, node2)
    move_role(node2, node1)
    assert node1.shell(f"cat {NEW}/table") == "initial"


@pytest.mark.parametrize(
    "earlier",
    [{"term": 1, "node1": PeerFiles.NONE_SO_FAR}, {"term": 0, "node1": PeerFiles.NONE}],
    ids=["still active", "before the election"],
)
def test_promotion_waits_for_the_last_word_of_the_previous_active_node(nodes, earlier):
    node1, node2 = nodes
    install_new_directory(node2)
    answer(node2, **earlier)
    node1.disk("leave")
    later = format_survey_command(term=1, node1=PeerFiles.SOME)
    wait = "until mountpoint -q /srv/active; do sleep 0.1; done; sleep 2"
    with node2.start(f"echo; {wait}; {later}"):
        assert node2.refuse("take").code == "disk_directory_missing"
    assert "new" not in node2.shell("ls -A /srv/active/cluster-directories")


def test_promotion_refuses_to_replace_a_directory_that_has_got_data(nodes):
    node1, node2 = nodes
    install_new_directory(node2, listed=[NEW])
    answer(node2, term=1, dropped=[DATA], node1=PeerFiles.NONE)
    node1.disk("leave")
    assert_names(node2.refuse("take"), DATA, NEW)


def test_advice_names_only_a_node_that_has_files(nodes):
    node2 = nodes[1]
    install_new_directory(node2)
    answer(node2, node1=PeerFiles.SOME, node3=PeerFiles.UNREACHABLE)
    assert f"shell node1 -- python3 /etc/bootstrap/disk.py add {NEW}`" in node2.disk("check")
    answer(node2, node1=PeerFiles.NONE_SO_FAR, node3=PeerFiles.SOME)
    assert_names(node2.disk("check"), "switchover --to node3", "shell node3")
    answer(node2, node1=PeerFiles.NONE_SO_FAR, node3=PeerFiles.UNREACHABLE)
    advice = node2.disk("check")
    assert "node3" in advice
    assert "disk.py" not in advice


def test_add_does_not_share_an_empty_directory_in_place_of_another_nodes_files(nodes):
    node1 = nodes[0]
    node1.shell(f"mkdir -p {NEW}/empty; touch {NEW}/.keep")
    for kind in (PeerFiles.SOME, PeerFiles.UNREACHABLE):
        answer(node1, node2=PeerFiles.NONE, node3=kind)
        assert_names(node1.refuse(f"add {NEW}"), "node3")
    node1.shell(f"touch {NEW}/empty/order")
    node1.disk(f"add {NEW}")
    node1.shell("test -e /srv/active/cluster-directories/var-lib-new/empty/order")


def test_allow_fill_ends_if_the_service_writes_just_before_the_move(nodes):
    node1, node2 = nodes
    node1.disk(f"allow-fill {NEW}")
    install_new_directory(node2)
    node1.shell(f"mkdir {NEW}; touch {NEW}/order")
    node1.disk("leave")
    assert node2.refuse("take").code == "disk_directory_missing"


def test_second_path_shows_the_same_files_and_outlives_the_first(nodes):
    node1, node2 = nodes
    node1.shell(f"mkdir {NEW}; touch {NEW}/own")
    assert node1.refuse(f"adopt {NEW} {DATA}").code == "local_copy_has_data"
    node1.shell(f"rm -r {NEW}")
    node1.disk(f"adopt {NEW} {DATA}")
    node1.write("more orders")
    move_role(node1, node2)
    assert node2.shell(f"cat {NEW}/table") == node2.read() == "more orders"
    node2.disk(f"copy-back {DATA}")
    node1.disk(f"unbind {DATA}")
    move_role(node2, node1)
    assert node1.shell(f"cat {NEW}/table") == "more orders"
    assert node1.disk("check") == ""


def test_parent_replaces_its_subdirectory_without_a_step_on_the_standby(nodes):
    node1, node2 = nodes
    node1.shell("mkdir -p /srv/app/data; echo photos > /srv/app/data/table")
    node2.shell("mkdir -p /srv/app/data")
    node1.disk("add /srv/app/data")
    node2.refresh()
    assert_names(node1.refuse("add /srv/app"), "copy-back /srv/app/data`", "add /srv/app`")
    node1.disk("copy-back /srv/app/data")
    assert node2.refresh() == [("disk_directory_gone", "certain")]
    node1.disk("add /srv/app")
    assert node2.refresh() == []
    node2.disk("bind /srv/app/data")  # The old version is installed again.
    move_role(node1, node2)
    assert node2.shell("cat /srv/app/data/table") == "photos"


@pytest.mark.parametrize("is_active", [False, True])
def test_cover_that_a_subdirectory_has_left_below_its_parent_is_removed(nodes, is_active):
    node1, node2 = nodes
    node1.shell(f"umount {DATA}; umount {DATA}" if is_active else ":")
    node = node1 if is_active else node2
    node.shell(f"mkdir {DATA}/child; mount -t tmpfs -o ro cluster-cover {DATA}/child")
    node.shell(f"mount -t tmpfs -o ro cluster-cover {DATA}")
    assert node.refresh() == []
    if is_active:
        node.disk(f"copy-back {DATA}")
        assert node.read() == "orders"
    else:
        assert node.is_covered()
    node.shell(f"! grep {DATA}/child /proc/self/mountinfo")


def test_installation_forgets_the_directory_of_a_withdrawn_version(nodes, tmp_path):
    node2 = nodes[1]
    installer = InstallerNode(node2, tmp_path)
    table = 'units = ["shop"]\nlocal_directories = ["/"]\ndirectories = '
    files = {"shop.service": "[Service]\nUser=shop\nExecStart=/bin/true\n"}
    installer.install(f'{table}["{NEW}"]', files)
    assert NEW in node2.disk("check")
    installer.install(f"{table}[]", files)
    assert node2.disk("check") == ""
