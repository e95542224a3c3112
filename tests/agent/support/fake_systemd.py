"""Stands for systemd and its units, where a test can't boot one: it is asked as the agent asks.

Strict in what it takes, and real in what it knows: what was started is there until it is stopped.
The lab has the real one.
"""

import os
import threading
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Client, Listener
from pathlib import Path

from tests.agent.support import loader

TARGET, STOP = loader.ACTIVE_TARGET, loader.STOP_UNIT
UPDATES, SETUP = "patch.service", "setup.service"


SYSTEMD_RUN = """
while [ $# -gt 2 ]; do shift; done
echo "$1 $PPID" > {keeper}
"""
"""For an agent of which no test has changed anything: it must not find the machine's. The agent's
own process stands for the keeper's: it is there, and may be asked about.
"""


def write_program(path, script):
    """Put a script of the shell there that can be run: a program of the machine's, or a check."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def ask(address, clock, *words):
    """`ask_systemd` in the process of a run."""
    with Client(address) as link:
        link.send(words)
        late_seconds, said = link.recv()
    limit_seconds = (
        loader.SYSTEMD_QUERY_TIMEOUT_SECONDS
        if "show" in words
        else loader.SYSTEMD_COMMAND_TIMEOUT_SECONDS
    )
    if late_seconds:
        clock.wait(min(late_seconds, limit_seconds))
    if late_seconds > limit_seconds:
        raise OSError(f"can't reach systemd: no answer in {limit_seconds:g} s")
    if isinstance(said, OSError):
        raise said
    if callable(said):
        clock.beside, said = said, ""
    return said


class Systemd:
    """`calls`: each program with its verb or unit, and the node's pages then; but for questions."""

    def __init__(self, paths):
        self.paths, self.address = paths, str(paths.runtime_dir.parent / "asked")
        self.calls, self.questions = [], []
        self.units = {}  # joined units and active.target -> ActiveState
        self.unloaded = {}  # unit -> why not: its LoadState
        self.properties = {}  # unit -> others that it has
        self.asked = {}  # unit -> when it was asked to stop, in seconds, since it was last started
        self.starts_as, self.stops_as = "active", "inactive"
        self.stops_in_seconds = 0.0
        self.stopped_at, self.to_stop = float("inf"), self.units  # by the agent's clock
        self.environment, self.started = [], []
        self.installs = []  # what a unit outside of the run was to do
        self.keepers = []  # the terms of those that were started
        self.answers = True
        self.deaf = []  # verbs that it does not hear the next time
        self.busy_until = 0.0  # by the agent's clock: then it answers
        self.ends_leases = True  # a keeper whose time has come removes the staged probe
        self.listener = Listener(self.address)
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self):
        while True:
            try:
                link = self.listener.accept()
            except (OSError, EOFError):
                return
            with link, suppress(OSError, EOFError):
                words, late_seconds = link.recv(), self.busy_until - loader.read_boot_clock()
                try:
                    link.send((max(0.0, late_seconds), self.ask(*words)))
                except OSError as error:
                    link.send((0, error))

    def is_busy(self, seconds):
        """From now on, for so long: who asks has to wait."""
        self.busy_until = loader.read_boot_clock() + seconds

    def ask(self, program, verb, *words):
        """What it does, and says."""
        html = loader.Paths(self.paths.root).document_root
        pages = " ".join(page.name for page in html.iterdir())
        call = " ".join([program, verb, *words]) if program == "systemctl" else program
        (self.questions if verb == "show" else self.calls).append((call, pages))
        if verb in self.deaf:
            self.deaf.remove(verb)
            raise OSError("can't reach systemd: no answer in 2 s")
        if not self.answers:
            raise OSError("can't reach systemd: no answer in 2 s")
        if loader.read_boot_clock() >= self.stopped_at:
            self.units, self.stopped_at = dict.fromkeys(self.to_stop, self.stops_as), float("inf")
            self.paths.stopping_flag.unlink(missing_ok=True)
        if program == "systemd-run":
            return self._run([verb, *words])
        verbs = {"show": self._show, "start": self._start, "set-environment": self._set}
        verbs |= {"reset-failed": self._forget, "daemon-reload": self._reload}
        return verbs[verb](*words) if verb in verbs else self._restart(verb, *words)

    def _restart(self, *words):
        usual = ("restart", "undo.timer"), ("restart", "rollback.timer"), ("reboot",)
        assert words in (*usual, ("stop", SETUP))
        return ""

    def _forget(self, *names):
        assert {*names} <= {*self.units} - {TARGET}
        failed = [name for name in names if self.units[name] == "failed"]
        self.units |= dict.fromkeys(failed, "inactive")
        return ""

    def _reload(self):
        """generator.sh gives each unit its condition."""
        for name in loader.known_units(self.paths):
            known = self.paths.generator_dir / f"{name}.d"
            known.mkdir(parents=True, exist_ok=True)
            (known / loader.START_GUARD_DROP_INS[0]).touch()
        return ""

    def _set(self, value):
        self.environment.append(value)
        return ""

    def _run(self, words):
        options = dict(word[2:].partition("=")[::2] for word in words if word.startswith("--"))
        if options["unit"] == loader.INSTALLER_UNIT:
            self.installs.append(" ".join(words[-2:]))
            return ""
        *_, script, term, html = words
        assert (options["unit"], html) == (
            f"keeper-{term}",
            str(loader.Paths(self.paths.root).document_root),
        )
        assert Path(script).read_text() == loader.EMBEDDED_FILES["stop.sh"]
        # It needs no unit or script of the node, which may be another release's.
        assert f"--property=ExecStopPost={' '.join(words[-4:])}" in words
        self.keepers.append(int(term))
        self.paths.keeper.write_text(f"{term} {os.getpid()}\n")
        ends_lease = partial(Path.unlink, self.paths.staged_probe, missing_ok=True)
        return ends_lease if term == "0" and self.ends_leases else ""

    def keeper_dies(self):
        self.paths.keeper.write_text(f"{self.keepers[-1]} {1 << 22}\n")  # nobody has that number

    def _show(self, properties, end, *names):
        assert (properties, end) == (f"--property={','.join(loader.UNIT_PROPERTIES)}", "--")
        return "\n\n".join(
            "\n".join(f"{key}={self._told(name).get(key, '')}" for key in loader.UNIT_PROPERTIES)
            for name in names
        )

    def _told(self, name):
        if name.startswith("wanted@"):  # it was up from the first second on
            asked = self.asked.get(name.removeprefix("wanted@").removesuffix(".target"), 0)
            known = {
                "Id": name,
                loader.ACTIVE_ENTER: "1000000",
                loader.INACTIVE_ENTER: f"{asked * 10**6}",
            }
            return known | self.properties.get(name, {})
        loaded = self.unloaded.get(name, "loaded")
        state = self.units.get(name, "inactive")
        known = {"Id": name, "LoadState": loaded, "ActiveState": state}
        known |= {"ConditionResult": "yes" if name in self.units else "no"}
        known["ConditionTimestampMonotonic"] = "1"
        if name == TARGET:
            links = self.paths.agent_unit.parent.glob(f"{TARGET}.wants/*")
            known["Wants"] = " ".join(link.name for link in links)
        else:
            known["Wants"] = loader.sentinel_name(name)  # by generator.sh
        more = self.properties.get(name, {})
        changed = more.get("InactiveEnterTimestampMonotonic", "")  # its last change was a stop
        return known | {"StateChangeTimestampMonotonic": changed} | more

    def _start(self, mode, name, *_):
        """At once: what starts `active.target` with what joined it, or what stops both."""
        assert mode == "--no-block"
        if name in self.units.keys() - {TARGET, STOP}:
            self.units[name] = self.starts_as
            self.asked.pop(name, None)
            return ""
        assert name in (TARGET, STOP, UPDATES, SETUP)
        if name in (UPDATES, SETUP):
            return ""
        return self.start(name)

    def start(self, name):
        starts, before = name == TARGET, self.units
        if not starts and self.stops_in_seconds:
            if STOP not in before:  # else it is under way
                self.units = {**before, STOP: "activating"}
                with suppress(FileNotFoundError):
                    self.paths.start_allowed_flag.replace(self.paths.stopping_flag)
                self.to_stop = before
                self.stopped_at = loader.read_boot_clock() + self.stops_in_seconds
            return ""
        if (
            starts and not self.paths.start_allowed_flag.exists()
        ):  # the condition of all that joined
            return ""
        self.asked = {} if starts else dict.fromkeys(before, 2)
        left_out = (
            {path.name for path in self.paths.inhibited_units_dir.glob("*")} if starts else ()
        )
        if starts:
            self.started += [unit for unit in before if unit not in (TARGET, *left_out)]
        self.units = dict.fromkeys(before, self.starts_as if starts else self.stops_as)
        self.units |= dict.fromkeys(left_out, "inactive")
        if not starts:
            for path in (self.paths.start_allowed_flag, self.paths.stopping_flag):
                path.unlink(missing_ok=True)
            self.units |= {unit: state for unit, state in before.items() if state == "failed"}
        self.units[TARGET] = "active" if starts else "inactive"
        return ""
