"""A fake systemd that answers the agent's `systemctl` and `systemd-run` calls.

It rejects unexpected commands and tracks the state of units. The lab tests use the real systemd.
"""

import os
import threading
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Client, Listener
from pathlib import Path

from agent.service.loaded_units import KEEP_LOADED_PREFIX
from agent.service.records import START_GUARD_DROP_IN_NAME, known_units
from agent.service.start import WITHOUT_DEPENDENCIES
from agent.service.systemd import (
    ACTIVE_ENTER,
    ACTIVE_TARGET,
    INACTIVE_ENTER,
    STOP_UNIT,
    UNIT_PROPERTIES,
    sentinel_name,
)
from agent.update.embedded_files import EMBEDDED_FILES
from agent.update.install_agent import INSTALLER_UNIT
from agent.util.clocks import read_boot_clock
from agent.util.systemctl import SystemdTimeoutError, choose_systemd_timeout
from tests.agent.support.main_thread import report_blocking_call

TARGET = ACTIVE_TARGET
STOP = STOP_UNIT
UPDATES = "patch.service"
SETUP = "setup.service"


SYSTEMD_RUN = """
while [ $# -gt 2 ]; do shift; done
echo "$1 $PPID" > {keeper}
"""
"""A `systemd-run` for an agent that is started without the fakes, and must not find the host's.

The agent's own process stands in for the keeper.
"""


def write_program(path, script):
    """Write an executable shell script."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def call_systemd(address, clock, *argv, timeout_seconds=None):
    """Replace `run_systemd_command` in a run's process, by forwarding calls to the fake."""
    report_blocking_call(argv)
    with Client(address) as connection:
        connection.send(argv)
        late_seconds, output = connection.recv()
    limit_seconds = timeout_seconds or choose_systemd_timeout(argv)
    if late_seconds:
        clock.wait(min(late_seconds, limit_seconds))
    if late_seconds > limit_seconds:
        raise SystemdTimeoutError(f"systemd did not respond within {limit_seconds:g} s")
    if isinstance(output, OSError):
        raise output
    if callable(output):
        clock.on_sleep = output
        output = ""
    return output


class Systemd:
    """The fake's state, which tests set and inspect directly.

    `queries` records the `show` commands and `calls` all others. Each entry is a pair of the
    command and the names of the node's pages at that time.
    """

    def __init__(self, paths):
        self.paths = paths
        self.address = str(paths.runtime_dir.parent / "asked")
        self.calls = []
        self.queries = []
        self.units = {}  # The ActiveState of active.target and of each joined unit.
        self.load_states = {}  # The LoadState of each unit that is not loaded.
        self.properties = {}  # Further properties, by unit.
        self.unit_files = {}  # The output of `systemctl cat`, by unit.
        self.stop_requested_at = {}  # In seconds, by unit. A start clears the entry.
        self.state_after_start = "active"
        self.state_after_stop = "inactive"
        self.stop_seconds = 0.0
        self.stopped_at = float("inf")
        self.stopping_units = self.units  # This time is on the agent's clock.
        self.calendar_output = ""  # What `systemd-analyze calendar` prints.
        self.environment = []
        self.started = []
        self.installs = []  # The commands of the transient installer units.
        self.transient_units = []  # The names of the units that `systemd-run` has started.
        self.disk_tasks = []  # The subcommands of disk.py that were started in the background.
        self.keepers = []  # The term of each keeper that was started.
        self.is_responding = True
        self.verbs_to_drop = []  # Each entry makes one call with that verb time out.
        self.verbs_to_refuse = []  # Each entry makes one call with that verb fail.
        self.busy_until = 0.0  # Responses are delayed until this time on the agent's clock.
        self.delay_call = lambda _call: 0.0  # Returns the seconds that a command line takes.
        self.ends_leases = True  # Whether a test keeper removes the staged probe.
        self.listener = Listener(self.address)
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self):
        while True:
            try:
                connection = self.listener.accept()
            except OSError, EOFError:
                return
            with connection, suppress(OSError, EOFError):
                argv = connection.recv()
                late_seconds = self.busy_until - read_boot_clock()
                late_seconds = max(late_seconds, self.delay_call(" ".join(argv)))
                try:
                    connection.send((late_seconds, self.execute(*argv)))
                except OSError as error:
                    connection.send((0, error))

    def stay_busy(self, seconds):
        """Delay all responses until `seconds` from now."""
        self.busy_until = read_boot_clock() + seconds

    def execute(self, program, verb, *argv, timeout_seconds=None):  # noqa: ARG002
        """Execute a command, and return its output."""
        if any(KEEP_LOADED_PREFIX in word for word in argv):
            return self._change_referring_units(program, verb, *argv)
        pages = " ".join(page.name for page in self._find_document_root().iterdir())
        call = " ".join([program, verb, *argv]) if program == "systemctl" else program
        (self.queries if verb == "show" else self.calls).append((call, pages))
        if verb in self.verbs_to_drop:
            self.verbs_to_drop.remove(verb)
            raise SystemdTimeoutError("systemd did not respond within 2 s")
        if not self.is_responding:
            raise SystemdTimeoutError("systemd did not respond within 2 s")
        if verb in self.verbs_to_refuse:
            self.verbs_to_refuse.remove(verb)
            raise OSError(f"the command `{program} {verb}` failed with exit code 1")
        if read_boot_clock() >= self.stopped_at:
            self.units = dict.fromkeys(self.stopping_units, self.state_after_stop)
            self.stopped_at = float("inf")
            self.paths.stopping_flag.unlink(missing_ok=True)
        if program == "systemd-run":
            return self._run_transient_unit([verb, *argv])
        if program == "systemd-analyze":
            assert verb == "calendar"
            return self.calendar_output
        if argv[:2] == (WITHOUT_DEPENDENCIES, "--"):
            self.units |= dict.fromkeys(argv[2:], {"start": "active", "stop": "inactive"}[verb])
            return ""
        verbs = {"show": self._show, "start": self._start, "set-environment": self._set_environment}
        verbs |= {"reset-failed": self._reset_failed, "daemon-reload": self._reload}
        verbs["cat"] = lambda _, name: self.unit_files.get(name, "")
        return verbs[verb](*argv) if verb in verbs else self._accept_other_command(verb, *argv)

    def _change_referring_units(self, program, verb, *argv):
        """Start or stop the units that keep the service's units loaded."""
        directory = Path(self.paths.root, "run/systemd/transient")
        directory.mkdir(parents=True, exist_ok=True)
        if program == "systemd-run":
            (name,) = (word.removeprefix("--unit=") for word in argv if word.startswith("--unit="))
            (directory / name).touch()
        else:
            assert verb == "stop"
            for path in directory.glob(*argv):
                path.unlink()
        return ""

    def _find_document_root(self):
        """Return the document root, which changes once the cluster has its own Apache."""
        has_own_apache = Path(self.paths.root, "etc/apache2-bootstrap").is_dir()
        return Path(self.paths.root, "var/www", "bootstrap" if has_own_apache else "html")

    def _accept_other_command(self, *argv):
        expected = ("restart", "undo.timer"), ("restart", "rollback.timer"), ("reboot",)
        assert argv in (*expected, ("stop", SETUP))
        return ""

    def _reset_failed(self, *names):
        assert {*names} <= {*self.units} - {TARGET}
        failed = [name for name in names if self.units[name] == "failed"]
        self.units |= dict.fromkeys(failed, "inactive")
        return ""

    def _reload(self):
        """Write each unit's start guard, as generator.sh does."""
        for name in known_units(self.paths):
            entries = self.paths.generator_dir / f"{name}.d"
            entries.mkdir(parents=True, exist_ok=True)
            (entries / START_GUARD_DROP_IN_NAME).touch()
        return ""

    def _set_environment(self, value):
        self.environment.append(value)
        return ""

    def _run_transient_unit(self, argv):
        options = dict(word[2:].partition("=")[::2] for word in argv if word.startswith("--"))
        self.transient_units.append(options["unit"])
        if options["unit"] == INSTALLER_UNIT:
            self.installs.append(" ".join(argv[-2:]))
            return ""
        *_, script, term, html = argv
        assert options["unit"] == f"keeper-{term}"
        assert html == str(self._find_document_root())
        assert Path(script).read_text() == EMBEDDED_FILES["stop.sh"]
        # The keeper must not depend on installed files, which may belong to another release.
        assert f"--property=ExecStopPost={' '.join(argv[-4:])}" in argv
        self.keepers.append(int(term))
        self.paths.keeper.write_text(f"{term} {os.getpid()}\n")
        ends_lease = partial(Path.unlink, self.paths.staged_probe, missing_ok=True)
        return ends_lease if term == "0" and self.ends_leases else ""

    def kill_keeper(self):
        self.paths.keeper.write_text(f"{self.keepers[-1]} {1 << 22}\n")  # No process has this PID.

    def _show(self, properties, end, *names):
        if end == "--value":
            return self._get_properties(names[-1])[properties.removeprefix("--property=")] + "\n"
        assert properties == f"--property={','.join(UNIT_PROPERTIES)}"
        assert end == "--"
        return "\n\n".join(
            "\n".join(f"{key}={unit.get(key, '')}" for key in UNIT_PROPERTIES)
            for unit in map(self._get_properties, names)
        )

    def _get_properties(self, name):
        if name.startswith("wanted@"):  # A sentinel has been active since second 1.
            stop_requested_at = self.stop_requested_at.get(
                name.removeprefix("wanted@").removesuffix(".target"), 0
            )
            entries = {
                "Id": name,
                ACTIVE_ENTER: "1000000",
                INACTIVE_ENTER: f"{stop_requested_at * 10**6}",
            }
            return entries | self.properties.get(name, {})
        loaded = self.load_states.get(name, "loaded")
        state = self.units.get(name, "inactive")
        entries = {"Id": name, "LoadState": loaded, "ActiveState": state}
        entries |= {"ConditionResult": "yes" if name in self.units else "no"}
        entries["ConditionTimestampMonotonic"] = "1"
        if name == TARGET:
            links = self.paths.agent_unit.parent.glob(f"{TARGET}.wants/*")
            entries["Wants"] = " ".join(connection.name for connection in links)
        else:
            entries["Wants"] = sentinel_name(name)  # generator.sh adds this.
        overrides = self.properties.get(name, {})
        changed = overrides.get("InactiveEnterTimestampMonotonic", "")  # A stop came last.
        return entries | {"StateChangeTimestampMonotonic": changed} | overrides

    def _start(self, mode, name, *others):
        """Start one unit, active.target with all its units, or the unit that stops them."""
        assert mode == "--no-block"
        if name == WITHOUT_DEPENDENCIES or name.startswith("wanted@"):
            assert all(other.startswith("wanted@") for other in others)
            return ""
        if name in self.units.keys() - {TARGET, STOP}:
            self.units[name] = self.state_after_start
            self.stop_requested_at.pop(name, None)
            return ""
        if name.startswith("disk-task@"):
            self.disk_tasks.append(name.removeprefix("disk-task@").removesuffix(".service"))
            return ""
        assert name in (TARGET, STOP, UPDATES, SETUP)
        if name in (UPDATES, SETUP):
            return ""
        return self.start(name)

    def _list_idle_jobs(self):
        """Return the units that only a trigger starts."""
        pulled_in = " ".join(unit.get("Requires", "") for unit in self.properties.values()).split()
        triggered = [name for name, unit in self.properties.items() if unit.get("TriggeredBy")]
        return [name for name in triggered if name in self.units and name not in pulled_in]

    def start(self, name):
        starts = name == TARGET
        before = self.units
        if not starts and self.stop_seconds:
            if STOP not in before:  # Otherwise the stop is already in progress.
                self.units = {**before, STOP: "activating"}
                with suppress(FileNotFoundError):
                    self.paths.start_allowed_flag.replace(self.paths.stopping_flag)
                self.stopping_units = before
                self.stopped_at = read_boot_clock() + self.stop_seconds
            return ""
        if (
            starts and not self.paths.start_allowed_flag.exists()
        ):  # This is the start guard of all joined units.
            return ""
        self.stop_requested_at = {} if starts else dict.fromkeys(before, 2)
        inhibited = (
            {path.name for path in self.paths.inhibited_units_dir.glob("*")} if starts else ()
        )
        if starts:
            inhibited = {*inhibited, *self._list_idle_jobs()}
            self.started += [unit for unit in before if unit not in (TARGET, *inhibited)]
        self.units = dict.fromkeys(
            before, self.state_after_start if starts else self.state_after_stop
        )
        self.units |= dict.fromkeys(inhibited, "inactive")
        if not starts:
            for path in (self.paths.start_allowed_flag, self.paths.stopping_flag):
                path.unlink(missing_ok=True)
            self.units |= {unit: state for unit, state in before.items() if state == "failed"}
        self.units[TARGET] = "active" if starts else "inactive"
        return ""
