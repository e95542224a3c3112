"""Test how a directory that lags behind an export gets that export's release."""

from pathlib import Path

import pytest

from deploy import CommandError
from deploy.release.mirrored_site import MirroredSite
from deploy.release.site_releases import CURRENT_RELEASE_PATH, DirectorySite, upload_changed_files
from deploy.util.files import stage_file

VERSION_DIR = "bootstrap/application/5f3a9c01"


@pytest.fixture
def export(tmp_path):
    site = DirectorySite(tmp_path / "export")
    site.write(CURRENT_RELEASE_PATH, b"release 2")
    return site


@pytest.fixture
def served(tmp_path):
    site = DirectorySite(tmp_path / "www")
    site.write(CURRENT_RELEASE_PATH, b"release 1")
    return site


def deliver(export, served):
    """Write to both directories, and return the contents of the served files."""
    MirroredSite([export, served], [export, served]).write("bootstrap/loader.py", b"agent")
    return {path.read_bytes() for path in served.path.rglob("*") if path.is_file()}


@pytest.mark.parametrize("directory", [VERSION_DIR, "bootstrap/setup/9c015f3a"])
@pytest.mark.parametrize("name", [".env", ".env.defaults"])
def test_hidden_file_of_the_operator_is_delivered(export, served, directory, name):
    export.write(f"{directory}/{name}", b"settings")
    deliver(export, served)
    assert (served.path / directory / name).read_bytes() == b"settings"


def test_half_written_file_is_not_delivered(export, served):
    path = export.path / VERSION_DIR / "setup.sh"
    with stage_file(path, b"half", mode=0o644, directory_mode=0o755):
        assert b"half" not in deliver(export, served)


def test_other_hidden_files_stay_private(export, served):
    export.write("home/.netrc", b"private")
    export.write("bootstrap/releases/2/.netrc", b"private")
    export.write(f"{VERSION_DIR}/setup.sh", b"script")
    (export.path / "bootstrap/application/home").symlink_to(export.path / "home")
    assert b"private" not in deliver(export, served)


def test_operator_who_loses_the_race_for_a_lagging_directory_is_refused(export, served):
    site = MirroredSite([export, served], [export, served])
    served.write(CURRENT_RELEASE_PATH, b"release of a colleague")
    with pytest.raises(CommandError):
        site.write("bootstrap/loader.py", b"agent")
    assert (served.path / CURRENT_RELEASE_PATH).read_bytes() == b"release of a colleague"


def test_only_the_files_of_the_current_version_are_read_and_compared(export, served, monkeypatch):
    """`keys replace` changes those files, and the site keeps every earlier version."""
    export.write(CURRENT_RELEASE_PATH, b"release with version 5f3a9c01")
    for site, key in ((export, b"new key"), (served, b"old key")):
        site.write(f"{VERSION_DIR}/app.jar", key)
        site.write("bootstrap/application/00000000/earlier.jar", b"earlier")
    names = []
    read_bytes = Path.read_bytes
    monkeypatch.setattr(
        Path, "read_bytes", lambda path: names.append(path.name) or read_bytes(path)
    )
    upload_changed_files(MirroredSite([export, served], [export, served]), {"bootstrap/a": b""})
    assert "earlier.jar" not in names
    assert (served.path / VERSION_DIR / "app.jar").read_bytes() == b"new key"
