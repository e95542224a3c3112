"""Make directory trees like those of build tools, and compare them with what a node has."""

import hashlib
import os
import random
from pathlib import Path

LARGE_BYTES = 17 << 20  # This is more than one download may have.


def write_tree(directory, tree):
    """Create files by name. A text that begins with "-> " makes a link, and None a directory."""
    for name, content in tree.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if content is None:
            path.mkdir()
        elif isinstance(content, bytes):
            path.write_bytes(content)
        elif content.startswith("-> "):
            path.symlink_to(content.removeprefix("-> "))
        else:
            path.write_text(content)


def describe_tree(directory):
    """Return the checksum of each file, and the path at which each link ends, by name."""
    tree = {}
    for parent, subdirectories, names in os.walk(directory):
        for path in (Path(parent, name) for name in subdirectories + names):
            name = path.relative_to(directory).as_posix()
            if path.is_symlink():
                tree[name] = f"-> {os.path.relpath(path.resolve(), directory.resolve())}"
            elif path.is_file():
                tree[name] = hashlib.sha256(path.read_bytes()).hexdigest()
    return tree


def add_large_build(project, seed=1):
    """Add a build with links to a project from `init mariadb`, or replace it. Return its tree."""
    build = project / "dist"
    if not build.exists():
        write_tree(build, {"lib/1.0/main.js": "main", "lib/current": "-> 1.0", "run": "-> app.jar"})
        with (project / "cluster.toml").open("a") as config:
            config.write('"/opt/ledger" = "dist"\n')
    write_tree(build, {"app.jar": random.Random(seed).randbytes(LARGE_BYTES)})
    return describe_tree(build)


def assert_node_installs(node, tree, *, is_first_boot=False):
    """Assert that a stand-in node ends up with the tree of `add_large_build`."""
    assert describe_tree(node.install_files(is_first_boot=is_first_boot) / "opt/ledger") == tree
