"""What `init` writes for a new user. Lab tests boot that, unless they are about something else."""

import re
import tempfile
import time
from pathlib import Path

from deploy.cluster.settings import read_cluster_toml
from deploy.operations.lab.differences import choose_suite
from deploy.operations.project.init import build_example_files, create_new_files


def read_init_settings():
    with tempfile.TemporaryDirectory() as directory:
        create_new_files(Path(directory), build_example_files(None))
        return read_cluster_toml(Path(directory, "cluster.toml"))


INIT_SETTINGS = read_init_settings()
CLUSTER_PORT = INIT_SETTINGS["cluster_port"]
SUITE = choose_suite(INIT_SETTINGS["image"])
INIT_OPTIONS = (f"--suite={SUITE}", f"--cluster-port={CLUSTER_PORT}")
"""The options of `lab up` for a test without a cluster.toml."""

PATCH_WINDOW = time.strftime("%a 02:00", time.gmtime(time.time() + 4 * 86_400))
"""Unlike the window that `init` writes, this one never opens during a test."""


def add_init_settings(config):
    """Give a cluster.toml the image and the port that `init` writes, unless it has its own."""
    text = config.read_text()
    for name in ("cluster_port", "image"):
        if not re.search(rf"(?m)^{name} *=", text):
            text = f"{name} = {INIT_SETTINGS[name]!r}\n{text}"
    config.write_text(text)
