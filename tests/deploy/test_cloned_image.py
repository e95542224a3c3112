"""Test the first boot of a VM whose image was taken from a cluster node."""

import subprocess

import pytest

from deploy.cloud_init import LEAVE_OTHER_CLUSTER_SCRIPT

KEPT_FILES = {"download.py", "install.sh", "manifest"}
KEPT = {*KEPT_FILES, "first-boot", "health.d", "setup"}


class Image:
    """A node's directories after cloud-init has written the first-boot files."""

    def __init__(self, root):
        self.root = root
        self.etc = root / "etc/bootstrap"
        for folder in ("first-boot", "releases", "health.d", "setup"):
            (self.etc / folder).mkdir(parents=True)
        for folder in ("bin", "run/bootstrap", "var/log/bootstrap", "etc/apache2-bootstrap"):
            (root / folder).mkdir(parents=True)
        (root / "bin/systemctl").write_text(f'#!/bin/sh\necho "$*" >> {root}/called\n')
        (root / "bin/systemctl").chmod(0o755)
        for name in (*KEPT_FILES, "installed", "term", "cluster.key", "setup.done"):
            (self.etc / name).touch()
        (root / "var/log/bootstrap/history.jsonl").touch()
        (root / "run/bootstrap/state.json").touch()
        self.write_cluster_identity(self.etc, "web", "aa")

    def write_cluster_identity(self, folder, name, identity):
        key = f'operator namespaces="x" ssh-ed25519 AAAA me{identity and " cluster=" + identity}'
        (folder / "cluster").write_text(f"{name}\n")
        (folder / "allowed_signers").write_text(f"{key}\n")

    def boot(self, name, identity, *, is_interrupted=False):
        """Boot as a node of the given cluster, and return the names in the config directory."""
        self.write_cluster_identity(self.etc / "first-boot", name, identity)
        script = LEAVE_OTHER_CLUSTER_SCRIPT
        for path in ("/etc/", "/var/", "/run/"):
            script = script.replace(path, f"{self.root}{path}")
        script = script.replace("*) mv ", "*) exit 1; mv ") if is_interrupted else script
        path = f"{self.root}/bin:/usr/bin:/bin"
        subprocess.run(["sh", "-c", script], env={"PATH": path}, check=not is_interrupted)
        return {path.name for path in self.etc.iterdir()}


@pytest.fixture
def image(tmp_path):
    return Image(tmp_path)


@pytest.mark.parametrize(("name", "identity"), [("web", "aa"), ("web", "")])
def test_vm_booted_from_image_of_same_cluster_keeps_agent_state(image, name, identity):
    before = {path.name for path in image.etc.iterdir()}
    assert image.boot(name, identity) == before
    assert not (image.root / "called").exists()


@pytest.mark.parametrize(("name", "identity"), [("web", "bb"), ("web2", ""), ("we", "aa")])
def test_vm_cloned_from_other_cluster_archives_old_agent_state(image, name, identity):
    assert {"leaving", "term"} < image.boot(name, identity, is_interrupted=True)
    assert image.boot(name, identity) == {*KEPT, "before"}
    aside = {path.name for path in (image.etc / "before").iterdir()}
    assert {"term", "cluster.key", "releases", "history.jsonl", "apache2-bootstrap"} < aside
    assert [*(image.root / "run/bootstrap").iterdir()] == []


def test_vm_cloned_from_other_cluster_deletes_old_secrets(image):
    credstore = image.root / "etc/credstore"
    credstore.mkdir()
    for name in ("db-password", "foreign"):
        (credstore / name).touch()
    (image.etc / "secrets.names").write_text("db-password\n")
    image.boot("web", "aa")
    assert (credstore / "db-password").exists()
    image.boot("web", "bb")
    assert [path.name for path in credstore.iterdir()] == ["foreign"]
