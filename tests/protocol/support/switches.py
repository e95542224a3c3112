"""A simulated cluster that deploys versions in place.

The agent and all of `setup.py switch` are the production code, and work on real files. systemd and
the download are simulated. The service has a server that restarts, and one that is kept running.
"""

import contextlib
import functools
import json
import os
import shutil
import sys
import time
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.util.programs import run_program
from agent.version.download.fetch_files import prepare_work_dir
from agent.version.install.description import BASE_NAME, DESCRIPTION_NAME, NodeService
from agent.version.install.setup_state import SetupError, SetupPaths
from agent.version.install.units import BUILD_ID_PATH, UNIT_DIR
from agent.version.switch.order import (
    SWITCH_UNIT,
    SwitchPhase,
    read_switch_order,
    read_switch_report,
)
from agent.version.switch.restart import GATE_UNIT
from agent.version.switch.switch import Switch
from deploy.cluster.setup_files import format_checksums
from tests.protocol.simulator.agents import ImmediateQueue
from tests.protocol.simulator.programs import Program
from tests.protocol.simulator.units import MAIN, MAIN_STATES, PART
from tests.protocol.support.clusters import AGENT, patch_clock_and_systemd
from tests.protocol.support.previous_release import PreviousAgent
from tests.protocol.support.rollouts import SERVICE, encrypt_once
from tests.protocol.support.stops import StoppedCluster
from tests.support.agent_modules import AgentModules, is_agent_module
from tests.support.installation import install_operator_files

CONDITIONS = replace(SERVICE, extra_units=(PART,))
TRIAL_SECONDS = 20  # The real 100 s would take most of the simulation's time.
MIN_POLL_SECONDS = 0.25
BUILD_PATHS = ("/opt/app/first", "/opt/app/second")
UNIT_PATH = f"{UNIT_DIR}/{MAIN}"
AGENT_RECORDS = ("switch.json", "application.json")


class MixedVersions(AssertionError):  # noqa: N818 - named after the violation
    """A node ran, got or reported files that it must not have."""


class AgentKilled(BaseException):
    """Leaves the agent's code after a write that was its last."""


@functools.cache
def list_version_files(text):
    """Return a version's files by name. The part of its text after a "+" stands for its base."""
    files = dict.fromkeys((*BUILD_PATHS, UNIT_PATH), "source")
    service = NodeService([], [MAIN, PART], [], "", files, {}, "", False, False)
    service = service._replace(build_id=text, keep_running=[PART])
    return {
        DESCRIPTION_NAME: json.dumps(service._asdict()).encode(),
        BASE_NAME: text.partition("+")[2].encode(),
        "source": f"{text}\n".encode(),
    }


class SwitchingCluster(StoppedCluster):
    """A cluster with `keep_running`, which checks the files of each node whenever they matter."""

    def __init__(self, conditions, seed, root, first):
        self.programs = {}  # The running `setup.py switch`, by node.
        self.closed_gates = set()
        self.queued = {}  # The `service_id` of a server whose start waits for the gate, by node.
        self.broken_parts = set()  # The nodes on which the kept server has failed for good.
        self.starts = []  # (node, version) for each start of the server.
        self.proven_versions = set()  # A majority has known that these have passed their trial.
        self.writes = []  # (node, writer, file name) for each write of a deploy.
        self.faults_by_write = {}  # What happens to the writer's node, by the write's number.
        self.is_installing = False
        self.program_start_seconds = 0.2
        super().__init__(conditions, seed, root, first)

    def get_rules(self, name):
        return self.agents[name]

    # Versions and the installer.

    def application(self, text):
        if text not in self.versions:
            checksums = format_checksums(list_version_files(text)).rstrip()
            secret = encrypt_once(f"# salt\n{checksums}", self.key)
            name = sha256(text.encode()).hexdigest()[:8]
            self.versions[text] = AGENT.PublishedVersion(name, secret)
        return self.versions[text]

    def locate(self, name, path):
        return Path(self.paths[name].root, path[1:])

    def install(self, name, text):
        super().install(name, text)
        paths = self.paths[name]
        (paths.agent_unit.parent / "active.target.wants" / PART).touch()
        paths.runtime_units_dir.mkdir(parents=True, exist_ok=True)
        paths.setup_checksums.write_text(format_checksums(list_version_files(text)))
        self.run_installer(name, text)

    def run_installer(self, name, text):
        paths = SetupPaths(self.paths[name].root)
        paths.files_dir.mkdir(exist_ok=True)
        for file_name, content in list_version_files(text).items():
            (paths.files_dir / file_name).unlink(missing_ok=True)
            (paths.files_dir / file_name).write_bytes(content)
        self.is_installing = True
        prepare_work_dir(paths, "")
        with contextlib.chdir(paths.work_dir):
            install_operator_files(Path(paths.root))
        self.is_installing = False
        self.locate(name, BUILD_ID_PATH).parent.mkdir(parents=True, exist_ok=True)
        self.locate(name, BUILD_ID_PATH).write_text(f"{text}\n")

    def run_setup_script(self, node):
        paths = SetupPaths(self.paths[node.name].root)
        text = self.installed_version(node.name)
        self.rollout_log.append((round(self.now), node.name, "sets up", text))

        def end():
            if self.installed_version(node.name) == text and not paths.done_flag.exists():
                if paths.switch_journal.exists():
                    raise MixedVersions(f"{node.name} installs {text} beside a journal")
                self.run_installer(node.name, text)
                paths.done_flag.touch()

        self.at(self.now + self.random.uniform(3, 10), end, node)

    def installed_version(self, name):
        checksums = self.paths[name].setup_checksums.read_text()
        texts = (*self.versions, "one")
        return next(t for t in texts if format_checksums(list_version_files(t)) == checksums)

    def read_whole_version(self, name):
        """Return the version of a node's files, and raise `MixedVersions` if they have two."""
        texts = {self.locate(name, p).read_text().strip() for p in (*BUILD_PATHS, BUILD_ID_PATH)}
        if texts != {self.installed_version(name)}:
            raise MixedVersions(f"{name} has files of {texts} at {self.now:.1f} s")
        return texts.pop()

    def download_file(self, paths, _site_url, name, digest):
        text = next(t for t in self.versions if digest in format_checksums(list_version_files(t)))
        if self.version_faults.get(text) == "download":
            raise SetupError(f"fetching {name} failed (exit code 1)")
        (paths.files_dir / name).write_bytes(list_version_files(text)[name])

    # The service.

    def is_server_busy(self, node):
        return self.runs_service(node) and self.queued.get(node.name) != node.service_id

    def _start_service(self, node):
        name = node.name
        if name in self.closed_gates:
            self._set_service_state(node, "changing")
            self.queued[name] = node.service_id
            return
        text = self.read_whole_version(name)
        paths = self.paths[name]
        if paths.switch_journal.exists() and read_switch_order(paths).term != node.state.term:
            raise MixedVersions(f"{name} starts with an earlier journal at {self.now:.1f} s")
        self.starts.append((name, text))
        faults = self.version_faults
        node.service_fault = faults.get((name, text), faults.get(text, ""))
        node.service_fault_until = float("inf")
        super()._start_service(node)

    def _set_service_state(self, node, state):
        super()._set_service_state(node, state)
        node.part_failed = node.name in self.broken_parts and node.target_reached

    def is_starting_canary(self, node):
        """A new version has the same time for its migration in place as after a move."""
        is_restarting = self.get_phase(node.name) == SwitchPhase.RESTARTING
        return is_restarting or super().is_starting_canary(node)

    def _compute_server_ages(self, node):
        """Without a check, an undated start beside the kept server would look long overdue."""
        if node.service not in ("failed", "changing"):
            return None
        age = int(self.now - node.service_changed_at)
        return int(self.now - max(node.service_starts, default=node.service_changed_at)), age

    def start_unit(self, name, unit):
        super().start_unit(name, unit)
        self.nodes[name].part_failed = name in self.broken_parts

    def break_kept_server(self, name):
        self.broken_parts.add(name)
        self.nodes[name].part_failed = True

    def stop_server(self, node, *, starts_again):
        """Carry out `systemctl stop` or `systemctl restart`. The start guard applies."""

        def end_stop():
            self._set_service_state(node, "stopped")
            if starts_again and node.may_start:
                node.service_starts.clear()
                self.start_unit(node.name, MAIN)

        if node.service == "stopping":
            return  # A demotion is stopping it.
        if not self.is_server_busy(node):
            end_stop()
            return
        self._set_service_state(node, "changing")
        expected_id = node.service_id
        when = self.now + self.random.uniform(0.1, 1)
        self.at(when, lambda: node.service_id == expected_id and end_stop(), node)

    def hold(self, name):
        rule = self.paths[name].hold_boot_rule
        rule.parent.mkdir(exist_ok=True)
        rule.touch()
        super().hold(name)

    def lift_hold(self, name):
        self.paths[name].hold_boot_rule.unlink()
        super().lift_hold(name)

    def _do_start(self, process, effect):
        self.paths[process.node.name].lease.write_text(f"{effect.term} 0 0\n")
        yield from super()._do_start(process, effect)

    def _start_target(self, node):
        self.paths[node.name].start_allowed_flag.write_text(f"{node.state.term} {MAIN} {PART}\n")
        super()._start_target(node)

    def _stop_service(self, node):
        self.paths[node.name].start_allowed_flag.unlink(missing_ok=True)
        super()._stop_service(node)

    # systemd, as the program sees it.

    def ask_systemd(self, *argv):
        if argv[-1] != SWITCH_UNIT:
            return super().ask_systemd(*argv)
        self.start_program(self.current)
        return ""

    def start_program(self, node):
        def on_exit(error):
            del self.programs[node.name]
            if isinstance(error, OSError):
                self.at(self.now + 1, lambda: self.start_program(node), node)
            elif error:
                raise error

        if node.name not in self.programs:
            paths = SetupPaths(self.paths[node.name].root)
            program = Program(self, node, lambda: Switch(paths, "").run(), on_exit)
            self.at(self.now + self.program_start_seconds, program.resume, node)
            self.programs[node.name] = program

    def kill_program(self, name):
        """Kill `setup.py switch`, which systemd then starts again."""
        if program := self.programs.pop(name, None):
            program.kill()
            self.at(self.now + 1, lambda: self.start_program(program.node), program.node)

    def crash(self, name):
        self.kill_program(name)
        self.closed_gates.discard(name)
        super().crash(name)
        shutil.rmtree(self.paths[name].runtime_dir, ignore_errors=True)

    def describe_unit(self, node, name):
        """Return the properties of a unit, as `systemctl show` has them."""
        state = "inactive"
        if name == MAIN:
            state = MAIN_STATES[node.service]
        elif name == PART and node.target_reached:
            state = "failed" if node.part_failed else "active"
        elif name == GATE_UNIT and node.name in self.closed_gates:
            state = "activating"
        properties = {"Id": name, "LoadState": "loaded", "Type": "simple", "ActiveState": state}
        if name == MAIN:
            properties["NRestarts"] = max(0, len(node.service_starts) - 1)
            if self.queued.get(node.name) == node.service_id:
                return properties | {"ActiveState": "inactive", "Job": "1"}
        return properties | {"MainPID": int(state not in ("inactive", "failed"))}

    def run_program(self, *argv, **options):
        """Simulate a command of the program."""
        if argv[0] == "cp":
            return run_program(*argv, **options)
        node = self.current
        if argv[0] == "sync":
            return ""
        units = argv[argv.index("--") + 1 :] if "--" in argv else argv[2:]
        if argv[1] in ("show", "list-units"):
            shown = [self.describe_unit(node, name) for name in units if "*" not in name]
            if argv[1] == "show":
                return "\n".join("".join(f"{k}={v}\n" for k, v in u.items()) for u in shown)
            busy = [unit for unit in shown if unit["ActiveState"] not in ("inactive", "failed")]
            return "".join(f"{unit['Id']} loaded {unit['ActiveState']} running\n" for unit in busy)
        assert PART not in units, f"{argv} touches the kept server"
        if argv[1] == "start" and GATE_UNIT in units:
            self.closed_gates.add(node.name)
        elif argv[1] == "stop" and GATE_UNIT in units:
            self.closed_gates.discard(node.name)
            if self.queued.get(node.name) == node.service_id:
                self._start_service(node)
        elif argv[1] in ("stop", "restart") and MAIN in units:
            self.stop_server(node, starts_again=argv[1] == "restart")
        elif argv[1] == "reset-failed":
            super().ask_systemd(*argv)
        self.record_write(argv[1])
        return ""

    def sleep(self, seconds):
        self.programs[self.current.name].sleep(max(seconds, MIN_POLL_SECONDS))

    # Writes, and the faults between them.

    def watch_writes(self, call):
        """Return a system call like `call`, whose last argument is the path that it changes."""

        def watched_call(*paths, **options):
            call(*paths, **options)
            path = os.fspath(paths[-1])
            if self.current and not self.is_installing and "switch.work" not in path:
                self.check_write(path)

        return watched_call

    def check_write(self, path):
        node = self.current
        paths = self.paths[node.name]
        program = self.programs.get(node.name)
        if not path.startswith(paths.root):
            return
        if path.endswith(BUILD_PATHS):
            if self.is_server_busy(node):
                raise MixedVersions(f"{node.name} changes a running build at {self.now:.1f} s")
            text = Path(path).read_text().strip()
            order = read_switch_order(paths)
            if not order.term and self.versions[text].version not in self.proven_versions:
                raise MixedVersions(f"the standby {node.name} gets {text} before it has passed")
        if (program and program.is_running) or path.endswith(AGENT_RECORDS):
            self.record_write(Path(path).name)

    def record_write(self, what):
        """Note a write of the current node, and inject the fault that is to follow it."""
        node = self.current
        program = self.programs.get(node.name)
        is_program = bool(program and program.is_running)
        fault = self.faults_by_write.pop(len(self.writes), None)
        self.writes.append((node.name, "program" if is_program else "agent", what))
        if is_program:
            if fault:
                self.at(self.now, lambda: fault(self, node.name))
            program.sleep(0.01)
        elif fault:
            process = node.run
            fault(self, node.name)
            self.current = node
            if not process.alive:
                raise AgentKilled

    def run_until(self, when):
        while True:
            with contextlib.suppress(AgentKilled):
                return super().run_until(when)

    def _do_report(self, process, cycle_result):
        name = process.node.name
        steps = super()._do_report(process, cycle_result)
        first_wait = next(steps)  # The agent's features have run by now.
        known = [each.state.rollout_step.last_proven_version for _, each in self.features.values()]
        self.proven_versions |= {each for each in known if known.count(each) > len(self.order) / 2}
        reported = self.status_entries[name]["application"]
        # The status of the cycle in which an installation begins still has the old version.
        if reported and not AGENT.is_setup_unfinished(self.paths[name]):
            text = self.read_whole_version(name)
            if self.application(text).version != reported:
                raise MixedVersions(f"{name} does not report {text} at {self.now:.1f} s")
        yield first_wait
        yield from steps

    # What the tests use.

    def get_phase(self, name):
        """Return how far a node's program is with an open order, or None."""
        order = read_switch_order(self.paths[name])
        return read_switch_report(self.paths[name], order).phase if order.is_open else None

    def is_at_rest(self):
        """Return whether the published version has its verdict, and nothing is left to do."""
        step, published = self.step, self.release.application
        if (step.version, step.publication) != (published.version, published.publication):
            return False
        if any(node.up and not node.state for node in self.nodes.values()):
            return False  # The first run after a boot waits for the timer.
        has_ended = step.state == "failed" or (step.state == "proven" and not step.node)
        is_idle = not self.programs and all(self.get_phase(name) is None for name in self.order)
        return has_ended and is_idle and len(self.list_serving_versions()) == 1

    def finish(self):
        """Run until the cluster has rested for a while, and return the version of each node."""

        def stays_at_rest():
            step = self.step
            if not self.is_at_rest():
                return False
            self.run_for(15)
            return self.is_at_rest() and self.step == step

        self.wait_for(stays_at_rest)
        assert not self.closed_gates
        assert not [name for name in self.order if self.paths[name].switch_journal.exists()]
        return [self.read_whole_version(name) for name in self.order]

    def assert_ends_with_one_version(self, *allowed):
        """Assert that all nodes end with the same whole version, which they report."""
        texts = self.finish()
        text = texts[0]
        assert texts == [text] * len(texts), self.rollout_log
        assert text in allowed, self.rollout_log
        assert (self.step.state == "proven") == (text == self.published), self.rollout_log
        reported = {entries["application"] for entries in self.status_entries.values()}
        assert reported == {self.application(text).version}, self.rollout_log


@pytest.fixture
def make_switching_cluster(tmp_path, monkeypatch):
    """Return a factory for one cluster in which node1 serves the version "one"."""
    clusters = []

    def make_cluster(seed=1, *, has_old_agent=False):
        monkeypatch.setattr(os, "fsync", lambda _: None)
        cluster = SwitchingCluster(replace(CONDITIONS, pages=has_old_agent), seed, tmp_path, "one")
        clusters.append(cluster)
        patch_clock_and_systemd(monkeypatch, cluster)
        monkeypatch.setattr(AGENT, "VERSION_TRIAL_SECONDS", TRIAL_SECONDS)
        modules = [vars(module) for name, module in sys.modules.items() if is_agent_module(name)]
        program = AgentModules(modules)

        def read_clock():
            return cluster.current.raw_clock(cluster.now)

        clock = SimpleNamespace(**vars(time) | {"monotonic": read_clock, "sleep": cluster.sleep})
        monkeypatch.setattr(program, "time", clock)
        monkeypatch.setattr(program, "run_program", cluster.run_program)
        monkeypatch.setattr(program, "download_file", cluster.download_file)
        for agent in (AGENT, program):
            monkeypatch.setattr(agent, "read_raw_clock", read_clock)
        for name in ("replace", "unlink"):
            monkeypatch.setattr(os, name, cluster.watch_writes(getattr(os, name)))
        if has_old_agent:  # The test gives it to a node.
            cluster.old_agent = PreviousAgent(AGENT)
            old = cluster.old_agent.old
            monkeypatch.setattr(old, "SYSTEMD_QUEUE", ImmediateQueue())
            for name in ("time", "run_systemd_command", "decrypt_with_keys"):
                monkeypatch.setattr(old, name, getattr(AGENT, name))
        cluster.run_until(41)
        assert cluster.active() == ["node1"]
        cluster.longest_outage_seconds = 0.0
        for log in (cluster.rollout_log, cluster.writes, cluster.starts):
            log.clear()
        return cluster

    yield make_cluster
    for cluster in clusters:
        for program in cluster.programs.values():
            program.kill()
