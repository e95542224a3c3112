"""`run` gives a command the surroundings of a unit, and ends it with the term.

tests/deploy/test_one_off_commands.py has the quick tests.
"""

import os
import pty
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from deploy.lab import process
from tests.lab.prepare import SSH_LOGIN
from tests.lab.support.cluster import list_test_suites
from tests.lab.support.disk_lab import run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.operators import Computer, start_sshd
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.lab.test_hung_systemd import find_systemd, list_pids
from tests.support.builds import write_tree

FILES = {
    "cluster.toml": """\
ports = ["8080"]
disk_gib = 1
stop_seconds = 5
secrets = ["token"]

[service]
units = ["web", "worker@a-b"]
directories = ["/var/lib/web"]
files = { "/opt/web/tool" = "tool", "/opt/web/env" = "env" }
""",
    "token": "s3cret-of-file",
    "tool": '#!/bin/sh\nprintf "<%s>" "$@"\n',
    "env": "FROM_FILE=file\n",
    "web.service": """\
[Service]
User=www-data
WorkingDirectory=/opt/web
StateDirectory=web
RuntimeDirectory=web
Environment="PASSWORD=s3cret of 100%%" \\
    NAME=%N
EnvironmentFile=/opt/web/env
LoadCredential=token:/etc/credstore/token
ExecStartPre=/bin/sh -c 'echo start >> /var/lib/web/starts'
ExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080
ExecStop=/bin/sh -c 'echo stop >> /var/lib/web/starts'
Restart=always
""",
    "worker@.service": """\
[Service]
DynamicUser=yes
Environment=QUEUE=%p:%i
ExecStart=/bin/bash -c 'exec -a worker sleep 9999'
""",
}
SURROUNDINGS = """
echo "$(id -un) $PWD $PASSWORD $NAME $FROM_FILE"
cat "$CREDENTIALS_DIRECTORY/token" /run/credentials/web.service/token
touch /var/lib/web/written
touch /var/lib/elsewhere/written 2> /dev/null || echo " confined"
"""
EXPECTED = b"www-data /opt/web s3cret of 100% web file\ns3cret-of-files3cret-of-file confined\n"
STUBBORN = "trap '' TERM HUP; setsid -f bash -c 'exec -a one-off sleep 999'; echo up; sleep 999"


def start(computer, *command, unit="web", stream=subprocess.PIPE):
    return computer.start("run", unit, "--", *command, stdin=stream, stdout=stream)


def run(computer, *command, unit="web", data=b""):
    """Return the exit code of `run`, and all that it has printed."""
    with start(computer, *command, unit=unit) as child:
        child.stdin.buffer.write(data)
        child.stdin.close()
        output = child.stdout.buffer.read()
    return child.returncode, output


def list_command_lines(name):
    """Return the command lines on a node. This works while its systemd hangs."""
    lines = []
    for pid in list_pids(process.find_parent_cgroup() / name):
        with suppress(OSError):
            lines.append(Path(f"/proc/{pid}/cmdline").read_bytes())
    return lines


def has_process(name, program):
    return any(line.startswith(program + b"\0") for line in list_command_lines(name))


@contextmanager
def keep_running(lab, computer, name, script=STUBBORN):
    with start(computer, "bash", "-c", script) as child:
        try:
            assert child.stdout.readline() == "up\n"
            lab.wait_for("the command", lambda: has_process(name, b"one-off"))
            yield child
        finally:
            child.kill()


def assert_streams_pass_through(computer):
    words = ["$HOME", "${HOME}", "%n", "a b", "", ";", "--help"]
    assert run(computer, "./tool", *words) == (0, "".join(f"<{w}>" for w in words).encode())
    data = bytes(range(256)) * 100
    assert run(computer, "cat", data=data) == (0, data)
    assert run(computer, "sh", "-c", "echo failed >&2; exit 255") == (255, b"failed\n")
    assert run(computer, "sh", "-c", "kill $$")[0] == 128 + signal.SIGTERM
    assert run(computer, "no-such-program")[0] == 127
    code, output = run(computer, "true", unit="wbe")
    assert (code, b"wbe.service" in output) == (2, True)

    controller, terminal = pty.openpty()
    script = 'test -t 0 && echo ready && read word && echo "got $word" > /dev/tty; exit 7'
    with start(computer, "sh", "-c", script, stream=terminal) as child:
        os.close(terminal)
        screen = b""
        while b"ready" not in screen:
            screen += os.read(controller, 1000)
        os.write(controller, b"typed\n")
        while b"got typed" not in screen:
            screen += os.read(controller, 1000)
    os.close(controller)
    assert child.returncode == 7


def assert_service_is_undisturbed(lab, computer, starts):
    worker_id = run_script(lab, "node1", "ps -o uid= -p $(pgrep -f '^worker')")
    answer = run(computer, "sh", "-c", "echo $QUEUE $(id -u)", unit="worker@a-b")
    assert answer == (0, f"worker:a-b {worker_id}\n".encode())
    assert run_script(lab, "node1", "test -d /run/web && cat /var/lib/web/starts") == starts
    leftovers = "ls /run /run/bootstrap /run/systemd/system; cat /etc/bootstrap/service || :"
    assert "one-off" not in run_script(lab, "node1", leftovers)
    assert "active-passive-call" not in run_script(lab, "node1", leftovers)
    assert "one-off" not in str(lab.fetch_status("node1"))


def assert_ends_before_takeover(lab, child, name):
    """Wait until another node runs the service, and return that node."""
    deadline = time.monotonic() + 120
    while not (others := [n for n in lab.nodes if n != name and has_process(n, b"worker")]):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert not has_process(name, b"one-off")
    assert any("no longer active" in line for line in child.stdout)
    return lab.wait_until_active(*others)


@pytest.mark.long
@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("suite", list_test_suites())
def test_command_runs_like_the_unit_and_ends_with_the_term(tmp_path, suite):
    write_tree(tmp_path / "project", FILES)
    with ServiceLab(tmp_path / "project", suite).run(options=("--package", *SSH_LOGIN)) as lab:
        start_sshd(lab)
        computer = Computer(tmp_path / "alice", lab)
        computer.copy_state()
        run_script(lab, "node1", "mkdir -m 777 /var/lib/elsewhere")
        starts = run_script(lab, "node1", "cat /var/lib/web/starts")
        assert run(computer, "sh", "-c", SURROUNDINGS) == (0, EXPECTED)
        assert_streams_pass_through(computer)
        assert_service_is_undisturbed(lab, computer, starts)

        with keep_running(lab, computer, "node1", "echo up; exec -a one-off sleep 999") as child:
            assert not any(b"s3cret" in line for line in list_command_lines("node1"))
            child.send_signal(signal.SIGINT)
            lab.wait_for("the command's end", lambda: not has_process("node1", b"one-off"))

        run_slow_command("stop")
        assert run(computer, "sh", "-c", SURROUNDINGS) == (0, EXPECTED)
        script = "echo up; exec -a one-off cat"
        with keep_running(lab, computer, "node1", script) as child:
            assert "active-passive run" in run_slow_command("start", code=2)
            assert not has_process("node1", b"worker")
            assert child.communicate("still here") == ("still here", None)
        run_slow_command("start")

        with keep_running(lab, computer, "node1") as child:
            run_script(lab, "node1", "systemctl kill --signal=STOP loader.service")
            active = assert_ends_before_takeover(lab, child, "node1")
            assert child.wait(30) > 128

        with keep_running(lab, computer, active) as child:
            run_script(lab, "node1", "systemctl kill --signal=KILL loader.service || :")
            run_script(lab, active, "systemctl kill --signal=STOP loader.service")
            systemd = find_systemd(active)
            os.kill(systemd, signal.SIGSTOP)
            try:
                assert_ends_before_takeover(lab, child, active)
            finally:
                os.kill(systemd, signal.SIGCONT)
            assert child.wait(30) > 128  # systemd has kept the command's streams open.
