"""Test how a new VM gets the files of a `[service]` that did not fit into its custom data."""

import json
import math
import shutil
from types import SimpleNamespace

import pytest

from agent.util.json_codec import to_json
from agent.version.download import fetch_files, store_secrets
from agent.version.install.description import INSTALLER_NAME
from agent.version.install.setup_state import SetupError, SetupPaths
from deploy.cluster.setup_files import format_checksums
from deploy.release.version_encryption import build_published_version, encrypt_version_files
from tests.support.builds import write_tree
from tests.support.http_server import Page, open_web_servers
from tests.support.messages import assert_names
from tests.support.packaging import CHECKOUT

SETUP = {INSTALLER_NAME: b"#!/bin/sh\n"}
RELEASE_DELAY_SECONDS = 65  # With `period_seconds = 60`, the agent's first run can end this late.


@pytest.fixture
def boot(tmp_path, monkeypatch):
    """Return a function that lets a new VM download its installer, and returns the content."""
    paths = SetupPaths(str(tmp_path))
    write_tree(
        paths.config_dir, {"cluster.key": "ab" * 32, "setup.sha256": format_checksums(SETUP)}
    )
    shutil.copy(CHECKOUT / "agent/scripts/download.py", paths.config_dir)
    monkeypatch.setenv("no_proxy", "*")

    def download(delay_seconds, *, published=SETUP):
        application = build_published_version(published, {}, None, paths.cluster_key)
        release = json.dumps({"generation": 1, "application": to_json(application, sparse=True)})
        files = encrypt_version_files(published, application, paths.cluster_key)
        pauses = []

        def skip_pause(seconds):
            pauses.append(seconds)
            if sum(pauses) >= delay_seconds:
                write_tree(paths.releases_dir, {"1/release.json": release})

        clock = SimpleNamespace(sleep=skip_pause, monotonic=lambda: sum(pauses))
        for module in (store_secrets, fetch_files):
            monkeypatch.setattr(module, "time", clock)
        with open_web_servers() as web:
            site = web.site("127.0.0.1")
            site.pages |= {f"/{name}": Page(content) for name, content in files.items()}
            fetch_files.prepare_work_dir(paths, f"{site.url}/bootstrap")
        return (paths.work_dir / INSTALLER_NAME).read_bytes()

    return download


def test_new_vm_reports_no_failure_while_it_awaits_a_release(boot):
    assert boot(RELEASE_DELAY_SECONDS) == SETUP[INSTALLER_NAME]


@pytest.mark.wording
@pytest.mark.parametrize(
    ("delay_seconds", "published", "cause"),
    [(math.inf, SETUP, "no release"), (0, {INSTALLER_NAME: b"newer"}, "custom data")],
)
def test_last_error_names_the_cause(boot, monkeypatch, capfd, *, delay_seconds, published, cause):
    monkeypatch.setattr(fetch_files, "DOWNLOAD_PAUSES_SECONDS", ())
    with pytest.raises(SetupError, match=rf"^fetching {INSTALLER_NAME} failed \(exit code 1\)$"):
        boot(delay_seconds, published=published)
    last_line = capfd.readouterr().out.splitlines()[-1]
    assert_names(last_line, cause)
