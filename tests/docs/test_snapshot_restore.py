"""Paste the commands of "Restore a snapshot" in docs/backups.md into a shell, with a fake `az`."""

import json
import os
import shlex
import subprocess
import sys
import textwrap

import pytest

from deploy.azure.resources import OWNER_TAG
from tests.docs.support import fake_az
from tests.docs.support.documents import FENCED_BLOCK, read_document
from tests.docs.support.fake_az import format_id

DISK = format_id("NAME", "disks", "active")
SNAPSHOT = format_id("BACKUPS", "snapshots", "monday")
VMS = [format_id("NAME", "virtualMachines", f"node{number}") for number in (1, 2, 3)]
SUCCESS = "The snapshot was restored."
CALLS_OF_RESTORE = 11
SHELLS = {
    "interactive bash": ["bash", "--norc", "--noediting", "+o", "history", "-i"],
    "script": ["sh"],
}


def read_blocks(heading):
    section = read_document("docs/backups.md").split(f"# {heading}\n")[1].split("\n#")[0]
    return [textwrap.dedent(block) for block in FENCED_BLOCK.findall(section)]


LIST_SNAPSHOTS, REMOVE_LOCK, RESTORE = read_blocks("Restore a snapshot")
(CREATE_MISSING_DISK,) = read_blocks("If the shared disk is lost")


class Terminal:
    """An operator's shell, in which `az` reaches a locked disk and an older snapshot of it."""

    def __init__(self, directory, shell):
        self.shell = shell
        self.state_path = directory / "state.json"
        self.resources = {
            DISK: {"data": "today", "vms": VMS, "lock": "data"},
            SNAPSHOT: {"data": "monday"},
        }
        self.calls = []
        program = directory / "az"
        command = shlex.join([sys.executable, "-IS", fake_az.__file__])
        program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        program.chmod(0o755)
        self.env = {"PATH": f"{directory}:{os.defpath}", "FAKE_AZ_STATE": str(self.state_path)}

    def paste(self, text, failing_call=None):
        """Run the text, and return its lines of output. The shell must survive any error."""
        state = {"resources": self.resources, "calls": [], "failing_call": failing_call}
        self.state_path.write_text(json.dumps(state))
        result = subprocess.run(
            self.shell,
            input=f"{text}echo still open\n",
            env=self.env,
            capture_output=True,
            text=True,
            timeout=120,
            check=True,
            start_new_session=True,  # An interactive shell would take over pytest's terminal.
        )
        print(result.stdout, result.stderr)
        state = json.loads(self.state_path.read_text())
        self.resources = state["resources"]
        self.calls = state["calls"]
        *lines, last_line = result.stdout.splitlines()
        assert last_line == "still open"
        return lines

    def assert_restored(self):
        """Check that `azure up` would accept the new disk, and that no data is lost."""
        others = dict(self.resources)
        assert others.pop(DISK) == {
            "data": "monday",
            "sku": "Premium_ZRS",
            "max_shares": str(len(VMS)),
            "tags": f"made-by={OWNER_TAG['made-by']}",
        }
        assert {resource["data"] for resource in others.values()} == {"monday", "today"}
        # `azure down` refuses to delete a resource group that has other resources in it.
        assert [key for key in others if "/BACKUPS/" not in key] == []


@pytest.fixture(params=SHELLS)
def terminal(request, tmp_path):
    return Terminal(tmp_path, SHELLS[request.param])


def test_restore_replaces_disk_and_keeps_snapshot_of_present_data(terminal):
    assert terminal.paste(LIST_SNAPSHOTS) == [SNAPSHOT]
    terminal.paste(REMOVE_LOCK)
    assert terminal.paste(RESTORE)[-1] == SUCCESS
    assert len(terminal.calls) == CALLS_OF_RESTORE
    terminal.assert_restored()


@pytest.mark.parametrize("block", [RESTORE, CREATE_MISSING_DISK], ids=["restore", "create"])
def test_misspelled_snapshot_name_changes_nothing(terminal, block):
    terminal.paste(REMOVE_LOCK)
    resources_before = terminal.resources
    assert terminal.paste(block.replace("monday", "mondya")) == []
    assert terminal.calls == ["snapshot show"]
    assert terminal.resources == resources_before


def test_restore_can_be_repeated_after_forgotten_lock(terminal):
    assert SUCCESS not in terminal.paste(RESTORE)
    assert terminal.resources[DISK]["data"] == "today"
    terminal.paste(REMOVE_LOCK)
    assert terminal.paste(RESTORE)[-1] == SUCCESS
    terminal.assert_restored()


@pytest.mark.slow
@pytest.mark.parametrize("failing_call", range(1, CALLS_OF_RESTORE + 1))
def test_failure_of_any_command_loses_no_data_and_manual_leads_on(tmp_path, failing_call):
    terminal = Terminal(tmp_path, SHELLS["interactive bash"])
    terminal.paste(REMOVE_LOCK)
    assert SUCCESS not in terminal.paste(RESTORE, failing_call)
    assert {resource["data"] for resource in terminal.resources.values()} == {"monday", "today"}
    # Only the last command's failure may leave the cluster without a disk.
    assert (DISK in terminal.resources) == (failing_call < CALLS_OF_RESTORE)
    terminal.paste(RESTORE if DISK in terminal.resources else CREATE_MISSING_DISK)
    terminal.assert_restored()


def test_disk_is_kept_if_azure_cannot_create_one_from_the_snapshot(terminal):
    """The fake refuses the option, as Azure would refuse a disk in another region."""
    terminal.paste(REMOVE_LOCK)
    resources_before = terminal.resources
    assert SUCCESS not in terminal.paste(RESTORE.replace("--max-shares", "--refused"))
    assert terminal.resources == resources_before
