"""Run restic with the variables of the operator's secret, and explain its failures."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from agent.backup.records import BackupError

OPEN_TIMEOUT_SECONDS = 60
QUERY_TIMEOUT_SECONDS = 900
TRANSFER_TIMEOUT_SECONDS = 48 * 3600
MAX_OUTPUT_BYTES = 64 << 20
MAX_ERROR_LINES = 20
EXIT_UNREAD_FILES = 3
DEFAULT_VARIABLES = {
    "RESTIC_CACHE_DIR": "/var/cache/restic",
    # With its default of 4M, rclone can hang for good after a short outage of the storage.
    "RCLONE_AZUREBLOB_CHUNK_SIZE": "64M",
    "RCLONE_CONFIG": "/dev/null",
}


def parse_variables(text: str) -> dict[str, str]:
    """Return the values of lines such as NAME=VALUE or NAME="VALUE", and skip all other lines."""
    variables = {}
    for name, value in re.findall(r"(?m)^\ufeff?[ \t]*(?:export +)?(\w+) *=(.*)$", text):
        variables[name] = value.strip()
        if variables[name].startswith(("'", '"')):
            with contextlib.suppress(ValueError):
                variables[name] = " ".join(shlex.split(value))
    return variables


def has_only_vanished_files(errors: str) -> bool:
    """Return whether restic has only missed files that the service has deleted meanwhile."""
    lines = [line for line in errors.splitlines() if line.startswith("error")]
    return bool(lines) and all(line.endswith("no such file or directory") for line in lines)


def unwrap_error(line: str) -> str:
    """Return the text of an error. With --json, restic 0.17 and newer print it inside an object."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        return str(json.loads(line)["message"])
    return line


class Repository:
    """The restic repository that a secret names."""

    def __init__(self, secret: Path) -> None:
        self.secret_name = secret.name
        variables = parse_variables(secret.read_text(encoding="utf-8", errors="replace"))
        self.environment: Mapping[str, str] = DEFAULT_VARIABLES | dict(os.environ) | variables

    def run(
        self,
        *arguments: str,
        stdin: IO[bytes] | int = subprocess.DEVNULL,
        timeout_seconds: float = QUERY_TIMEOUT_SECONDS,
    ) -> str:
        """Run restic, and return its output. Raises `BackupError` with its last errors."""
        # With pipes, an rclone that outlives restic would keep this function waiting.
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as error_file:
            try:
                exit_code = subprocess.call(
                    ["restic", "--quiet", *arguments],
                    stdin=stdin,
                    stdout=output,
                    stderr=error_file,
                    env=self.environment,
                    timeout=timeout_seconds,
                )
                problem = f"has failed with exit code {exit_code}"
            except subprocess.TimeoutExpired:
                exit_code, problem = -1, f"did not finish within {timeout_seconds:g} s"
            error_file.seek(0)
            errors = error_file.read(MAX_OUTPUT_BYTES).decode(errors="replace")
            if exit_code and not (
                exit_code == EXIT_UNREAD_FILES and has_only_vanished_files(errors)
            ):
                remedy = self.advise(arguments[0], errors)
                summary = f"`restic {arguments[0]}` {problem}.{remedy}"
                lines = map(unwrap_error, errors.splitlines()[-MAX_ERROR_LINES:])
                raise BackupError("\n".join([*lines, summary]))
            output.seek(0)
            return output.read(MAX_OUTPUT_BYTES).decode(errors="replace")

    def advise(self, command: str, errors: str) -> str:
        """Return a remedy for restic's errors, with a space before it, or ""."""
        if "wrong password" in errors:
            return f" Correct RESTIC_PASSWORD in {self.secret_name}, and publish."
        if "already locked" in errors:
            return " Another run has locked the repository. A crashed one's lock lasts 30 minutes."
        if command in ("cat", "snapshots"):
            # restic cannot tell a refused access from a missing repository.
            return (
                f" Check the repository's address and key in {self.secret_name}, and any firewall."
                " If it is new, run `active-passive backup --create-repository`."
            )
        return ""

    def query(self, *arguments: str, timeout_seconds: float = QUERY_TIMEOUT_SECONDS) -> Any:
        """Return restic's JSON output. The lock of an interrupted run cannot block a query."""
        output = self.run(*arguments, "--no-lock", timeout_seconds=timeout_seconds)
        try:
            return json.loads(output)
        except ValueError:
            raise BackupError(f"The output of `restic {arguments[0]}` cannot be read.") from None

    def read_id(self) -> str:
        """Return the repository's ID, or raise `BackupError` if it cannot be opened."""
        return str(self.query("cat", "config", timeout_seconds=OPEN_TIMEOUT_SECONDS)["id"])

    def feed(self, arguments: Sequence[str], reader: Sequence[str], label: str) -> None:
        """Pipe restic's output into a program, and raise `BackupError` unless both succeed."""
        argv = ["restic", "--quiet", "--no-lock", *arguments]
        with subprocess.Popen(argv, stdout=subprocess.PIPE, env=self.environment) as restic:
            try:
                reader_code = subprocess.call(
                    reader, stdin=restic.stdout, cwd="/", timeout=TRANSFER_TIMEOUT_SECONDS
                )
                if reader_code:
                    raise BackupError(f"{label} has failed with exit code {reader_code}.")
                if restic.stdout and restic.stdout.read(1):
                    raise BackupError(f"{label} has not read all of its input.")
                if restic_code := restic.wait(QUERY_TIMEOUT_SECONDS):
                    raise BackupError(f"`restic dump` has failed with exit code {restic_code}.")
            finally:
                restic.kill()
