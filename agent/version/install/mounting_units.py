"""Recognizes a unit whose purpose includes mounting something, such as a share or a container.

A confined unit has its own mount table, so the rest of the node would not see such a mount. The
`active-passive` command imports this module too, so it must work on Windows.
"""

import contextlib
import posixpath
import re
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from agent.version.install.units import UnitProperties

START_COMMAND_PROPERTIES = ("ExecStartPre", "ExecStart", "ExecStartPost")
MOUNT_COMMAND_PATTERN = re.compile(
    r"""
    (?: ^ | [\s;&|(`'"] ) (?: /\S*/ )?
    (?: mount(?:\.\w+)? [ \t]+ (?: [-/"'$\\] | [\w.@-]+ (?: [:=/] | [ \t]+ [/"'$] ) )
      | \w+ = ["']? (?: \S*bin/ | \S*which\  | \S*command\ -v\  )? mount ["'`)]* $
      | (?:blobfuse2?|sshfs|s3fs|gcsfuse|mount-s3|bindfs|gocryptfs)\ [^=]
      | rclone\ (?:\S+\ )*mount\b
      | podman\ (?:-\S+\ |container\ |pod\ |kube\ )*(?:run|start|play)\b
      | ip\ netns\ add\b
    )
    """,
    re.VERBOSE | re.MULTILINE,
)
SHELL_SCRIPT_PATTERN = re.compile(rb"#!.*\b(ba|da)?sh\b")
PATH_WORD_PATTERN = re.compile(r"[\w.@+/-]+")
OWN_PROGRAM_DIRECTORIES = ("/usr/local/bin", "/usr/local/sbin")
MAX_SCRIPT_BYTES = 1 << 20


def decode_shell_script(path: str, content: bytes) -> str:
    """Return the lines of a shell script without its comments, or "" for any other file."""
    if path.endswith(".sh") or SHELL_SCRIPT_PATTERN.match(content):
        return re.sub(r"(?m)(^|\s)#.*", "", content.decode(errors="surrogateescape"))
    return ""


def read_shell_script(path: str) -> str:
    """Return the same for a path on this node."""
    with contextlib.suppress(OSError):
        if Path(path).is_file():
            with Path(path).open("rb") as file:
                return decode_shell_script(path, file.read(MAX_SCRIPT_BYTES))
    return ""


def list_named_paths(text: str, directories: Collection[str]) -> set[str]:
    """Return the paths that the words of a command may stand for, in any of the directories."""
    words = set(PATH_WORD_PATTERN.findall(text))
    words |= {word.rpartition("/")[2] for word in words}  # A variable may precede the slash.
    paths = (posixpath.join(directory, word) for directory in directories for word in words)
    return set(map(posixpath.normpath, paths))


def iter_command_texts(
    commands: str, directory: str, shipped: Collection[str], read_script: Callable[[str], str]
) -> Iterator[str]:
    """Yield commands that run in a directory, and the shell scripts that they lead to.

    Beyond the commands' own paths, only the `shipped` ones are read, because a script may name a
    network share that hangs.
    """
    directories = (directory or "/", *OWN_PROGRAM_DIRECTORIES)
    seen = {word for word in PATH_WORD_PATTERN.findall(commands) if word.startswith("/")}
    pending = [("/", commands), *((path, read_script(path)) for path in seen)]
    while pending:
        origin, text = pending.pop()
        yield text
        named = list_named_paths(text, (*directories, posixpath.dirname(origin))) - seen
        seen |= named
        pending += [(path, read_script(path)) for path in named if path in shipped]


def does_unit_mount(unit: UnitProperties, shipped: Collection[str]) -> bool:
    """Return whether a unit's start commands, or the shell scripts that they lead to, mount."""
    text = "\n".join(unit.get(key, "") for key in START_COMMAND_PROPERTIES)
    commands = "\n".join(re.findall(r"argv\[\]=(.*?) ; ignore_errors=", text, re.DOTALL))
    directory = unit.get("WorkingDirectory", "").lstrip("!-")
    texts = iter_command_texts(commands, directory, shipped, read_shell_script)
    return any(map(MOUNT_COMMAND_PATTERN.search, texts))
