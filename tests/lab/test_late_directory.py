"""Upgrade a service of 0.17.1 whose data directory appears only at its first start.

A passive node has no such directory, so only the search on the active node can find the data.
Faster tests of the refusals are in tests/deploy/test_stranded_data.py.
"""

import re

import pytest

from tests.lab.support.cluster import run_cli
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command, start_command
from tests.lab.support.upgrades import (
    CLUSTER_OPTION,
    RELEASE_FILE,
    copy_checkout_with_short_trial,
    extract_release_with_lab,
    skip_without_commit,
)
from tests.support.released import RELEASES
from tests.support.upgrade_steps import (
    delete_local_directories,
    paste_service_lines,
    read_printed_commands,
)

RELEASE = RELEASES["0.17.1"]
FILES = {
    "cluster.toml": """\
ports = ["8080"]
disk_gib = 1

[service]
units = ["notes"]
""",
    "notes.service": """\
[Service]
User=notes
ExecStartPre=+/usr/bin/install -d -o notes /opt/late
ExecStart=/usr/bin/python3 -m http.server --directory /opt/late 8080
""",
    "client": """\
store() { setpriv --reuid=notes touch "/opt/late/$1"; }
load() { ls /opt/late; }
""",
}


@pytest.mark.long
@with_no_lab
@skip_without_commit(RELEASE)
def test_upgrade_keeps_a_directory_that_only_the_active_node_has(tmp_path, monkeypatch):
    released = tmp_path / "released"
    extract_release_with_lab(RELEASE, released)
    current = copy_checkout_with_short_trial(tmp_path / "current", 10)
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))  # Hide the user's own clusters.
    lab = ServiceLab(tmp_path, period_seconds=6)
    publish = ("publish", *CLUSTER_OPTION, f"--config={lab.config}")

    with lab.run(released):
        lab.store("node1", "first")
        assert "cluster.toml" in run_cli("publish", *CLUSTER_OPTION, code=2)
        refusal = run_slow_command(*publish, code=2)
        assert paste_service_lines(refusal, lab.config)["directories"] == '["/opt/late"]'
        # An operator who has only pasted the lines is told again to copy the directory.
        (command,) = read_printed_commands(run_slow_command(*publish, code=2))
        assert read_printed_commands(refusal) == [command]
        run_slow_command("stop", *CLUSTER_OPTION)
        assert read_printed_commands(run_slow_command(*publish, code=2)) == [command]
        run_slow_command(*command)
        run_slow_command("start", *CLUSTER_OPTION)
        run_slow_command(*publish, checkout=current)
        for name in ("node3", "node2"):
            run_slow_command("switchover", *CLUSTER_OPTION, f"--to={name}")
            assert "first" in lab.load(name)

        delete_local_directories(lab.config)
        upgraded = RELEASE_FILE.read_bytes()
        with start_command(*publish, checkout=released) as going_back:
            lab.wait_for("the old version", lambda: RELEASE_FILE.read_bytes() != upgraded)
            going_back.terminate()
        assert "local_directories = []" in run_slow_command(*publish, code=2)


@pytest.mark.long
@with_no_lab
@skip_without_commit(RELEASE)
def test_upgrade_finds_what_root_has_stored_before_the_last_rollout(tmp_path, monkeypatch):
    released = tmp_path / "released"
    extract_release_with_lab(RELEASE, released)
    for name, text in FILES.items():
        (tmp_path / name).write_text(re.sub("User=.*|-o notes|setpriv --reuid=notes", "", text))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))  # Hide the user's own clusters.
    lab = ServiceLab(tmp_path, period_seconds=6)
    publish = ("publish", *CLUSTER_OPTION, f"--config={lab.config}")

    with lab.run(released):
        lab.store("node1", "first")
        with (tmp_path / "notes.service").open("a") as unit:
            unit.write("Restart=always\n")
        run_slow_command(*publish, checkout=released)
        lab.fail_back()
        lines = paste_service_lines(run_slow_command(*publish, code=2), lab.config)
        assert lines == {"directories": '["/opt/late"]', "local_directories": "[]"}
