"""What is done to the units of one booted machine, and what the agent says of each of them.

There is no cluster. `python -m tests.lab.experiments.fates 300 100` plays the cases 100 to 399; it needs root,
and a machine of its own (tests/own_machine.sh).
"""

import json
import random
import subprocess
import sys
import time

from deploy.lab import container, rootfs
from deploy.lab.mounts import mount_overlay
from deploy.lab.network import NAME_PREFIX
from deploy.lab.process import run_checked
from deploy.release.edit import build_agent
from deploy.util.files import ensure_directory
from tests.agent.support import loader

NAME = "fates"
NODES = {
    f"node{i}": {
        **{"private_ip": f"10.0.0.{i}", "public_ip": f"198.51.100.{i}"},
        **{"ip_configuration_name": "default", "network_interface_id": f"/nic{i}"},
    }
    for i in (1, 2, 3)
}
SERVER = """
import os, signal, socket, sys, time
def tell(text):
    if "NOTIFY_SOCKET" in os.environ:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link:
            link.sendto(text.encode(), os.environ["NOTIFY_SOCKET"].replace("@", chr(0), 1))
name, code = sys.argv[1:]
signal.signal(signal.SIGTERM, lambda *_: os._exit(int(code)))
order = f"/run/orders/{name}"
if os.path.exists(f"{order}.refuses"):
    sys.exit("its data are broken")
tell("READY=1")
while not os.path.exists(order):
    time.sleep(0.02)
words = open(order).read().split()
os.unlink(order)
if "politely" in words:
    tell("STOPPING=1")  # as sd_notify(3) asks
    time.sleep(0.05)
os._exit(int(words[0]))
"""
"""What each service runs. It ends as it is ordered to, or with this code if it is stopped."""

AGENT = """
import json, sys, time
from types import SimpleNamespace
sys.path.insert(0, "/etc/bootstrap")
import loader
paths = loader.Paths()

def machine():
    settings = loader.load_effective_settings(paths, None)
    return loader.create_executor(loader.Identity("node1", ""), settings, None, paths)[0]

def look(role):
    here, known = machine(), loader.known_units(paths) or (loader.ACTIVE_TARGET,)
    units = loader.query_units(known, start_allowed=paths.start_allowed_flag.exists())
    marks = loader.read_service_record(paths)
    service = loader.evaluate_service(units, marks)
    set_up = loader.ServiceReadinessFeature(here, loader.BackgroundTasks(), 0.0)
    set_up.unguarded_reason = None
    set_up.save_managed_units(service.managed_units)
    set_up.reloader.result(20)
    outcome = SimpleNamespace(context=here.context, state=SimpleNamespace(has_role=bool(role)))
    set_up.save_manually_stopped_units(list(service.manually_stopped_units), outcome)
    own = [name for name in loader.find_managed_units(units) if name in units]
    states = {name: loader.classify_unit(units[name], units, marks).name for name in own}
    words = {"TRANSITIONING": "changing", "EXITED": "ended"}
    return {name: words.get(state, state.lower()) for name, state in states.items()}

def start(term):
    service = machine().service
    service.status = loader.refresh_service_status(paths, service.units)
    service.start_service(term, loader.read_raw_clock() + 60)

def serve():
    machine().service.inhibit_units(())

def end():
    loader.demote_node(paths)
    while paths.start_allowed_flag.exists() or paths.stopping_flag.exists():
        time.sleep(0.05)

for line in sys.stdin:
    verb, *words = json.loads(line)
    print(json.dumps(globals()[verb](*words)), flush=True)
"""
"""The agent's own code, as it looks, takes the role, serves, and loses the role."""


class Machine:
    """A booted machine with the agent's files. `lab down` removes it."""

    def __init__(self, suite):
        self.box = container.Container(NAME, f"{NAME_PREFIX}{NAME}")
        mount_overlay(rootfs.get_cache_path(suite), self.box.directory)
        files = loader.render_node_files(20, 80, "http://203.0.113.10", NODES)
        ours = ("active", "wanted", "generators", "stop.sh")
        files = {path: text for path, text in files.items() if any(word in path for word in ours)}
        files |= {
            "/etc/bootstrap/loader.py": build_agent().decode(),
            "/etc/bootstrap/nodes_info.json": json.dumps(NODES),
            "/etc/bootstrap/cluster.key": "ab" * 32,
            "/etc/bootstrap/loader.conf": "[loader]\n",
            "/etc/cloud/cloud-init.disabled": "",
            "/opt/server.py": SERVER,
            "/opt/agent.py": AGENT,
        }
        for path, text in files.items():
            self.write(path, text)
        (self.box.root / loader.GENERATOR_PATH[1:]).chmod(0o755)
        run_checked(["ip", "netns", "add", self.box.namespace])
        self.boot()

    def write(self, path, text):
        path = self.box.root / path[1:]
        ensure_directory(path.parent)
        path.write_text(text)

    def boot(self):
        container.start_container(self.box, "--boot")
        deadline = time.monotonic() + 60
        while self.run("systemctl is-system-running") not in ("running", "degraded"):
            assert time.monotonic() < deadline, "it does not boot"
            time.sleep(0.1)
        self.run("mkdir -p /run/bootstrap /run/orders")
        words = container.build_exec_command(self.box, ["python3", "-B", "/opt/agent.py"])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.agent = subprocess.Popen(words, **pipes)

    def loses_power(self):
        container.stop_container(self.box)
        self.agent.wait()

    def run(self, script):
        words = container.build_exec_command(self.box, ["sh", "-c", script])
        ran = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
        return ran.stdout.strip()

    def ask(self, *words):
        self.agent.stdin.write(json.dumps(words) + "\n")
        self.agent.stdin.flush()
        return json.loads(self.agent.stdout.readline())


DROP_INS = {  # of the administrator's, by names that others use, too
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
"""What happens to a unit."""


class Case:
    """An application with a database and a helper. It knows what is done to them."""

    def __init__(self, machine, seed):
        self.machine, self.seed, self.chance = machine, seed, random.Random(seed)
        names = [f"{name}{seed}.service" for name in ("app", "db", "mail")]
        self.app, self.db, self.mail = names
        pick = self.chance.choice
        self.member = pick(["joined", "needed", "others need it, too"])
        self.need = pick(["Wants", "Requires", "BindsTo"])
        self.types = {name: pick(["simple", "exec", "notify"]) for name in names}
        self.restarts = {name: pick(["no", "on-failure", "always"]) for name in names}
        self.codes = {name: pick([0, 3, 143]) for name in names}
        self.drop_ins = {name: pick([*DROP_INS, ""]) for name in names}
        self.has_others = pick([True, False])
        self.words = dict.fromkeys(names, "up")  # what the agent has to say
        self.went_with_db = False
        drawn = self.types, self.restarts, self.codes, self.drop_ins
        self.story = [f"{self.need}= a database ({self.member})", *map(str, drawn)]

    def text(self, name):
        """The unit's file."""
        follows = {self.app: "active.target", self.mail: self.app}
        wanted_by = dict(follows)
        if self.member == "joined":
            follows[self.db] = wanted_by[self.db] = "active.target"
        elif self.member != "needed":
            wanted_by[self.db] = "multi-user.target"
        lines = [f"PartOf={follows[name]}"] if name in follows else []
        lines += [f"{self.need}={self.db}", f"After={self.db}"] if name == self.app else []
        run = f"/usr/bin/python3 /opt/server.py {name} {self.codes[name]}"
        lines += ["[Service]", f"Type={self.types[name]}", f"Restart={self.restarts[name]}"]
        lines += ["SuccessExitStatus=143", f"ExecStart={run}"]
        lines += ["[Install]", f"WantedBy={wanted_by[name]}"] if name in wanted_by else []
        return "\n".join(["[Unit]", *lines, ""])

    def sets_up(self):
        """Install the units, and take the role."""
        for name in self.words:
            self.machine.write(f"/etc/systemd/system/{name}", self.text(name))
            if drop_in := self.drop_ins[name]:
                path = f"/etc/systemd/system/{name}.d/{drop_in}"
                self.machine.write(path, DROP_INS[drop_in])
        names = [*self.words]
        if self.has_others:  # nobody needs what these start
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
        if self.member == "others need it, too":
            self.machine.run(f"systemctl start {self.db}")
        self.machine.ask("look", "")
        self.takes_role()

    def takes_role(self):
        is_up = f"systemctl start {self.app}; systemctl is-active {self.app}"
        assert self.machine.run(is_up) != "active", f"{self.story}: it runs without the role"
        self.machine.ask("start", 7)
        self.agent_says({"idle", "changing"})
        self.machine.ask("serve")

    @property
    def is_own(self):
        """Whether the database belongs to the service."""
        return self.member != "others need it, too"

    def goes_down(self, word):
        """The application is stopped, by whatever, and its helper with it."""
        if self.words[self.app] == "up":
            self.words |= {self.app: word, self.mail: word}

    def ends(self, name, code):
        """It does so by itself."""
        again = self.restarts[name] == "always" or (self.restarts[name] == "on-failure" and code)
        self.words[name] = "up" if again else "failed" if code else "ended"
        if name == self.db and self.need == "BindsTo":
            self.goes_down("failed")

    def is_stopped(self, name):
        if name == self.app:
            self.goes_down("stopped")
        elif name == self.db and self.need != "Wants":
            self.went_with_db = self.words[self.app] == "up"
            has_failed = not self.is_own and self.codes[name] == 3  # or so it seems
            self.goes_down("stopped" if self.is_own else "failed" if has_failed else "ended")
        self.words[name] = "stopped"

    def is_started(self, name):
        self.words[name] = "up"
        if name == self.app:
            self.words |= {self.db: "up", self.mail: "up"}
        if name == self.db and self.went_with_db:  # systemd does not start that
            self.words |= {self.app: "failed", self.mail: "failed"}

    def happens(self):
        """Something happens to one of them."""
        name, what = (
            self.chance.choice([self.app, self.db, self.mail]),
            self.chance.choice([*EVENTS]),
        )
        if what == "is stopped as it restarts" and name == self.db:
            what = "is stopped"  # else nobody can say what came first
        if what == "can't start again" and (name != self.mail or self.restarts[name] != "no"):
            what = "crashes"
        self.story.append(f"{name} {what}")
        before = dict(self.words)
        if what == "ends":
            self.ends(name, 0)
        elif what == "can't start again":
            self.words[name] = "failed"
        elif "stopped" in what or what == "is updated":
            self.is_stopped(name)
        elif what != "is restarted":
            self.ends(name, 1)
        if what == "is updated":
            self.is_started(name)
        self.machine.run(EVENTS[what].format(name))
        self.agent_says({"changing", *before.values()})

    def is_repaired(self):
        """Somebody starts what is down."""
        names = [name for name, word in self.words.items() if word != "up"]
        self.story.append(f"started: {names}")
        start = f"; systemctl start {' '.join(names)}" if names else ""
        reset = f"systemctl reset-failed {' '.join(self.words)}"  # it also counts the starts anew
        self.machine.run(f"rm -f /run/orders/*; {reset}{start}")
        self.words, self.went_with_db = dict.fromkeys(self.words, "up"), False
        self.agent_says({"changing", "failed", "stopped", "ended"})

    def loses_role(self):
        """What nobody stopped starts with the next tenure."""
        reboots = self.chance.random() < 0.3
        self.story.append("it reboots" if reboots else "the role goes and returns")
        if reboots:
            self.machine.loses_power()
            self.machine.boot()
        else:
            self.machine.ask("end")
        self.machine.ask("look", "")
        self.machine.run("rm -f /run/orders/*")
        stopped = {name for name, word in self.words.items() if word == "stopped"}
        self.words = {name: "stopped" if name in stopped else "up" for name in self.words}
        self.went_with_db = False
        self.takes_role()

    def agent_says(self, meanwhile):
        """Wait until it says so of each unit, and keeps to that. Meanwhile, some words may be."""
        deadline, good = time.monotonic() + 30, 0
        expected = {n: word for n, word in self.words.items() if n != self.db or self.is_own}
        while good < 3:
            told = self.machine.ask("look", "serving")
            wrong = {name for name, word in expected.items() if told.get(name) != word}
            others = {told[name] for name in told.keys() - self.words.keys()}
            good = 0 if wrong else good + 1
            is_odd = {told.get(name) for name in wrong} - meanwhile
            if (
                is_odd
                or others - {"up", "idle", "ended", "changing"}
                or time.monotonic() > deadline
            ):
                story = f"case {self.seed}: {'; '.join(self.story)}"
                raise AssertionError(f"{story}\nexpected {expected}\nthe agent says {told}")

    def goes_away(self):
        self.machine.ask("end")
        names = f"*{self.seed}.*"
        self.machine.run(
            f"cd /etc/systemd/system; systemctl disable {names}; systemctl stop {names};"
            f" rm -rf {names} /etc/bootstrap/stopped /etc/bootstrap/service /run/orders/*;"
            " systemctl daemon-reload; systemctl reset-failed"
        )

    def plays(self):
        """Set it up, do something to it, repair it, and go on."""
        try:
            self.sets_up()
            for _ in range(self.chance.randrange(1, 4)):
                self.happens()
                if self.chance.random() < 0.4:
                    self.loses_role()
                self.is_repaired()
        finally:
            self.goes_away()


def main(count, first=0, suite=""):
    machine = Machine(suite or rootfs.get_host_codename())
    for seed in range(int(first), int(first) + int(count)):
        try:
            Case(machine, seed).plays()
            print(seed, flush=True)
        except AssertionError as error:
            print(f"WRONG: {error}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
