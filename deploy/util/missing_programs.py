"""Name the external programs that the operator's computer lacks, and say how to get them."""

import shutil
import sys

from deploy import CommandError

PURPOSES = {
    "git": "to build a lab from a commit",
    "openssl": "to encrypt and decrypt data with the cluster key",
    "ssh": "to log in to the nodes",
    "ssh-keygen": "to sign releases",
}


def format_program_hint(program: str) -> str:
    """Return how to install a recent enough version of one of the programs in `PURPOSES`."""
    if program == "git":
        return "Install it with `apt-get install git`."  # Only the lab runs Git.
    if program == "openssl":
        product = "OpenSSL 1.1.1 or newer"
        steps = {
            "win32": r"Git for Windows has it, so add C:\Program Files\Git\ucrt64\bin to PATH, or"
            r" C:\Program Files\Git\mingw64\bin before Git 2.56",
            "darwin": "run `brew install openssl` and"
            ' `export PATH="$(brew --prefix openssl)/bin:$PATH"`',
            "linux": "on Debian and Ubuntu, run `apt-get install openssl`",
        }
    else:
        product = "the client of OpenSSH 8.1 or newer"
        steps = {
            "win32": 'add the optional Windows feature "OpenSSH Client", or update Windows',
            "darwin": "run `brew install openssh`",
            "linux": "on Debian and Ubuntu, run `apt-get install openssh-client`",
        }
    return f"Install {product}: {steps.get(sys.platform, steps['linux'])}."


def describe_missing_program(program: str) -> str:
    """Return the error message for a program that is not installed."""
    return (
        f"{program} is required {PURPOSES[program]}, but is not installed."
        f" {format_program_hint(program)}"
    )


def require_program(program: str) -> None:
    """Raise `CommandError` unless a program is installed."""
    if not shutil.which(program):
        raise CommandError(describe_missing_program(program))
