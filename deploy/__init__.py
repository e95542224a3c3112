"""The operator's command, which creates and manages clusters on Azure and in a local lab."""

import sys
from pathlib import Path

# After `git pull`, an earlier virtual environment would otherwise end in a syntax error.
if sys.version_info < (3, 15):  # noqa: UP036
    print(
        f"active-passive: This version needs Python 3.15 or newer, but {sys.executable} is older."
        " Install the command again with a newer Python, as docs/computers.md describes.",
        file=sys.stderr,
    )
    sys.exit(2)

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
