"""A promotion runs the service's optional units as a boot does on a single server.

tests/agent/test_optional_units.py has the quick tests.
"""

import pytest

from tests.lab.support.cluster import list_test_suites
from tests.lab.support.disk_lab import run_script
from tests.lab.support.job_warnings import wait_for_cycles
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.lab.test_many_units import move_to
from tests.support.builds import write_tree

RECORD_RUN = "/bin/sh -c 'echo %N >> /run/runs'"
ONESHOT = f"[Service]\nType=oneshot\nExecStart={RECORD_RUN}\n"
DAEMON = f"[Service]\nExecStartPre={RECORD_RUN}\nExecStart=/usr/bin/tail -f /dev/null\n"
OPTIONAL_UNITS = {
    "warm.service": ONESHOT,
    "script.service": f"[Service]\nExecStart={RECORD_RUN}\n",
    "exporter.service": DAEMON,
    "steps.target": "[Unit]\nWants=step.service\n",
    "step.service": f"[Unit]\nPartOf=web.service\nBefore=web.service\n{ONESHOT}",
    "maintenance.target": "[Unit]\nWants=purge.service\n",
    "purge.service": f"[Unit]\nRequires=web.service\n{ONESHOT}",
    "early.target": "[Unit]\nWants=report.service\n",
    "report.service": f"[Unit]\nPartOf=web.service\n{ONESHOT}",
    "extras.target": "[Unit]\nWants=extra.service\n[Install]\nWantedBy=multi-user.target\n",
    "extra.service": f"[Unit]\nPartOf=web.service\n{ONESHOT}",
    "prepare.service": ONESHOT,
    "helper.service": DAEMON,
}
FILES = {
    "web.service": """\
[Unit]
Wants=warm.service script.service exporter.service steps.target
Before=maintenance.target
[Service]
ExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080
""",
    "admin.socket": "[Socket]\nListenStream=/run/admin.socket\n",
    "admin.service": f"[Unit]\nWants=prepare.service helper.service\n{DAEMON}",
    **OPTIONAL_UNITS,
}
EXPECTED_RUNS = ["exporter", "extra", "helper", "report", "script", "step", "warm"]
SERVICE_TABLE = """
[service]
units = ["web", "admin.socket"]
check = "http://localhost:8080/"
[service.files]
""" + "".join(f'"/etc/systemd/system/{name}" = "{name}"\n' for name in OPTIONAL_UNITS)


@pytest.mark.long
@with_no_lab
@pytest.mark.sample(2)
@pytest.mark.parametrize("suite", list_test_suites())
@pytest.mark.parametrize("disk_gib", [0, 4])
def test_each_optional_unit_runs_once_in_each_term(tmp_path, suite, disk_gib):
    config = f'ports = ["8080"]\ndisk_gib = {disk_gib}\n{SERVICE_TABLE}'
    write_tree(tmp_path, {**FILES, "cluster.toml": config})
    with ServiceLab(tmp_path, suite).run() as lab:
        for name in ("node2", "node1"):
            run_script(lab, name, "systemctl start early.target")  # This stands for the boot.
            run_script(lab, name, "systemctl enable extras.target")
        wait_for_cycles(lab)
        for name in ("node2", "node1", "node2"):
            run_script(lab, name, ": > /run/runs")
            move_to(lab, name)
            wait_for_cycles(lab)
            runs = lab.shell(name, "sort", "/run/runs").split()
            assert runs == EXPECTED_RUNS, name
            assert "unit_failed" not in lab.list_warning_codes(name)
