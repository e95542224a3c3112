"""Break a service on booted nodes, and read `status` in a terminal.

The faster tests are tests/deploy/test_status_errors.py and test_status_incidents.py.
"""

import os
import re
import shlex
import subprocess
import sys

import pytest

from tests.lab.support.cluster import CHECKOUT, COMMAND_TIMEOUT_SECONDS, run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab

pytestmark = pytest.mark.long

PRIVATE_WORD = "hunter2"
NODES = ("node1", "node2", "node3")
FILES = {
    "cluster.toml": """\
ports = ["8080"]
start_seconds = 300
notify = "http://127.0.0.1:9999/hook"
[service]
units = ["db", "web"]
check = "http://localhost:8080/"
files = { "/opt/web.py" = "web.py", "/opt/hook.py" = "hook.py" }
""",
    "db.service": """\
[Service]
ExecStartPre=/bin/sh -c 'test ! -e /etc/typo || { echo "ERROR: unknown variable"; exit 7; }'
ExecStart=/usr/bin/sleep infinity
Restart=always
RestartSec=5
""",
    "web.service": "[Unit]\nAfter=db.service\n[Service]\nExecStart=/usr/bin/python3 /opt/web.py\n",
    "web.py": f"""\
import http.server, os
class Web(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        is_denied = os.path.exists("/etc/denied")
        if is_denied:
            print("Access denied with password {PRIVATE_WORD}", flush=True)
        self.send_response(500 if is_denied else 200, "{PRIVATE_WORD}")
        self.end_headers()
http.server.ThreadingHTTPServer(("", 8080), Web).serve_forever()
""",
    "hook.py": """\
import http.server
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/root/messages", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\\n")
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", 9999), Hook).serve_forever()
""",
}


def read_status(*options, in_terminal):
    """Return what `status` prints in 80 columns, without colors."""
    command = [sys.executable, "-m", "deploy", "status", *options]
    if in_terminal:
        command = ["script", "--quiet", "--command", shlex.join(command), os.devnull]
    output = subprocess.run(
        command,
        cwd=CHECKOUT,
        env=os.environ | {"COLUMNS": "80", "FORCE_COLOR": "1"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_SECONDS,
        check=False,
    ).stdout
    return re.sub(r"\x1b\[[\d;]*m", "", output)


def wait_for_screen(lab, *patterns):
    """Wait until the first screen has all the patterns, and return it as one line."""
    screens = []

    def is_shown():
        screen = read_status(in_terminal=True)
        print(screen, flush=True)
        assert len(screen.splitlines()) <= 23
        screens.append(" ".join(screen.replace("\n| ", " ").split()))
        return all(re.search(pattern, screens[-1]) for pattern in patterns)

    lab.wait_for(f"a screen with {patterns}", is_shown, SLOW_SECONDS)
    return screens[-1]


def read_messages(lab):
    """Return all that the nodes have sent to the webhook."""
    paths = [lab.get_root(name) / "root/messages" for name in NODES]
    return "".join(path.read_text() for path in paths if path.exists())


@with_no_lab
def test_first_screen_names_the_cause_and_only_a_terminal_gets_the_journal(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path, "trixie").run() as lab:
        for name in NODES:
            run_script(lab, name, "systemd-run python3 /opt/hook.py")

        run_script(lab, "node1", "touch /etc/typo; systemctl restart --no-block db")
        screen = wait_for_screen(lab, r"db.service has exited \d+ times", "unknown variable")
        assert "starting" not in screen

        run_cli("switchover", "--to", "node2")
        wait_for_screen(lab, "served by node2", "node1 1 passive not ready", "unknown variable")
        run_script(lab, "node1", "rm /etc/typo")
        run_cli("switchover", "--to", "node1")
        assert "not ready" not in wait_for_screen(lab, "served by node1")

        for name in reversed(NODES):
            run_script(lab, name, "touch /etc/denied")
        screen = wait_for_screen(
            lab, "HTTP status 500", f"Access denied with password {PRIVATE_WORD}"
        )
        assert screen.count(PRIVATE_WORD) == 1
        assert "unknown variable" not in screen
        lab.wait_for("an alert", lambda: "HTTP status 500" in read_messages(lab), SLOW_SECONDS)
        wait_for_screen(lab, "HTTP status 500", PRIVATE_WORD, "drain")
        print(read_messages(lab))
        assert PRIVATE_WORD not in read_messages(lab)
        for options in ((), ("--verbose",), ("--json",)):
            output = read_status(*options, in_terminal=False)
            assert "500" in output
            assert PRIVATE_WORD not in output
        for name in NODES:
            pages = run_script(lab, name, "find /var/www/bootstrap/ -type f -exec cat {} +")
            assert "HTTP status 500" in pages
            assert PRIVATE_WORD not in pages

        run_script(lab, "node3", "systemd-run --on-active=1 systemctl reboot")
        lab.wait_for(
            "node3 shown as off",
            lambda: "node3 is powered off" in read_status("--verbose", in_terminal=False),
            SLOW_SECONDS,
        )
