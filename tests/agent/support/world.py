"""A node in a folder, and the cloud around it on loopback: peers, metadata, the web site.

One real web server answers for all of them; who is asked is told by the address. A node's files lie
under a temporary root, and systemd is a stand-in on its socket that notes what it was asked. The
agent's clock is one that a test has in its hand (tests/agent/support/fake_clock.py).
"""

import contextlib
import ctypes
import fcntl
import hashlib
import itertools
import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import NamedTuple

import requests

from tests.agent.support import loader
from tests.agent.support.fake_clock import LONG, Clock, asks_by, goes_by, patiently
from tests.agent.support.fake_systemd import SYSTEMD_RUN, Systemd, ask, write_program
from tests.agent.support.loader import SOURCE
from tests.support.http_server import CLOSES, NOT_FOUND, SILENT, Page, open_web_servers
from tests.support.patching import ExistingGlobals
from tests.support.ssh_keys import make_ssh_key

RUN_PROGRAM = loader.run_command
_HOOKS = {}  # In a forked process: functions of the agent by name, and what wraps each.
KEY = "5e" * 32
PUBLIC_ADDRESS = "198.51.100.4"
WEB_SITE_HOST = "127.0.0.253"
INSTANCE, LOAD_BALANCER = "/metadata/instance", "/metadata/loadbalancer"
EVENTS = "/metadata/scheduledevents"
PIPE_BYTES = 1 << 20
PERIOD = 4
PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(["tests.agent.support.world"])


QUICK_OPENSSL = f"""
# The real one, without the iterations that make a weak password strong: a key needs none.
for word; do
    shift
    [ "$word" != 100000 ] || word=1
    set -- "$@" "$word"
done
exec {shutil.which("openssl")} "$@"
"""


class Operator:
    """Somebody with an SSH key of their own, who may sign releases or not."""

    def __init__(self, number):
        self.home = tempfile.TemporaryDirectory(prefix="operator")  # gone with this process
        self.key = make_ssh_key(Path(self.home.name) / "key", f"operator {number}")

    @property
    def signers(self):
        """A file of allowed signers with this one alone."""
        public = self.key.with_suffix(".pub").read_text()
        return f'operator namespaces="{loader.SIGNATURE_NAMESPACE}" {public}'

    def sign(self, data, namespace=loader.SIGNATURE_NAMESPACE):
        words = ["ssh-keygen", "-Y", "sign", "-f", str(self.key), "-n", namespace]
        ran = subprocess.run(words, input=data, check=True, capture_output=True)
        return ran.stdout


@cache
def operator(number=1):
    """The operators of all tests, of whom the first may sign."""
    return Operator(number)


def conditional(body):
    """A web site's file, with an ETag and answers to conditional requests."""
    data = body.encode() if isinstance(body, str) else body
    etag = f'"{hashlib.sha256(data).hexdigest()[:16]}"'

    def page(asked):
        if asked.headers.get("If-None-Match") == etag:
            return Page("", 304, {"ETag": etag})
        return Page(data, headers={"ETag": etag})

    return page


def by_clock(page):
    """A silent or slow page, as the agent's clock has it."""
    if callable(page):
        return lambda asked: by_clock(page(asked))
    if page == SILENT:
        return Page(headers={"Late": "inf"})
    if isinstance(page, Page) and page.pause_seconds:
        return replace(page, pause_seconds=0, headers={"Endless": ""})
    return page


class Ran(NamedTuple):
    """What came of one run of the agent."""

    code: int
    journal: str  # standard output, without the line's end
    errors: str  # standard error
    log: list[str]  # "LEVEL - text" of the lines of this run
    seconds: float  # by the agent's clock

    def said(self, text):
        """Whether a line of the log holds this text."""
        return any(text in line for line in self.log)


class Run:
    """A run as `main` does it, in a process forked from one that has imported the agent."""

    def __init__(self, world, words, first, env):
        self.world, self.before, self.began = world, len(world.log()), loader.read_boot_clock()
        self.pipes, ends = zip(*(PROCESSES.Pipe(duplex=False) for _ in "oe"), strict=True)
        clock = loader.time if isinstance(loader.time, Clock) else None
        steps = [partial(_surround, os.environ | env, ends), *first]
        systemd = partial(ask, world.systemd.address)
        arguments = str(world.root), (world.metadata_url, systemd), clock, steps, words
        self.process = PROCESSES.Process(target=_main, args=arguments, daemon=True)
        world.process = None
        self.process.start()
        world.process = self.process
        for end in ends:
            end.close()

    def end(self):
        """What came of it, once it is over."""
        self.process.join(LONG)
        code = self.process.exitcode
        self.process.kill()
        assert code is not None, f"the run goes on after {LONG} s"
        out, errors = (_read(pipe.fileno()) for pipe in self.pipes)
        assert "Traceback" not in errors, errors
        seconds = loader.read_boot_clock() - self.began
        return Ran(code, out.strip(), errors, self.world.log()[self.before :], seconds)


def _read(pipe):
    """What was said; who was started by the run may still have the other end."""
    os.set_blocking(pipe, False)
    with contextlib.suppress(BlockingIOError):
        return os.read(pipe, PIPE_BYTES).decode()
    return ""


def _surround(env, ends):
    """Give this process what systemd would, and its output to the test."""
    os.setsid()  # some agents kill their process group
    os.environ.clear()
    os.environ.update(env)
    for number, end in enumerate(ends, 1):
        fcntl.fcntl(end.fileno(), fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        os.dup2(end.fileno(), number)
        end.close()


def _block_before(name, argument, folder):
    """Make the agent in this process wait on a pipe before it calls a function with `argument`."""

    def wrap(real):
        def block_and_call(*args, **kwargs):
            if argument in args:
                (folder / "still").touch()
                (folder / "pipe").read_bytes()
            return real(*args, **kwargs)

        return block_and_call

    _HOOKS[name] = wrap


def _main(root, surroundings, clock, steps, words):
    """What a forked process does: `main` of the agent that is installed under `root`."""
    for step in steps:
        step()
    agent, path = loader, Path(root, "etc/bootstrap/loader.py")
    metadata_url, systemd = surroundings
    if path.read_text() != installed(SOURCE, root, metadata_url):
        spec = spec_from_file_location("loader", path)
        agent = module_from_spec(spec)
        spec.loader.exec_module(agent)
    agent.Paths.__init__.__defaults__ = (root,)
    patched = ExistingGlobals(agent)
    patched.METADATA_URL = metadata_url
    patched.run_systemd_command = partial(systemd, clock)
    if clock:
        goes_by(agent, clock)
    for name, wrap in _HOOKS.items():
        setattr(agent, name, wrap(getattr(agent, name)))
    sys.exit(agent.main(list(words)))


def installed(source, root, metadata_url):
    """The agent as a file of a node: the same source, with that root and that cloud."""
    for usual, own in (
        ('root: str = "/"', f"root: str = {root!r}"),
        ("http://169.254.169.254/metadata", metadata_url),
    ):
        assert source.count(usual) == 1, usual
        source = source.replace(usual, own)
    return source


def mount_for_itself(script, at_its_end):
    """Go on as a process with mounts of its own, which the script makes; say so much at its end."""
    ctypes.CDLL(None).unshare(0x20000)  # CLONE_NEWNS
    shell = "sh", "-e", "-c"
    subprocess.run([*shell, f"mount --make-rprivate /\n{script}"], check=True)
    if child := os.fork():
        _, status = os.waitpid(child, 0)
        subprocess.run([*shell, at_its_end], check=False)
        os._exit(os.waitstatus_to_exitcode(status))


def die_at(number, *folders):
    """From now on the process is killed as it takes that step which changes names in folders."""
    steps = itertools.count()

    def dying(real):
        def call(*words, **named):
            if str(words[0]).startswith(folders) and next(steps) == number:
                os.kill(os.getpid(), signal.SIGKILL)
            return real(*words, **named)

        return call

    for name in ("mkdir", "link", "replace", "rename", "unlink"):
        setattr(os, name, dying(getattr(os, name)))


class World:
    """A booted node `me` of a cluster whose other nodes vote for it, and see it."""

    def __init__(self, root, cloud, *, me="node1", nodes=3, period=PERIOD, look=0):
        self.cloud, self.me, self.root, self.period = cloud, me, root, period
        self.look = look or period  # a run of one look ends as soon as that is settled
        self.process = None  # the run that was begun
        self.stop = 0  # seconds that a service may take to stop, where one has joined
        self.paths = loader.Paths(str(root))
        self.metadata_host = f"127.0.2.{me[4:]}"
        self.hosts = {f"node{i}": f"127.0.1.{i}" for i in range(1, nodes + 1)}
        self.nodes = {name: self._entry(name) for name in self.hosts}
        self.programs = root / "bin"  # found before the machine's
        for folder in (
            self.paths.config_dir,
            self.paths.document_root,
            self.paths.runtime_dir,
            self.programs,
        ):
            folder.mkdir(parents=True)
        self.paths.agent_unit.parent.mkdir(parents=True)
        (self.paths.agent_unit.parent / "undo.timer").touch()  # there is a way back
        self.systemd = Systemd(self.paths)
        write_program(self.programs / "systemd-run", SYSTEMD_RUN.format(keeper=self.paths.keeper))
        write_program(self.programs / "openssl", QUICK_OPENSSL)
        self.paths.nodes_info.write_text(json.dumps(self.nodes))
        self.paths.cluster_key.write_text(KEY)
        self.paths.agent_file.write_text(self.installed(SOURCE))
        self.paths.cluster_name.write_text("lab\n")
        self.paths.allowed_signers.write_text(operator().signers)
        self.keys = (KEY,)  # the peers sign with all, and accept any
        self.generation = 0  # of the newest release that was published
        self.peers_hold = None  # None: the newest
        self.builds = {}  # peer -> its agent, and whether it is proven
        self.paths.boot_timestamp.write_text("0.0")  # long ago: the hold after boot is over
        self.settings()
        self.metadata(me)
        self.own_apache(Page("", 403))
        for name in self.peers:
            self.page(name, "/status.json", Page())
            self.votes(name)

    def _entry(self, name):
        return {
            "ip_configuration_name": "default",
            "network_interface_id": f"/networkInterfaces/{name}-nic",
            "private_ip": f"127.0.3.{name[4:]}:{self.cloud.port}",
            "public_ip": f"{self.hosts[name]}:{self.cloud.port}",
        }

    @property
    def peers(self):
        return [name for name in self.hosts if name != self.me]

    @property
    def times(self):
        return loader.derive_timing(self.period, self.look, 0, self.stop)

    @property
    def web_site(self):
        return f"http://{WEB_SITE_HOST}:{self.cloud.port}/bootstrap"

    def installed(self, source):
        """The agent as a file of this node."""
        return installed(source, str(self.root), self.metadata_url)

    @property
    def metadata_url(self):
        return f"http://{self.metadata_host}:{self.cloud.port}/metadata"

    # -- what the node is told

    def settings(self, **values):
        known = {
            "period_seconds": self.period,
            "look_seconds": self.look,
            "pause_seconds": 0,
        } | values
        text = "".join(f"{key} = {value}\n" for key, value in known.items())
        self.paths.loader_conf.write_text(f"[loader]\n{text}")

    def metadata(self, name):
        """Azure's two documents for this node, as far as the agent reads them."""
        private = self.nodes[name]["private_ip"]
        address = {"privateIpAddress": private, "publicIpAddress": ""}
        instance = {
            "compute": {"name": self.nodes[name].get(loader.VM_NAME_KEY, name), "zone": "1"},
            "network": {"interface": [{"ipv4": {"ipAddress": [address]}}]},
        }
        front = {"frontendIpAddress": PUBLIC_ADDRESS, "privateIpAddress": private}
        balancer = {"loadbalancer": {"publicIpAddresses": [front]}}
        self.metadata_says(INSTANCE, Page(json.dumps(instance)))
        self.metadata_says(LOAD_BALANCER, Page(json.dumps(balancer)))

    def joins(self, unit, state="inactive"):
        """A service runs with the role, on every node of the cluster."""
        folder = self.paths.agent_unit.parent / "active.target.wants"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / unit).symlink_to(f"../{unit}")
        (folder.parent / loader.STOP_UNIT).touch()
        known = self.paths.generator_dir / f"{unit}.d"
        known.mkdir(parents=True)
        (known / loader.START_GUARD_DROP_INS[0]).touch()
        self.systemd.units |= {unit: state, "active.target": state}
        self.stop = 10

    def own_apache(self, page):
        """What this node's Apache answers for the probe of a lease that is over; else its files."""

        def file(asked):
            if asked.query:
                return page
            with contextlib.suppress(OSError):
                return Page((self.paths.document_root / asked.path[1:]).read_bytes())
            return NOT_FOUND

        names = ("probe.html", "status.json", *(f"{peer}.html" for peer in self.peers))
        self.own_pages = self.cloud.site(f"127.0.3.{self.me[4:]}").pages
        self.own_pages |= {"/": Page(), **{f"/{name}": by_clock(file) for name in names}}

    def announces(self, *kinds, **changes):
        """What Azure announces for this node from now on; `changes` of its own fields."""
        plain = {"Resources": [self.me.upper()], "EventStatus": "Scheduled", "NotBefore": "soon"}
        events = [{"EventId": f"the {kind}", "EventType": kind} | plain | changes for kind in kinds]
        self.metadata_says(EVENTS, Page(json.dumps({"DocumentIncarnation": 2, "Events": events})))

    def approved(self):
        """The ids that this node has told Azure to go on with, in every request that it heard."""
        asked = self.cloud.site(self.metadata_host).asked_for(EVENTS)
        contents = [json.loads(one.content) for one in asked if one.content]
        return [each["EventId"] for content in contents for each in content["StartRequests"]]

    def metadata_says(self, path, page):
        self.cloud.site(self.metadata_host).pages[path] = by_clock(page)

    def site(self, name, page):
        """What the web site has under a name."""
        self.cloud.site(WEB_SITE_HOST).pages[f"/bootstrap/{name}"] = by_clock(page)

    def release(self, agent=None, **changes):
        """The next release: this node's agent and nodes, or others."""
        code = (self.paths.agent_file.read_text() if agent is None else agent).encode()
        digest = hashlib.sha256(code).hexdigest()
        self.site(f"releases/{digest}/loader.py", Page(code))
        plain = {
            "cluster": "lab",
            "generation": self.generation + 1,
            "published": "2026-11-27T12:00:00Z",
            "files": {"loader.py": {"sha256": digest, "size": len(code)}},
            "nodes": self.nodes,
            "settings": {
                "period_seconds": self.period,
                "look_seconds": self.look,
                "pause_seconds": 0,
                "peer_address": "public",
                "scheduled_events": True,
                "failback": "auto",
            },
            "drained": [],
            "prefer": None,
            "maintenance_until": None,
            "allowed_signers": operator().signers,
            "cluster_key": None,
        }
        return plain | changes

    def publish(self, release, *, by=None, newest=True):
        """Sign a release and put it on the web site, as the newest or as one that was missed."""
        data = release if isinstance(release, bytes) else json.dumps(release).encode()
        self.generation = generation = json.loads(data)["generation"]
        signature = (by or operator()).sign(data)
        self.site(f"releases/{generation}/release.json.sig", Page(signature))
        self.site(f"releases/{generation}/release.json", Page(data))
        if newest:
            self.site("release.json", conditional(data))
        self.settings(bootstrap_url=self.web_site)

    def goes_by(self, release):
        """Publish a release; the node has taken it."""
        self.publish(release)
        until = loader.time.monotonic() + LONG
        loader.sync_release(loader.create_session(), self.web_site, self.paths, until)
        assert loader.load_current_release(self.paths).generation == self.generation

    def has_all_files(self):
        """The node has all files that its agent brings."""
        settings = loader.load_effective_settings(self.paths, None)
        files = loader.find_outdated_files(self.paths, settings, None)
        loader.update_manifest(self.paths, files)
        loader.apply_file_changes(files)
        self.paths.installed_flag.touch()

    # -- what the peers say

    def page(self, peer, path, page):
        self.cloud.site(self.hosts[peer]).pages[path] = by_clock(page)

    def says(self, peer, page):
        """What the peer's marker about this node is."""
        self.page(peer, f"/{self.me}.html", page)

    def is_off(self, *peers, page=CLOSES):
        """Nothing but that comes from these peers."""
        for peer in peers:
            self.says(peer, page)

    def cluster(self, name, **changes):
        keys = tuple(bytes.fromhex(key) for key in self.keys)
        found = loader.ClusterContext(name, tuple(self.nodes), keys, self.times)
        return found._replace(**changes)

    def marker(self, peer, **fields):
        """A marker of the peer about this node, written now by one that has read this node's."""
        shown, (build, proven) = self.shown_to(peer), self.builds.get(peer, ("", True))
        plain = loader.Marker(
            sender=peer,
            receiver=self.me,
            incarnation_id=f"epoch of {peer}",
            request_ms=int(loader.read_raw_clock() * 1000),
            rank=loader.Rank(loader.Tier.NORMAL, 0, list(self.nodes).index(peer)),
            is_candidate=False,
            is_active=False,
            in_vote_holdoff=False,
            vote=None,
            relinquished_ms=0,
            acked_ms={shown.incarnation_id: shown.request_ms} if shown else {},
            build=build,
            is_proven=proven,
            generation=self.generation if self.peers_hold is None else self.peers_hold,
        )
        return plain._replace(**fields)

    def signed(self, marker, **changes):
        """The marker's page; `changes`: of the cluster in whose name it is signed."""
        return loader.format_marker(self.cluster(marker.sender, **changes), marker, {})

    def shown_to(self, peer):
        """The marker that this node has for the peer, as the peer reads it."""
        try:
            body = (self.paths.document_root / f"{peer}.html").read_bytes()
        except FileNotFoundError:
            return None
        answer = loader.HttpResponse(200, body, {}, is_complete=True)
        return loader.parse_marker(self.cluster(peer), self.me, answer)

    def vote_of(self, peer):
        """The peer's vote for whatever this node asks for now."""
        shown = self.shown_to(peer)
        if shown is None or not shown.is_candidate:
            return None
        promise = self.times.promise_seconds
        return loader.Grant(
            self.me, shown.incarnation_id, shown.request_ms, promise, 1.0, shown.term
        )

    def votes(self, peer, *, unfit=False, **fields):
        """The peer is up, sees this node and votes for each of its requests. `fields`: others."""
        if unfit:
            fields["rank"] = loader.Rank(loader.Tier.UNFIT, 0, 0)

        def page(_):
            return Page(self.signed(self.marker(peer, vote=self.vote_of(peer), **fields)))

        self.says(peer, page)

    def meanwhile(self, peer, step):
        """Do this before each of the peer's answers."""
        honest = self.cloud.site(self.hosts[peer]).pages[f"/{self.me}.html"]

        def page(asked):
            step()
            return honest(asked) if callable(honest) else honest

        self.says(peer, page)

    def leads(self, peer, **fields):
        """The peer is active, and asks for votes with a new stamp once in a while."""

        def page(_):
            return Page(self.signed(self.marker(peer, is_candidate=True, is_active=True, **fields)))

        self.says(peer, page)

    # -- runs

    def begin(self, *words, first=(), **env):
        """A run that goes on beside the test. `first`: to be called in its process before."""
        return Run(self, words, first, env)

    def run(self, *words, first=(), **env):
        """A whole run."""
        return self.begin(*words, first=first, **env).end()

    @property
    def pid(self):
        """Of the run that was begun, also for who is asked by it."""
        wait_until(lambda: self.process)
        return self.process.pid

    def passes(self, seconds):
        """Have time pass, for the agent as for the test."""
        loader.time.sleep(seconds)

    def at_phase(self, seconds):
        """Go on until so long after a tick: what systemd's timer does."""
        self.passes((seconds - loader.time.time()) % self.period)

    def begin_until(self, function, argument):
        """Begin a run that blocks before it passes `argument` to `function`, until it `goes_on`."""
        (name,) = [name for name, value in vars(loader).items() if value is function]
        os.mkfifo(self.paths.runtime_dir / "pipe")
        run = self.begin(first=[partial(_block_before, name, argument, self.paths.runtime_dir)])
        wait_until((self.paths.runtime_dir / "still").exists)
        return run

    def goes_on(self, run):
        """What comes of a run that stood still."""
        (self.paths.runtime_dir / "pipe").write_bytes(b"go on")
        return run.end()

    def was_active(self):
        """The node's files as a run leaves them that became active a moment ago."""
        now, promise = loader.read_raw_clock(), self.times.promise_seconds
        epoch, stamp = "epoch of this boot", int(now * 1000)
        state = loader.ElectionState(
            incarnation_id=epoch,
            holdoff_ends_at=promise,
            vote=loader.Vote(self.me, epoch, stamp, now + promise, promise),
            grants=dict.fromkeys(self.nodes, (stamp, promise)),
            request_ms=stamp,
            is_candidate=True,
            role="serving",
            acked_ms={peer: {} for peer in self.peers},
            good_cycles=2,
            wall_offset_seconds=loader.time.time() - now,
        )
        moment = loader.Observation(now, now + state.wall_offset_seconds, probe_exists=True)
        for name, marker in loader.build_outgoing_markers(
            self.cluster(self.me), state, moment, {}
        ).items():
            page = loader.format_marker(self.cluster(self.me), *marker)
            (self.paths.document_root / f"{name}.html").write_text(page)
        private = self.nodes[self.me]["private_ip"]
        identity = loader.Identity(self.me, private, PUBLIC_ADDRESS, "1")
        self.paths.state.write_text(json.dumps(loader.to_json(state)))
        self.paths.identity.write_text(json.dumps(loader.to_json(identity)))
        self.paths.probe.touch()
        self.paths.lease_until.write_text("99991231235959")
        self.paths.last_logged_role.write_text('"active"')
        self.paths.boot_timestamp.unlink(missing_ok=True)

    def saw_its_peers(self):
        """The node's files as a run leaves them that saw every peer, and no vote."""
        self.was_active()
        self.paths.probe.unlink()
        self.paths.last_logged_role.unlink()
        self.change_state(role="", asks=False, grants={}, vote=None)

    # -- what came of it

    def log(self):
        """The log, each line without its time."""
        if not self.paths.logfile.is_file():
            return []
        lines = self.paths.logfile.read_text(encoding="utf-8").splitlines()
        return [line.partition(" - ")[2] for line in lines if " - " in line]

    def lease_end(self):
        """When its keeper ends the lease, by the agent's boot clock."""
        return int(self.paths.lease.read_text().split()[1]) / 100

    @property
    def active(self):
        return self.paths.probe.exists()

    def status(self):
        return json.loads(self.paths.status.read_text())

    def state(self):
        return json.loads(self.paths.state.read_text())

    def change_state(self, **fields):
        self.paths.state.write_text(json.dumps(self.state() | fields))

    def listing(self):
        """Every file and folder under the root: its size, mode and time of change."""
        paths = sorted(self.root.rglob("*"))
        stats = {str(path): path.lstat() for path in paths if path.parent != self.programs}
        return {name: (st.st_size, st.st_mode, st.st_mtime_ns) for name, st in stats.items()}


def wait_until(condition, seconds=LONG):
    """Wait for the condition; fails when it does not come true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.01)


@contextmanager
def open_world(root, monkeypatch, *, real=False, **options):
    """A world whose agent finds its files under `root`, and its programs before the machine's.

    `real`: it goes by the machine's clocks.
    """
    if not real:
        now = PROCESSES.Value("d", loader.read_boot_clock(), lock=False)
        ExistingGlobals(loader, monkeypatch).time = Clock(now, time.time() - now.value)
        ExistingGlobals(loader, monkeypatch).run_command = patiently(RUN_PROGRAM)
        monkeypatch.setattr(requests.Session, "request", asks_by(loader.time))
    with open_web_servers() as cloud:
        world = World(root, cloud, **options)
        monkeypatch.setenv("PATH", str(world.programs), prepend=":")
        ExistingGlobals(loader, monkeypatch).run_systemd_command = world.systemd.ask
        yield world
        world.systemd.listener.close()
