"""Test the program that sets up the application on a node, by running it against a directory.

A fake `sleep` records the retry delays and ends the program after a given number of attempts.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from typing import NamedTuple

import pytest
import yaml

from agent.data.listed_places import CONFINEMENT_DROP_IN, UNCONFINED_UNITS_PATH
from agent.update.render_files import render_node_files
from agent.util.paths import Paths
from agent.util.refusal import parse_refusal
from agent.version.rollout.setup_result import find_setup_problem
from deploy import CommandError
from deploy.cluster.setup_files import format_checksums, read_setup_files
from deploy.operations.nodes.journals import find_errors
from deploy.release.signing import run_openssl_enc
from deploy.util.checkout import CHECKOUT_DIR
from tests.deploy.support.user_data import make_user_data
from tests.support.http_server import NOT_FOUND, Page, open_web_servers
from tests.support.journal import parse_unit_output
from tests.support.messages import assert_names, raises_naming

pytestmark = pytest.mark.slow

VERSION_URL = "/bootstrap/application/3f2a9c01"
SLEEP = """#!/bin/sh
# End the retry loop after as many calls as the file `most` allows.
echo "$1" >> "${0%/*}/slept"
[ "$(wc -l < "${0%/*}/slept")" -lt "$(cat "${0%/*}/most")" ] || kill -TERM "$PPID"
"""
UNIT = (CHECKOUT_DIR / "systemd" / "setup.service").read_text(encoding="utf-8")
ENVIRONMENT = dict(re.findall("^Environment=(.+?)=(.*)$", UNIT, re.MULTILINE))
WANTS = "systemd/system/active.target.wants"
ENABLES = """#!/bin/sh
set -eu
ls ../../{wants} ..
for unit in {units}; do ln -sf "/etc/systemd/system/$unit" "../../{wants}/$unit"; done
{text}exit {code}
"""
ONCE = b"#!/bin/sh\necho begun\necho once >> ../ran\n"


class ScriptResult(NamedTuple):
    code: int
    output: str
    slept: list[int]


class Node:
    """A directory with the files that cloud-init writes on a node."""

    def __init__(self, root, site):
        self.root = root
        self.etc = root / "etc/bootstrap"
        self.bin = root / "bin"
        self.site = site
        self.command = [sys.executable, "-S", str(self.etc / "setup.py")]
        for folder in (self.etc, self.bin):
            folder.mkdir(parents=True)
        (self.bin / "sleep").write_text(SLEEP)
        for name in ("dpkg", "systemctl"):
            (self.bin / name).write_text(f'#!/bin/sh\necho "$*" >> {root}/etc/{name}\n')
        for path in self.bin.iterdir():
            path.chmod(0o755)

    def localize(self, program):
        """Return a program's text, changed to use this directory and the fake `sleep`."""
        for original, replacement in (
            ("/usr/bin/python3", sys.executable),
            ("/etc/bootstrap", str(self.etc)),
            ("SetupPaths()", f"SetupPaths({str(self.root)!r})"),
            ("time.sleep(pause_seconds)", "print(f'pause of {pause_seconds} s', flush=True)"),
            ("time.sleep(delay_seconds)", "run_program('sleep', str(delay_seconds))"),
        ):
            program = program.replace(original, replacement)
        return program

    def write_first_boot_files(self, setup, *, room=True):
        """Write the first-boot files. Without `room`, omit the contents of `setup`."""
        url = f"{self.site.url}/bootstrap"
        node_files = render_node_files(20, 80, url, ())
        (self.etc / "setup.py").write_text(self.localize(node_files["/etc/bootstrap/setup.py"]))
        written = yaml.safe_load(make_user_data(bootstrap_url=url, setup=setup))["write_files"]
        for file in written:
            path = self.etc / re.sub("/etc/bootstrap/(first-boot/)?", "", file["path"])
            if path.is_relative_to(self.etc) and (room or path.parent == self.etc):
                path.parent.mkdir(exist_ok=True)
                path.write_text(file["content"].replace("/etc/bootstrap", str(self.etc)))
                path.chmod(int(file["permissions"], 8))

    def serve_files(self, setup):
        """Store a release as the agent would, and serve the files of its version."""
        release = {"generation": 1, "application": {"version": "3f2a9c01"}}
        (self.etc / "releases/1").mkdir(parents=True, exist_ok=True)
        (self.etc / "releases/1/release.json").write_text(json.dumps(release))
        for name, data in setup.items():
            self.site.pages[f"{VERSION_URL}/{name}"] = self.make_encrypted_page(data)

    def make_encrypted_page(self, data):
        return Page(run_openssl_enc("-e", self.etc / "cluster.key", data).stdout)

    def start_setup(self, max_attempts):
        """Start the program of setup.service, for at most `max_attempts` attempts."""
        (self.bin / "most").write_text(f"{max_attempts}")
        (self.bin / "slept").unlink(missing_ok=True)
        return subprocess.Popen(
            self.command,
            env={
                **{"PATH": f"{self.bin}:{os.environ['PATH']}", "NO_PROXY": "*"},
                **ENVIRONMENT,
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,
        )

    def run_setup(self, max_attempts=1):
        with self.start_setup(max_attempts) as process:
            output, _ = process.communicate()
        noted = self.bin / "slept"
        slept = [int(line) for line in noted.read_text().split()] if noted.exists() else []
        return ScriptResult(process.returncode, output, slept)

    def switch_version(self, setup):
        """Switch to another application version, as the agent does for a new release."""
        with (self.etc / "setup.before").open("a") as before:
            before.write((self.etc / "setup.sha256").read_text())
        (self.etc / "setup.done").unlink(missing_ok=True)
        self.write_first_boot_files(setup)

    @property
    def enabled_units(self):
        """The units that are enabled under active.target."""
        return sorted(path.name for path in (self.etc.parent / WANTS).iterdir())

    @property
    def dropped_units(self):
        """The units that have the drop-in of a unit that is no longer enabled."""
        drop_ins = self.etc.parent.glob("systemd/system.control/*.d/dropped-of-cluster.conf")
        return sorted(path.parent.stem for path in drop_ins)

    def enable_by_hand(self, unit, directory=WANTS):
        link = self.etc.parent / directory / unit
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(f"/etc/systemd/system/{unit}")

    def install_version(self, setup):
        """Set up a version, which must succeed, and return the script's output."""
        if (self.etc / "setup.sha256").exists():
            self.switch_version(setup)
        else:
            (self.etc.parent / WANTS).mkdir(parents=True, exist_ok=True)
            self.write_first_boot_files(setup)
        result = self.run_setup()
        assert self.is_done, result.output
        return result.output

    @property
    def failed(self):
        """The public failure message, followed by the output that only root may read."""
        paths = [self.etc / name for name in ("setup.failed", "setup.said")]
        assert not paths[1].exists() or paths[1].stat().st_mode & 0o777 == 0o600
        return "".join(path.read_text() for path in paths if path.exists()) or None

    @property
    def is_done(self):
        return (self.etc / "setup.done").exists()


@pytest.fixture
def node(tmp_path):
    with open_web_servers() as web:
        yield Node(tmp_path, web.site("127.0.0.10"))


def test_application_installer_runs_once_in_its_own_directory(node):
    script = b'#!/bin/sh\nset -eu\ncat app.conf\necho "$HOME"\necho x >> ../ran\n'
    node.write_first_boot_files({"first.sh": script, "app.conf": b"hi\n"})
    for output in ("hi\n/root\n", ""):  # systemd does not set HOME for root.
        assert node.run_setup() == ScriptResult(0, output, [])
        assert node.is_done
        assert node.failed is None
        assert (node.etc / "ran").read_text() == "x\n"


def test_version_without_a_service_table_ends_the_confinement_of_an_earlier_one(node):
    drop_in = node.root / "etc/systemd/system/web.service.d" / CONFINEMENT_DROP_IN
    drop_in.parent.mkdir(parents=True)
    drop_in.touch()
    notes = node.root / UNCONFINED_UNITS_PATH[1:]
    notes.parent.mkdir(parents=True, exist_ok=True)
    notes.touch()
    node.install_version({"setup.sh": ONCE})
    assert not drop_in.exists()
    assert not notes.exists()


def test_failed_application_install_is_retried_with_growing_delay(node):
    node.write_first_boot_files(
        {"setup.sh": b"#!/bin/sh\necho begun\necho no such package >&2\nexit 3\n"}
    )
    result = node.run_setup(max_attempts=10)
    assert result.slept == [5, 10, 20, 40, 80, 160, 320, 600, 600, 600]
    assert result.output.count("begun\nno such package\n") == 10
    assert_names(result.output, "setup.sh", 40)
    assert not node.is_done
    assert node.failed == "setup.sh failed (exit code 3)\nno such package\n"


def test_logs_command_finds_last_line_of_failed_script(node):
    node.write_first_boot_files({"setup.sh": b"#!/bin/sh\necho The licence has expired.\nexit 3\n"})
    entries = parse_unit_output("setup.service", node.run_setup(max_attempts=1).output)
    assert "The licence has expired." in [error.message for error in find_errors(entries)]


def test_dpkg_is_repaired_before_each_install_attempt(node):
    script = b"#!/bin/sh\nls ../setup.tries; cat ../../dpkg; [ -e ../tried ] || ! touch ../tried\n"
    node.write_first_boot_files({"setup.sh": script})
    result = node.run_setup(max_attempts=5)
    assert result.output.count("../setup.tries\n--configure -a\n") == 2
    assert node.is_done
    assert not (node.etc / "setup.tries").exists()


CHANGES = b"""#!/bin/sh
set -eu
ls
cat app.conf
sed -i 's/@NODE@/node1/' app.conf
sed -i 's/@NODE@/done/' "$0"
touch left
mv app.conf ../app.conf
[ -e ../tried ] || { touch ../tried; echo @NODE@ >&2; exit 1; }
"""


@pytest.mark.parametrize("room", [True, False])
def test_retried_application_install_starts_from_unmodified_files(node, *, room):
    setup = {"setup.sh": CHANGES, "app.conf": b"name = @NODE@\n"}
    node.write_first_boot_files(setup, room=room)
    node.serve_files(setup)
    result = node.run_setup(max_attempts=5)
    assert result.code == 0
    assert result.slept == [5]
    assert node.is_done
    assert node.failed is None
    assert result.output.count("app.conf\nsetup.sh\nname = @NODE@\n") == 2
    assert (node.etc / "app.conf").read_text() == "name = node1\n"
    assert {path.name: path.read_bytes() for path in (node.etc / "setup").iterdir()} == setup


@pytest.mark.parametrize(
    ("script", "code"),
    [(b"#!/no/such/shell\n", 127), (b"#!/bin/sh\nkill -KILL $$\n", 128 + signal.SIGKILL)],
)
def test_script_that_cannot_finish_is_reported_with_the_exit_code_of_a_shell(node, script, code):
    node.write_first_boot_files({"setup.sh": script})
    node.run_setup()
    assert node.failed.startswith(f"setup.sh failed (exit code {code})\n")


def test_binary_output_and_long_lines_do_not_disturb_the_installation(node):
    script = b"#!/bin/sh\nhead -c 300000 /dev/zero\nprintf '\\n\\377 end'\nexit 1\n"
    node.write_first_boot_files({"setup.sh": script})
    assert node.run_setup().slept == [5]
    assert (node.etc / "setup.said").read_bytes() == b"\xff end\n"


def test_script_inherits_no_locale_from_python(node):
    node.write_first_boot_files({"setup.sh": b"#!/bin/sh\nenv | grep -c ^LC_\nexit 0\n"})
    assert node.run_setup().output == "0\n"


def test_process_that_the_script_leaves_running_does_not_delay_the_success(node):
    script = b"#!/bin/sh\n(until [ -e ../setup.done ]; do /bin/sleep 0.02; done; echo late) &\n"
    node.write_first_boot_files({"setup.sh": script})
    assert node.run_setup() == ScriptResult(0, "late\n", [])


def test_killed_application_installer_can_be_rerun(node):
    node.write_first_boot_files({"setup.sh": b"#!/bin/sh\necho begun\nread -r _ < ../gate\n"})
    os.mkfifo(node.etc / "gate")
    with node.start_setup(1) as process:
        assert process.stdout.readline() == "begun\n"  # The script now blocks on the FIFO.
        os.killpg(process.pid, signal.SIGKILL)
    assert not node.is_done
    node.write_first_boot_files({"setup.sh": ONCE})
    assert node.run_setup().code == 0
    assert node.is_done


def test_application_files_missing_from_cloud_init_data_are_downloaded(node):
    script = b"#!/bin/sh\nwc -c < app\nfind . -type f -executable | sort\n"
    setup = {"setup.sh": script, "app": b"\xff" * 200_000, "program": b"\x7fELF\0"}
    node.write_first_boot_files(setup, room=False)
    assert not (node.etc / "setup").exists()
    (node.etc / "setup").mkdir()
    (node.etc / "setup" / "setup.sh").write_bytes(script[:9])  # A power loss truncated it.
    node.serve_files(setup)
    assert node.run_setup() == ScriptResult(0, "200000\n./program\n./setup.sh\n", [])
    assert node.is_done


@pytest.mark.parametrize(
    ("page", "fact"),
    [
        (NOT_FOUND, "HTTP Error 404"),
        (Page(b"#!/bin/sh\ntouch ../evil\n"), "SHA-256"),
        (Page(ONCE[:20], promised_bytes=len(ONCE)), len(ONCE)),
    ],
)
def test_missing_or_corrupt_download_is_not_executed(node, page, fact):
    node.write_first_boot_files({"setup.sh": ONCE}, room=False)
    node.serve_files({})
    node.site.pages[f"{VERSION_URL}/setup.sh"] = page
    result = node.run_setup(max_attempts=2)
    assert result.slept == [5, 10]
    assert not node.is_done
    public, _, output = (node.failed or "").partition("\n")
    assert public == "fetching setup.sh failed (exit code 1)"
    assert_names(result.output, fact)
    assert_names(output, "custom data")
    assert not (node.etc / "evil").exists()
    assert not (node.etc / "ran").exists()
    node.serve_files({"setup.sh": ONCE})
    assert node.run_setup().code == 0
    assert (node.etc / "ran").read_text() == "once\n"


def test_download_that_fails_for_a_while_is_not_reported_as_a_failure(node):
    node.write_first_boot_files({"setup.sh": ONCE}, room=False)
    node.serve_files({})
    good, other = map(node.make_encrypted_page, (ONCE, b"other"))
    pages = iter([NOT_FOUND, Page(ONCE[:20], promised_bytes=len(ONCE)), other, good])
    node.site.pages[f"{VERSION_URL}/setup.sh"] = lambda _: next(pages)
    assert node.run_setup().slept == []
    assert node.is_done


def test_failure_is_no_longer_reported_once_the_downloads_go_on(node):
    setup = {"setup.sh": b"#!/bin/sh\ntest ! -e ../setup.failed\n", "@1-app.jar": b"part"}
    node.write_first_boot_files(setup, room=False)
    node.serve_files({"setup.sh": setup["setup.sh"]})
    node.run_setup()
    assert node.failed.startswith("fetching app.jar failed (exit code 1)\n")
    node.serve_files(setup)
    assert node.run_setup().slept == []


def test_node_without_room_for_the_parts_says_so_and_keeps_its_files(node):
    node.install_version({"setup.sh": ONCE, "old.conf": b"old\n"})
    node.switch_version({"setup.sh": ONCE})
    disk_bytes = shutil.disk_usage(node.etc).total
    names = [f"@{number}-app.jar" for number in range(disk_bytes // (16 << 20))]
    (node.etc / "setup.sha256").write_text(format_checksums(dict.fromkeys(names, b"")))
    assert parse_refusal(node.run_setup().output).code == "no_room"
    problem = find_setup_problem(Paths(str(node.root)))
    assert_names(problem.message, node.etc, "MB")
    assert (node.etc / "setup/old.conf").exists()


@pytest.mark.parametrize("key", ["cluster.key", "cluster.key.next", "another"])
def test_application_update_replaces_files_of_old_version(node, key):
    node.write_first_boot_files({"setup.sh": ONCE, "old.conf": b"old\n"})
    assert node.run_setup().code == 0
    setup = {"setup.sh": b"#!/bin/sh\nls\nwc -c < app\n", "app": b"\xff" * 99}
    (node.etc / "cluster.key").write_text("5e" * 32 + "\n")
    (node.etc / key).write_text("7f" * 32 + (" 1\n" if key == "cluster.key.next" else ""))
    secret_key = node.etc / "secret"
    secret_key.write_text("7f" * 32)
    for name, data in setup.items():
        page = Page(run_openssl_enc("-e", secret_key, data).stdout)
        node.site.pages[f"/bootstrap/application/3f2a9c01/{name}"] = page
    (node.etc / "setup.version").write_text("3f2a9c01\n")
    (node.etc / "setup.sha256").write_text(format_checksums(setup))
    (node.etc / "setup.done").unlink()
    result = node.run_setup()
    if key == "another":
        assert not node.is_done
        assert result.slept == [5]
        assert_names(node.failed, "setup.sh", "SHA-256")
        return
    assert result.output == "app\nsetup.sh\n99\n"
    assert node.is_done


def make_version(*units, code=0, text="", **files):
    """Return setup files whose script enables the given units and exits with `code`."""
    script = ENABLES.format(wants=WANTS, units=" ".join(units), code=code, text=text)
    return {"setup.sh": script.encode()} | dict.fromkeys((*units, *files), b"\n")


def test_obsolete_units_are_removed_only_after_update_succeeds(node):
    (node.etc.parent / WANTS).mkdir(parents=True)
    for unit in ("active-disk.service", "agent-of-ours.service"):  # These predate the application.
        (node.etc.parent / WANTS / unit).symlink_to(f"/lib/systemd/system/{unit}")
    own = "billing.service"
    preexisting = ["active-disk.service", "agent-of-ours.service"]
    node.write_first_boot_files(make_version(own, schema=b""))
    assert node.run_setup().code == 0
    (node.etc / "setup/state").write_text("of the application\n")

    node.switch_version(
        make_version("exporter.service", "mail.service", code=1)
    )  # This version fails.
    node.run_setup(max_attempts=2)
    assert node.enabled_units == [*preexisting, own, "exporter.service", "mail.service"]
    assert node.dropped_units == []
    node.install_version(make_version(own, "mail.service", text="# no exporter.service\n"))
    assert node.enabled_units == [*preexisting, own, "mail.service"]
    assert node.dropped_units == ["exporter.service"]
    assert (node.etc.parent / "systemctl").read_text().endswith("daemon-reload\n")
    assert sorted(path.name for path in (node.etc / "setup").iterdir()) == [
        own,
        "mail.service",
        "setup.sh",
        "state",
    ]
    assert not (node.etc / "setup.before").exists()


def test_update_keeps_unit_enabled_if_it_is_shipped_in_tar_file(node):
    node.install_version(make_version("web.service", "worker.service"))
    script = f"#!/bin/sh\nfor u in web worker; do ln -s ../$u.service ../../{WANTS}; done\n"
    node.install_version({"setup.sh": script.encode(), "units.tar": b"\n"})
    assert node.enabled_units == ["web.service", "worker.service"]
    assert node.dropped_units == []
    node.install_version(make_version("web.service"))
    assert node.enabled_units == ["web.service"]


def test_rollback_reenables_unit_that_update_renamed(node):
    node.install_version(make_version("worker.service"))
    node.install_version(make_version("mail-worker.service"))
    assert node.enabled_units == ["mail-worker.service"]
    assert node.dropped_units == ["worker.service"]
    node.install_version(make_version("worker.service"))
    assert node.enabled_units == ["worker.service"]
    assert node.dropped_units == ["mail-worker.service"]


def test_units_stay_restricted_to_active_node_during_application_install(node):
    node.install_version(make_version("web.service"))
    text = "cd ../../systemd/system.control; ls active.target.wants; cat web.service.d/*\n"
    lines = node.install_version(make_version(text=text)).splitlines()
    assert {"web.service", "ConditionPathExists=/run/bootstrap/starts"} <= set(lines)
    assert not (node.etc.parent / "systemd/system.control/active.target.wants").exists()


def test_update_does_not_disable_units_that_application_does_not_own(node):
    package_link = "var/lib/systemd/deb-systemd-helper-enabled/active.target.wants/deb.service"
    for name in (package_link, "etc/systemd/system/apache2.service.d/bootstrap.conf"):
        (node.root / name).parent.mkdir(parents=True)
        (node.root / name).touch()
    others = ["active-disk.service", "apache2.service", "deb.service"]
    node.install_version(make_version(*others, "web.service", **{"hand.service": b""}))
    node.enable_by_hand("hand.service")
    node.install_version(make_version())
    assert node.enabled_units == [*others, "hand.service"]
    node.enable_by_hand("web.service")
    node.install_version(make_version(text="# The next version.\n"))
    assert node.enabled_units == [*others, "hand.service", "web.service"]
    assert node.dropped_units == []


def test_update_keeps_wants_symlinks_of_unrelated_units(node):
    text = """cd ../../systemd/system
for unit in web ssh; do
    mkdir $unit.service.wants
    ln -s ../$unit-log.service $unit.service.wants
done
"""
    node.install_version(make_version("web.service", text=text))
    (node.etc / "service").write_text("web-log.service web.service\n")  # The agent's record.
    node.install_version(make_version("web.service"))
    links = node.etc.parent.glob("systemd/system/*.service.wants/*")
    assert [link.name for link in links] == ["ssh-log.service"]
    assert node.dropped_units == ["web-log.service"]


def test_update_does_not_restrict_shared_dependency_to_active_node(node):
    text = """cd ../../systemd/system
mkdir web.service.wants
ln -s ../docker.service web.service.wants
"""
    node.install_version(make_version("web.service", text=text))
    node.install_version(make_version("web.service"))
    assert not list(node.etc.parent.glob("systemd/system/web.service.wants/*"))
    assert node.dropped_units == []


def test_update_disables_units_left_by_interrupted_install(node):
    node.install_version(make_version("old.service", "web.service"))
    node.switch_version(make_version("new.service", text="kill -KILL 0\n"))
    assert node.run_setup().code == -signal.SIGKILL
    node.install_version(make_version("web.service"))
    assert node.enabled_units == ["web.service"]
    assert node.dropped_units == ["new.service", "old.service"]


@pytest.mark.parametrize("went_back", [False, True], ids=["upgraded", "went back and forth"])
@pytest.mark.parametrize(
    ("commands", "shipped"),
    [
        ("systemctl enable web worker", ()),
        ("systemctl --now enable web.service \\\n  'worker.service' # not hand.service", ()),
        ("systemctl add-wants active.target worker.service", ()),
        ("for name in web worker; do\n  systemctl enable $name\ndone", ()),
        ("systemctl enable *.service", ("worker.service",)),
        ("./enable-units", ("worker.service",)),
    ],
)
def test_update_disables_obsolete_units_installed_under_older_agent(
    node, commands, shipped, went_back
):
    """Agents up to 0.8.0 leave the script's files in setup.run, but no record of its links."""
    node.install_version(make_version(**dict.fromkeys(shipped)))
    if went_back:
        os.utime(node.etc / "setup.enabled", (0, 0))
    else:
        (node.etc / "setup.enabled").unlink()
    (node.etc / "setup.run/setup.sh").write_text(f"apt-get install hand\n{commands}\n")
    for unit in ("hand.service", "web.service", "worker.service"):
        node.enable_by_hand(unit)
    node.install_version(make_version("web.service", "mail-worker.service"))
    assert node.enabled_units == ["hand.service", "mail-worker.service", "web.service"]


@pytest.mark.parametrize(
    "name", [".env", "worker@.service", "shop_1.4.2+build7_amd64.deb", "shop_2.0~rc1_all.deb"]
)
def test_application_installer_accepts_common_file_names(node, tmp_path, name):
    files = {"setup.sh": b'#!/bin/sh\nset -eu\ncat "$(sed 1d ../setup.sha256 | cut -c 67-)"\n'}
    for path, text in {**files, name: b"here\n"}.items():
        (tmp_path / path).write_bytes(text)
    setup = read_setup_files([str(tmp_path / "setup.sh"), str(tmp_path / name)])
    node.write_first_boot_files(setup, room=False)
    node.serve_files(setup)
    assert node.run_setup() == ScriptResult(0, "here\n", [])


@pytest.mark.parametrize("name", ["-rf", "..", "...", "~", "a b", "+x", "x" * 101, "ü.conf"])
def test_unsafe_application_file_name_is_rejected(tmp_path, name):
    (tmp_path / "folder").mkdir()
    path = tmp_path / "folder" / name
    if not path.exists():
        path.write_text("")
    with raises_naming(CommandError, path):
        read_setup_files([str(path)])
