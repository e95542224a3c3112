"""What a cluster is made of (`plan`), and who makes it: Azure, or this machine (`lab`)."""

PROJECT_NAME = "azure-active-passive-cluster"
"""What everything of ours is known by: folders, control groups, tags, pages."""


class CommandError(Exception):
    """One sentence for the operator: which file or value is wrong, and what would be right.

    `python -m deploy` prints it on standard error and exits with 2.
    """
