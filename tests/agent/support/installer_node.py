"""Runs the bundled installer of `[service]` on a node from disk_nodes.py, without booting a lab.

Files, mounts and disk.py are real. systemd, Apache and the package manager are fakes.
"""

import functools
import subprocess
import sys
import tempfile
from pathlib import Path

from agent.util.refusal import parse_refusal
from agent.version.install.description import EXIT_EXPLAINED, INSTALLER_NAME
from deploy.cluster.settings import load_settings
from deploy.cluster.setup_files import format_checksums
from deploy.release.edit import build_agent
from deploy.release.version_content import build_version_files

USER_IDS = {"www-data": 33, "shop": 701, "redis": 702, "mysql": 703}
# `show` prints the properties of a unit file, or of the file that an alias links to. As with
# systemd, each property appears once.
FAKE_SYSTEMCTL = r"""
echo "$@" >> /run/systemctl-calls
[ "$1" = show ] || exit 0
while [ "$1" != -- ] && [ $# -gt 1 ]; do shift; done
[ "$1" != -- ] || shift
for name; do
for file in "/etc/systemd/system/$name" "/run/packaged-units/$name"; do
    [ -e "$file" ] && break
done
{
printf '%s=\n' SourcePath User Group Wants ConsistsOf Triggers
printf '%s=no\n' RemainAfterExit DynamicUser
case $name in
    *.service) echo Type=simple ;;
    *.socket | *.timer) echo "Triggers=${name%.*}.service" ;;
esac
if [ -e "$file" ]; then
    file=$(realpath "$file")
    printf 'Id=%s\nFragmentPath=%s\nLoadState=loaded\n' "${file##*/}" "$file"
    cat "$file"
else
    printf 'Id=%s\nFragmentPath=\nLoadState=not-found\n' "$name"
fi
} | awk -F= 'NF > 1 { lines[$1] = $0 } END { for (key in lines) print lines[key] }'
echo
done
"""
FAKE_APACHECTL = "! grep -rs Misspelled /etc/apache2"


@functools.cache
def unpack_service_programs():
    """Return the installer and the check that the agent contains, by name."""
    with tempfile.TemporaryDirectory() as agent_dir, tempfile.TemporaryDirectory() as directory:
        agent = Path(agent_dir, "loader.py")
        agent.write_bytes(build_agent())
        subprocess.run([sys.executable, "-IB", agent, "unpack"], cwd=directory, check=True)
        return {path.name: path.read_text() for path in Path(directory).iterdir()}


class InstallerNode:
    """A passive node on which the packages of Apache, chrony, MariaDB and Redis are installed."""

    def __init__(self, node, directory):
        self.shell = node.shell
        self.fake_program = node.fake_program
        self.root = Path(f"/proc/{node.process.pid}/root")
        self.directory = directory
        node.shell("mount -t tmpfs none /usr/local; rm -rf /etc/apache2 /etc/php /etc/postgresql")
        node.fake_program("systemctl", FAKE_SYSTEMCTL)
        node.fake_program("apache2ctl", FAKE_APACHECTL)
        node.fake_program("dpkg-query", "")
        # A new account would be renumbered, also in those files that are not the node's own.
        node.fake_program("systemd-sysusers", "")
        for name, program in unpack_service_programs().items():
            self.write(f"/etc/bootstrap/{name}", program)
        users = {"root": 0} | USER_IDS
        self.write("/etc/passwd", "".join(f"{n}:x:{i}:{i}::/:\n" for n, i in users.items()))
        self.write("/etc/group", "".join(f"{n}:x:{i}:\n" for n, i in users.items()))
        for unit in ("apache2", "chrony"):
            self.write(f"/run/packaged-units/{unit}.service")
            self.write(f"/etc/systemd/system/{unit}.service.d/bootstrap.conf")
        for unit, user in (("mariadb", "mysql"), ("redis-server", "redis")):
            self.write(f"/run/packaged-units/{unit}.service", f"User={user}\n")
            node.shell(f"install -d -o {user} /var/lib/{user}")
        node.shell("rm -r /var/lib/shop")
        # The search for unlisted data takes this computer's own directories for network shares.
        foreign = {path.name for path in Path("/").iterdir()} - {"etc", "srv", "usr", "var"}
        self.write("/etc/fstab", "".join(f"host:/ /{name} nfs\n" for name in foreign))

    def get_path(self, name):
        """Return the path at which the test sees a file of the node."""
        return self.root / name.lstrip("/")

    def write(self, name, text=""):
        self.get_path(name).parent.mkdir(parents=True, exist_ok=True)
        self.get_path(name).write_text(text)

    def read(self, name):
        return self.get_path(name).read_text()

    def install(self, table, files=None, settings="", code=0):
        """Install the content of a `[service]` table, with the files next to cluster.toml."""
        assert "packages" not in table, "the node shares /usr with this computer"
        config = self.directory / "cluster.toml"
        config.write_text(f"disk_gib = 1\n{settings}\n[service]\n{table}\n")
        for name, text in (files or {}).items():
            config.with_name(name).write_text(text)
        return self.install_version(build_version_files(load_settings(config, {})), code)

    def install_version(self, files, code=0):
        """Run the first of a version's files, as setup.py does."""
        self.write("/etc/bootstrap/setup.sha256", format_checksums(files))
        for name, content in files.items():
            for directory in ("setup", "setup.run"):
                path = self.get_path(f"/etc/bootstrap/{directory}/{name}")
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(content)
                path.chmod(0o755)
        return self.shell(f"cd /etc/bootstrap/setup.run; python3 {INSTALLER_NAME}", code)

    def refuse(self, table, files=None, settings=""):
        """Expect the installation to be refused, and return the refusal that `status` shows."""
        refusal = parse_refusal(self.install(table, files, settings, code=EXIT_EXPLAINED))
        assert self.read("/etc/bootstrap/setup.problem") == f"{refusal}\n"
        return refusal

    def fail(self, table, files=None, settings=""):
        """Expect the installation to fail, and return the reason that `status` would show."""
        self.install(table, files, settings, code=EXIT_EXPLAINED)
        return self.read("/etc/bootstrap/setup.problem")
