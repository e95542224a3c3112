"""The node program of `run`, which runs a command with the settings of one of the node's units.

The command becomes a transient service in active.slice. stop.sh kills that slice at the end of the
term, even if the agent or systemd hangs. The service has no dependency on a unit of the operator's
service, so the agent does not manage it, and its failure causes no failover.

The unit's settings reach systemd in a drop-in, because any user could read a command line.
"""

import contextlib
import os
import re
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from agent.data.listed_places import CONFINEMENT_DROP_IN
from agent.service.systemd import CGROUP_ROOT, DISK_UNIT, Unit, parse_units, split_unit_names
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths
from agent.util.programs import SIGNAL_EXIT_CODE_BASE
from agent.util.systemctl import run_systemd_command

PATHS = Paths()
ONE_OFF_PREFIX = "one-off-"
RUNTIME_UNIT_DIR = Path("/run/systemd/system")
SYSTEMCTL_TIMEOUT_SECONDS = 30
RESULT_WAIT_SECONDS = 5
EXIT_NOT_RUN = 2
SYSTEMD_EXIT_CODES = range(200, 246)  # systemd could not prepare the process (systemd.exec(5)).

SUPERVISION_PATTERN = re.compile(
    r"""Exec(Condition|Start|Reload|Stop)\w* | Type | ExitType | RemainAfterExit | GuessMainPID
    | PIDFile | BusName | NotifyAccess | Sockets | FileDescriptorStore\w+ | NonBlocking | Slice
    | Restart\w* | StartLimit\w+ | FailureAction | SuccessExitStatus | Timeout\w+ | Watchdog\w+
    | RuntimeMaxSec | RuntimeRandomizedExtraSec | \w*Kill(Mode|Signal) | SendSIG\w+ | IgnoreSIGPIPE
    | Standard\w+ | TTY\w+ | Utmp\w+ | (No)?ExecPaths""",
    re.VERBOSE,
)
"""Matches the settings that say what a unit runs, how systemd supervises it, and where it prints.

All other settings are copied, so a restriction that a later systemd adds applies as well.
"""


class NotRunError(Exception):
    """The command cannot be run. The message tells the operator why."""


def show_service(name: str) -> Unit:
    """Return what systemd knows about the files and the user of a service."""
    option = "--property=Id,LoadState,FragmentPath,DropInPaths,DynamicUser,User,Group"
    argv = ("systemctl", "show", option, "--", name)
    output = run_systemd_command(*argv, timeout_seconds=SYSTEMCTL_TIMEOUT_SECONDS)
    (unit,) = parse_units(output).values()
    if not unit.is_loaded or not unit.name.endswith(".service"):
        raise NotRunError(
            f"{unit.name} is not a service that this node can start. To list the services, run"
            " `active-passive shell active -- systemctl list-units --all --type=service`."
        )
    return unit


def read_service_section(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each setting in a file's [Service] (systemd.syntax(7))."""
    section = pending = ""
    text = path.read_text(encoding="utf-8-sig", errors="replace")
    for part in f"{text}\n".split("\n"):
        if part.lstrip().startswith(("#", ";")):
            continue
        if (len(part) - len(part.rstrip("\\"))) % 2:
            pending += f"{part[:-1]} "
            continue
        line, pending = (pending + part).strip(), ""
        key, separator, value = line.partition("=")
        if line.startswith("["):
            section = line
        elif separator and section == "[Service]":
            yield key.strip(), value.strip()


def expand_unit_name(value: str, unit: Unit) -> str:
    """Replace the specifiers that would otherwise name the transient service (systemd.unit(5)).

    That service has the unit's instance, and its own directory of credentials.
    """
    stem = unit.name.removesuffix(".service")
    prefix = stem.partition("@")[0]
    last_word = prefix.rpartition("-")[2]
    meanings = {
        "%n": unit.name,
        "%N": stem,
        "%p": prefix,
        "%P": prefix.replace("-", "/"),
        "%j": last_word,
        "%J": last_word,
        "%y": unit["FragmentPath"],
        "%Y": unit["FragmentPath"].rpartition("/")[0],
    }
    return re.sub("/credentials/%n|%.", lambda match: meanings.get(match[0], match[0]), value)


def render_settings(unit: Unit) -> str:
    """Return the drop-in that gives a transient service the surroundings of a unit."""
    lines = []
    for path in map(Path, (unit["FragmentPath"], *split_unit_names(unit["DropInPaths"]))):
        for key, value in read_service_section(path):
            # The confinement has a command that prepares the writable places.
            is_preparation = path.name == CONFINEMENT_DROP_IN and key == "ExecCondition"
            if is_preparation or not SUPERVISION_PATTERN.fullmatch(key):
                lines.append(f"{key}={expand_unit_name(value, unit)}")
    if any(re.match(r"(Load|Set|Import)Credential\w*=.", line) for line in lines):
        # The version may know its secrets by their full path.
        own_path = f"/run/credentials/{unit.name}".replace("\\", "\\\\")
        lines.append(f"BindReadOnlyPaths=-/run/credentials/%n:{own_path}")
    if unit["DynamicUser"] == "yes":  # Another user would take over the unit's directories.
        lines += [f"User={unit['User']}", f"Group={unit['Group']}"]
    lines += [
        "RuntimeDirectoryPreserve=yes",  # The unit may still be using it.
        # generator.sh explains these two, which a unit outside the service lacks.
        f"EnvironmentFile={PATHS.command_permit}",
        "Environment=XDG_SESSION_CLASS=none",
    ]
    guard = ["AssertPathExists=", f"AssertPathExists={PATHS.start_allowed_flag}"]
    return "\n".join(["[Unit]", *guard, "[Service]", *lines, ""])


def build_launch_command(
    name: str, command: list[str], result_file: Path, *, use_terminal: bool
) -> list[str]:
    """Return the `systemd-run` that runs a command as a service, and records how it has ended."""
    properties = [
        "AssertPathExists=!/",  # Only the drop-in lifts this, so nothing runs without it.
        f"After={DISK_UNIT}",
        "SendSIGHUP=yes",  # An interactive shell ignores SIGTERM.
        "IgnoreSIGPIPE=no",
        # systemd-run reports a success if the end of the term has terminated the command.
        f"ExecStopPost=+/bin/sh -c 'echo $$EXIT_STATUS > {result_file}'",
    ]
    return [
        *("systemd-run", "--quiet", "--wait", "--collect", "--pty" if use_terminal else "--pipe"),
        *(f"--unit={name}", "--slice=active.slice", "--description=Command of active-passive run"),
        *(f"--property={text}" for text in properties),
        # `env` searches with the unit's own PATH and directory. systemd would replace variables.
        *("/usr/bin/env", "--", *(word.replace("$", "$$") for word in command)),
    ]


def list_running_commands() -> list[str]:
    """Return the transient services of `run` that have processes."""
    files = CGROUP_ROOT.glob(f"active.slice/{ONE_OFF_PREFIX}*/cgroup.events")
    return [file.parent.name for file in files if "populated 1" in (read_optional_text(file) or "")]


def wait_for_command(process: "subprocess.Popen[bytes]", name: str) -> None:
    """Wait until the command or the term has ended, or the operator's connection is gone."""
    connection = select.poll()
    connection.register(sys.stderr, 0)  # This reports only errors and hangups.
    while process.poll() is None and not connection.poll(100):
        if not PATHS.start_allowed_flag.exists() and name not in list_running_commands():
            with contextlib.suppress(subprocess.TimeoutExpired):  # systemd may hang.
                process.wait(RESULT_WAIT_SECONDS)
            return


def run_as_service(unit: Unit, command: list[str], *, use_terminal: bool) -> str:
    """Run a command, and return its exit code, the name of its fatal signal, or "" if unknown."""
    stem = ONE_OFF_PREFIX + os.urandom(4).hex()
    _, separator, instance = unit.name.removesuffix(".service").partition("@")
    name = f"{stem}{separator}{instance}.service"
    drop_ins = RUNTIME_UNIT_DIR / f"{name}.d"
    result_file = PATHS.runtime_dir / stem
    with contextlib.ExitStack() as cleanup:
        drop_ins.mkdir(mode=0o700, parents=True)
        cleanup.callback(shutil.rmtree, drop_ins)
        cleanup.callback(result_file.unlink, missing_ok=True)
        write_atomic(drop_ins / "settings.conf", render_settings(unit))
        argv = build_launch_command(name, command, result_file, use_terminal=use_terminal)
        plain_terminal = {"SYSTEMD_TINT_BACKGROUND": "0", "SYSTEMD_ADJUST_TERMINAL_TITLE": "0"}
        process = subprocess.Popen(argv, env=os.environ | plain_terminal)
        try:
            wait_for_command(process, name)
        finally:
            if process.poll() != 0:
                with contextlib.suppress(OSError):  # The service may be gone, or systemd may hang.
                    run_systemd_command("systemctl", "stop", "--", name)
                process.terminate()
        return (read_optional_text(result_file) or "").strip()


def explain_result(result: str) -> tuple[int, str]:
    """Return the exit code for a result of `run_as_service`, and what the operator must be told."""
    see_logs = "`active-passive logs` shows the reason."
    if result.isdecimal():
        is_from_systemd = int(result) in SYSTEMD_EXIT_CODES
        message = f"Exit code {result} may mean that systemd could not start the command. If so,"
        return int(result), f"{message} {see_logs}" if is_from_systemd else ""
    exit_code = SIGNAL_EXIT_CODE_BASE + getattr(signal, f"SIG{result}", signal.SIGKILL)
    if not PATHS.start_allowed_flag.exists():
        return exit_code, "The command was ended, because its node is no longer active."
    if result in ("INT", "PIPE"):  # A shell does not mention these either.
        return exit_code, ""
    if result:
        return exit_code, f"The command was ended by SIG{result}."
    return exit_code, f"The command could not start, or was killed. {see_logs}"


def run_one_off_command(unit_name: str, command: list[str], use_terminal: bool) -> int:
    """Run a command with this process's streams and a unit's settings, and return its exit code."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(SIGNAL_EXIT_CODE_BASE + received))
    try:
        if not PATHS.start_allowed_flag.exists():
            raise NotRunError(
                "The node is no longer active, so run the command again. If your service has no"
                " units, use `active-passive shell` instead."
            )
        result = run_as_service(show_service(unit_name), command, use_terminal=use_terminal)
        exit_code, message = explain_result(result)
    except NotRunError as error:
        exit_code, message = EXIT_NOT_RUN, str(error)
    except OSError as error:
        exit_code, message = EXIT_NOT_RUN, f"Could not run the command: {error}."
    if message:
        print(f"active-passive: {message}", file=sys.stderr)
    return exit_code
