"""A machine belongs to a company before, while and after it is a node: what the company has there
stays as it is, to the byte.

The scripts are real, in a folder. Programs that would change a machine note what they are asked.
"""

import json
import subprocess
import sys
import time
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import pytest

from deploy.cluster.settings import Settings
from deploy.operations.join import render_join_script
from deploy.release.edit import build_first_release
from deploy.release.publish import DirectorySite, publish_release
from deploy.release.signing import format_allowed_signers, read_public_key
from deploy.state_dir import get_state_dir
from tests.agent.support.loader import SOURCE
from tests.agent.support.world import installed
from tests.deploy.test_publish import listing
from tests.support.http_server import Page, open_web_servers
from tests.support.ssh_keys import make_ssh_key

COMPANYS = {
    "etc/apache2/sites-enabled/shop.conf": "<VirtualHost *:8080>",
    "etc/bootstrap/company.conf": "theirs",
    "etc/logrotate.d/shop": "/var/log/shop.log {}",
    "etc/systemd/system/shop.service": "[Service]\nExecStart=/opt/shop\n",
    "etc/systemd/system/chrony.service.d/shop.conf": "[Service]\nNice=-5\n",
    "var/log/bootstrap/audit.log": "years of it",
    "var/www/bootstrap/app.php": "<?php",
    "var/www/bootstrap/cache/config.php": "<?php return ['password' => 'secret'];",
}
"""What it has in places where the cluster has files, too."""

CAME_LATER = {
    "etc/bootstrap/health.d/space.sh": "#!/bin/sh\n",
    "etc/bootstrap/report.sh": "#!/bin/sh\n",
    "etc/postgresql/postgresql.conf": "",
    "var/lib/postgresql/data": "years of it",
}
PROGRAM = """#!/bin/sh
echo "${{0##*/}} $*" >> {root}/asked
case "${{0##*/}} $*" in
    "id -u") echo 0 ;;
    "apt-get "*--simulate*) printf 'Inst apache2 (1)\\nInst ssl-cert (1)\\n' ;;
    "systemctl show "*) printf 'Id=active.target\\n\\nId=stop-active.service\\n' ;;
    "systemctl start undo.service") [ ! -e {root}/etc/bootstrap/undo/list ] ||
        sed 's,/etc,{root}/etc,' {root}/etc/bootstrap/undo.sh | sh ;;
esac
"""
PROGRAMS = ("id", "ss", "ip", "dpkg", "dpkg-query", "apt-get", "systemctl", "apache2ctl", "chattr")


class Machine:
    """A company's machine in a folder, and the web site that its cluster will have."""

    def __init__(self, root, cloud, key):
        self.root, self.cloud, self.key = root, cloud, key
        self.web = cloud.site("127.0.0.1")
        self.metadata = f"{self.web.url}/metadata"
        self.programs = root / "bin"
        for folder in (self.programs, root / "run/systemd/system", root / "proc"):
            folder.mkdir(parents=True)
        for name in PROGRAMS:
            (self.programs / name).write_text(PROGRAM.format(root=root))
            (self.programs / name).chmod(0o755)
        self.web.pages["/metadata/instance"] = Page(json.dumps({"compute": {"name": "vm_a.prod"}}))

    def has(self, files):
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def files(self):
        """All that lies in the places where people have something."""
        paths = (path for top in ("etc", "var") for path in (self.root / top).rglob("*"))
        return {str(p.relative_to(self.root)): p.read_text() for p in paths if p.is_file()}

    def run(self, *words, text=None):
        path = f"{self.programs}:{Path(sys.executable).parent}:/usr/bin:/bin"
        env = {"PATH": path, "LC_ALL": "C.UTF-8"}
        options = {"input": text, "capture_output": True, "text": True, "timeout": 120}
        return subprocess.run(words, env=env, check=False, **options)

    def agent(self, *changes):
        """The agent for this folder, perhaps with other files for the node."""
        source = installed(SOURCE, str(self.root), self.metadata)
        for old, new in changes:
            assert old in source
            source = source.replace(old, new)
        return source

    def join(self):
        """Have it run its script."""
        return self.run("sh", "-s", text=self.script)

    @cached_property
    def script(self):
        """What `active-passive join` makes for this machine."""
        entry = {"ip_configuration_name": "", "network_interface_id": ""}
        nodes = {
            f"vm-{letter}": entry | dict.fromkeys(("private_ip", "public_ip"), f"127.0.1.{number}")
            for number, letter in enumerate("abc", 4)
        }
        nodes["vm-a"]["virtual_machine_name"] = "VM_a.prod"
        settings = Settings(name="billing", cluster_port=8001, web_site=self.web.url)
        state, signers = (
            get_state_dir("billing"),
            format_allowed_signers([read_public_key(self.key)]),
        )
        code, site = self.agent().encode(), DirectorySite(state.site_dir)
        site.path.mkdir(parents=True, exist_ok=True)
        wanted = build_first_release(settings, nodes, code, signers, cluster="billing")
        publish_release(site, None, wanted, key=self.key, now=time.time(), code=code)
        self.web.pages |= {f"/{name}": Page(data) for name, data in listing(site).items()}
        text = render_join_script("vm-a", nodes, settings, state, signers)
        text = text.replace("http://169.254.169.254/metadata", self.metadata)
        assert "169.254" not in text
        for top in ("etc", "run", "var"):
            text = text.replace(f"/{top}/", f"{self.root}/{top}/")
        return text

    def loader(self, verb):
        return self.run("python3", "-B", str(self.root / "etc/bootstrap/loader.py"), verb)

    def asked(self):
        return (self.root / "asked").read_text()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with open_web_servers() as cloud:
        yield Machine(tmp_path / "root", cloud, make_ssh_key(tmp_path / "key", "me"))


def test_what_the_cluster_did_not_make_is_there_after_it_has_left(machine):
    machine.has(COMPANYS)
    joined = machine.join()
    assert joined.returncode == 0, joined
    machine.has(CAME_LATER)
    loader = machine.root / "etc/bootstrap/loader.py"
    loader.write_text(machine.agent(("# Ends a tenure", "# Newer: ends a tenure")))
    upgraded = machine.loader("install")
    assert upgraded.returncode == 0, upgraded
    assert "# Newer" in (machine.root / "etc/bootstrap/stop.sh").read_text()
    files = machine.files()
    assert {name: files[name] for name in COMPANYS | CAME_LATER} == COMPANYS | CAME_LATER

    left = machine.loader("remove")
    assert left.returncode == 0, left
    assert machine.files() == COMPANYS | CAME_LATER
    assert "purge" not in machine.asked()
    assert "apt-mark auto apache2 ssl-cert && apt-get autoremove" in left.stdout


def test_nothing_stays_where_only_the_cluster_had_files(machine):
    assert machine.join().returncode == 0
    (machine.root / "etc/bootstrap/health.d").mkdir()  # as systemd makes it for health.path
    left = machine.loader("remove")
    assert (left.returncode, "stays: it has files" in left.stdout) == (0, False), left.stdout
    assert not (machine.root / "etc/bootstrap").exists()


@pytest.mark.parametrize(
    "name", ["etc/systemd/system/health.service", "etc/bootstrap/term", "var/www/bootstrap/metrics"]
)
def test_a_machine_that_has_something_under_a_name_that_the_cluster_needs_stays_as_it_is(
    machine, name
):
    machine.has(COMPANYS | {name: "theirs"})
    refused = machine.join()
    assert (refused.returncode, f"/{name} is there already" in refused.stderr) == (2, True)
    assert machine.files() == COMPANYS | {name: "theirs"}


SIGNATURE = "/bootstrap/release.json.sig"


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"clock_seconds": 600}, " s: set them right first"),
        ({"status": 404}, f"{SIGNATURE}: HTTP Error 404: Not Found: does your web server serve"),
    ],
)
def test_joining_names_what_is_wrong_before_it_changes_anything(machine, changes, sentence):
    machine.has(COMPANYS)
    assert machine.script
    machine.web.pages[SIGNATURE] = replace(machine.web.pages[SIGNATURE], **changes)
    refused = machine.join()
    assert refused.returncode != 0
    assert sentence in refused.stderr
    assert machine.files() == COMPANYS


def test_joining_takes_no_cache_for_a_wrong_clock_and_names_the_nodes_that_it_cannot_see(machine):
    assert machine.script
    kept = {"headers": {"Age": "600"}, "clock_seconds": -600}
    machine.web.pages[SIGNATURE] = replace(machine.web.pages[SIGNATURE], **kept)
    joined = machine.join()
    assert joined.returncode == 0, joined
    assert "port 8001 is closed at 127.0.1.5, 127.0.1.6: " in joined.stdout


def test_joining_that_was_interrupted_goes_on_with_what_it_has_made(machine):
    machine.has(COMPANYS)
    apt = machine.programs / "apt-get"
    works = apt.read_text()
    apt.write_text("#!/bin/sh\nexit 1\n")
    assert machine.join().returncode != 0
    apt.write_text(works)
    joined = machine.join()
    assert joined.returncode == 0, joined
