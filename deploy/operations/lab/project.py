"""Remember which cluster the lab stands in for, so that it gets no other one's file by chance."""

from pathlib import Path

from deploy import LAB_STATE_DIR, CommandError
from deploy.cluster.settings import SETTINGS_FILE, Settings, find_settings_file, read_cluster_toml
from deploy.util.files import read_text_file, write_atomically

PROJECT_FILE = LAB_STATE_DIR / "project"
"""Holds the `name` of the settings file that was last applied to the lab."""


def read_project_name(file: Path) -> str:
    """Return the name of the cluster that a settings file describes."""
    return str(read_cluster_toml(file).get("name", Settings.name))


def find_file_for_lab(config: Path | None) -> Path | None:
    """Return `config`, or else ./cluster.toml. Refuse the latter if the lab runs another's file."""
    file = find_settings_file(config)
    if config or not file or not PROJECT_FILE.exists():
        return file
    running = read_text_file(PROJECT_FILE)
    if (name := read_project_name(file)) != running:
        raise CommandError(
            f"{file} is for cluster {name}, but the lab runs the file of cluster {running}. Run the"
            f" command in the directory of {running}, or remove the lab with `lab down`. To apply"
            f" this file anyway, add --config {SETTINGS_FILE}."
        )
    return file


def record_project(file: Path | None) -> None:
    """Note that the lab gets this settings file, if there is one."""
    if file:
        write_atomically(PROJECT_FILE, read_project_name(file).encode())
