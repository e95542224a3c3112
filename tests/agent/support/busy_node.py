"""An active node that uses every feature, whose agent runs in the test's own process.

A pass takes a few hundredths of a second this way, so that a test can try hundreds of faults. The
agent is a copy of the modules in which any function can be made to raise. Its background tasks run
at once instead of in threads, and its requests need no socket.
"""

import ast
import contextlib
import functools
import hashlib
import io
import logging
import os
import time
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests
import urllib3

from agent.runtime.keeper import is_lease_valid
from agent.util.clocks import read_boot_clock
from agent.util.files import hash_file
from deploy.release.signing import encrypt_text
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.notifications import OK, WEBHOOK_HOST
from tests.agent.support.patch_agent import agent_clock
from tests.agent.support.world import open_world
from tests.support.agent_modules import CHECKOUT, AgentModules, load_agent_copy
from tests.support.http_server import CLOSES, NOT_FOUND, RecordedRequest

APPLICATION_VERSION = "1 0a0a0a0a"
CHECKSUMS = hashlib.sha256(b"x").hexdigest() + "  setup.sh"


class InjectedError(ArithmeticError):
    """An error that no part of the agent expects."""


def instrument(path):
    """Compile a module so that each function first calls `on_call` with its module and name."""
    module = path.removeprefix("agent/")
    tree = ast.parse((CHECKOUT / path).read_text())
    for definition in tree.body:
        is_class = isinstance(definition, ast.ClassDef)
        for function in definition.body if is_class else [definition]:
            if isinstance(function, ast.FunctionDef):
                name = f"{definition.name}.{function.name}" if is_class else function.name
                (call,) = ast.parse(f"on_call({f'{module}:{name}'!r})").body
                for node in ast.walk(call):
                    ast.copy_location(node, function)
                function.body.insert(0, call)
    return compile(tree, CHECKOUT / path, "exec")


def send_without_socket(cloud, request, **_):
    """Answer a request of the agent straight from the pages of the world's web servers."""
    parts = urlsplit(request.url)
    site = cloud.sites.get(parts.hostname)
    page = site.pages.get(parts.path, NOT_FOUND) if site else CLOSES
    if callable(page):
        page = page(RecordedRequest(parts.path, request.headers, 0, 0, request.body, parts.query))
    if page.status <= 0:
        raise requests.ConnectionError
    body = page.body.encode() if isinstance(page.body, str) else page.body
    response = requests.Response()
    response.status_code = page.status
    response.headers.update(page.headers)
    response.raw = urllib3.HTTPResponse(io.BytesIO(body), preload_content=False)
    return response


class BusyNode:
    """node1 with a service, a timer, a health check, an application and a web hook."""

    def __init__(self, world):
        self.world = world
        self.paths = world.paths
        self.called = set()  # Each function that the agent has called, as "MODULE:NAME".
        self.broken = None  # The function that raises.
        self.journal = ""  # What the agent has printed since `restore`.
        self._load_agent()
        self._furnish()
        for _ in range(4):
            assert self.run() == 0
        assert world.is_active
        assert world.read_status()["warnings"] == []
        self._files = self._read_files()
        self._saved_at = agent_clock().now.value
        self._units = dict(world.systemd.units)

    def _on_call(self, function):
        self.called.add(function)
        if function == self.broken:
            raise InjectedError

    def _load_agent(self):
        modules = load_agent_copy(instrument, on_call=self._on_call)
        agent = self.agent = AgentModules(list(modules.values()))
        agent.Paths.__init__.__defaults__ = (str(self.world.root),)
        agent.METADATA_URL = self.world.metadata_url
        agent.time = agent_clock()
        agent.run_systemd_command = self.world.systemd.execute
        run_command = agent.run_command
        outputs = {}

        def run_command_once(argv, data=b"", timeout_seconds=0, **env):  # noqa: ARG001
            key = (*argv, data, *env.values())
            if key not in outputs:
                outputs[key] = run_command(argv, data, timeout_seconds=1000, **env)
            return outputs[key]

        def submit(worker, task):
            worker.is_pending = True
            worker._tasks.put(task)
            worker._tasks.put(None)
            worker._run_tasks()

        agent.run_command = run_command_once
        agent.BackgroundWorker.submit = submit

    def _furnish(self):
        world = self.world
        paths = self.paths
        world.join_unit("shop.service")
        world.join_unit("backup.timer")
        world.systemd.units["backup.service"] = "inactive"
        due = time.strftime("%a %Y-%m-%d %H:%M:%S UTC", time.gmtime(agent_clock().time() + 10**6))
        world.systemd.properties = {
            "backup.timer": {
                "Triggers": "backup.service",
                "SubState": "waiting",
                "NextElapseUSecRealtime": due,
                "TimersCalendar": f"{{ OnCalendar=yearly ; next_elapse={due} }}",
            },
            "backup.service": {"Type": "oneshot", "TriggeredBy": "backup.timer"},
            "shop.service": {"Type": "simple", "SubState": "running"},
        }
        unit_file = paths.agent_unit.with_name("shop.service")
        unit_file.write_text("[Service]\nEnvironmentFile=/etc/shop.env\nExecStart=/bin/shop\n")
        Path(paths.root, "etc/shop.env").touch()
        write_program(paths.config_dir / "health.d/shop", "exit 0")
        paths.health.write_text(f"{read_boot_clock() + 10**6:.2f} 0 5 0\n\n")
        (paths.config_dir / "setup.done").touch()
        paths.setup_checksums.write_text(f"{CHECKSUMS}\n")
        world.serve(WEBHOOK_HOST, "/secret", OK)
        world.announce_events()
        build = hash_file(paths.agent_file)[:12]
        world.peer_builds = dict.fromkeys(world.peers, (build, True))
        self.make_peers_vote()
        encrypt = functools.partial(encrypt_text, key_file=paths.cluster_key)
        files = encrypt(f"# salt\n{CHECKSUMS}")
        self.release = world.make_release(
            notify=encrypt(f"{world.cloud.site(WEBHOOK_HOST).url}/secret"),
            application={"version": APPLICATION_VERSION, "installed": True, "files": files},
        )
        world.adopt_release(self.release)
        world.install_all_files()

    def make_peers_vote(self):
        for peer in self.world.peers:
            self.world.set_peer_voting(
                peer, proven_version=APPLICATION_VERSION, installed_version=APPLICATION_VERSION
            )

    def _list_files(self):
        root = self.world.root
        walk = [entry for name in ("etc", "run/bootstrap", "var") for entry in os.walk(root / name)]
        return [os.path.join(folder, name) for folder, _, names in walk for name in names]  # noqa: PTH118

    def _read_files(self):
        paths = [Path(name) for name in self._list_files()]
        return {str(path): (path.stat(), path.read_bytes()) for path in paths if path.is_file()}

    def restore(self):
        """Return the node to the state in which it has just served for a few passes."""
        for name in set(self._list_files()) - self._files.keys():
            if not os.path.islink(name):  # noqa: PTH114
                Path(name).unlink()
        for name, (saved, data) in self._files.items():
            path = Path(name)
            if not path.exists() or path.stat().st_mtime_ns != saved.st_mtime_ns:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(data)
                os.utime(path, ns=(saved.st_atime_ns, saved.st_mtime_ns))
        agent_clock().now.value = self._saved_at
        self.world.systemd.units = dict(self._units)
        self.world.systemd.stopped_at = float("inf")
        self.make_peers_vote()
        self.broken = None
        self.journal = ""

    def run(self):
        """Run one pass as a new process would, and return the exit code."""
        self.world.advance_to_phase(0)
        vars(self.agent.TASK_ERRORS).update(current={}, previous={})
        # Like a process's standard output, this refuses text that is not valid Unicode.
        output = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
        try:
            with contextlib.redirect_stdout(output):
                return self.agent.main([])
        except InjectedError:
            return 1
        finally:
            self.journal += output.buffer.getvalue().decode()

    @property
    def passes_probe(self):
        """Return whether Apache would answer the load balancer's probe."""
        return self.world.is_active and is_lease_valid(self.paths)

    def list_warning_codes(self):
        return [warning["code"] for warning in self.world.read_status()["warnings"]]


@contextlib.contextmanager
def open_busy_node(root):
    """Yield a `BusyNode`, and undo what its agent has changed in this process."""
    handlers = logging.root.handlers
    logging.root.handlers = []
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(logging.root, "level", logging.root.level)
        monkeypatch.setattr(logging, "raiseExceptions", logging.raiseExceptions)
        monkeypatch.setattr(os, "fsync", lambda _: None)
        with open_world(root, monkeypatch, cycle_seconds=2) as world:
            send = staticmethod(functools.partial(send_without_socket, world.cloud))
            monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", send)
            try:
                yield BusyNode(world)
            finally:
                logging.root.handlers = handlers
