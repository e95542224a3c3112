"""Test that the keeper fences its node when the lease expires.

The tests use real cgroups and a systemd user manager in private namespaces, not the host's systemd.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from agent.update.render_files import GENERATOR_PATH, render_node_files
from tests.agent.support.agent_source import replace_once
from tests.agent.support.fake_systemd import write_program

pytestmark = pytest.mark.slow

CHECKOUT = Path(__file__).parents[3]
STOP = (CHECKOUT / "agent/scripts/stop.sh").read_text()
GENERATOR = render_node_files(20, 80, "", ())[GENERATOR_PATH]
SYSTEMD = Path("/lib/systemd/systemd")
CAPABILITIES = "--bounding-set=-all,+dac_override,+fowner"  # As in loader.service.
FENCE_SECONDS = 2.0  # The time from the last renewal until all processes are killed.
TARGETS = ("active", "basic", "default", "shutdown", "sockets", "sysinit", "timers")
LOOP = """ExecStart=/bin/sh -c 'trap "" TERM; while :; do touch {root}/runs; sleep 0.05; done'"""
PART = "[Unit]\nPartOf=active.target\n"
# Clients keep connecting to the socket under the directory in argv[1], and stay connected.
CLIENTS = """import socket, sys, time
links = []
while True:
    links.append(socket.socket(socket.AF_UNIX))
    links[-1].connect_ex(sys.argv[1] + "/socket")
    time.sleep(0.5)
"""
# The main process moves itself into a session scope, as pam_systemd does.
IN_A_SESSION = """ExecStart=/bin/sh -c 'mkdir -p {scope}; echo $$$$ > {scope}/cgroup.procs; \\
(trap "" TERM; while :; do touch {root}/runs; sleep 0.05; done) & wait'
"""
# Like WireGuard, this unit leaves kernel state behind unless ExecStop completes.
ADDRESS = """[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'mkdir {root}/address && : >> {root}/runs'
ExecStop=/bin/sh -c 'mkdir {root}/stopped && sleep 9; rmdir {root}/address'
"""
# Query the service as the agent does in each cycle, and retry while systemd is busy.
QUERY_SERVICE = """import sys
from pathlib import Path
from types import SimpleNamespace
from agent.util.paths import Paths
from agent.service.controller import ServiceController
from agent.service.query import refresh_service_status
from agent.service.records import known_units
paths = Paths()
paths.agent_unit = Path(sys.argv[1], "units/loader.service")
while (found := refresh_service_status(paths, known_units(paths))).state == "unknown":
    pass
print(found)
if "promote" in sys.argv:
    controller = ServiceController(paths, known_units(paths), SimpleNamespace(stop_seconds=2), None)
    controller.status = found
    controller.open_start_guard(7)
"""
SYSTEMCTL = '#!/bin/sh\n[ ! -e {root}/mute ] && exec /usr/bin/systemctl --user "$@"\n'
# Freeze the file system, as a VM backup does.
FREEZE = """truncate -s 4M $1/disk; mkfs.ext4 -q $1/disk; mount -o loop $1/disk $1/html
touch $1/html/probe.html; fsfreeze -f $1/html
(sleep 4; fsfreeze -u $1/html) &"""
# This runs in the mount namespace, with a private cgroup tree and runtime directory.
BOOT = """set -eu
mount -t proc -o hidepid=2 proc /proc
mount -t tmpfs none /run
mkdir -p /run/systemd/system /run/manager /run/bootstrap $1/html
chmod 700 /run/manager
mount -t tmpfs none /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
mkdir /sys/fs/cgroup/manager /sys/fs/cgroup/test
echo $$ > /sys/fs/cgroup/manager/cgroup.procs
export XDG_RUNTIME_DIR=/run/manager SYSTEMD_UNIT_PATH=$1/units HOME=$1 PATH=$1/bin:$PATH
sh $1/generator.sh $1/units
/lib/systemd/systemd --user < /dev/null > /dev/null 2>&1 &
manager=$!
echo $$ > /sys/fs/cgroup/test/cgroup.procs
until [ -S /run/manager/systemd/private ]; do sleep 0.05; done
{open_guard}
systemctl start {start_options} active.target
{first}
until [ -e $1/runs ]; do sleep 0.05; done
{query}
read -r up _ < /proc/uptime
now=${{up%.*}}${{up#*.}}
echo "7 $((now + 50)) $((now + 190))" > /run/bootstrap/lease # ends before the stop timeout
touch $1/renewed
{meanwhile}
nice -n -20 sh $1/keeper.sh 7 $1/html # as systemd starts it
sleep 1  # what still runs shows
{{ ls /run/bootstrap $1/html; systemctl list-units --state=active --plain --no-legend; }} > $1/left
systemctl list-units --state=failed --plain --no-legend > $1/failed
cat /run/bootstrap/overran > $1/overran || :
{later}
"""


def find_test_cgroup():
    """Return the path for a test cgroup, or None without root, cgroup v2 or systemd."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    found = [place for _, place, kind, *_ in mounts if kind == "cgroup2"]
    if os.geteuid() != 0 or not found or not SYSTEMD.exists() or not shutil.which("unshare"):
        return None
    return Path(found[0], f"keeper-test-{os.getpid()}")


def remove_cgroup(cgroup):
    """Remove a cgroup, retrying until its killed processes are gone."""
    while True:
        try:
            return cgroup.rmdir()
        except OSError:
            time.sleep(0.05)


class Case(NamedTuple):
    """The units of a scenario, and shell code to run at certain points."""

    units: dict[str, str]  # The first unit is enabled under active.target.
    first: str = ""  # Runs before the service has started.
    meanwhile: str = ""
    failed: str = ""  # A unit that has failed before the stop and may stay failed.
    later: str = ""  # Runs in the node's next active term.
    has_link: bool = True  # If false, only the agent's record lists the unit, as with Quadlet.
    is_queried: bool = True  # If false, systemd answers no query after the promotion.
    overran: str = ""  # A line that stop.sh must write about a killed unit.


RESTARTS = "[Service]\nRestart=always\nRestartSec=0\n" + LOOP
STOPS_AFTER_CLIENT = """[Service]
ExecStart=/bin/sh -c 'touch {root}/runs; exec sleep 1000'
ExecStop=/bin/mv {root}/client_stopped {root}/stopped_in_order
"""
STOPS_SLOWLY = """[Service]
ExecStart=/bin/sleep 1000
ExecStop=/bin/sh -c 'sleep 2; touch {root}/client_stopped'
"""
AWAITS_SERVICE = "[Service]\nExecStart=/bin/sleep 1000\nExecStop=/bin/sleep 1000\n"
# In a planned stop the agent renews the lease, so only the stop timeout limits the stop.
SHUT_DOWN = """sed -i 's/^2/10/' /run/bootstrap/starts
echo "7 $((now + 50)) $((now + 2000))" > /run/bootstrap/lease
touch /run/bootstrap/leaving
systemctl start --no-block --job-mode=replace-irreversibly shutdown.target"""
OWN_SLICE = "[Service]\nSlice=shop-jobs.slice\n"
HANG = "kill -STOP $manager; (sleep 4; kill -CONT $manager) &"
# No request to stop reaches systemd in the first moment after this hang.
LONG_HANG = """kill -STOP $manager; touch $1/mute
(sleep 6; kill -CONT $manager; sleep 0.5; rm $1/mute) &"""
WRITER = {"writer.service": PART + "[Service]\n" + LOOP}
CASES = {
    "ignores SIGTERM": Case(WRITER, overran="writer.service lease"),
    "planned move has its own stop timeout": Case(
        WRITER, meanwhile="echo 7 1 > /run/bootstrap/planned", overran="writer.service planned 1"
    ),
    "earlier term ended in a planned move": Case(
        WRITER, meanwhile="echo 6 1 > /run/bootstrap/planned", overran="writer.service lease"
    ),
    "own stop timeout is shorter": Case(
        {"writer.service": PART + "[Service]\nTimeoutStopSec=100ms\n" + LOOP},
        overran="writer.service TimeoutStopSec",
    ),
    "unit only in agent's record": Case(
        {"shop.service": RESTARTS, "active.target.d/more.conf": "[Unit]\nWants=shop.service\n"},
        has_link=False,
    ),
    "SendSIGKILL=no and Restart=always": Case(
        {"io.service": PART + RESTARTS + "\nSendSIGKILL=no\n"}
    ),
    "started by timer": Case(
        {
            "job.timer": PART + "[Timer]\nOnActiveSec=10ms\nAccuracySec=10ms\n",
            "job.service": "[Service]\n" + LOOP,
        }
    ),
    "requires enabled unit": Case(
        {
            "disk.service": PART + "[Service]\nExecStart=/bin/sleep 1000\n",
            r"my\x2dwriter.service": PART + "Requires=disk.service\nAfter=disk.service\n"
            "[Service]\n" + LOOP,
            "active.target.d/more.conf": "[Unit]\nWants=my\\x2dwriter.service\n",
        }
    ),
    "systemd is frozen": Case(
        {"writer.service": PART + RESTARTS},
        meanwhile=HANG,
    ),
    "systemd hangs after starting a unit in its own slice": Case(
        {"io.service": PART + RESTARTS, "io.service.d/slice.conf": OWN_SLICE},
        meanwhile=HANG,
        is_queried=False,
        overran="io.service lease",
    ),
    "systemd hangs after starting a dependency in its own slice": Case(
        {
            "web.service": PART + "Wants=my\\x2dqueue@1.service\n[Service]\nExecStart=sleep 1000\n",
            r"my\x2dqueue@.service": "[Service]\n" + LOOP,
        },
        meanwhile=HANG,
        is_queried=False,
    ),
    "systemd hangs after starting instances of a socket in their own slice": Case(
        {
            "job.socket": PART + "[Socket]\nAccept=yes\nListenStream={root}/socket\n",
            "job@.service": "[Service]\n" + LOOP,
            "job@.service.d/slice.conf": OWN_SLICE,
        },
        first="{python} {root}/clients.py {root} &",
        meanwhile=HANG,
        is_queried=False,
    ),
    "systemd hangs between two commands of a start": Case(
        {
            "late.service": PART + "[Service]\nExecStartPre=/bin/sh -c "
            "'touch {root}/runs; until test -e {root}/renewed; do sleep 0.05; done; sleep 0.2'\n"
            "ExecStart=/bin/touch {root}/runs\n",
            "late.service.d/slice.conf": OWN_SLICE,
        },
        meanwhile=LONG_HANG,
        is_queried=False,
    ),
    "unit of the same template outside the service": Case(
        {"writer@1.service": PART + "[Service]\n" + LOOP, "writer@.service": AWAITS_SERVICE},
        first="systemctl start writer@2.service",
        is_queried=False,
        later="systemctl is-active writer@2.service",
    ),
    "another unit has failed": Case(
        WRITER | {r"my\x2ddisk.service": "[Service]\nExecStart=/bin/false\n"},
        meanwhile="""cd $1/units/active.target.wants; ln -s '../my\\x2ddisk.service' .
            systemctl start 'my\\x2ddisk.service'; sleep 0.1""",
        failed=r"my\x2ddisk.service",
    ),
    "socket-activated instances": Case(
        {
            "job.socket": PART + "[Socket]\nAccept=yes\nListenStream={root}/socket\n",
            "job@.service": "[Service]\n" + LOOP,
        },
        first="{python} {root}/clients.py {root} &",
    ),
    "slow ExecStop leaves address": Case(
        {"tunnel.service": PART + ADDRESS},
        later="touch /run/bootstrap/starts; systemctl start tunnel.service",
    ),
    "file system is frozen": Case(WRITER, meanwhile=FREEZE),
    "machine is overloaded": Case(
        WRITER,
        meanwhile="""printf '#!/bin/sh\\nsleep 4\\nexec /usr/bin/find "$@"' > $1/bin/find
            chmod 755 $1/bin/find""",
    ),
    "runtime directory is removed": Case(
        {"writer.service": PART + RESTARTS},
        meanwhile="""(until [ -e /run/bootstrap/keeper ]; do sleep 0.01; done
            rm -r /run/bootstrap) &""",
    ),
    "shutdown with unit ordered before the agent": Case(
        {
            "dns.service": PART + "Before=lookup.target\n" + STOPS_AFTER_CLIENT,
            r"my\x2dclient.service": PART + "After=lookup.target\n" + STOPS_SLOWLY,
            "active.target.d/more.conf": "[Unit]\nWants=my\\x2dclient.service\n",
            "lookup.target": "[Unit]\nConflicts=shutdown.target\n",
            "loader.service": "[Unit]\nAfter=lookup.target\nWants=lookup.target\n" + AWAITS_SERVICE,
        },
        first="""ln -s '../my\\x2dclient.service' $1/units/active.target.wants
            systemctl start loader.service""",
        meanwhile=SHUT_DOWN,
        later="test -e $1/stopped_in_order",
    ),
    "shutdown with a dump outside the service": Case(
        {
            "db.service": PART + STOPS_AFTER_CLIENT,
            "dump.service": "[Unit]\nAfter=db.service\n" + STOPS_SLOWLY,
            "loader.service": AWAITS_SERVICE,
        },
        first="systemctl start loader.service dump.service",
        meanwhile=SHUT_DOWN,
        later="test -e $1/stopped_in_order",
    ),
    "process moved to session scope": Case({"writer.service": PART + "[Service]\n" + IN_A_SESSION}),
}


def write_case(tmp_path, case):
    """Write the units of a case, and the scripts that run it."""
    joined = next(iter(case.units))
    places = {
        "root": str(tmp_path),
        "python": f"PYTHONPATH={CHECKOUT} setpriv {CAPABILITIES} {sys.executable}",
        "joined": joined,
        "scope": "/sys/fs/cgroup/user.slice/user-0.slice/session-9.scope",
    }
    files = {f"units/{name}.target": "[Unit]\n" for name in TARGETS}
    files |= {f"units/{name}": text.format(**places) for name, text in case.units.items()}
    files |= {"clients.py": CLIENTS, "look.py": QUERY_SERVICE, "html/probe.html": ""}
    files["bin/systemctl"] = SYSTEMCTL.format(**places)
    # A user manager nests its slices.
    script = replace_once(STOP, "groups=active", "groups=manager/active")
    script = replace_once(script, "slice /sys/fs/cgroup", "slice /sys/fs/cgroup/manager")
    script = replace_once(script, "/run/systemd/generator", f"{tmp_path}/units")
    for name, text in (("generator.sh", GENERATOR), ("keeper.sh", script)):
        ours = text.replace("/etc/systemd/system", f"{tmp_path}/units")
        files[name] = ours.replace("/etc/bootstrap", str(tmp_path))
    meanwhile, first = (text.format(**places) for text in (case.meanwhile, case.first))
    query = f"{places['python']} $1/look.py $1"
    if case.is_queried:
        places["open_guard"] = f"echo '2 {joined}' > /run/bootstrap/starts"
        places |= {"query": f"{query} > $1/looked", "start_options": ""}
    else:
        places |= {"open_guard": f"{query} promote", "query": "", "start_options": "--no-block"}
    files["boot.sh"] = BOOT.format(
        **places | {"first": first, "meanwhile": meanwhile, "later": case.later}
    )
    if not case.has_link:
        files["service"] = f"{joined}\n"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "bin/systemctl").chmod(0o755)
    wants = tmp_path / "units/active.target.wants"
    wants.mkdir()
    if case.has_link:
        (wants / joined).symlink_to(f"../{joined}")


@pytest.mark.skipif(
    find_test_cgroup() is None, reason="needs root, control groups (v2) and systemd"
)
@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_lease_expiry_fences_the_node(tmp_path, case):
    if case.meanwhile == FREEZE and not Path("/dev/loop-control").exists():
        pytest.skip("needs loop devices")
    joined = next(iter(case.units))
    write_case(tmp_path, case)
    top = find_test_cgroup()
    top.mkdir()
    # The stop has only half a second to spare, so undo the low priority that run.sh sets.
    enter = f"renice -n 0 $$ > /dev/null; echo $$ > {top}/cgroup.procs; exec unshare "
    enter += "--mount --cgroup --pid --fork --kill-child --propagation private "
    enter += f"sh {tmp_path}/boot.sh {tmp_path}"
    try:
        words = ["sh", "-c", enter]
        result = subprocess.run(words, capture_output=True, check=False, start_new_session=True)
        assert result.returncode == 0, result.stderr
        assert not case.is_queried or "'running'" in (tmp_path / "looked").read_text()
        last_run = (tmp_path / "runs").stat().st_mtime
        assert last_run - (tmp_path / "renewed").stat().st_mtime < FENCE_SECONDS + 0.5
        left = (tmp_path / "left").read_text().split()
        gone = {"probe.html", "starts", "stops", joined, "active.target"}
        assert gone.isdisjoint(left), left
        failed = (tmp_path / "failed").read_text().split()
        assert ("frozen" in left) == (case.meanwhile == FREEZE)
        assert case.failed in ["", *failed], failed
        assert joined not in failed, failed
        assert case.overran in ["", *(tmp_path / "overran").read_text().splitlines()]
    finally:
        (top / "cgroup.kill").write_text("1")  # This includes child cgroups.
        groups = [*sorted((each for each in top.rglob("*") if each.is_dir()), reverse=True), top]
        for each in groups:
            remove_cgroup(each)


# ---- The keeper process, without managed units


class Lease:
    """A directory that replaces /run/bootstrap for the keeper script."""

    def __init__(self, root):
        self.root = root
        self.probe = root / "probe.html"
        self.probe.touch()
        text = STOP.replace("/run/bootstrap", str(root)).replace("/var/www/html", str(root))
        text = text.replace("/sys/fs/cgroup", str(root))
        text = replace_once(text, "/run/systemd/generator", str(root))
        assert "/etc/systemd/system" in text
        (root / "keeper.sh").write_text(text.replace("/etc/systemd/system", str(root)))

    def expire_in(self, seconds, term=7):
        deadline = int((time.clock_gettime(time.CLOCK_BOOTTIME) + seconds) * 100)
        (self.root / "new").write_text(f"{term} {deadline} {deadline}\n")
        (self.root / "new").replace(self.root / "lease")

    def start_keeper(self, **env):
        words = ["sh", str(self.root / "keeper.sh"), "7", str(self.root)]
        env = {**os.environ, "PATH": f"{self.root}:{os.environ['PATH']}", **env}
        return subprocess.Popen(words, start_new_session=True, env=env)

    def wait_for_keeper(self):
        """Wait until the keeper has started."""
        while not (self.root / "keeper").exists():
            time.sleep(0.01)


@pytest.fixture
def lease(tmp_path):
    return Lease(tmp_path)


def test_fencing_process_removes_health_probe_page_when_lease_expires(lease):
    lease.expire_in(3)  # A busy machine needs this long to start the keeper.
    keeper = lease.start_keeper()
    lease.wait_for_keeper()
    assert (lease.root / "keeper").read_text() == f"7 {keeper.pid}\n"
    moved = time.clock_gettime(time.CLOCK_BOOTTIME) + 4
    lease.expire_in(4)
    assert keeper.wait() == 0
    # The lease is rounded down to 10 ms.
    assert time.clock_gettime(time.CLOCK_BOOTTIME) > moved - 0.02
    assert not lease.probe.exists()
    assert (lease.root / "lease_until").read_text() == "0\n"


def test_fencing_process_of_old_term_ignores_lease_of_new_term(lease):
    lease.expire_in(3)
    keeper = lease.start_keeper()
    lease.wait_for_keeper()
    lease.expire_in(-1, term=8)
    assert keeper.wait() == 0
    assert lease.probe.exists()


START_NEXT_TERM = """echo "8 $(($(cut -d . -f 1 /proc/uptime) * 100 + 6000)) 0" > lease
echo '10 writer.service' > starts
"""


@pytest.mark.parametrize(
    "until", ["before the keeper lists units", "while the keeper waits for systemd"]
)
def test_fencing_process_does_not_kill_service_of_newly_started_term(lease, until):
    """Another stop was faster than the keeper, so the old term's units are already down."""
    (lease.root / "active.slice").mkdir()
    systemctl = lease.root / "systemctl"
    if until == "while the keeper waits for systemd":
        (lease.root / "lease").write_text(f"7 0 {10**10}\n")
        (lease.root / "starts").write_text("10 writer.service\n")
        systemctl.write_text(
            f"#!/bin/sh\n[ $1 != stop ] || {{ rm lease stops; {START_NEXT_TERM} }}\n"
        )
    else:
        systemctl.write_text("#!/bin/sh\n")
        script = (lease.root / "keeper.sh").read_text()
        line = "    wait\n} &\n"  # The probe has been removed at this point.
        assert line in script
        (lease.root / "keeper.sh").write_text(script.replace(line, line + START_NEXT_TERM))
    systemctl.chmod(0o755)
    assert lease.start_keeper().wait() == 0
    assert (lease.root / "lease").read_text().startswith("8 ")
    assert (lease.root / "starts").exists()
    assert not (lease.root / "active.slice/cgroup.kill").exists()


def test_fencing_process_keeps_killing_until_systemd_answers(lease):
    """When a hang ends, systemd goes on from the `ExecStartPre=` of a unit to its `ExecStart=`."""
    lease.expire_in(0)
    (lease.root / "starts").write_text("1 web.service\n")
    (lease.root / "kills").write_text("web.service\n")
    calls = lease.root / "calls"
    calls.touch()
    write_program(lease.root / "systemctl", f"echo $1 >> {calls}; test -e {lease.root}/answers")
    keeper = lease.start_keeper()
    while calls.read_text().count("stop") < 10:
        assert keeper.poll() is None
        time.sleep(0.05)
    late_cgroup = lease.root / "web.slice/web.service"
    late_cgroup.mkdir(parents=True)
    while not (late_cgroup / "cgroup.kill").exists():
        assert keeper.poll() is None
        time.sleep(0.05)
    (lease.root / "answers").touch()
    assert keeper.wait() == 0
    assert not (lease.root / "stops").exists()
    assert not (lease.root / "kills").exists()


@pytest.mark.parametrize(
    ("events", "is_killed"),
    [("populated 0\nfrozen 0\n", False), ("populated 1\n", True), ("", True), ("frozen 0\n", True)],
)
def test_fencing_process_spares_only_a_cgroup_that_is_known_to_be_empty(lease, events, is_killed):
    lease.expire_in(0)
    (lease.root / "starts").write_text("1 web.service\n")
    (lease.root / "kills").write_text("web.service\n")
    (lease.root / "active.slice").mkdir()
    (lease.root / "active.slice/cgroup.events").write_text("populated 0\n")
    cgroup = lease.root / "web.slice/web.service"
    cgroup.mkdir(parents=True)
    (cgroup / "cgroup.events").write_text(events)
    write_program(lease.root / "systemctl", "true")
    assert lease.start_keeper().wait() == 0
    assert (cgroup / "cgroup.kill").exists() == is_killed


@pytest.mark.parametrize("text", ["", "7", "7 soon later"])
def test_malformed_lease_counts_as_expired(lease, text):
    (lease.root / "lease").write_text(text)
    lease.start_keeper().wait()
    assert not lease.probe.exists()


def test_fencing_process_exits_with_failure_on_sigterm(lease):
    lease.expire_in(60)
    keeper = lease.start_keeper()
    lease.wait_for_keeper()
    while keeper.poll() is None:
        # A shell that is starting a program may miss a signal.
        os.killpg(keeper.pid, signal.SIGTERM)
        time.sleep(0.1)
    assert keeper.returncode == 1  # systemd restarts a keeper that fails.


KEEPER_EXITS = {  # The keeper's result, the term of the current lease, and whether the probe stays.
    "killed": ("signal", 7, False),
    "killed after next term began": ("signal", 8, True),
    "normal exit": ("success", 7, True),
}


@pytest.mark.parametrize(("result", "term", "stays"), KEEPER_EXITS.values(), ids=KEEPER_EXITS)
def test_killed_fencing_process_does_not_cause_fencing_of_newer_term(lease, result, term, stays):
    lease.expire_in(60, term)
    (lease.root / "lease_until").write_text("later\n")
    assert lease.start_keeper(SERVICE_RESULT=result).wait() == 0
    assert lease.probe.exists() == stays
    assert (lease.root / "lease_until").read_text() == ("later\n" if stays else "0\n")


def test_fencing_process_kills_service_even_if_fork_fails():
    """The shell exits when it cannot fork, for example when memory runs out."""
    with tempfile.TemporaryDirectory() as folder:
        lease = Lease(Path(folder))
        lease.expire_in(60)
        (lease.root / "groups").write_text("user.slice/session-9.scope\n")
        (lease.root / "kills").write_text("web.service\n")
        names = ("active.slice", "user.slice/session-9.scope", "web.slice/web.service")
        groups = [lease.root / name for name in names]
        for group in (lease.root, *groups):
            group.mkdir(parents=True, exist_ok=True)
            group.chmod(0o777)
        # The process limit does not apply to root.
        as_nobody = ["setpriv", "--reuid=65534", "--clear-groups"] if os.geteuid() == 0 else []
        words = ["prlimit", "--nproc=0", "sh", str(lease.root / "keeper.sh"), "7", folder]
        ended = subprocess.run([*as_nobody, *words], check=False)
        assert ended.returncode != 0  # systemd restarts a keeper that fails.
        assert (lease.root / "lease_until").read_text() == "0\n"
        assert [(group / "cgroup.kill").read_text() for group in groups] == ["1\n"] * 3
