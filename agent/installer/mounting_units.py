"""Recognizes a unit whose purpose includes mounting something, such as a share or a container.

A confined unit has its own mount table, so the rest of the node would not see such a mount.
"""

import contextlib
import os
import re
from pathlib import Path

from agent.installer.units import UnitProperties

START_COMMAND_PROPERTIES = ("ExecStartPre", "ExecStart", "ExecStartPost")
MOUNT_COMMAND_PATTERN = re.compile(
    r"""
    (?: ^ | [\s;&|(`'"] ) (?: /\S*/ )?
    (?: mount(?:\.\w+)? [ \t]+ (?: [-/"'$\\] | [\w.@-]+[:=/] )
      | (?:blobfuse2?|sshfs|s3fs|gcsfuse|mount-s3|bindfs|gocryptfs)\ [^=]
      | rclone\ (?:\S+\ )*mount\b
      | podman\ (?:-\S+\ |container\ |pod\ |kube\ )*(?:run|start|play)\b
      | ip\ netns\ add\b
    )
    """,
    re.VERBOSE | re.MULTILINE,
)
SHELL_SCRIPT_PATTERN = re.compile(rb"#!.*\b(ba|da)?sh\b")
MAX_SCRIPT_BYTES = 1 << 20


def read_shell_script(path: Path) -> str:
    """Return the lines of a shell script without its comments, or "" for any other file."""
    with contextlib.suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                content = file.read(MAX_SCRIPT_BYTES)
            if path.suffix == ".sh" or SHELL_SCRIPT_PATTERN.match(content):
                return re.sub(r"(?m)(^|\s)#.*", "", os.fsdecode(content))
    return ""


def does_unit_mount(unit: UnitProperties) -> bool:
    """Return whether a unit's start commands, or the shell scripts that they name, mount."""
    text = "\n".join(unit.get(key, "") for key in START_COMMAND_PROPERTIES)
    commands = re.findall(r"argv\[\]=(.*?) ; ignore_errors=", text, re.DOTALL)
    paths = {word for command in commands for word in command.split() if word.startswith("/")}
    scripts = [read_shell_script(Path(path)) for path in paths]
    return any(map(MOUNT_COMMAND_PATTERN.search, (*commands, *scripts)))
