"""The first start of a service, right after its installation."""

import pytest

from tests.lab.support.disk_lab import succeeds
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command

pytestmark = pytest.mark.long  # tests/agent/test_service_readiness.py has the rule itself.

FILES = {
    "cluster.toml": """\
ports = ["8080"]
disk_gib = 1

[service]
units = ["web"]
directories = ["/var/lib/store"]

[service.files]
"/etc/systemd/system/store.service" = "store.unit"
"/etc/systemd/system-generators/slow" = "slow.sh"
""",
    "web.service": """\
[Unit]
Wants=store.service
After=store.service
[Service]
ExecStart=/usr/bin/python3 -m http.server -d /usr/share/doc 8080
""",
    "store.unit": """\
[Unit]
PartOf=web.service
[Service]
ExecStart=/bin/sh -c 'mountpoint /var/lib/store || touch /run/too-early; exec sleep infinity'
""",
    "slow.sh": "#!/bin/sh\nsleep 1.5\n",  # Each reload of systemd is as slow as on a busy VM.
}


@with_no_lab
def test_pulled_in_unit_waits_for_the_shared_disk(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path).run() as lab:
        for name in ("node2", "node3"):
            run_slow_command("switchover", "--to", name)
            assert succeeds(lab, name, "systemctl is-active store")
        for name in lab.nodes:
            assert succeeds(lab, name, "test ! -e /run/too-early")
