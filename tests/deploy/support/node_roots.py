"""A directory for each node, in which the node programs and the real dpkg and apt run."""

import shutil
import sys

import pytest

from deploy.operations.nodes.access import PROGRAM_ARGV
from tests.deploy.support.fake_nodes import NODES

needs_apt = pytest.mark.skipif(not shutil.which("apt-mark"), reason="apt is not installed")

ALL_IS_WELL = "No problems were found on node1, node2 and node3.\n"
FAKE_SSH = r"""
while [ $# -gt 2 ]; do shift; done
root=$NODE_ROOTS/node${1#127.0.0.1}
echo "${root##*/}" >> "$NODE_ROOTS/logins"
[ -d "$root" ] || exit 255
case $2 in *loader.py*) exit 0 ;; esac
export DPKG_ADMINDIR="$root/var/lib/dpkg" APT_CONFIG="$root/apt.conf" JOURNAL="$root/journal"
sed "s|PATHS = Paths(|&'$root'|g" | "$NODE_PYTHON" -I -c "$NODE_PROGRAM" > "$root/answer" || exit
tee -a "$NODE_ROOTS/answers" < "$root/answer"
"""


def append(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(text)


def install(root, name, state="installed", *, is_dependency=False, paths=(), **fields):
    """Record a package in dpkg's database, with the paths that it owns and any further fields."""
    fields = {
        "Package": name,
        "Status": f"install ok {state}",
        "Version": "1",
        "Architecture": "all",
        "Maintainer": "none",
        "Description": "none",
        **fields,
    }
    record = "".join(f"{key}: {value}\n" for key, value in fields.items())
    append(root / "var/lib/dpkg/status", f"{record}\n")
    append(root / f"var/lib/dpkg/info/{name}.list", "".join(f"{path}\n" for path in paths))
    if is_dependency:
        append(root / "var/lib/apt/extended_states", f"Package: {name}\nAuto-Installed: 1\n\n")


@pytest.fixture
def roots(tmp_path_factory, fake_program, monkeypatch):
    """Return the directory with three equal nodes. Its file `answers` has all that they send."""
    roots = tmp_path_factory.mktemp("nodes")
    for name in NODES:
        root = roots / name
        append(root / "apt.conf", f'Dir "{root}";\n')
        (root / "var/cache/apt").mkdir(parents=True)
        append(root / "etc/os-release", 'VERSION_ID="13"\n')
        for empty in ("journal", "etc/passwd", "etc/group", "etc/shadow"):
            append(root / empty, "")
        append(root / "etc/bootstrap/setup.sha256", "first version\n")
        append(root / "etc/bootstrap/setup.done", "")
        install(root, "postgresql")
    monkeypatch.setenv("NODE_ROOTS", str(roots))
    monkeypatch.setenv("NODE_PYTHON", sys.executable)
    monkeypatch.setenv("NODE_PROGRAM", PROGRAM_ARGV[-1])
    fake_program("ssh", FAKE_SSH)
    fake_program("journalctl", 'cat "$JOURNAL"')
    return roots
