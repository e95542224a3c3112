"""The project's own units can write only where no write stays behind unnoticed.

tests/agent/scripts/test_confinement.py has the quick tests.
"""

import pytest

from deploy.lab import LOAD_BALANCER_IP
from deploy.status.reading.fetch import fetch_url
from tests.lab.support.cluster import list_test_suites, run_cli
from tests.lab.support.disk_lab import DISK, SLOW_SECONDS, run_script, succeeds, switch_over
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree
from tests.support.messages import assert_names

WIKI = """\
#!/usr/bin/python3
import http.server, pathlib
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/":
            pathlib.Path(self.path).write_text("confirmed")
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("", 8080), Handler).serve_forever()
"""
LOCAL = "/opt/wiki/100% local"
OPEN = {"/srv/active", "/var/lib/wiki", LOCAL, "/home/cache", "/run", "/var/cache", "/var/log"}
OPEN |= {"/var/backups", "/var/mail", "/root/.cache", "/root/.gnupg"}
CLOSED = {"/opt/wiki/uploads", "/etc", "/home", "/root", "/var/lib"}
SHARE = "/mnt/team share"  # A tmpfs stands in for a network share.
ADDED = "/opt/added"
PLACES = OPEN | CLOSED | {SHARE, ADDED}
PROBE = "#!/bin/sh\n" + "".join(
    f"touch '{place}/probe' 2> /dev/null && echo '{place}'\n" for place in PLACES
)
REPORT = "#!/bin/sh\n/opt/probe > /run/probes/$1.new; mv /run/probes/$1.new /run/probes/$1\n"
JOB = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/opt/report %p\n"
READER = "[Service]\nUser=clerk\nLoadCredential=key:/etc/key\nExecStart=sleep infinity\n" + "".join(
    f"{key}=sh -c 'sleep 1; cat KEY > /tmp/%p.{key}'\n"
    for key in ("ExecStartPost", "ExecReload", "ExecStop")
)
UNITS = {
    "reader.service": READER.replace("KEY", "$$CREDENTIALS_DIRECTORY/key"),
    "fixed.service": READER.replace("KEY", "/run/credentials/%n/key"),
    "scratch.service": "[Service]\nType=oneshot\nRemainAfterExit=yes\nUser=clerk\n"
    "WorkingDirectory=/mnt/temporary/scratch\nExecStart=-touch here /.cache/here\n",
    "wiki.service": "[Unit]\nWants=wanted.service\n[Service]\nExecStart=/opt/wiki/wiki.py\n",
    "worker@.service": f"{JOB}ExecStartPre=true\n",
    "job.service": JOB.replace("yes", "no"),
    "job.timer": "[Timer]\nOnActiveSec=1\nAccuracySec=1\n",
    "echo.socket": "[Socket]\nListenStream=127.0.0.1:7000\nAccept=yes\n",
    "echo@.service": "[Service]\nExecStart=/opt/report echo\n",
    "hardened.service": f"{JOB}ProtectSystem=full\nProtectHome=yes\nReadOnlyPaths=/var /mnt\n",
    "strict.service": f"{JOB}ProtectSystem=strict\nReadWritePaths=/run\n",
    "mounter.service": f"{JOB}ExecStart=mount -t tmpfs none /mnt/own\nExecStop=umount /mnt/own\n",
}
SHIPPED = {
    "/opt/wiki/wiki.py": WIKI,
    "/opt/probe": f"{PROBE}exit 0\n",
    "/opt/report": REPORT,
    "/etc/systemd/system/wanted.service": JOB,
    "/etc/init.d/legacy": '#!/bin/sh\n[ "$1" != start ] || /opt/report legacy\nsleep 9999 &\n',
    "/etc/cron.hourly/wiki": "#!/bin/sh\n/opt/report cron\nexit 3\n",
}
SETUP = f"""#!/bin/sh -e
mkdir -p /opt/wiki/uploads {ADDED} '{SHARE}' /mnt/own
echo password > /etc/key
echo 'd /run/probes' > /etc/tmpfiles.d/probes.conf
systemd-tmpfiles --create probes.conf
"""
CONFIG = f"""\
ports = ["8080"]
disk_gib = 1
setup = ["setup.sh"]
[service]
units = [
    "wiki", "worker@1", "job.timer", "echo.socket", "hardened", "strict", "mounter", "legacy",
    "reader", "fixed", "scratch",
]
directories = ["/var/lib/wiki"]
local_directories = ["{LOCAL}", "/home/cache", "/mnt/temporary/scratch"]
[service.files]
"""
CONFINED = ("worker", "job", "echo", "wanted", "legacy")


def write_project(directory):
    sources = {path: f"file-{number}" for number, path in enumerate(SHIPPED)}
    config = CONFIG + "".join(f'"{path}" = "{name}"\n' for path, name in sources.items())
    files = {sources[path]: text for path, text in SHIPPED.items()}
    write_tree(directory, UNITS | files | {"cluster.toml": config, "setup.sh": SETUP})


def upload(path):
    return fetch_url(f"http://{LOAD_BALANCER_IP}:8080{path}").status_code == 200


def probe_all_units(lab, node):
    """Run each unit again, and return the places to which it can write."""
    names = {*CONFINED, "hardened", "strict", "cron"}
    script = """
        rm -f /run/probes/*
        systemctl restart worker@1 job wanted legacy hardened strict
        bash -c ': < /dev/tcp/127.0.0.1/7000'
        /etc/cron.hourly/wiki 2>&1 || echo "exit code $?"
    """
    assert_names(run_script(lab, node, script), "exit code 3")
    lab.wait_for("the socket's job", lambda: succeeds(lab, node, "test -e /run/probes/echo"))
    return {
        name: set(run_script(lab, node, f"cat /run/probes/{name}").splitlines()) for name in names
    }


def assert_writable(lab, node, added):
    assert probe_all_units(lab, node) == dict.fromkeys(CONFINED, OPEN | added) | {
        "hardened": {"/srv/active", LOCAL, "/run"} | added - {SHARE},
        "strict": {"/run", "/home/cache", "/root/.cache", "/root/.gnupg"},
        "cron": PLACES,
    }


def assert_no_side_effects(lab, node):
    script = """
        rm -f /tmp/*.Exec*
        systemctl reload reader fixed; systemctl restart reader fixed
        cat /tmp/reader.Exec* /tmp/fixed.Exec*
    """
    assert run_script(lab, node, script).split() == ["password"] * 6
    protection = run_script(lab, node, "systemctl show --value -p ProtectSystem reader")
    assert protection.strip() == "strict"
    assert_names(run_cli("check"), "fixed.service is not confined", "mounter.service is not")

    # Azure's temporary disk is empty after a deallocation.
    run_script(lab, node, "rm -r /mnt/temporary /.cache; systemctl restart scratch")
    run_script(lab, node, "journalctl -u scratch; ls /mnt/temporary/scratch/here /.cache/here")

    assert "/active-passive/" not in run_script(lab, node, "systemctl cat echo@.service")
    run_script(lab, node, "timeout 20 systemctl restart echo.socket")


@pytest.mark.long
@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("suite", list_test_suites())
def test_write_to_an_unlisted_place_fails_instead_of_staying_behind(tmp_path, suite):
    write_project(tmp_path)
    with ServiceLab(tmp_path, suite).run() as lab:
        lab.wait_for("an upload", lambda: upload("/var/lib/wiki/page"), SLOW_SECONDS)
        assert not upload("/opt/wiki/uploads/picture")
        assert_writable(lab, "node1", set())
        run_script(lab, "node1", "mountpoint /mnt/own")
        for command in ("check", "logs"):
            assert_names(run_cli(command), "'/opt/wiki/uploads/picture'", "`local_directories`")
        assert_no_side_effects(lab, "node1")

        # Neither a share nor a directory that is shared by hand needs a `publish`.
        run_script(lab, "node1", f"mount -t tmpfs none '{SHARE}'; touch {ADDED}/old")
        run_script(lab, "node1", f"systemctl stop legacy; {DISK} add {ADDED}")
        assert_writable(lab, "node1", {SHARE, ADDED})
        run_script(lab, "node1", f"umount '{SHARE}'")
        assert_writable(lab, "node1", {ADDED})

        # A mount below a shared directory does not keep the disk on the old node.
        run_script(lab, "node1", "cd /var/lib/wiki; mkdir below; mount -t tmpfs none below")
        switch_over(lab, "node2")
        assert not succeeds(lab, "node1", "grep -e /srv/active -e cluster-dir /proc/*/mountinfo")
        assert not succeeds(lab, "node1", "grep -q 'findmnt.--pol[l]' /proc/[0-9]*/cmdline")
        assert run_script(lab, "node2", "cat /var/lib/wiki/page") == "confirmed"
        lab.wait_for("an upload", lambda: upload(f"{ADDED}/page"), SLOW_SECONDS)

        # A running unit gets back a shared directory that somebody has unmounted.
        run_script(lab, "node2", "umount /var/lib/wiki")
        lab.wait_for("the directory", lambda: upload("/var/lib/wiki/second"), SLOW_SECONDS)
        assert run_script(lab, "node2", "cat /var/lib/wiki/page") == "confirmed"
