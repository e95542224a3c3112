"""Builds the commands that rerun this program or install its dependencies.

Both depend on how it was installed: from a checkout, or with pip, pipx or uv.
"""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
lazy from importlib.metadata import requires

from deploy import PROJECT_NAME, CommandError
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.quoting import join_command, quote_argument

COMMAND_NAME = "active-passive"


def get_program_command() -> str:
    """Return a shell command that starts this installation of the program from any directory."""
    script = Path(sys.argv[0])
    if script.stem != COMMAND_NAME:
        return join_command([sys.executable, "-m", "deploy"])
    found = shutil.which(COMMAND_NAME) if sys.platform == "win32" else None
    if found and Path(found).parent == script.absolute().parent:
        return COMMAND_NAME  # No quoted path runs in both PowerShell and cmd.exe.
    return join_command([str(script.absolute())])


def quote_path(path: Path) -> str:
    """Return a path as one word of a shell command that the operator can copy."""
    return quote_argument(str(path))


def is_cloud_shell() -> bool:
    """Return whether this is Azure Cloud Shell, which sets this variable for the Azure CLI."""
    return bool(os.environ.get("ACC_CLOUD"))


def can_run_lab() -> bool:
    """Return whether the lab may be advised. It needs Linux, and Cloud Shell grants no root."""
    return sys.platform == "linux" and not is_cloud_shell()


class RootRequiredError(CommandError):
    """Raised by a command that needs root, before it changes anything, so that it can be rerun.

    `extra_args` are options to add for the rerun, where root's environment would give other
    defaults.
    """

    def __init__(self, message: str, *extra_args: str) -> None:
        super().__init__(message)
        self.extra_args = extra_args


def reexec_as_root(*extra_args: str) -> None:
    """Replace this process with the same command line under sudo, with `extra_args` appended.

    Return only if sudo is missing or the user may not use it.
    """
    if shutil.which("sudo") and can_use_sudo():
        sys.stdout.flush()
        argv = ["sudo", *shlex.split(get_program_command()), *sys.argv[1:], *extra_args]
        os.execvp("sudo", argv)  # noqa: S606


def can_use_sudo() -> bool:
    """Return whether the user may use sudo, asking for a password only on a terminal."""
    if subprocess.run(["sudo", "-n", "true"], capture_output=True, check=False).returncode == 0:
        return True
    try:
        Path("/dev/tty").open(encoding="utf-8").close()
    except OSError:
        return False
    return subprocess.run(["sudo", "true"], check=False).returncode == 0


def format_install_hint(extra: str = "") -> str:
    """Return instructions for installing this program's dependencies, or those of a package extra.

    The instructions never name this project's package, because anybody could have published code
    under that name on a package index.
    """
    prefix = Path(sys.prefix)
    extra_suffix = f"[{extra}]" if extra else ""
    is_checkout = (CHECKOUT_DIR / "pyproject.toml").is_file()
    # Debian refuses `pip install` outside a virtual environment.
    if is_checkout and sys.prefix == sys.base_prefix:
        return f"in {CHECKOUT_DIR} run {format_venv_steps(f'.{extra_suffix}')}"
    if (prefix / "pipx_metadata.json").is_file():
        return f"run `{join_command(['pipx', 'inject', prefix.name, *list_requirements(extra)])}`"
    installer = [sys.executable, "-m", "pip", "install"]
    if find_spec("pip") is None:  # Environments created by uv have no pip.
        installer = ["uv", "pip", "install", "--python", sys.executable]
    targets = ["-e", f"{CHECKOUT_DIR}{extra_suffix}"] if is_checkout else list_requirements(extra)
    return f"run `{join_command([*installer, *targets])}`"


def format_venv_steps(target: str) -> str:
    """Return the commands that install a pip target into a new virtual environment."""
    version = "{}.{}".format(*sys.version_info)  # The system's default Python may be too old.
    if sys.platform == "win32":
        command = rf".venv\Scripts\python -m pip install {quote_argument(target)}"
        return (
            rf"`py -{version} -m venv .venv` and `{command}`, then use .venv\Scripts\{COMMAND_NAME}"
        )
    command = f".venv/bin/python -m pip install -e {quote_argument(target)}"
    return f"`python{version} -m venv .venv` and `{command}`, then use .venv/bin/{COMMAND_NAME}"


def list_requirements(extra: str) -> Iterator[str]:
    """Yield the pip requirements of a package extra, or the base ones if `extra` is empty."""
    for requirement in requires(PROJECT_NAME) or ():
        specifier, _, condition = requirement.partition(";")
        required_by_extra = condition.partition("extra == ")[2].strip("'\" )")
        if required_by_extra == extra:
            yield specifier.strip()
