"""Versions that add, rename or drop a shared directory, or change its user, keep all data.

The faster tests are tests/deploy/test_directory_changes.py, tests/agent/test_new_directories.py and
tests/agent/scripts/test_disk_new_directories.py.
"""

import json
import re
import shlex

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, switch_over
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

STORE_PROGRAM = """\
#!/usr/bin/python3
# GET /NAME lists the records in the directory of the argument NAME=PATH. GET /NAME/WORD adds one.
import http.server, pathlib, sys
places = dict(argument.split("=") for argument in sys.argv[1:])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name, _, word = self.path[1:].partition("/")
        directory = pathlib.Path(places[name])
        if word:
            (directory / word).write_text(word)
        words = " ".join(path.read_text() for path in directory.iterdir() if path.is_file())
        self.send_response(200)
        self.end_headers()
        self.wfile.write(words.encode())
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
LOCAL_PLACES = {"drafts": "/opt/drafts", "last": "/opt/last"}


class StoreLab(ServiceLab):
    """A lab whose service keeps words in several directories."""

    def __init__(self, directory, **version):
        self.directory = directory
        (directory / "store.py").write_text(STORE_PROGRAM)
        self.describe(**version)
        super().__init__(directory, period_seconds=6)

    def describe(self, shared, *, local=None, user="notes", unit_lines="", files=""):
        """Write a version, whose directories are given by the names that its clients use."""
        local = local or {}
        arguments = " ".join(f"{name}={path}" for name, path in (shared | local).items())
        prepare = "".join(f"ExecStartPre=+install -d -o {user} {path}\n" for path in local.values())
        (self.directory / "notes.service").write_text(
            f"[Service]\nUser={user}\n{prepare}ExecStart=/opt/store.py {arguments}\n{unit_lines}\n"
        )
        config = self.directory / "cluster.toml"
        settings = 'ports = ["8080"]\ndisk_gib = 1\n'
        if config.exists():
            settings = config.read_text().partition("[service]")[0]
        config.write_text(
            f'{settings}[service]\nunits = ["notes"]\n'
            f"directories = {json.dumps(list(shared.values()))}\n"
            f"local_directories = {json.dumps(list(local.values()))}\n"
            f'files = {{ "/opt/store.py" = "store.py"{files} }}\n'
        )

    def ask(self, path):
        """Send a request to the active node as soon as it answers, and return the words."""
        request = f"curl -fsS --retry 20 --retry-delay 1 --retry-connrefused localhost:8080/{path}"
        return set(run_script(self, self.wait_until_active(*self.nodes), request).split())

    def follow(self, commands):
        """Run commands as they were printed."""
        assert commands
        for command in commands:
            name, *arguments = shlex.split(command)[1:]
            if name == "publish":
                self.publish(code=1)  # During a stop, the version has yet to be tried.
            else:
                run_slow_command(name, f"--cluster={LAB_STATE_DIR}", *arguments)

    def wait_for_advice(self, text):
        """Return the warning with which node2 stays passive, once it contains a text."""
        found = []

        def has_advice():
            found[:] = [self.fetch_status("node2").get("warning") or ""]
            return text in found[0]

        self.wait_for(f"advice with `{text}`", has_advice, SLOW_SECONDS)
        assert self.get_active_nodes() == {"node1"}
        return found[0]

    def wait_until_no_warnings(self):
        self.wait_for("no warnings", lambda: not self.list_warning_codes(*self.nodes), SLOW_SECONDS)


def list_printed_steps(output):
    return re.findall(r"(?m)^ +(active-passive .*)", output)


NOTES = {"notes": "/var/lib/notes"}


@with_no_lab
def test_new_directory_is_shared_by_itself_unless_some_node_may_have_data(tmp_path):
    farewell = "ExecStopPost=sh -c 'printf farewell > /opt/last/farewell'"
    lab = StoreLab(tmp_path, shared=NOTES, local=LOCAL_PLACES, unit_lines=farewell)
    with lab.run():
        lab.ask("notes/first")

        # The old version writes its first file while it stops for the move.
        lab.describe(NOTES | {"last": "/opt/last"}, local={"drafts": "/opt/drafts"})
        lab.publish(code=1)
        lab.fail_back()
        assert lab.ask("last") == {"farewell"}
        lab.wait_for_advice("node1 has files")

        # A node is down, and the old version writes before that node is back.
        lab.power_off("node3")
        lab.describe(
            NOTES | {"drafts": "/opt/drafts", "new": "/var/lib/new"}, local={"last": "/opt/last"}
        )
        with lab.start_publishing() as publishing:
            assert "disk.py" not in lab.wait_for_advice("node3 may have files")
            lab.ask("drafts/draft")
            lab.power_on("node3")
            advice = lab.wait_for_advice("add /opt/drafts`")
            lab.follow(set(re.findall(r"`(active-passive shell .*?)`", advice)))
            print(publishing.stdout.read())
        assert publishing.returncode == 0
        lab.ask("new/second")
        switch_over(lab, "node3")
        assert [lab.ask(name) for name in ("notes", "drafts", "new")] == [
            {"first"},
            {"draft"},
            {"second"},
        ]


@with_no_lab
def test_failed_or_withdrawn_version_leaves_every_node_able_to_take_over(tmp_path):
    lab = StoreLab(tmp_path, shared=NOTES, local=LOCAL_PLACES)
    with lab.run():
        lab.ask("notes/first")
        lab.ask("drafts/draft")

        lab.describe(NOTES | {"drafts": "/opt/drafts"}, local={"last": "/opt/last"})
        with lab.start_publishing() as publishing:
            lab.wait_for_advice("node1 has files")
            lab.describe(NOTES, local=LOCAL_PLACES)
            lab.publish()
            print(publishing.stdout.read())
        lab.wait_until_no_warnings()

        # Only this version has the account that owns its file.
        write = 'systemd-sysusers --inline "u trial -"; printf trial > trial; chown trial trial'
        failing = f"ExecStartPost=+sh -ec 'cd /var/lib/extra; {write}'\nRuntimeMaxSec=30"
        lab.describe(NOTES | {"extra": "/var/lib/extra"}, local=LOCAL_PLACES, unit_lines=failing)
        output = lab.publish(code=1)
        assert "action needed" not in output
        assert_names(output, "/var/lib/extra")
        lab.describe(NOTES, local=LOCAL_PLACES)
        assert_names(lab.publish(), "/var/lib/extra")
        lab.wait_until_no_warnings()
        switch_over(lab, "node2")
        assert lab.ask("notes") == {"first"}
        assert run_script(lab, "node2", "cat /var/lib/extra/trial") == "trial"

        lab.describe(NOTES, local=LOCAL_PLACES, files=', "/var/lib/extra/page" = "store.py"')
        lab.follow(list_printed_steps(lab.publish(code=2)))
        run_slow_command(
            "publish", f"--cluster={LAB_STATE_DIR}", f"--config={lab.config}", "--dry-run"
        )
        assert run_script(lab, "node2", "cat /var/lib/extra/trial") == "trial"
        lab.wait_until_no_warnings()


@with_no_lab
def test_printed_steps_keep_the_data_of_a_renamed_directory_a_parent_and_a_new_user(tmp_path):
    lab = StoreLab(tmp_path, shared=NOTES | {"photos": "/srv/app/photos"})
    with lab.run():
        lab.ask("notes/first")
        lab.ask("photos/cat")

        def describe_new_paths(user):
            lab.describe({"notes": "/var/lib/memos", "photos": "/srv/app"}, user=user)
            unit = tmp_path / "notes.service"
            unit.write_text(unit.read_text().replace("/srv/app", "/srv/app/photos"))

        describe_new_paths("notes")
        lab.follow(list_printed_steps(lab.publish(code=2)))  # The parent.
        lab.follow(list_printed_steps(lab.publish(code=2)))  # The new name.
        lab.wait_until_no_warnings()
        switch_over(lab, "node3")
        assert lab.ask("notes/second") == {"first", "second"}
        assert lab.ask("photos/dog") == {"cat", "dog"}
        run_slow_command("switchover", f"--cluster={LAB_STATE_DIR}", "off")
        lab.publish()
        assert lab.ask("notes/third") == {"first", "second", "third"}

        describe_new_paths("memos")
        steps = list_printed_steps(lab.publish(code=2))
        assert steps[0] == "active-passive stop"
        lab.follow(steps)
        assert lab.ask("notes/fourth") == {"first", "second", "third", "fourth"}
        assert lab.ask("photos/fox") == {"cat", "dog", "fox"}
        lab.wait_until_no_warnings()
