"""Open the shared disks that released versions have written, or their snapshots."""

import os
import subprocess
import sys

import pytest

from agent.disk import disk
from tests.agent.scripts.test_disk import CUSTOMERS, WRITE_DATA, has_filesystem, run_shell
from tests.agent.support.disk_nodes import DATA, boot_disk_nodes, move_role
from tests.support.released import PREVIOUS_VERSION, RELEASES, extract_source

pytestmark = pytest.mark.slow

FORMAT = "from agent.disk.disk import *; create_filesystem(image); write_in_use_tag(image)"
FORMAT_BY_VERSION = {
    "0.4.0": "from agent.disk import *; make_file_system(image)",
    "0.5.0": "from agent.disk import *; make_file_system(image); claim(image)",
    "0.9.0": FORMAT,
    "0.10.0": FORMAT,
    PREVIOUS_VERSION: FORMAT,
}
"""What the first active node did with a blank disk, in each version that has changed the format."""
PRINT_DISK_PROGRAM = """
from pathlib import Path
from deploy.release.bundle import DISK_ENTRY_MODULE, bundle_modules
print(bundle_modules(Path.cwd(), DISK_ENTRY_MODULE))
"""


@pytest.fixture
def run_released(version, tmp_path_factory):
    """Return a function that runs Python code with the modules of a released version."""
    source = extract_source(RELEASES[version], tmp_path_factory.getbasetemp())
    environment = os.environ | {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
    return lambda code: subprocess.check_output(
        [sys.executable, "-c", code], cwd=source, env=environment, text=True, timeout=60
    )


@pytest.mark.parametrize("version", FORMAT_BY_VERSION)
def test_file_system_of_a_release_is_recognized_and_stays_whole(version, run_released, tmp_path):
    image = tmp_path / "image"
    run_shell(image, "truncate -s 64M $DISK")
    run_released(f"image = {str(image)!r}; {FORMAT_BY_VERSION[version]}")
    run_shell(image, WRITE_DATA)

    assert has_filesystem(image)
    disk.write_in_use_tag(str(image))
    run_shell(image, "fsck.ext4 -fn $DISK")
    assert run_shell(image, "debugfs -R 'cat customers' $DISK") == CUSTOMERS


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")
@pytest.mark.parametrize("version", ["0.9.0", "0.10.0", PREVIOUS_VERSION])
@pytest.mark.parametrize("successor", ["upgraded node", "new node"])
def test_directory_that_a_release_has_shared_is_served(run_released, tmp_path, successor):
    """A new node knows only what is on the disk, as when a snapshot is restored to new VMs."""
    (tmp_path / "released.py").write_text(run_released(PRINT_DISK_PROGRAM))
    with boot_disk_nodes(tmp_path) as (node1, node2):
        for node in (node1, node2) if successor == "upgraded node" else (node1,):
            node.shell(f"cp {tmp_path}/released.py /etc/bootstrap/disk.py")
            node.disk(f"bind {DATA}")
        node1.disk("take")
        node1.write("orders")
        node1.shell("echo invoices > /srv/active/file")

        node2.shell(f"cp {tmp_path}/disk.py /etc/bootstrap/disk.py")
        move_role(node1, node2)
        assert node2.read() == "orders"
        assert node2.shell(f"stat -c %u:%g:%a {DATA}") == "544:545:2750"
        assert node2.shell("cat /srv/active/file") == "invoices"
        node2.write("more orders")

        node1.shell(f"cp {tmp_path}/disk.py /etc/bootstrap/disk.py")
        move_role(node2, node1)
        assert node1.read() == "more orders"
