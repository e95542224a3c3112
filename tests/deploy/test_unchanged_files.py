"""`publish` encrypts and uploads only what has changed, and the site still gets a whole version."""

import random
import shutil
from pathlib import Path

import pytest

from deploy.cluster.settings import load_settings
from deploy.release.signing import encrypt_bytes
from deploy.release.version_content import build_version_files
from tests.deploy import test_application
from tests.support.builds import write_tree

cluster = test_application.cluster
app = test_application.app

FILES = {"setup.sh": "#!/bin/sh\n", **{f"page{number}": f"{number}\n" for number in range(20)}}
PART_BYTES = 1 << 16


def read_current_files(app):
    prefix = f"{app.application.version}/"
    files = app.decrypt_published_files()
    return {
        name.removeprefix(prefix): data.decode()
        for name, data in files.items()
        if name.startswith(prefix)
    }


@pytest.mark.slow
def test_unchanged_files_cost_no_run_of_openssl(app, fake_program, tmp_path):
    app.write_files(FILES)
    app.publish("--no-wait")
    log = tmp_path / "openssl.log"
    fake_program("openssl", f'echo >> {log}; exec {shutil.which("openssl")} "$@"')
    app.write_files(FILES | {"page3": "new\n"})
    app.publish("--no-wait")
    assert len(log.read_text()) <= 3  # They are for the old list, the new list and one file.
    assert read_current_files(app) == FILES | {"page3": "new\n"}


@pytest.mark.slow
def test_new_version_inherits_no_fault_from_the_files_of_the_last(app, tmp_path):
    app.write_files(FILES)
    app.publish("--no-wait")
    old = app.cluster.state / "site/bootstrap/application" / app.application.version
    (tmp_path / "leaked.key").write_text("77" * 32)
    (old / "page1").unlink()
    (old / "page2").write_bytes((old / "page2").read_bytes()[:20])
    (old / "page4").write_bytes(encrypt_bytes(b"4\n", tmp_path / "leaked.key"))
    app.write_files(FILES | {"page3": "new\n"})
    app.publish("--no-wait")
    shutil.rmtree(old)
    assert read_current_files(app) == FILES | {"page3": "new\n"}


@pytest.fixture
def build_parts(tmp_path, monkeypatch):
    """Return a function that cuts a build of 400 files, with more lines for `[service]`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("deploy.release.parts.PART_BYTES", PART_BYTES)
    draw = random.Random(1)
    write_tree(Path("dist"), {f"{number:03}": draw.randbytes(2000) for number in range(400)})

    def build(lines):
        text = f'[service]\nunits = "app"\n{lines}\n[service.files]\n"/opt/app" = "dist"\n'
        Path("cluster.toml").write_text(text)
        files = build_version_files(load_settings(Path("cluster.toml"), {}))
        return [files[name] for name in files if name.endswith("app.zip")]

    return build


def test_longer_first_file_leaves_most_parts_of_a_directory_unchanged(build_parts):
    before = build_parts("keep_running = []")
    Path("dist/000").write_bytes(bytes(2050))
    after = build_parts("keep_running = []")
    assert len(after) > 12
    assert max(map(len, after)) <= PART_BYTES
    assert len(set(after) - set(before)) <= 3  # The archive's index is in the last parts.


def test_project_without_keep_running_keeps_its_parts_and_so_its_version(build_parts):
    parts = build_parts("")
    assert set(map(len, parts[:-1])) == {PART_BYTES}
    assert b"".join(parts) == b"".join(build_parts("keep_running = []"))
