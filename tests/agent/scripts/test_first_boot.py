"""Test that the first boot recovers from a failure or a kill at any of its commands.

The real install script runs against a directory, with fakes for commands that change the host.
The final `loader.py install` is tested with the agent.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml

from deploy.cluster.settings import Settings
from deploy.release.edit import build_first_release
from deploy.release.signing import format_allowed_signers, read_public_key
from deploy.release.site_releases import DirectorySite, publish_release
from tests.agent.support.world import SOURCE, WEB_SITE_HOST, open_world, wait_until
from tests.deploy.support.site import read_site_files
from tests.deploy.support.user_data import NODES, make_user_data
from tests.support.http_server import NOT_FOUND, Page
from tests.support.ssh_keys import make_ssh_key

pytestmark = pytest.mark.slow

COMMANDS = ("dpkg-query", "dpkg", "apt-get", "timeout", "python3", "cp", "mv")
COMMAND = r"""#!/bin/sh
# This wraps or fakes a command of the script. Call number DIE_AT misbehaves as HOW says: it "fails"
# without doing its work, or it is "killed" afterwards, together with the script.
name=${0##*/}
here=${0%/*}
echo "$name $*" >> "$here/../calls"
number=$(wc -l < "$here/../calls")
if [ "$number $HOW" = "$DIE_AT fails" ]; then exit 1; fi
case "$name $*" in
    dpkg-query*) cat "$here/../packages" ;;
    apt-get*install*) printf 'installed %.0s' 1 2 3 4 5 > "$here/../packages" ;;
    dpkg*|apt-get*) ;;
    *loader.py?install) touch installed ;;
    *) PATH=$REAL_PATH "$name" "$@" ;;
esac
code=$?
if [ "$number $HOW" = "$DIE_AT killed" ]; then kill -KILL 0; fi
exit $code
"""
TOLERATED_FAILURES = ("dpkg-query", "dpkg --configure", "timeout 30 python3 -B loader.py")
"""The script tolerates failures of these commands, and goes on to install what is missing."""
FAKE_AGENT = 'import sys\nif "--self-check" in sys.argv:\n    print("self-check passed")\n'


class ScriptResult(NamedTuple):
    code: int
    errors: str
    calls: list[str]


class FirstBoot:
    """A directory with the files that cloud-init writes on node1."""

    def __init__(self, world, agent):
        self.root = world.root
        self.paths = world.paths
        self.agent = agent
        self.site = world.cloud.site(WEB_SITE_HOST)
        self.key = make_ssh_key(self.root / "operator" / "id_ed25519", "me")
        self.publish(agent)
        signers = format_allowed_signers([read_public_key(self.key)])
        text = make_user_data(bootstrap_url=world.release_url, allowed_signers=signers)
        self.files = {f["path"]: f["content"] for f in yaml.safe_load(text)["write_files"]}
        self.bin = self.root / "stand-ins"
        self.bin.mkdir()
        for name in COMMANDS:
            (self.bin / name).write_text(COMMAND)
            (self.bin / name).chmod(0o755)
        self.reset()

    def reset(self):
        """Restore the state after cloud-init, with the packages half installed."""
        for path in (self.paths.agent_file, self.installed):
            path.unlink(missing_ok=True)
        for path, text in self.files.items():
            if "/first-boot/" in path or path.endswith(".py"):
                (self.root / path[1:]).parent.mkdir(exist_ok=True)
                (self.root / path[1:]).write_text(text)
        (self.root / "packages").write_text("installed half-configured not-installed ")

    def publish(self, agent, **changed):
        """Publish a signed first release with this agent."""
        how = {"key": self.key, "cluster": "lab", **changed}
        folder = DirectorySite(self.root / "operator" / f"site-{how['key'].name}")
        code = agent.encode()
        signers = format_allowed_signers([read_public_key(how["key"])])
        wanted = build_first_release(Settings(), NODES, code, signers, cluster=how["cluster"])
        shutil.rmtree(folder.path, ignore_errors=True)
        publish_release(folder, None, wanted, key=how["key"], now=time.time(), code=code)
        self.site.pages |= {
            f"/{name}": Page(data) for name, data in read_site_files(folder).items()
        }
        digest = hashlib.sha256(code).hexdigest()
        self.agent_url = f"/bootstrap/releases/{digest}/loader.py"

    @property
    def installed(self):
        return self.paths.config_dir / "installed"

    def start(self, die_at=0, how=""):
        """Run the script of install.service, optionally failing or killing its nth command."""
        script = self.files["/etc/bootstrap/install.sh"]
        for path in ("/etc/bootstrap", "/var/"):
            script = script.replace(path, f"{self.root}{path}")
        (self.root / "calls").write_text("")
        real = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        settings = {"REAL_PATH": real, "DIE_AT": str(die_at), "HOW": how}
        done = subprocess.run(
            ["sh"],
            input=script,
            env={"PATH": f"{self.bin}:/usr/bin:/bin", "LC_ALL": "C"} | settings,
            capture_output=True,
            text=True,
            check=False,
            start_new_session=True,
        )
        return ScriptResult(
            done.returncode, done.stderr, (self.root / "calls").read_text().splitlines()
        )

    def assert_refused(self, cause):
        ran = self.start()
        assert ran.code != 0
        assert not self.paths.agent_file.exists()
        assert not self.installed.exists()
        assert cause in ran.errors

    def assert_no_partial_agent(self):
        assert not self.paths.agent_file.exists() or self.paths.agent_file.read_text() == self.agent

    def assert_installed(self):
        assert self.paths.agent_file.read_text() == self.agent
        assert self.paths.cluster_name.read_text() == "lab\n"
        assert (self.root / "packages").read_text() == 5 * "installed "
        assert self.installed.exists()


@pytest.fixture
def world(tmp_path, monkeypatch):
    with open_world(tmp_path / "root", monkeypatch) as found:
        yield found


@pytest.fixture
def boot(world):
    return FirstBoot(world, FAKE_AGENT)


def test_first_boot_installs_packages_and_agent(world):
    boot = FirstBoot(world, world.localize_agent(SOURCE))
    result = boot.start()
    assert result.code == 0, result.errors
    boot.assert_installed()
    assert result.calls[-1] == "python3 -B loader.py install"


def test_first_boot_recovers_from_kill_after_any_command(boot):
    count = len(boot.start().calls)
    assert count > 8
    for number in range(1, count + 1):
        boot.reset()
        assert boot.start(number, "killed").code == -9, number
        boot.assert_no_partial_agent()
        result = boot.start()
        assert result.code == 0, (number, result.errors)
        boot.assert_installed()


def test_first_boot_script_can_be_rerun_after_any_command_fails(boot):
    calls = boot.start().calls
    for number, call in enumerate(calls, 1):
        boot.reset()
        result = boot.start(number, "fails")
        boot.assert_no_partial_agent()
        is_tolerated = call.startswith(TOLERATED_FAILURES)
        assert (result.code == 0) == is_tolerated, call
        assert boot.installed.exists() == is_tolerated, call
        if not is_tolerated:
            shown = [line for line in result.errors.splitlines() if line.startswith("+")][-3:]
            # The trace also shows command substitutions and Apache's diagnostics.
            assert any(call in line for line in shown), (call, result.errors)
        assert boot.start().code == 0, call
        boot.assert_installed()


def test_rerun_of_first_boot_keeps_existing_agent(boot):
    boot.start()
    newer = FAKE_AGENT + "# newer\n"
    boot.paths.agent_file.write_text(newer)
    boot.installed.unlink()
    assert boot.start().code == 0
    assert boot.paths.agent_file.read_text() == newer


def test_download_follows_redirect_without_reading_its_body(boot):
    pages = boot.site.pages
    agent_url = boot.agent_url
    pages["/elsewhere"] = pages[agent_url]
    pages[agent_url] = Page(b"x" * (32 << 20), 302, {"Location": "/elsewhere"})
    assert boot.start().code == 0
    boot.assert_installed()
    wait_until(lambda: boot.site.cut_off == [agent_url])


RELEASE = "/bootstrap/release.json"
SIGN_IN = "<!doctype html><h1>Sign in</h1>"
TRUNCATED_AGENT = SOURCE[: SOURCE.rindex("IMPORTER[")]
CHECKSUM_ERROR = "loader.py does not match the signed release"


def replace_page(page, path=None):
    """Return a function that makes the site serve this page at a path, by default the agent's."""
    return lambda boot: boot.site.pages.update({path or boot.agent_url: page})


def publish_with_unknown_key(boot):
    boot.publish(FAKE_AGENT, key=make_ssh_key(boot.root / "operator" / "stranger", "stranger"))


def tamper_with_release(boot):
    text = boot.site.pages[RELEASE].body
    boot.site.pages[RELEASE] = Page(text.replace(b"node1", b"node9"))


REFUSED = {
    "truncated agent": (
        replace_page(Page(TRUNCATED_AGENT, promised_bytes=len(SOURCE))),
        "is incomplete",
    ),
    "truncated agent with matching length": (replace_page(Page(TRUNCATED_AGENT)), CHECKSUM_ERROR),
    "HTML instead of agent": (replace_page(Page(SIGN_IN)), CHECKSUM_ERROR),
    "server error": (replace_page(Page("", 503)), "503"),
    "no response": (replace_page(Page(status=0)), "loader.py: "),
    "unknown signer": (
        publish_with_unknown_key,
        "is not signed with a trusted signing key",
    ),
    "release of another cluster": (
        lambda boot: boot.publish(FAKE_AGENT, cluster="billing"),
        "is for cluster billing, but this node belongs to cluster lab",
    ),
    "modified after signing": (tamper_with_release, "is not signed with a trusted signing key"),
    "missing signature": (
        replace_page(NOT_FOUND, "/bootstrap/releases/1/release.json.sig"),
        "releases/1/release.json.sig: HTTP Error 404",
    ),
    "HTML instead of release": (
        replace_page(Page(SIGN_IN), RELEASE),
        "release.json is not a valid",
    ),
    "agent is not Python": (lambda boot: boot.publish(SIGN_IN), "SyntaxError"),
    "agent skips self-check": (
        lambda boot: boot.publish(TRUNCATED_AGENT),
        "[  = self-check passed ]",
    ),
}


@pytest.mark.wording
@pytest.mark.parametrize(("change", "cause"), REFUSED.values(), ids=REFUSED)
def test_first_boot_script_rejects_invalid_download(boot, change, cause):
    change(boot)
    boot.assert_refused(cause)
    boot.publish(boot.agent)
    assert boot.start().code == 0
    boot.assert_installed()


def test_cloud_init_reruns_on_each_boot_until_agent_is_installed(tmp_path):
    (command,) = yaml.safe_load(make_user_data())["bootcmd"]
    semaphores = tmp_path / "var/lib/cloud/instance/sem"
    ours = {"config_write_files", "config_runcmd", "config_scripts_user"}
    etc = tmp_path / "etc/bootstrap"

    def boot(*, installed):
        for name in (*ours, "config_ssh"):
            (semaphores / name).touch()
        (etc / "installed").touch() if installed else (etc / "installed").unlink(missing_ok=True)
        words = [word.replace("/var", f"{tmp_path}/var") for word in command]
        words = [word.replace("/etc", f"{tmp_path}/etc") for word in words]
        subprocess.run(words, check=True)
        return {path.name for path in semaphores.iterdir()}

    semaphores.mkdir(parents=True)
    etc.mkdir(parents=True)
    assert boot(installed=False) == {"config_ssh"}
    assert boot(installed=True) == {*ours, "config_ssh"}
