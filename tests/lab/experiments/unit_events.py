"""Apply random events to real systemd units, and check how the agent classifies each unit.

    python -m tests.lab.experiments.unit_events 300 100    # runs the seeds 100 to 399

This uses one booted container and no cluster. It needs root and tests/own_machine.sh.
"""

import json
import random
import subprocess
import sys
import time

from agent.update.render_files import GENERATOR_PATH, render_node_files
from deploy.lab import container, rootfs
from deploy.lab.lab_mounts import mount_lab_memory, mount_overlay
from deploy.lab.network import NAME_PREFIX
from deploy.lab.process import run_checked
from deploy.release.edit import build_agent
from deploy.util.files import ensure_directory

NAME = "fates"
NODES = {
    f"node{i}": {
        "private_ip": f"10.0.0.{i}",
        "public_ip": f"198.51.100.{i}",
        "ip_configuration_name": "default",
        "network_interface_id": f"/nic{i}",
    }
    for i in (1, 2, 3)
}
SERVER_SCRIPT = """
import os, signal, socket, sys, time
def notify(text):
    if "NOTIFY_SOCKET" in os.environ:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link:
            link.sendto(text.encode(), os.environ["NOTIFY_SOCKET"].replace("@", chr(0), 1))
name, code = sys.argv[1:]
signal.signal(signal.SIGTERM, lambda *_: os._exit(int(code)))
order = f"/run/orders/{name}"
if os.path.exists(f"{order}.refuses"):
    sys.exit("its data are broken")
notify("READY=1")
while not os.path.exists(order):
    time.sleep(0.02)
words = open(order).read().split()
os.unlink(order)
if "politely" in words:
    notify("STOPPING=1")  # as sd_notify(3) asks
    time.sleep(0.05)
os._exit(int(words[0]))
"""
"""The program of every unit. It exits when told to by a file, or with `code` on SIGTERM."""

AGENT_SCRIPT = """
import json, sys, time
from types import SimpleNamespace
sys.path.insert(0, "/etc/bootstrap")
import loader  # This makes the modules in it importable.
from agent.config.identity import Identity
from agent.fitness.service_readiness import ServiceReadinessFeature
from agent.runtime.effective_settings import load_effective_settings
from agent.runtime.executor import create_executor
from agent.runtime.feature_runner import collect_node_facts
from agent.runtime.keeper import demote_node
from agent.service.dependencies import find_managed_units
from agent.service.evaluate import evaluate_service
from agent.service.query import query_units, refresh_service_status
from agent.service.records import known_units, read_service_record
from agent.service.systemd import ACTIVE_TARGET
from agent.service.unit_state import classify_unit
from agent.util.background import BackgroundTasks
from agent.util.clocks import read_raw_clock
from agent.util.paths import Paths
from agent.util.systemd_queue import SYSTEMD_QUEUE
paths = Paths()

def make_executor():
    settings = load_effective_settings(paths, None)
    return create_executor(Identity("node1", ""), settings, None, paths)[0]

def run_cycle(role):
    executor = make_executor()
    known = known_units(paths) or (ACTIVE_TARGET,)
    units = query_units(known, start_allowed=paths.start_allowed_flag.exists())
    record = read_service_record(paths)
    service = evaluate_service(units, record)
    facts = collect_node_facts(executor)
    readiness = ServiceReadinessFeature(facts, BackgroundTasks(), 0.0)
    readiness.unguarded_reason = None
    readiness.save_managed_units(service.managed_units)
    readiness.reloader.result(20)
    outcome = SimpleNamespace(context=executor.context, state=SimpleNamespace(has_role=bool(role)))
    outcome.view = SimpleNamespace(observation=SimpleNamespace(service=service))
    readiness.save_manually_stopped_units(outcome)
    own = [name for name in find_managed_units(units) if name in units]
    states = {name: classify_unit(units[name], units, record).name for name in own}
    aliases = {"TRANSITIONING": "changing", "EXITED": "ended"}
    return {name: aliases.get(state, state.lower()) for name, state in states.items()}

def start(term):
    service = make_executor().service
    service.status = refresh_service_status(paths, service.units)
    service.start_service(term, read_raw_clock() + 60)
    SYSTEMD_QUEUE.advance(60)

def serve():
    service = make_executor().service
    service.status = refresh_service_status(paths, service.units)
    service.release_inhibited_units()

def demote():
    demote_node(paths)
    while paths.start_allowed_flag.exists() or paths.stopping_flag.exists():
        time.sleep(0.05)
"""
"""Calls the agent's own code to run a cycle, start the service, serve, or demote the node."""

REQUEST_LOOP_SCRIPT = """
for line in sys.stdin:
    function, *args = json.loads(line)
    print(json.dumps(globals()[function](*args)), flush=True)
"""


class Machine:
    """A booted container with the agent's files. `lab down` removes it."""

    def __init__(self, suite, agent_functions=""):
        self.container = container.Container(NAME, f"{NAME_PREFIX}{NAME}")
        mount_lab_memory()
        mount_overlay(rootfs.get_cache_path(suite), self.container.directory)
        files = render_node_files(20, 80, "http://203.0.113.10", NODES)
        ours = ("active", "wanted", "started@", "forget-stop@", "generators", "stop.sh")
        files = {path: text for path, text in files.items() if any(state in path for state in ours)}
        files |= {
            "/etc/bootstrap/loader.py": build_agent().decode(),
            "/etc/bootstrap/nodes_info.json": json.dumps(NODES),
            "/etc/bootstrap/cluster.key": "ab" * 32,
            "/etc/bootstrap/loader.conf": "[loader]\n",
            "/etc/cloud/cloud-init.disabled": "",
            "/opt/server.py": SERVER_SCRIPT,
            "/opt/agent.py": AGENT_SCRIPT + agent_functions + REQUEST_LOOP_SCRIPT,
        }
        for path, text in files.items():
            self.write(path, text)
        (self.container.root / GENERATOR_PATH[1:]).chmod(0o755)
        run_checked(["ip", "netns", "add", self.container.namespace])
        self.boot()

    def write(self, path, text):
        path = self.container.root / path[1:]
        ensure_directory(path.parent)
        path.write_text(text)

    def boot(self):
        container.start_container(self.container, "--boot")
        deadline = time.monotonic() + 60
        while self.run("systemctl is-system-running") not in ("running", "degraded"):
            assert time.monotonic() < deadline, "the container did not boot"
            time.sleep(0.1)
        self.run("mkdir -p /run/bootstrap /run/orders")
        args = container.build_exec_command(self.container, ["python3", "-B", "/opt/agent.py"])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.agent = subprocess.Popen(args, **pipes)

    def power_off(self):
        container.stop_container(self.container)
        self.agent.wait()

    def run(self, script):
        args = container.build_exec_command(self.container, ["sh", "-c", script])
        result = subprocess.run(args, capture_output=True, text=True, timeout=60, check=False)
        return result.stdout.strip()

    def call_agent(self, *args):
        self.agent.stdin.write(json.dumps(args) + "\n")
        self.agent.stdin.flush()
        return json.loads(self.agent.stdout.readline())


DROP_INS = {  # an administrator's drop-ins, with commonly used names
    "role.conf": "[Unit]\nDescription=ours\n",
    "limit.conf": "[Service]\nNice=1\n",
    "override.conf": "[Service]\nRestartSec=50ms\n",
}
KILL = "kill -9 $(systemctl show --value --property=MainPID {0})"
EVENTS = {
    "ends": "echo 0 > /run/orders/x; mv /run/orders/x /run/orders/{0}",
    "crashes": "echo 1 > /run/orders/x; mv /run/orders/x /run/orders/{0}",
    "says STOPPING=1, and crashes": (
        "echo 1 politely > /run/orders/x; mv /run/orders/x /run/orders/{0}"
    ),
    "is killed": KILL,
    "is killed, and reset": f"{KILL}; sleep 0.05; systemctl reset-failed {{0}}",
    "can't start again": "touch /run/orders/{0}.refuses; systemctl restart {0}",
    "is stopped": "systemctl stop {0}",
    "is stopped as it restarts": f"{KILL}; systemctl stop {{0}}",
    "is restarted": "systemctl restart {0}",
    "is updated": "systemctl stop {0}; sleep 0.3; systemctl start {0}",
}
"""The shell command for each event that can happen to a unit."""


class Case:
    """A random application with a database and an auxiliary unit, and their expected states."""

    def __init__(self, machine, seed):
        self.machine = machine
        self.seed = seed
        self.rng = random.Random(seed)
        names = [f"{name}{seed}.service" for name in ("app", "db", "mail")]
        self.app, self.db, self.mail = names
        pick = self.rng.choice
        self.db_membership = pick(["joined", "needed", "others need it, too"])
        self.db_dependency = pick(["Wants", "Requires", "BindsTo"])
        self.types = {name: pick(["simple", "exec", "notify"]) for name in names}
        self.restarts = {name: pick(["no", "on-failure", "always"]) for name in names}
        self.stop_codes = {name: pick([0, 3, 143]) for name in names}
        self.drop_ins = {name: pick([*DROP_INS, ""]) for name in names}
        self.has_socket_and_timer = pick([True, False])
        self.expected_states = dict.fromkeys(names, "up")  # the states the agent must report
        self.app_stopped_with_db = False
        drawn = self.types, self.restarts, self.stop_codes, self.drop_ins
        self.history = [
            f"{self.db_dependency}= a database ({self.db_membership})",
            *map(str, drawn),
        ]

    def render_unit(self, name):
        follows = {self.app: "active.target", self.mail: self.app}
        wanted_by = dict(follows)
        if self.db_membership == "joined":
            follows[self.db] = wanted_by[self.db] = "active.target"
        elif self.db_membership != "needed":
            wanted_by[self.db] = "multi-user.target"
        lines = [f"PartOf={follows[name]}"] if name in follows else []
        lines += [f"{self.db_dependency}={self.db}", f"After={self.db}"] if name == self.app else []
        run = f"/usr/bin/python3 /opt/server.py {name} {self.stop_codes[name]}"
        lines += ["[Service]", f"Type={self.types[name]}", f"Restart={self.restarts[name]}"]
        lines += ["SuccessExitStatus=143", f"ExecStart={run}"]
        lines += ["[Install]", f"WantedBy={wanted_by[name]}"] if name in wanted_by else []
        return "\n".join(["[Unit]", *lines, ""])

    def set_up(self):
        """Install the units, and take the role."""
        for name in self.expected_states:
            self.machine.write(f"/etc/systemd/system/{name}", self.render_unit(name))
            if drop_in := self.drop_ins[name]:
                path = f"/etc/systemd/system/{name}.d/{drop_in}"
                self.machine.write(path, DROP_INS[drop_in])
        names = [*self.expected_states]
        if self.has_socket_and_timer:  # Add a socket and a timer, whose services are optional.
            joins = "\n[Install]\nWantedBy=active.target\n"
            others = {
                "socket": "[Socket]\nListenStream=9999",
                "timer": "[Timer]\nOnCalendar=yearly",
            }
            for kind, text in others.items():
                names.append(f"{kind}{self.seed}.{kind}")
                part = "[Unit]\nPartOf=active.target\n"
                self.machine.write(f"/etc/systemd/system/{names[-1]}", part + text + joins)
                kinds = f"[Service]\nType={'oneshot' if kind == 'timer' else 'simple'}\n"
                own = f"/etc/systemd/system/{kind}{self.seed}.service"
                self.machine.write(own, f"{kinds}ExecStart=/bin/true\n")
        self.machine.run(f"systemctl daemon-reload; systemctl enable {' '.join(names)}")
        if self.db_membership == "others need it, too":
            self.machine.run(f"systemctl start {self.db}")
        self.machine.call_agent("run_cycle", "")
        self.take_role()

    def take_role(self):
        is_up = f"systemctl start {self.app}; systemctl is-active {self.app}"
        assert self.machine.run(is_up) != "active", f"{self.history}: it runs without the role"
        self.machine.call_agent("start", 7)
        self.wait_for_expected_states({"idle", "changing"})
        self.machine.call_agent("serve")

    @property
    def owns_database(self):
        """Whether the database is a managed unit of the service."""
        return self.db_membership != "others need it, too"

    def expect_app_down(self, state):
        """Expect the application, and with it the auxiliary unit, to go down in the given state."""
        if self.expected_states[self.app] == "up":
            self.expected_states |= {self.app: state, self.mail: state}

    def expect_exit(self, name, code):
        """Update the expected states for a unit that exits by itself."""
        restarts = self.restarts[name] == "always" or (self.restarts[name] == "on-failure" and code)
        if restarts:
            self.expected_states[name] = "up"
        else:
            self.expected_states[name] = "failed" if code else "ended"
        if name == self.db and self.db_dependency == "BindsTo":
            self.expect_app_down("failed")

    def expect_stop(self, name):
        if name == self.app:
            self.expect_app_down("stopped")
        elif name == self.db and self.db_dependency != "Wants":
            self.app_stopped_with_db = self.expected_states[self.app] == "up"
            has_failed = not self.owns_database and self.stop_codes[name] == 3
            if self.owns_database:
                self.expect_app_down("stopped")
            else:
                self.expect_app_down("failed" if has_failed else "ended")
        self.expected_states[name] = "stopped"

    def expect_start(self, name):
        self.expected_states[name] = "up"
        if name == self.app:
            self.expected_states |= {self.db: "up", self.mail: "up"}
        if name == self.db and self.app_stopped_with_db:  # systemd does not restart the application
            self.expected_states |= {self.app: "failed", self.mail: "failed"}

    def apply_random_event(self):
        name = self.rng.choice([self.app, self.db, self.mail])
        event = self.rng.choice([*EVENTS])
        if event == "is stopped as it restarts" and name == self.db:
            event = "is stopped"  # Otherwise the order of the events would be ambiguous.
        if event == "can't start again" and (name != self.mail or self.restarts[name] != "no"):
            event = "crashes"
        self.history.append(f"{name} {event}")
        before = dict(self.expected_states)
        if event == "ends":
            self.expect_exit(name, 0)
        elif event == "can't start again":
            self.expected_states[name] = "failed"
        elif "stopped" in event or event == "is updated":
            self.expect_stop(name)
        elif event != "is restarted":
            self.expect_exit(name, 1)
        if event == "is updated":
            self.expect_start(name)
        main_pid = self.read_main_pid(name)
        self.machine.run(EVENTS[event].format(name))
        self.wait_for_exit(name, main_pid)
        self.wait_for_expected_states({"changing", *before.values()})

    def read_main_pid(self, name):
        return self.machine.run(f"systemctl show --value --property=MainPID {name}")

    def wait_for_exit(self, name, main_pid):
        """Wait until systemd has noticed that a unit's process has ended.

        Until then, a unit that is going to restart looks as if it had done so. If `repair` ran
        during the crash, `reset-failed` would turn it into a clean exit, and prevent the restart.
        """
        deadline = time.monotonic() + 30
        while self.read_main_pid(name) == main_pid:
            assert time.monotonic() < deadline, f"{self.history}: the process did not end"

    def repair(self):
        """Start all units that are down, as an operator would."""
        names = [name for name, state in self.expected_states.items() if state != "up"]
        self.history.append(f"started: {names}")
        start = f"; systemctl start {' '.join(names)}" if names else ""
        # `reset-failed` also resets the start limit.
        reset = f"systemctl reset-failed {' '.join(self.expected_states)}"
        self.machine.run(f"rm -f /run/orders/*; {reset}{start}")
        self.expected_states = dict.fromkeys(self.expected_states, "up")
        self.app_stopped_with_db = False
        self.wait_for_expected_states({"changing", "failed", "stopped", "ended"})

    def lose_and_regain_role(self):
        """Demote or reboot the node. All units but the manually stopped ones must start again."""
        reboots = self.rng.random() < 0.3
        self.history.append("it reboots" if reboots else "the role goes and returns")
        if reboots:
            self.machine.power_off()
            self.machine.boot()
        else:
            self.machine.call_agent("demote")
        self.machine.call_agent("run_cycle", "")
        self.machine.run("rm -f /run/orders/*")
        stopped = {name for name, state in self.expected_states.items() if state == "stopped"}
        self.expected_states = {
            name: "stopped" if name in stopped else "up" for name in self.expected_states
        }
        self.app_stopped_with_db = False
        self.take_role()

    def wait_for_expected_states(self, transient_states):
        """Wait until the agent reports the expected states three times in a row.

        Until then it may only report states in `transient_states`.
        """
        deadline = time.monotonic() + 30
        matches = 0
        expected = {
            n: state
            for n, state in self.expected_states.items()
            if n != self.db or self.owns_database
        }
        while matches < 3:
            reported = self.machine.call_agent("run_cycle", "serving")
            wrong = {name for name, state in expected.items() if reported.get(name) != state}
            others = {reported[name] for name in reported.keys() - self.expected_states.keys()}
            matches = 0 if wrong else matches + 1
            unexpected = {reported.get(name) for name in wrong} - transient_states
            if (
                unexpected
                or others - {"up", "idle", "ended", "changing"}
                or time.monotonic() > deadline
            ):
                history = f"case {self.seed}: {'; '.join(self.history)}"
                raise AssertionError(f"{history}\nexpected {expected}\nthe agent says {reported}")

    def tear_down(self):
        self.machine.call_agent("demote")
        names = f"*{self.seed}.*"
        self.machine.run(
            f"cd /etc/systemd/system; systemctl disable {names}; systemctl stop {names};"
            f" rm -rf {names} /etc/bootstrap/stopped /etc/bootstrap/service /run/orders/*;"
            " systemctl daemon-reload; systemctl reset-failed"
        )

    def run(self):
        """Set the application up, and apply and repair a few random events."""
        try:
            self.set_up()
            for _ in range(self.rng.randrange(1, 4)):
                self.apply_random_event()
                if self.rng.random() < 0.4:
                    self.lose_and_regain_role()
                self.repair()
        finally:
            self.tear_down()


def main(count, first=0, suite=""):
    machine = Machine(suite or rootfs.get_host_codename())
    for seed in range(int(first), int(first) + int(count)):
        try:
            Case(machine, seed).run()
            print(seed, flush=True)
        except AssertionError as error:
            print(f"WRONG: {error}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
