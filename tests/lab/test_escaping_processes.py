"""Programs behind su, sudo, PAM and cron run on the active node only. The tests watch processes.

tests/agent/scripts/test_pam_rule.py and tests/agent/test_cron_files.py have the quick tests.
"""

import re

import pytest

from agent.update.render_files import PAM_FILES
from tests.lab.support.cluster import list_test_suites
from tests.lab.support.disk_lab import run_script, succeeds
from tests.lab.support.local_changes import assert_no_local_changes
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.lab.test_many_units import CLUSTER
from tests.support.builds import write_tree

CRON_SECONDS = 150
DAEMON = """#!/bin/bash
[ "${2-}" = stubborn ] && trap '' TERM
(exec -a "daemon-$1" sleep 9999) > /dev/null 2>&1 &
"""
LAUNCHERS = {
    "su": "su app -c '{}'",
    "su-login": "su - app -c '{} stubborn'",
    "su-clean": "env -i /usr/bin/su - app -c '{}'",
    "runuser": "runuser -l app -c '{}'",
    "runuser-clean": "env -i /usr/sbin/runuser -l app -c '{}'",
    "sudo": "sudo -i -u app {}",
    "sudo-by-user": "setpriv --reuid=clerk --regid=clerk --clear-groups sudo -i -u app {}",
}
CLEAN_SU = "/usr/bin/env -i /usr/bin/su - app -c '/opt/daemon {}'"
ONESHOT = "[Service]\nType=oneshot\nRemainAfterExit=yes\n"
PLAIN_UNITS = {
    "launchers.service": ONESHOT
    + "".join(
        f"ExecStart={launcher.format(f'/opt/daemon {name}')}\n"
        for name, launcher in LAUNCHERS.items()
    ),
    "pam.service": f"{ONESHOT}User=app\nPAMName=login\nExecStart=/opt/daemon pam\n",
    "worker@.service": f"{ONESHOT}ExecStart={CLEAN_SU.format('instance')}\n",
    "job.service": f"{ONESHOT}ExecStart={CLEAN_SU.format('job')}\n",
    "job.timer": "[Timer]\nOnActiveSec=1\nAccuracySec=1\n",
    "dump.service": "[Unit]\nOnSuccess=upload.service\n[Service]\nType=oneshot\nExecStart=true\n",
    "dump.timer": "[Timer]\nOnCalendar=yearly\n",
    "web.service": "[Unit]\nWants=wanted.service wanted-pam.service\n"
    "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n",
}
# One line of each kind of cron's syntax. The node's own file has them too, for comparison.
SYNTAX_JOBS = r"""
A = "it's  me"
SHELL=/bin/bash
* * * * * app { echo "$A" a\%b 'c\\d\e' $HOME $LOGNAME $PWD $0; id; cat; } > /tmp/@NAME@%one%two
* * * * * app { ulimit -n; umask; nice; } > /tmp/@NAME@-session
"""
SERVICE_JOBS = """\
* * * * * root date >> /tmp/unguarded
* * * * * root systemctl is-active --quiet active.target && date >> /tmp/guarded
* * * * * app /opt/daemon cron stubborn; sleep 9999
"""
SHIPPED = {
    "/opt/daemon": DAEMON,
    "/etc/security/limits.d/app.conf": "app - nofile 777\napp - priority 7\n",
    "/etc/systemd/system/upload.service": f"{ONESHOT}ExecStart=/opt/daemon upload\n",
    "/etc/sudoers.d/clerk": "clerk ALL=(app) NOPASSWD: ALL\n",
    "/etc/init.d/legacy": '#!/bin/sh\n[ "$1" != start ] || su - app -c "/opt/daemon init"\n',
    "/etc/systemd/system/wanted.service": f"{ONESHOT}ExecStart={CLEAN_SU.format('wanted')}\n",
    "/etc/systemd/system/wanted.service.d/slice.conf": "[Service]\nSlice=own.slice\n",
    "/etc/systemd/system/wanted-pam.service": f"{ONESHOT}User=app\nPAMName=su-l\n"
    "ExecStart=/opt/daemon wanted-pam\n",
    "/etc/systemd/user/own.service": f"[Unit]\nConditionUser=box\n{ONESHOT}"
    "ExecStart=/opt/daemon user\n",
    "/etc/cron.d/billing": SERVICE_JOBS + SYNTAX_JOBS.replace("@NAME@", "converted"),
    "/etc/cron.hourly/billing": "#!/bin/sh\ndate >> /tmp/hourly\n",
}
DAEMONS = {*LAUNCHERS, "pam", "instance", "job", "init", "wanted", "wanted-pam", "user", "cron"}
DAEMONS |= {"upload"}
SETUP = """#!/bin/sh -e
usermod --home /opt --shell /bin/sh app
id clerk || useradd --uid 1501 --user-group --home-dir /opt clerk
id admin || useradd --uid 1502 --create-home --shell /bin/sh admin
id box || useradd --uid 1503 --user-group --home-dir /opt box
mkdir -p /etc/systemd/user/default.target.wants
ln -sf ../own.service /etc/systemd/user/default.target.wants
cp node.cron /etc/cron.d/node
# As on Debian's image, where the installer has left a new cron disabled.
systemctl disable --now cron
DEBIAN_FRONTEND=noninteractive pam-auth-update --force --enable mkhomedir
"""
CONFIG = """\
ports = ["8080"]
stop_seconds = 5
setup = ["setup.sh", "node.cron"]
[service]
packages = ["sudo"]
units = ["web", "launchers", "pam", "worker@1", "job.timer", "dump.timer", "legacy", "user@1503"]
[service.files]
"""
LOGIN_SCRIPT = """
[ -e /root/key ] || ssh-keygen -q -t ed25519 -N '' -f /root/key
install -D -o admin /root/key.pub /home/admin/.ssh/authorized_keys
usermod --password '*' admin
ssh -q -i /root/key -o StrictHostKeyChecking=no admin@127.0.0.1 cat /proc/self/cgroup
for command in 'su - admin -c' 'runuser -l admin -c' 'sudo -i -u admin sh -c'; do
    systemd-run --quiet --wait --pipe $command 'cat /proc/self/cgroup'
done
"""


def write_project(directory):
    sources = {path: f"file-{number}" for number, path in enumerate(SHIPPED)}
    files = {
        "cluster.toml": CONFIG + "".join(f'"{to}" = "{name}"\n' for to, name in sources.items()),
        "setup.sh": SETUP,
        "node.cron": re.sub(r"@NAME@(-session)?", r"original\1 # on every node", SYNTAX_JOBS),
    }
    write_tree(directory, PLAIN_UNITS | files | {sources[to]: SHIPPED[to] for to in SHIPPED})


def find_daemons(lab, node):
    """Return the cgroup of each daemon that runs on a node, by the daemon's name."""
    lines = lab.shell(node, "ps", "-eww", "-o", "cgroup:200=", "-o", "args=").splitlines()
    rows = [line.split() for line in lines]
    return {row[1][7:]: row[0] for row in rows if row[1].startswith("daemon-")}


def assert_only_node_runs_service(lab, active):
    for node in lab.nodes:
        run_script(lab, node, "rm -f /tmp/*guarded /tmp/hourly /tmp/original /tmp/converted")
        run_script(lab, node, "run-parts /etc/cron.hourly; systemctl start dump")
    for node in lab.nodes:
        script = "test -s /tmp/original" + " -a -s /tmp/converted" * (node == active)
        lab.wait_for(f"cron on {node}", lambda: succeeds(lab, node, script), CRON_SECONDS)  # noqa: B023
    lab.wait_for("the cron job's daemon", lambda: "cron" in find_daemons(lab, active))
    daemons = find_daemons(lab, active)
    assert daemons.keys() == DAEMONS
    assert not {name: cgroup for name, cgroup in daemons.items() if "session-" in cgroup}
    run_script(lab, active, "cd /tmp; diff original converted; ls guarded unguarded hourly")
    script = "cd /tmp; grep -x 777 original-session && diff original-session converted-session"
    lab.wait_for("the limits of the job's user", lambda: succeeds(lab, active, script))
    for node in lab.nodes.keys() - {active}:
        assert find_daemons(lab, node) == {}
        traces = run_script(lab, node, "ls /tmp").split()
        assert not {"guarded", "unguarded", "hourly", "converted"}.intersection(traces)


def assert_operators_get_sessions(lab, node):
    cgroups = [line for line in run_script(lab, node, LOGIN_SCRIPT).split() if "0::" in line]
    assert len(cgroups) == 4
    assert all("/session-" in cgroup for cgroup in cgroups), cgroups


@pytest.mark.long
@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("suite", list_test_suites())
def test_no_process_behind_pam_or_cron_outlives_its_term(tmp_path, suite):
    write_project(tmp_path)
    with ServiceLab(tmp_path, suite).run() as lab:
        assert_only_node_runs_service(lab, "node1")
        assert_operators_get_sessions(lab, "node1")
        assert set(lab.list_warning_codes()) <= {"unit_unsupervised"}  # The daemons are forked.
        assert_no_local_changes()

        run_script(lab, "node1", "systemctl stop job upload")  # A switchover waits for jobs.
        run_slow_command("switchover", "--to", "node2", CLUSTER)
        lab.wait_until_active("node2")
        assert find_daemons(lab, "node1") == {}
        assert_only_node_runs_service(lab, "node2")

        run_slow_command("stop", CLUSTER)
        run_script(lab, "node2", "rm /tmp/hourly; run-parts /etc/cron.hourly; ! ls /tmp/hourly")
        assert find_daemons(lab, "node2") == {}
        run_slow_command("start", CLUSTER)
        run_script(lab, "node2", "run-parts /etc/cron.hourly; ls /tmp/hourly")

        # A rollback of the agent deletes its files, but leaves the rule.
        run_script(lab, "node3", "mkdir /root/away; mv /etc/bootstrap/pam.* /root/away")
        assert_operators_get_sessions(lab, "node3")
        run_script(lab, "node3", "mv /root/away/* /etc/bootstrap; systemctl stop pam-rule")
        assert "bootstrap" not in lab.shell("node3", "cat", *PAM_FILES)
