"""Test how a new VM gets the files of a `[service]` that did not fit into its custom data."""

import json
import shutil
import time

import pytest

from agent.installer.description import INSTALLER_NAME
from agent.setup.downloads import prepare_work_dir
from agent.setup.state import SetupPaths
from agent.util.json_codec import to_json
from deploy.cluster.setup_files import format_checksums, map_setup_files_to_site_paths
from deploy.release.application_files import build_application, encrypt_application_files
from tests.support.builds import write_tree
from tests.support.http_server import Page, open_web_servers
from tests.support.packaging import CHECKOUT

SETUP = {INSTALLER_NAME: b"#!/bin/sh\n"}
RELEASE_DELAY_SECONDS = 65  # With `period_seconds = 60`, the agent's first run can end this late.


@pytest.mark.parametrize("is_encrypted", [True, False], ids=["release", "copy of 0.14.0"])
def test_new_vm_reports_no_failure_while_it_awaits_a_release(tmp_path, monkeypatch, is_encrypted):
    paths = SetupPaths(str(tmp_path))
    write_tree(
        paths.config_dir, {"cluster.key": "ab" * 32, "setup.sha256": format_checksums(SETUP)}
    )
    shutil.copy(CHECKOUT / "agent/scripts/download.py", paths.config_dir)
    application = build_application(SETUP, {}, None, paths.cluster_key)
    release = json.dumps({"generation": 1, "application": to_json(application, sparse=True)})
    files = map_setup_files_to_site_paths(SETUP)
    if is_encrypted:
        files = encrypt_application_files(SETUP, application, paths.cluster_key)
    pauses = []
    real_sleep = time.sleep

    def skip_pause(seconds):
        if seconds < 0.1:  # `subprocess` polls for the end of a program.
            real_sleep(seconds)
            return
        pauses.append(seconds)
        if sum(pauses) >= RELEASE_DELAY_SECONDS:
            write_tree(paths.releases_dir, {"1/release.json": release})

    monkeypatch.setattr(time, "sleep", skip_pause)
    monkeypatch.setenv("no_proxy", "*")
    with open_web_servers() as web:
        site = web.site("127.0.0.1")
        site.pages |= {f"/{name}": Page(content) for name, content in files.items()}
        prepare_work_dir(paths, f"{site.url}/bootstrap")
    assert (paths.work_dir / INSTALLER_NAME).read_bytes() == SETUP[INSTALLER_NAME]
