"""The operator's command, which creates and manages clusters on Azure and in a local lab."""

from pathlib import Path

PROJECT_NAME = "azure-active-passive-cluster"
"""The name that identifies this project's directories, control groups, tags and pages."""

LAB_CLUSTER_NAME = "lab"
"""The cluster name in the lab's signed releases."""

LAB_STATE_DIR = Path(f"/run/{PROJECT_NAME}/lab")
"""Holds all files of a running lab. `lab down` removes it."""


class CommandError(Exception):
    """An error whose message tells the operator what is wrong and how to fix it.

    The command prints the message on standard error and exits with code 2.
    """
