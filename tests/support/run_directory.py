"""The mount options of /run in the tests' own namespaces."""

import os
import subprocess

SMALL_RUN_OPTIONS = "size=400m,nr_inodes=500k,noexec,nosuid,nodev"
"""These are those of a computer with 4 GB, as in tests/own_machine.sh."""

ROOMY_RUN_OPTIONS = "size=50%,exec,suid,dev"
"""The labs of releases up to 0.13.3 keep their files in /run, and need these."""


def remount_run(options):
    """Change the options of /run, unless it is this computer's real one."""
    if os.environ.get("OWN_MACHINE"):
        subprocess.run(["mount", "-o", f"remount,{options}", "/run"], check=True)
