"""Nodes for the tests of disk.py, which run the bundled program with real mounts.

Each node is a mount namespace with its own /etc, /run, /srv and /var. As in the lab, a shared
directory stands in for the disk. tests/lab/test_disk_directories.py covers systemd and the agent.
"""

import functools
import json
import os
import subprocess
from contextlib import contextmanager

from agent.update.embedded_files import NODE_PROGRAMS
from agent.update.packing import pack_program
from agent.util.refusal import parse_refusal
from tests.agent.support.compile_cache import create_cache

DATA = "/var/lib/shop"
STORE = "/srv/active/cluster-directories"
BOOT_SCRIPT = """
mount -t tmpfs none "$NODE"
mkdir "$NODE/upper" "$NODE/work" "$NODE/bin"
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$NODE/upper,workdir=$NODE/work" /etc
for directory in /run /srv /var /sys/fs/cgroup /usr/local/sbin; do
    mount -t tmpfs none $directory
done
mkdir -p /etc/bootstrap /etc/systemd/system/active.target.wants /run/bootstrap /var/lib/lab-disk
mount --move "$SHARED" /var/lib/lab-disk
cp "$SHARED/../disk.py" /etc/bootstrap
ln -s ../active-disk.service /etc/systemd/system/active.target.wants/
touch /etc/bootstrap/setup.sha256 /etc/bootstrap/setup.done
echo "{\\"name\\": \\"$NAME\\"}" > /run/bootstrap/identity.json
cat > "$NODE/bin/systemctl" <<'END'
#!/bin/sh
echo "$@" >> /run/systemctl-calls
[ "$1" = show ] || exit 0
echo Id=active-disk.service
if mountpoint -q /srv/active && [ ! -e /run/bootstrap/releases_disk ]; then
    echo ActiveState=active
else
    echo ActiveState=inactive
fi
END
chmod +x "$NODE/bin/systemctl"
install -d -o 544 -g 545 -m 2750 /var/lib/shop
echo "package of $NAME" > /var/lib/shop/table
mount --make-rshared /
echo booted
read -r _
"""
KILL_AT_STEP_SCRIPT = """
import os, runpy, signal, sys
steps_left = int(sys.argv.pop(1))
def count_step(event, arguments):
    global steps_left
    if event in ("subprocess.Popen", "os.mkdir", "os.rename", "os.remove", "os.symlink"):
        steps_left -= 1
        if steps_left < 0:
            os.kill(os.getpid(), signal.SIGKILL)
sys.addaudithook(count_step)
sys.argv[0] = "/etc/bootstrap/disk.py"
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs disk.py, and kills it before its Nth command or change of a directory."""


class Node:
    """A mount namespace that looks like a node whose package has prepared /var/lib/shop."""

    def __init__(self, name, shared):
        self.directory = shared.with_name(name)
        self.directory.mkdir()
        self.env = os.environ | {"NAME": name, "NODE": str(self.directory), "SHARED": str(shared)}
        self.env["PATH"] = f"{self.directory}/bin:/usr/local/sbin:/usr/bin:/usr/sbin:/bin:/sbin"
        self.env |= {"CLUSTER_TERM": "1", "SERVICE_RESULT": "success"}  # systemd sets these.
        self.env["PYTHONPATH"] = create_cache().name
        command = ["unshare", "--mount", "sh", "-euc", BOOT_SCRIPT]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, env=self.env, text=True, **pipes)
        assert self.process.stdout.readline() == "booted\n"
        self.enter = ["nsenter", "--mount", f"--target={self.process.pid}"]

    def call(self, *command):
        return subprocess.run(
            [*self.enter, *command],
            env=self.env,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=60,
            check=False,
        )

    def shell(self, script, code=0):
        result = self.call("sh", "-euc", script)
        assert result.returncode == code, result.stdout
        return result.stdout.strip()

    def disk(self, arguments, code=0):
        return self.shell(f"python3 /etc/bootstrap/disk.py {arguments}", code)

    def refuse(self, arguments):
        """Run a command of disk.py that must be refused, and return the refusal."""
        return parse_refusal(self.disk(arguments, code=2))

    def was_killed(self, step, *arguments):
        """Run disk.py until the given step, and return False if it has finished before that."""
        result = self.call("python3", "-B", "-c", KILL_AT_STEP_SCRIPT, str(step), *arguments)
        assert result.returncode in (0, -9), result.stdout
        return result.returncode != 0

    def read(self):
        return self.shell(f"cat {DATA}/table")

    def read_local(self):
        return self.disk(f"with-local cat {DATA}/table")

    def is_covered(self):
        """Return whether the directory has no data, and accepts none."""
        script = f"! test -e {DATA}/table && ! touch {DATA}/new"
        return self.call("sh", "-c", script).returncode == 0

    def refresh(self):
        """Run the regular check, and return the code and severity of each finding."""
        self.disk("refresh")
        return self.read_findings()

    def read_findings(self):
        findings = json.loads(self.shell("cat /run/bootstrap/disk_findings.json"))
        return [(finding["code"], finding["failure"]) for finding in findings]

    def reboot(self):
        """Drop the mounts without any cleanup, and do what local-copies.service does at boot."""
        self.shell(f"for path in {DATA} /srv/active; do while umount $path; do :; done; done")
        self.disk("cover")

    def write(self, text):
        self.shell(f"echo {text} > {DATA}/table")

    def fake_program(self, name, script):
        path = f"{self.directory}/bin/{name}"
        self.call("sh", "-c", f'printf "#!/bin/sh\\n%s\\n" "$0" > {path}; chmod +x {path}', script)

    def start(self, script, *prefix):
        """Start a shell, and return it once it has printed a line. It ends with its input."""
        command = [*self.enter, *prefix, "sh", "-ec", script]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen(command, env=self.env, text=True, **pipes)
        assert process.stdout.readline()
        return process

    def start_user(self, directory):
        """Start a process that keeps a directory in use."""
        return self.start(f"cd {directory}; echo; read -r _")


@functools.cache
def build_disk_program():
    return pack_program(NODE_PROGRAMS["disk.py"])


@contextmanager
def boot_disk_nodes(directory):
    """Yield two nodes of a new cluster. Their disk is a tmpfs, which is quick to sync."""
    shared = directory / "shared"
    shared.mkdir()
    (directory / "disk.py").write_text(build_disk_program())
    subprocess.run(["mount", "-t", "tmpfs", "none", shared], check=True)
    try:
        pair = [Node(name, shared) for name in ("node1", "node2")]
    finally:
        subprocess.run(["umount", shared], check=True)
    try:
        yield pair
    finally:
        for node in pair:
            node.process.communicate("\n", timeout=10)


def move_role(old, new):
    old.disk("leave")
    new.disk("take")
