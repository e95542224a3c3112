"""Test that joining and leaving a cluster preserves the files of an existing host.

The real scripts run against a directory. Programs that would change the host only log their calls.
"""

import json
import subprocess
import sys
import time
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import pytest

from agent.directories.conf import DIRECTORIES_CONF_PATH, DirectoriesConf
from agent.directories.conf_writer import PROGRAM_COPY_PATH, render_directories_conf
from deploy.cluster.settings import Settings
from deploy.operations.publish.join import render_join_script
from deploy.release.edit import build_first_release
from deploy.release.signing import format_allowed_signers, read_public_key
from deploy.release.site_releases import DirectorySite, publish_release
from deploy.state_dir import get_state_dir
from tests.agent.support.agent_source import SOURCE
from tests.agent.support.world import localize_agent
from tests.deploy.support.site import read_site_files
from tests.support.http_server import Page, open_web_servers
from tests.support.messages import assert_names
from tests.support.ssh_keys import make_ssh_key

pytestmark = pytest.mark.slow

EXISTING_FILES = {
    "etc/apache2/sites-enabled/shop.conf": "<VirtualHost *:8080>",
    "etc/bootstrap/company.conf": "theirs",
    "etc/logrotate.d/shop": "/var/log/shop.log {}",
    "etc/systemd/system/shop.service": "[Service]\nExecStart=/opt/shop\n",
    "etc/systemd/system/chrony.service.d/shop.conf": "[Service]\nNice=-5\n",
    "var/log/bootstrap/audit.log": "years of it",
    "var/www/bootstrap/app.php": "<?php",
    "var/www/bootstrap/cache/config.php": "<?php return ['password' => 'secret'];",
}
"""The host's own files, in directories that the cluster also uses."""

FILES_ADDED_LATER = {
    "etc/bootstrap/health.d/space.sh": "#!/bin/sh\n",
    "etc/bootstrap/report.sh": "#!/bin/sh\n",
    "etc/postgresql/postgresql.conf": "",
    "var/lib/postgresql/data": "years of it",
}
FAKE_PROGRAM = """#!/bin/sh
echo "${{0##*/}} $*" >> {root}/asked
case "${{0##*/}} $*" in
    "id -u") echo 0 ;;
    "apt-get "*--simulate*) printf 'Inst apache2 (1)\\nInst ssl-cert (1)\\n' ;;
    "systemctl show "*) printf 'Id=active.target\\n\\nId=stop-active.service\\n' ;;
    "systemctl start undo.service") [ ! -e {root}/etc/bootstrap/undo/list ] ||
        sed 's,/etc,{root}/etc,' {root}/etc/bootstrap/undo.sh | sh ;;
esac
"""
FAKED_PROGRAMS = (
    "id",
    "ss",
    "ip",
    "dpkg",
    "dpkg-query",
    "apt-get",
    "systemctl",
    "apache2ctl",
    "chattr",
)


class Host:
    """An existing host in a directory, and the release site of its future cluster."""

    def __init__(self, root, cloud, key):
        self.root = root
        self.cloud = cloud
        self.key = key
        self.site_path = ""
        self.web = cloud.site("127.0.0.1")
        self.metadata = f"{self.web.url}/metadata"
        self.programs = root / "bin"
        for folder in (self.programs, root / "run/systemd/system", root / "proc"):
            folder.mkdir(parents=True)
        for name in FAKED_PROGRAMS:
            (self.programs / name).write_text(FAKE_PROGRAM.format(root=root))
            (self.programs / name).chmod(0o755)
        self.web.pages["/metadata/instance"] = Page(json.dumps({"compute": {"name": "vm_a.prod"}}))

    def write_files(self, files):
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def files(self):
        """Return the contents of all files under /etc and /var, by path."""
        paths = (path for top in ("etc", "var") for path in (self.root / top).rglob("*"))
        return {str(p.relative_to(self.root)): p.read_text() for p in paths if p.is_file()}

    def run(self, *words, text=None):
        path = f"{self.programs}:{Path(sys.executable).parent}:/usr/bin:/bin"
        env = {"PATH": path, "LC_ALL": "C.UTF-8"}
        options = {"input": text, "capture_output": True, "text": True, "timeout": 120}
        return subprocess.run(words, env=env, check=False, **options)

    def agent(self, *changes):
        """Return the agent's source for this directory, with (old, new) replacements applied."""
        source = localize_agent(SOURCE, str(self.root), self.metadata)
        for old, new in changes:
            assert old in source
            source = source.replace(old, new)
        return source

    def join(self):
        """Run the join script."""
        return self.run("sh", "-s", text=self.script)

    @cached_property
    def script(self):
        """The script that `active-passive join` generates for this host."""
        entry = {"ip_configuration_name": "", "network_interface_id": ""}
        nodes = {
            f"vm-{letter}": entry | dict.fromkeys(("private_ip", "public_ip"), f"127.0.1.{number}")
            for number, letter in enumerate("abc", 4)
        }
        nodes["vm-a"]["virtual_machine_name"] = "VM_a.prod"
        web_site = self.web.url + self.site_path
        settings = Settings(name="billing", cluster_port=8001, web_site=web_site)
        state = get_state_dir("billing")
        signers = format_allowed_signers([read_public_key(self.key)])
        code = self.agent().encode()
        site = DirectorySite(state.site_dir)
        site.path.mkdir(parents=True, exist_ok=True)
        wanted = build_first_release(settings, nodes, code, signers, cluster="billing")
        publish_release(site, None, wanted, key=self.key, now=time.time(), code=code)
        for name, data in read_site_files(site).items():
            self.web.pages[f"{self.site_path}/{name}"] = Page(data)
        text = render_join_script("vm-a", nodes, settings, state, signers)
        text = text.replace("http://169.254.169.254/metadata", self.metadata)
        assert "169.254" not in text
        for top in ("etc", "run", "var"):
            text = text.replace(f"/{top}/", f"{self.root}/{top}/")
        return text

    def loader(self, verb):
        return self.run("python3", "-B", str(self.root / "etc/bootstrap/loader.py"), verb)

    def read_calls(self):
        return (self.root / "asked").read_text()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with open_web_servers() as cloud:
        yield Host(tmp_path / "root", cloud, make_ssh_key(tmp_path / "key", "me"))


def test_installing_and_removing_agent_preserves_existing_files_on_host(machine):
    machine.write_files(EXISTING_FILES)
    joined = machine.join()
    assert joined.returncode == 0, joined
    machine.write_files(FILES_ADDED_LATER)
    loader = machine.root / "etc/bootstrap/loader.py"
    loader.write_text(machine.agent(("# Demotes this node", "# Newer: demotes this node")))
    upgraded = machine.loader("install")
    assert upgraded.returncode == 0, upgraded
    assert "# Newer" in (machine.root / "etc/bootstrap/stop.sh").read_text()
    files = machine.files()
    assert {
        name: files[name] for name in EXISTING_FILES | FILES_ADDED_LATER
    } == EXISTING_FILES | FILES_ADDED_LATER

    removal = machine.loader("remove")
    assert removal.returncode == 0, removal
    assert machine.files() == EXISTING_FILES | FILES_ADDED_LATER
    assert "purge" not in machine.read_calls()
    assert "apt-mark auto apache2 ssl-cert && apt-get autoremove" in removal.stdout


def test_join_script_uses_web_site_with_special_characters_verbatim(machine):
    machine.site_path = """/ann's/"files"/{name}/$HOME/`id`/@PEERS@"""
    joined = machine.join()
    assert joined.returncode == 0, joined
    assert "now the node vm-a of the cluster billing." in joined.stdout


def test_uninstalling_agent_deletes_its_config_directory(machine):
    assert machine.join().returncode == 0
    (machine.root / "etc/bootstrap/health.d").mkdir()  # systemd creates this for health.path.
    (machine.root / "var/www/bootstrap/updates").touch()  # `patch --dry-run` leaves this page.
    removal = machine.loader("remove")
    assert removal.returncode == 0, removal.stdout
    for directory in ("/etc/bootstrap", "/var/www", "/var/log/bootstrap"):
        assert directory not in removal.stdout, "a directory is reported as kept"
    assert not (machine.root / "etc/bootstrap").exists()


def test_uninstall_is_refused_while_a_directory_is_bound_to_the_shared_disk(machine):
    """Without the agent, the service would start with the stale local directory."""
    assert machine.join().returncode == 0
    drop_in = DIRECTORIES_CONF_PATH.relative_to("/")
    directories = frozenset({Path("/var/lib/mysql"), Path("/var/lib/redis")})
    bound = render_directories_conf(DirectoriesConf(directories, frozenset(), frozenset()))
    machine.write_files({drop_in: bound, PROGRAM_COPY_PATH.relative_to("/"): "# disk.py"})
    files = machine.files()
    refused = machine.loader("remove")
    assert refused.returncode == 2, refused
    message = refused.stdout + refused.stderr
    assert "/var/lib/mysql, /var/lib/redis" in message
    assert_names(message, machine.root / drop_in)
    assert files.keys() <= machine.files().keys()
    assert "systemctl disable --now" not in machine.read_calls()

    (machine.root / drop_in).unlink()
    removal = machine.loader("remove")
    assert removal.returncode == 0, removal
    assert not (machine.root / drop_in).parent.exists()
    assert not (machine.root / "etc/bootstrap").exists()


@pytest.mark.parametrize(
    "name", ["etc/systemd/system/health.service", "etc/bootstrap/term", "var/www/bootstrap/metrics"]
)
def test_agent_installer_refuses_to_overwrite_existing_file(machine, name):
    machine.write_files(EXISTING_FILES | {name: "theirs"})
    refused = machine.join()
    assert refused.returncode == 2
    assert f"/{name} already exists" in refused.stderr
    assert machine.files() == EXISTING_FILES | {name: "theirs"}


SIGNATURE = "/bootstrap/release.json.sig"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"clock_seconds": 600}, " s. Synchronize the clocks"),
        ({"status": 404}, f"{SIGNATURE}: HTTP Error 404: Not Found. Check that your web server"),
    ],
)
def test_agent_installer_changes_nothing_if_preflight_check_fails(machine, changes, message):
    machine.write_files(EXISTING_FILES)
    assert machine.script
    machine.web.pages[SIGNATURE] = replace(machine.web.pages[SIGNATURE], **changes)
    refused = machine.join()
    assert refused.returncode != 0
    assert message in refused.stderr
    assert machine.files() == EXISTING_FILES


def test_agent_installer_does_not_mistake_cached_http_date_for_clock_skew(machine):
    assert machine.script
    cached = {"headers": {"Age": "600"}, "clock_seconds": -600}
    machine.web.pages[SIGNATURE] = replace(machine.web.pages[SIGNATURE], **cached)
    joined = machine.join()
    assert joined.returncode == 0, joined
    assert "Port 8001 is closed on 127.0.1.5, 127.0.1.6. " in joined.stdout


def test_failed_agent_installation_can_be_retried(machine):
    machine.write_files(EXISTING_FILES)
    apt = machine.programs / "apt-get"
    working_script = apt.read_text()
    apt.write_text("#!/bin/sh\nexit 1\n")
    assert machine.join().returncode != 0
    apt.write_text(working_script)
    joined = machine.join()
    assert joined.returncode == 0, joined
