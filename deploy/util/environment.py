"""How this copy was installed, and so what an operator types: to run it again, to complete it."""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from deploy import PROJECT_NAME, CommandError
from deploy.util.checkout import CHECKOUT_DIR

COMMAND_NAME = "active-passive"


def get_program_command() -> str:
    """The command that runs this copy again, from any folder."""
    started = Path(sys.argv[0])
    by_name = started.stem == COMMAND_NAME
    return shlex.join([str(started.absolute())] if by_name else [sys.executable, "-m", "deploy"])


class RootRequiredError(CommandError):
    """Only root may do this. Raised before anything is done, so that `become_root` can start again.

    `words` are options to add then, where root's surroundings would choose something else.
    """

    def __init__(self, sentence: str, *words: str) -> None:
        super().__init__(sentence)
        self.extra_args = words


def reexec_as_root(*words: str) -> None:
    """Run this command again as root, with `words` behind it; comes back where `sudo` can't."""
    if shutil.which("sudo") and can_use_sudo():
        sys.stdout.flush()
        os.execvp("sudo", ["sudo", *shlex.split(get_program_command()), *sys.argv[1:], *words])  # noqa: S606


def can_use_sudo() -> bool:
    """Whether `sudo` lets this user; it asks for a password only where somebody can type one."""
    if subprocess.run(["sudo", "-n", "true"], capture_output=True, check=False).returncode == 0:
        return True
    try:
        Path("/dev/tty").open(encoding="utf-8").close()
    except OSError:
        return False
    return subprocess.run(["sudo", "true"], check=False).returncode == 0


def format_install_hint(extra: str = "") -> str:
    """How to get the packages that we use, or those of an extra, to where this copy finds them.

    The project's name is nowhere in it: under that, an index may have anybody's code.
    """
    place, this = Path(sys.prefix), f"[{extra}]" * bool(extra)
    is_checkout = (CHECKOUT_DIR / "pyproject.toml").is_file()
    if is_checkout and sys.prefix == sys.base_prefix:  # there Debian refuses `pip install`
        command = shlex.join([".venv/bin/python", "-m", "pip", "install", "-e", f".{this}"])
        words = f"`python3 -m venv .venv` and `{command}`, then use .venv/bin/{COMMAND_NAME}"
        return f"in {CHECKOUT_DIR} run {words}"
    if (place / "pipx_metadata.json").is_file():
        return f"run `{shlex.join(['pipx', 'inject', place.name, *list_requirements(extra)])}`"
    pip = [sys.executable, "-m", "pip", "install"]
    if find_spec("pip") is None:  # as in the environments that uv makes
        pip = ["uv", "pip", "install", "--python", sys.executable]
    what = ["-e", f"{CHECKOUT_DIR}{this}"] if is_checkout else list_requirements(extra)
    return f"run `{shlex.join([*pip, *what])}`"


def list_requirements(extra: str) -> Iterator[str]:
    """The packages, with their versions, that this copy needs for an extra; without: always."""
    from importlib.metadata import requires  # noqa: PLC0415 - else each verb would load it

    for needed in requires(PROJECT_NAME) or ():
        package, _, condition = needed.partition(";")
        if condition.partition("extra == ")[2].strip("'\" )") == extra:
            yield package.strip()
