"""The entry point of `python -m deploy`, which turns errors into messages and exit codes.

Failures of the environment, such as a full disk or a missing permission, are reported in one
sentence. A traceback always means a bug in this program.
"""

import atexit
import contextlib
import errno
import gc
import io
import os
import sys
lazy import subprocess

lazy import click

from deploy import CommandError
from deploy.util.checkout import CHECKOUT_DIR
lazy from agent import ConfigError
lazy from deploy.azure.hints.error_hints import expand_hint_commands
lazy from deploy.root_command import root_command
lazy from deploy.status.explaining.lab_memory import explain_failed_lab_writes
lazy from deploy.util.environment import (
    COMMAND_NAME,
    RootRequiredError,
    format_install_hint,
    reexec_as_root,
)

EXIT_ERROR = 2
# By shell convention, these are 128 plus the number of the signal: SIGINT and SIGPIPE.
EXIT_INTERRUPTED = 130
EXIT_BROKEN_PIPE = 141

MAX_EXCEPTION_CHARS = 500

MAX_LINE_CHARS = 2000
"""Longer lines of an error message are shortened, since a quoted value may be a whole file."""

PERMISSION_HINT = "Run the command as a user who has permission, or use another path."
DISK_FULL_HINT = "Free some disk space and try again."
NOT_A_DIRECTORY_HINT = "A file exists where a directory is needed. Move or rename the file."
ERRNO_HINTS = {
    errno.EACCES: PERMISSION_HINT,
    errno.EPERM: PERMISSION_HINT,
    errno.EROFS: "Use a path on a writable file system.",
    errno.ENOSPC: DISK_FULL_HINT,
    errno.EDQUOT: DISK_FULL_HINT,
    errno.EISDIR: "A directory exists where a file is needed. Move or rename the directory.",
    errno.ENOTDIR: NOT_A_DIRECTORY_HINT,
    errno.EEXIST: NOT_A_DIRECTORY_HINT,
}


def main() -> int:
    """Run the command line, report expected errors on standard error, and return the exit code."""
    # The Azure SDK has thousands of classes, which the collector would visit again and again.
    gc.set_threshold(100_000)
    atexit.register(gc.freeze)
    prepare_streams()
    try:
        return run_cli()
    except SystemExit as error:
        # Click exits with 0 after shell completion, and with another code on a broken pipe.
        return 0 if error.code == 0 else EXIT_BROKEN_PIPE
    except BrokenPipeError:
        return EXIT_BROKEN_PIPE
    except CommandError as error:
        return report_error(expand_hint_commands(str(error)))
    except KeyboardInterrupt:  # The operator has pressed Ctrl-C, or declined a confirmation.
        report_error("The command was cancelled.")
        return EXIT_INTERRUPTED
    except (OSError, subprocess.SubprocessError, UnicodeError, RecursionError) as error:
        return report_error(format_error(error))
    finally:
        flush_stdout()


def run_cli() -> int:
    """Run the requested subcommand, with sudo if it needs root, and return its exit code."""
    try:
        with explain_failed_lab_writes():
            # On Windows, Click would expand `*`, `~` and variables even in a command for a node.
            exit_code: int = root_command(standalone_mode=False, windows_expand_args=False) or 0
        sys.stdout.flush()
        return exit_code
    except RootRequiredError as error:
        reexec_as_root(*error.extra_args)
        raise
    except ModuleNotFoundError as error:  # A lazy import fails where it is first used.
        extra = "azure" if str(error.name).startswith("azure") else ""
        raise CommandError(
            f"The Python package {error.name} is not installed. To install it,"
            f" {format_install_hint(extra)}."
        ) from error
    except ConfigError as error:
        return report_error(str(error))
    except click.ClickException as error:
        error.show()
        return EXIT_ERROR
    except click.Abort as abort:
        if isinstance(abort.__context__, EOFError):
            raise CommandError(
                "Could not ask for confirmation because standard input is closed. Add --yes to"
                " continue without confirmation."
            ) from abort
        raise KeyboardInterrupt from abort


def format_error(error: Exception) -> str:
    """Format an exception as one line, with the file name and a suggested fix where known."""
    if isinstance(error, subprocess.TimeoutExpired):
        return f"The command `{error.cmd}` timed out after {error.timeout:g} s."
    if not isinstance(error, OSError) or not error.strerror:
        message = " ".join(str(error).split())
        return message[:MAX_EXCEPTION_CHARS] or type(error).__name__
    message = f"{error.strerror}."
    if isinstance(error.filename, str | bytes):
        message = f"{os.fsdecode(error.filename)}: {message}"
    if error.errno in ERRNO_HINTS:
        return f"{message} {ERRNO_HINTS[error.errno]}"
    return message


def report_error(message: str) -> int:
    """Print an error message on standard error, if that is writable, and return `EXIT_ERROR`."""
    message = "\n".join(truncate_line(line) for line in message.split("\n"))
    # The message may quote a server's response, which must not control the terminal.
    message = "".join(char if char.isprintable() or char == "\n" else "?" for char in message)
    with contextlib.suppress(OSError):
        print(f"{COMMAND_NAME}: {message}", file=sys.stderr, flush=True)
    return EXIT_ERROR


def truncate_line(line: str) -> str:
    """Shorten an overlong line of an error message by cutting out its middle.

    The start of the line names the file and the end suggests the fix, so both are kept.
    """
    if len(line) <= MAX_LINE_CHARS:
        return line
    half = MAX_LINE_CHARS // 2
    return f"{line[:half]} ... {line[-half:]}"


def prepare_streams() -> None:
    """Open closed standard streams on /dev/null, and make output replace unencodable characters.

    If a standard stream stayed closed, the next socket or file would get its descriptor and receive
    the command's output.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: PTH123, SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")


def flush_stdout() -> None:
    """Flush standard output, or discard it on failure so that Python reports no error at exit."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    # An unrelated agent.py in the current directory must not shadow the `agent` package.
    sys.path.insert(0, str(CHECKOUT_DIR))
    sys.exit(main())
