"""`python -m deploy VERB`: the one command of the operator, and the one place for its surroundings.

What this computer refuses while a verb is at work (a disk, a network, a permission) is told in one
sentence; a traceback is a fault of this program.
"""

import contextlib
import errno
import io
import os
import subprocess
import sys

from deploy import CommandError
from deploy.azure.error_hints import expand_hint_commands
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.environment import (
    COMMAND_NAME,
    RootRequiredError,
    format_install_hint,
    reexec_as_root,
)

EXIT_ERROR = 2
EXIT_BROKEN_PIPE = 141
"""The usual exit code if nobody reads the output any more: 128 and the number of SIGPIPE."""

MAX_LINE_CHARS = 2000
"""So many characters of a line are told: a value may be a whole file."""

ERRNO_HINTS = {
    errno.EACCES: "run it as a user who may, or name another place",
    errno.EPERM: "run it as a user who may, or name another place",
    errno.EROFS: "name a place that can be written",
    errno.ENOSPC: "make room",
    errno.EDQUOT: "make room",
    errno.EISDIR: "a file belongs there: move the folder away",
    errno.ENOTDIR: "a folder belongs there: move the file away",
    errno.EEXIST: "a folder belongs there: move the file away",
}


def main() -> int:
    """Run one verb and give its exit code; what it can't do is one sentence on standard error."""
    prepare_streams()
    try:
        return run_cli()
    except (SystemExit, BrokenPipeError) as end:
        # 0: click has completed a line for a shell. Else nobody reads the output any more.
        return 0 if getattr(end, "code", None) == 0 else EXIT_BROKEN_PIPE
    except CommandError as refusal:
        return report_error(expand_hint_commands(str(refusal)))
    except KeyboardInterrupt:
        report_error("stopped at your request.")
        return 130
    except (OSError, subprocess.SubprocessError, UnicodeError, RecursionError) as error:
        return report_error(format_error(error))
    finally:
        flush_stdout()


def run_cli() -> int:
    """Run the verb that the command line names."""
    try:
        import click  # noqa: PLC0415 - a package that is missing is told in a sentence, too

        from agent import ConfigError  # noqa: PLC0415 - as above
        from deploy.root_command import root_command  # noqa: PLC0415 - as above
    except ModuleNotFoundError as error:
        raise CommandError(f"{error.name} is not installed: {format_install_hint()}.") from error
    try:
        code: int = root_command(standalone_mode=False) or 0
        sys.stdout.flush()
        return code
    except RootRequiredError as refusal:
        reexec_as_root(*refusal.extra_args)
        raise
    except ConfigError as error:
        return report_error(str(error))
    except click.ClickException as error:
        error.show()
        return EXIT_ERROR
    except click.Abort as stop:
        if isinstance(stop.__context__, EOFError):
            raise CommandError(
                "nobody answers the question: give --yes to go on without."
            ) from stop
        raise KeyboardInterrupt from stop


def format_error(error: Exception) -> str:
    """What was refused, where and why, and what would be right where that is known."""
    if isinstance(error, subprocess.TimeoutExpired):
        return f"`{error.cmd}` did not end within {error.timeout:g} s."
    if not isinstance(error, OSError) or not error.strerror:
        return " ".join(str(error).split())[:500] or type(error).__name__
    where = [os.fsdecode(error.filename)] if isinstance(error.filename, str | bytes) else []
    right = [ERRNO_HINTS[error.errno]] if error.errno in ERRNO_HINTS else []
    return ": ".join([*where, error.strerror, *right]) + "."


def report_error(words: str) -> int:
    """Tell the operator, if there is anywhere to tell it; the exit code of a refusal."""
    words = "\n".join(truncate_line(line) for line in words.split("\n"))
    words = "".join(c if c.isprintable() or c == "\n" else "?" for c in words)  # maybe a server's
    with contextlib.suppress(OSError):
        print(f"{COMMAND_NAME}: {words}", file=sys.stderr, flush=True)
    return EXIT_ERROR


def truncate_line(line: str) -> str:
    """A line of what is wrong: its begin names the file, its end the remedy."""
    return (
        line
        if len(line) <= MAX_LINE_CHARS
        else f"{line[: MAX_LINE_CHARS // 2]} ... {line[-MAX_LINE_CHARS // 2 :]}"
    )


def prepare_streams() -> None:
    """Have all three streams, and lose a character rather than a table that has one too many.

    A stream that is closed would make a socket or a file of ours the verb's standard output.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: PTH123, SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")


def flush_stdout() -> None:
    """Write the rest of the output. If that fails, discard it, or Python would report an error."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    sys.path.insert(0, str(CHECKOUT_DIR))  # the current folder may have an agent.py, too
    sys.exit(main())
