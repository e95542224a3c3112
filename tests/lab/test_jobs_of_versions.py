"""A version must not add a cron job for every node, or a worker that keeps crashing.

tests/agent/scripts/test_setup_cron.py and tests/agent/test_crashing_units.py have the quick tests.
"""

import time

import pytest

from tests.lab.support.disk_lab import run_script, succeeds
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree
from tests.support.messages import assert_names

WORKERS = ("broken", "new", "batch")
WORKER_UNIT = """\
[Unit]
PartOf=web.service
StartLimitIntervalSec=0
[Service]
ExecStart=/bin/sh /opt/%N.sh
Restart=always
RestartSec=2
"""
# The package's script generates a cron file, so dpkg does not know that file.
SETUP = """#!/bin/sh -e
systemctl enable --now cron
mkdir -p /run/deb/DEBIAN
cd /run/deb/DEBIAN
printf '%s\\n' 'Package: poller' 'Version: 1' 'Architecture: all' 'Maintainer: a' \\
    'Description: a' > control
printf '%s\\n' '#!/bin/sh' 'echo "@daily root poll $$" > /etc/cron.d/generated' > postinst
chmod 755 . postinst
dpkg-deb --build .. /run/poller.deb
dpkg -i /run/poller.deb
echo '* * * * * root touch /tmp/everywhere # on every node' > /etc/cron.d/everywhere
"""
ADD_JOBS = """\
echo '* * * * * root touch /tmp/sent' > /etc/cron.d/billing
crontab -u daemon -l | grep -q sent || echo '* * * * * touch /tmp/sent' | crontab -u daemon -
"""
FILES = {
    "cluster.toml": 'ports = ["8080"]\nsetup = ["setup.sh"]\n'
    '[service]\nunits = ["web"]\n[service.files]\n'
    + "".join(
        f'"/etc/systemd/system/{name}.service" = "worker"\n"/opt/{name}.sh" = "{name}.sh"\n'
        for name in WORKERS
    ),
    "web.service": "[Unit]\nWants=broken.service new.service batch.service\n"
    "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n",
    "worker": WORKER_UNIT,
    "broken.sh": "exit 1\n",
    "new.sh": "exec sleep 9999\n",
    "batch.sh": "exit 0\n",
    "setup.sh": SETUP,
}


def list_crashing_units(lab):
    warnings = lab.fetch_status("node1")["warnings"]
    return [warning["unit"] for warning in warnings if warning["code"] == "unit_failed"]


@pytest.mark.long
@with_no_lab
def test_version_fails_for_a_new_cron_job_or_a_newly_crashing_worker(tmp_path):
    write_tree(tmp_path, FILES)
    with ServiceLab(tmp_path).run() as lab:
        lab.wait_for("a warning about the first version", lambda: list_crashing_units(lab), 120)
        assert list_crashing_units(lab) == ["broken.service"]
        assert "cron_job_on_every_node" not in lab.list_warning_codes()

        (tmp_path / "setup.sh").write_text(SETUP + ADD_JOBS)
        shipped = '"/etc/cron.d/billing" = "jobs.cron"'
        assert_names(lab.publish(code=1), shipped, "# on every node")
        assert lab.get_active_nodes() == {"node1"}

        (tmp_path / "setup.sh").write_text(SETUP)
        (tmp_path / "jobs.cron").write_text("* * * * * root touch /tmp/shipped\n")
        lab.edit("[service.files]\n", f"[service.files]\n{shipped}\n")
        (tmp_path / "new.sh").write_text("exit 3\n")
        # broken.service would be named first, if it were not failing in the serving version too.
        assert "new.service has exited with an error 5 times" in " ".join(
            lab.publish(code=1).split()
        )
        assert lab.wait_until_active("node1")

        # Neither the job of the refused version nor the shipped one runs on a standby.
        for node in lab.nodes:
            run_script(lab, node, "rm -f /tmp/sent /tmp/shipped /tmp/everywhere")
        for node in lab.nodes:
            lab.wait_for("cron", lambda: succeeds(lab, node, "ls /tmp/everywhere"), 90)  # noqa: B023
        time.sleep(2)
        for node in lab.nodes:
            run_script(lab, node, "ls /etc/cron.d/generated; ! ls /tmp/sent && ! ls /tmp/shipped")
