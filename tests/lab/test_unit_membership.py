"""One table says how the agent, disk.py, the search and the installer treat each kind of unit."""

import json
import shutil

import pytest

from agent.data.listed_places import CONFINEMENT_DROP_IN
from tests.lab.support.cluster import CHECKOUT, list_test_suites
from tests.lab.support.disk_lab import run_script
from tests.lab.support.job_warnings import wait_for_cycles
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree

# agent:     The unit runs on the active node only, and `stop` stops it.
# disk:      disk.py may restart the unit when it moves a directory.
# search:    The unit's data counts as the service's.
# installer: The unit is confined.
TABLE = """
web               agent  disk  search  installer  # It is listed in `units`.
wanted            agent  disk  search  installer
upheld            agent  disk  search  installer
required          agent  disk  search  installer
bound             agent  disk  search  installer
after-success     agent  disk  search  installer
job               agent  disk  search  installer  # A listed timer starts it.
shipped           agent  disk  search  installer  # Only `files` names it.
below-shipped     agent  disk  search  installer
follower          agent  disk  -       -          # It has PartOf=web, and nothing starts it.
handler           -      -     search  installer  # It must outlive the term to report a failure.
grouped           -      disk  search  installer  # web wants the operator's target that wants it.
at-boot           -      disk  search  -          # web wants it, and so does multi-user.target.
below-boot        -      disk  search  -
unrelated         -      -     -       -
packaged          agent  disk  search  -          # web wants this unit of a package.
packaged-part     agent  disk  search  -          # `packaged` wants it, and stops it.
packaged-helper   agent  disk  -       -          # `packaged` only wants it.
packaged-at-boot  -      disk  -       -          # So does multi-user.target.
below-packaged    agent  disk  search  installer  # `packaged` wants this unit of the operator.
"""
ROWS = {row[0]: set(row[1:5]) - {"-"} for row in map(str.split, TABLE.strip().splitlines())}
SETTINGS = {
    "web": "Wants=wanted.service at-boot.service packaged.service group.target\n"
    "Upholds=upheld.service\nRequires=required.service\nBindsTo=bound.service\n"
    "OnSuccess=after-success.service\nOnFailure=handler.service",
    "shipped": "Wants=below-shipped.service",
    "follower": "PartOf=web.service",
    "at-boot": "Wants=below-boot.service",
    "packaged": "Wants=packaged-part.service packaged-helper.service packaged-at-boot.service"
    " below-packaged.service",
    "packaged-part": "PartOf=packaged.service",
}
UNITS = {
    f"{name}.service": f"[Unit]\n{SETTINGS.get(name, '')}\n[Service]\nExecStart=sleep 9999\n"
    for name in ROWS
}
UNITS["web.service"] += "ExecStart=\nExecStart=python3 -m http.server -d /usr/share 8080\n"
UNITS["group.target"] = "[Unit]\nWants=grouped.service\nBefore=follower.service\n"
IN_FILES = ("web.service", "shipped.service", "job.service")
BY_SCRIPT = sorted(UNITS.keys() - set(IN_FILES))
FILES = {
    "job.timer": "[Timer]\nOnCalendar=yearly\n",
    "setup.sh": f"""#!/bin/sh -e
for unit in {" ".join(BY_SCRIPT)}; do
    case $unit in
        packaged*) cp -t /lib/systemd/system $unit ;;
        *) cp -t /etc/systemd/system $unit ;;
    esac
done
ls /lib/systemd/system/packaged* > /var/lib/dpkg/info/packaged.list
systemctl add-wants multi-user.target at-boot.service packaged-at-boot.service
""",
    "cluster.toml": f'ports = ["8080"]\nsetup = {json.dumps(["setup.sh", *BY_SCRIPT])}\n'
    '[service]\nunits = ["web", "job.timer"]\nlocal_directories = []\n'
    'files = { "/etc/systemd/system/shipped.service" = "shipped.service" }\n',
}
ASK_PROGRAMS = """
from pathlib import Path
from agent.data.profile import read_service_profile
from agent.disk.service_units import find_service_units
print(*set.union(*find_service_units()))
print(*(unit["Id"] for unit in read_service_profile(Path("/")).units))
"""


def read_table(lab, node):
    """Return the programs that count each unit on a node."""
    shutil.copytree(CHECKOUT / "agent", lab.get_root(node) / "root/agent", dirs_exist_ok=True)
    output = lab.shell(node, "env", "PYTHONPATH=/root", "python3", "-c", ASK_PROGRAMS)
    found = dict(zip(("disk", "search"), map(str.split, output.splitlines()), strict=True))
    for program, directory, drop_in in (
        ("agent", "/run/systemd/generator", "role-of-cluster.conf"),
        ("installer", "/etc/systemd/system", CONFINEMENT_DROP_IN),
    ):
        paths = run_script(lab, node, f"cd {directory}; ls *.d/{drop_in}").split()
        found[program] = [path.partition(".d/")[0] for path in paths]
    return {name: {each for each in found if f"{name}.service" in found[each]} for name in ROWS}


@pytest.mark.long
@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("suite", list_test_suites())
def test_programs_differ_about_units_only_as_intended(tmp_path, suite):
    write_tree(tmp_path, UNITS | FILES)
    with ServiceLab(tmp_path, suite).run() as lab:
        wait_for_cycles(lab)
        assert read_table(lab, "node1") == ROWS
        assert read_table(lab, "node3") == ROWS
