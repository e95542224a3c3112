"""The lab as a test sees it: its verbs, its nodes, and a sampler that watches all the time."""

import contextlib
import fcntl
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from pathlib import Path
from zoneinfo import ZoneInfo

from agent.config.settings import AgentSettings
from agent.config.timing import compute_max_failover_seconds, derive_timing
from agent.util.clocks import format_utc
from deploy.cli.lab import lab_command
from deploy.cluster.settings import Settings
from deploy.lab import LAB_STATE_DIR, cloud_services, process
from deploy.lab import LOAD_BALANCER_IP as LOAD_BALANCER_ADDRESS
from deploy.lab.collector import read_writes
from deploy.lab.node import build_exec_command
from deploy.lab.rootfs import get_host_codename, list_supported_suites
from deploy.lab.state import build_lab_plan, require_lab
from deploy.release.edit import describe_agent_files, drop_expired_directives
from deploy.release.publish import (
    SITE_DIR_NAME,
    DirectorySite,
    cache_release,
    fetch_and_cache_release,
    publish_release,
)
from deploy.release.signing import find_signing_key
from deploy.status.fetch import fetch_url
from tests.lab.sampler import LOAD_BALANCER, Sampler, longest_gap_seconds, moments_with_two

CHECKOUT = Path(__file__).parents[3]
VERB_SECONDS = 180
FORGET = """
systemctl stop loader.service
rm -f /run/bootstrap/state.json /var/www/html/status.json
systemctl start --no-block loader.service
"""
"""Then who lost the role may have it back at once, and need not rest."""

LATE = "its lease ended before it was renewed"
"""What a node says that lost the role because its agent was late, as on a busy machine."""


def systems():
    """The systems that the tests boot: this machine's, and newer ones for what systemd changed."""
    return list_supported_suites()[list_supported_suites().index(get_host_codename()) :]


def verb(*words, code=0, checkout=CHECKOUT):
    """Run a verb of `python -m deploy`, expect that exit code, and give what it said."""
    return said_by([sys.executable, "-m", "deploy", *words], code, checkout)


def said_by(command, code=0, checkout=CHECKOUT):
    """Run a command, expect that exit code, and give what it said."""
    done = subprocess.run(
        command,
        cwd=checkout,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=VERB_SECONDS,
        check=False,
    )
    assert done.returncode == code, f"{' '.join(command)}: {done.returncode}: {done.stdout}"
    return done.stdout


def lab(*words, code=0):
    """Run a verb of `python -m deploy lab`, expect that exit code, and give what it said.

    One that succeeds runs in this process: to start Python takes longer than most of them. So does
    what `shell` runs, several words that it hands on as they are.
    """
    if words[0] == "shell" and len(words) > 3:
        return said_by(build_exec_command(require_lab().get_node(words[1]), words[2:]), code)
    if words[0] == "up" and len(words) > 1:  # it may boot nodes
        with one_at_a_time():
            return verb("lab", *words, code=code)
    if code or words[0] in ("shell", "logs"):
        return verb("lab", *words, code=code)
    with redirect_stdout(io.StringIO()) as said:
        lab_command.main([*words], standalone_mode=False)
    return said.getvalue()


@contextmanager
def one_at_a_time():
    """No two labs of a test run boot at once: that takes all cores, and others are up beside."""
    with (CHECKOUT / "pyproject.toml").open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextmanager
def busy_cores(bound_seconds, count=None):
    """So many processes that do nothing but run beside the nodes; as a rule, one for each core."""
    hog = ["timeout", str(bound_seconds), "sh", "-c", "while :; do :; done"]
    # The kernel shares processor time by session: in one, all of them would count as one.
    number = os.cpu_count() if count is None else count
    hogs = [subprocess.Popen(hog, start_new_session=bool(count)) for _ in range(number)]
    try:
        yield
    finally:
        for each in hogs:
            each.terminate()
            each.wait(timeout=10)


@contextmanager
def again_and_again(act, pause_seconds):
    """Beside the body, a thread does this, with such a pause before each time."""
    ends = threading.Event()

    def act_on():
        while not ends.wait(pause_seconds):
            act()

    thread = threading.Thread(target=act_on, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ends.set()
        thread.join()


@dataclass
class BootedLab:
    """A lab that is up, with `count` nodes."""

    count: int
    period_seconds: int
    look_seconds: int
    pause_seconds: int = Settings.pause_seconds
    machines: tuple[str, ...] = ()  # the nodes that are virtual machines
    demo: bool = False  # with the demonstration, and a collector of its writes
    suite: str = ""  # what the nodes boot; empty: the newest with the default period
    commit: str = ""  # whose nodes they are at first; empty: the checkout's
    lived_in: bool = True  # nodes as companies have their servers
    port: int = 80  # where the nodes serve the probe
    _core_times: tuple[int, int] = (0, 0)  # when the test began
    _hung: set[str] = field(default_factory=set)
    _sampler: Sampler | None = None

    def __post_init__(self):
        """So both systems are tested, and few tests run twice."""
        is_newest = self.period_seconds == Settings.period_seconds and not self.machines
        self.suite = self.suite or systems()[-1 if is_newest else 0]
        self.lived_in = self.lived_in and not self.commit  # earlier releases fail on such nodes

    @property
    def nodes(self):
        """Node name -> public address, in order of preference."""
        plan = build_lab_plan(nodes=self.count)
        return {node.name: str(node.public_ip) for node in plan.nodes}

    @property
    def times(self):
        stop_seconds = AgentSettings().stop_seconds if self.demo else 0
        return derive_timing(
            self.period_seconds, self.look_seconds, self.pause_seconds, stop_seconds
        )

    @property
    def pace(self):
        """How many times as long as alone everything takes beside others on this machine.

        The kernel counts for how long we ran, and for how long we waited for a core.
        """
        ran, waited = (now - then for now, then in zip(core_times(), self._core_times, strict=True))
        return 1 + waited / max(ran, 1)

    @property
    def patience_seconds(self):
        """Within so long everything settles, whatever happened: a boot, a tick, then looks."""
        seconds = 15 + self.period_seconds + 5 * self.look_seconds + 4 * self.times.stop_seconds
        return 2 * self.pace * seconds

    @property
    def handover_seconds(self):
        """A planned move leaves nobody active for so long at most."""
        return self.pace * (2 * self.look_seconds + 1)

    @property
    def failover_seconds(self):
        """Nor is anybody missed for longer after a fault."""
        return self.pace * (compute_max_failover_seconds(self.times) + 1)

    @property
    def options(self):
        """Those of `lab up`."""
        period, look = str(self.period_seconds), str(self.look_seconds)
        machines = [word for name in self.machines for word in ("--vm", name)]
        times = ["--period-seconds", period, "--look-seconds", look]
        times += ["--pause-seconds", str(self.pause_seconds)]
        kind = ["--suite", self.suite] * bool(self.suite)
        kind += ["--commit", self.commit] * bool(self.commit) + ["--demo"] * self.demo
        kind += ["--lived-in"] * self.lived_in
        return ["--nodes", str(self.count), *times, *machines, *kind]

    @property
    def sampler(self):
        assert self._sampler is not None, "no test is running"
        return self._sampler

    def watch(self):
        self._core_times = core_times()
        addresses = self.nodes | {LOAD_BALANCER: LOAD_BALANCER_ADDRESS}
        self._sampler = Sampler(addresses, 0.1, self.port)  # half of the cost
        self._sampler.start()

    def stop_watching(self):
        self.sampler.stop()

    def up(self):
        """Bring the lab up and wait for the first active node."""
        lab("up", *self.options)
        self.watch()
        self.wait("active", lambda: bool(self.active()))
        self.stop_watching()
        if self.machines:  # it boots later than the others, and rests until it has what they hold
            effect_seconds = self.patience_seconds + 4 * self.period_seconds
            self.wait("all going by the first release", self.goes_by_a_release, effect_seconds)

    def goes_by_a_release(self):
        """Whether every node does."""
        releases = [self.status(name).get("release", {}) for name in self.nodes]
        return all(release.get("effective") for release in releases)

    def off(self, *names):
        for name in names:
            lab("off", name)

    def on(self, *names):
        for name in names:
            lab("on", name)

    def hang(self, name):
        self._hung.add(name)
        lab("hang", name)

    def isolate(self, name):
        """Cut it off from its peers; what is no node it still reaches."""
        for peer in self.nodes:
            if peer != name:
                lab("cut", name, peer)

    def freeze(self, name):
        self._hung.add(name)
        lab("freeze", name)

    def thaw(self, name):
        lab("thaw", name)
        self._hung.discard(name)

    def pause(self, name, seconds, *options):
        """Let a virtual machine stand still; from when to when, wall clock, seconds."""
        said = lab("pause", name, str(seconds), *options)
        began, ended = map(datetime.fromisoformat, re.findall(r"\d{4}-\S+\d\d:\d\d", said))
        return began.timestamp(), ended.timestamp()

    def begin_anew(self):
        """Undo whatever was done, and wait until the first node is active."""
        self.restore()
        self.wait("as it was", self.is_as_it_was)
        self.settles_on("node1")

    def restore(self):
        """Undo whatever a test did, so that the most preferred node is active again."""
        for name in sorted(self._hung):
            self.thaw(name)
        lab("heal")
        lab("up")
        lately = time.time() - 3 * self.look_seconds
        for name in self.nodes:
            if not self.has_looked_since(lately, [name]):
                self.shell(name, "systemctl", "start", "loader.timer")

    def is_as_it_was(self):
        """Whether the first node is active; who has lost the role need not rest until it is."""
        if self.active() == {"node1"}:
            return True
        self.forget_rest(*self.nodes)
        return False

    def forget_rest(self, *names):
        """Let these nodes have the role back at once, though they lost it."""
        for name in set(names) - self.active():
            if self.status(name).get("resting_seconds"):
                self.shell(name, "sh", "-c", FORGET)

    def root(self, name):
        """The node's file system, readable also while it is off."""
        return LAB_STATE_DIR / "containers" / name / "root"

    def shell(self, name, *command):
        return said_by(build_exec_command(require_lab().get_node(name), command))

    def status(self, name):
        """The node's own view, from its status.json; empty where it gives none, as for `status`."""
        with contextlib.suppress(ValueError):
            return json.loads(fetch_url(f"http://{self.nodes[name]}:{self.port}/status.json").body)
        return {}

    def active(self):
        """The nodes that answered 200 when asked last."""
        latest = {name: self.sampler.latest(name).status for name in self.nodes}
        return {name for name, status in latest.items() if status == 200}

    def served(self):
        """The node that the load balancer serves; empty for nobody."""
        return self.sampler.latest(LOAD_BALANCER).active

    def wait(self, what, condition, seconds=None):
        """Poll until the condition holds. Fails with all nodes' logs."""
        seconds = seconds or self.patience_seconds
        deadline = time.time() + seconds
        while not condition():
            assert time.time() < deadline, f"not {what} within {seconds:.1f} s\n{self.dump()}"
            time.sleep(0.1)

    def settles_on(self, *names):
        """Wait until exactly these nodes answer 200 and the load balancer serves that one, and
        until it has been so for a look (four seconds of a long one). They need not rest before.
        """
        served = names[0] if names else ""
        hold_seconds = min(self.look_seconds, 4)
        since = [time.time()]

        def settled():
            if self.active() != set(names) or self.served() != served:
                self.forget_rest(*names)
                since[0] = time.time()
            return time.time() - since[0] >= hold_seconds

        self.wait(f"settled on {served or 'nobody'}", settled, self.patience_seconds)

    def first_200(self, name, since):
        """When the node's first answer 200 after that moment came, wall clock."""
        found = (s.ended for s in self.sampler.samples[name] if s.status == 200 and s.began > since)
        return next(found, None)

    def last_200(self, name):
        """When the node's last answer 200 was asked for, wall clock."""
        return max(s.began for s in self.sampler.samples[name] if s.status == 200)

    def wait_until(self, into_seconds, latest_seconds=0):
        """Wait until it is so long after a tick; not at all up to that latest moment after it."""
        if into_seconds <= time.time() % self.period_seconds <= latest_seconds:
            return
        left_seconds = (into_seconds - time.time()) % self.period_seconds
        tick = time.time() + left_seconds
        self.wait(f"{into_seconds:g} s after a tick", lambda: time.time() >= tick, left_seconds + 1)

    def has_looked_since(self, moment, names):
        """Whether each of these nodes has ended a look since then."""
        ends = [self.status(name).get("at", "") for name in names]
        return all(end > format_utc(moment) for end in ends)

    def runs(self, build):
        """The nodes that say that they run this build of the agent."""
        return {name for name in self.nodes if self.status(name).get("generation") == build}

    def roles(self, since):
        """Who was active since that moment, one after the other, by the sampler's answers."""
        answers = sorted(
            (s.ended, s.target) for s in self.sampler.of_nodes(since) if s.status == 200
        )
        return [name for name, _ in groupby(name for _, name in answers)]

    def writes(self, since=0):
        """What arrived at the demonstration's collector since that moment, taken or refused."""
        return [
            write
            for write in read_writes(cloud_services.COLLECTOR_LOG)
            if write.received_at > since
        ]

    def gap_seconds(self, since):
        """The longest time since that moment in which no node answered 200."""
        return longest_gap_seconds(self.sampler.of_nodes(since), since, time.time())

    def logged(self, said, since=0):
        """When which node's log said that, in order; wall clock, seconds."""
        found = sorted(
            (self.moment(name, line), name)
            for name in self.nodes
            for line in self.log(name).splitlines()
            if said in line
        )
        return [(when, name) for when, name in found if when >= since]

    def moment(self, name, line):
        """When the node wrote that line of its log, which has local time; wall clock, seconds."""
        zone, *_ = *require_lab().get_customizations(name), "UTC"
        local = datetime.strptime(f"{line[:23]}+0000", "%Y-%m-%d %H:%M:%S,%f%z")
        return local.replace(tzinfo=ZoneInfo(zone)).timestamp()

    def assert_served(self, since):
        """Assert that nobody was active for no longer than a planned move takes.

        An agent that was late may have cost its node the role: then another one took it in time.
        """
        late, gap_seconds = self.logged(LATE, since), self.gap_seconds(since)
        bound_seconds = self.failover_seconds if late else self.handover_seconds
        said = f"nobody active for {gap_seconds:.1f} s of {self.roles(since)}; late: {late}"
        assert gap_seconds < bound_seconds, f"{said}\n{self.dump()}"

    def assert_never_two(self):
        samples = self.sampler.of_nodes()
        assert len(samples) > 10 * self.count, "the sampler did not sample"
        found = moments_with_two(samples)
        assert not found, "\n".join([*found, self.dump()])

    def dump(self):
        """What every node and the sampler have to say, for a failing test."""
        parts = [f"active {sorted(self.active())}, served {self.served() or 'nobody'}"]
        for name in self.nodes:
            lines, habits = (
                self.log(name).splitlines(),
                ", ".join(require_lab().get_customizations(name)),
            )
            parts += [f"---- {name} ({habits}): {self.sampler.latest(name)}", *lines[-60:]]
        return "\n".join(parts)

    def log(self, name):
        """The node's log; of a virtual machine that does not tell it, what its console says."""
        if name in self.machines:
            with contextlib.suppress(AssertionError):
                return lab("logs", name)
            return process.read_log_tail(self.root(name).with_name("console.log"))
        log = self.root(name) / "var/log/bootstrap/logfile.log"
        return log.read_text() if log.exists() else "no log"


def core_times():
    """For how long this thread ran so far, and waited for a core; nanoseconds."""
    ran, waited, _ = Path("/proc/thread-self/schedstat").read_text().split()
    return int(ran), int(waited)


def publish_changed(change, code=None):
    """Publish the newest release with a change, as the lab's operator; the number of the newest."""
    key, site = find_signing_key("", LAB_STATE_DIR), DirectorySite(LAB_STATE_DIR / SITE_DIR_NAME)
    before = fetch_and_cache_release(site, LAB_STATE_DIR, key)
    assert before, "a lab that is up has a release"
    wanted = change(drop_expired_directives(before.release, time.time()))
    published = publish_release(site, before, wanted, key=key, now=time.time(), code=code)
    cache_release(LAB_STATE_DIR, published.after)
    return published.after.release.generation


def publish_loader(content):
    """Publish a release with that loader.py; its number."""
    return publish_changed(
        lambda release: release._replace(files=describe_agent_files(content)), content
    )


def build_of(content):
    """What a node calls that loader.py."""
    return hashlib.sha256(content).hexdigest()[:12]
