"""A write that the confinement stops is never silent.

tests/agent/test_confined_writes.py has the quick tests.
"""

import pytest

from tests.lab.support.cluster import run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab
from tests.support.builds import write_tree
from tests.support.messages import assert_names

START = """\
#!/bin/sh
touch /home/git/settings
exec python3 -m http.server 8080
"""
PROJECT = {
    "cluster.toml": """\
ports = ["8080"]
disk_gib = 1
setup = ["setup.sh"]
[service]
units = ["forge.service"]
directories = ["/var/lib/forge"]
local_directories = []
files = { "/opt/forge" = "dist" }
""",
    "forge.service": "[Service]\nUser=git\nExecStart=/opt/forge/start\n",
    "dist/start": START,
    "setup.sh": """\
#!/bin/sh -e
usermod --home /home/git --shell /bin/bash git
install -d -o git -g git /home/git
chown -R git: /opt/forge
""",
}
HOME_LINE = 'directories = ["/var/lib/forge", "/home/git"]'


@pytest.mark.long
@with_no_lab
def test_failed_write_is_reported_until_a_version_no_longer_has_it(tmp_path):
    write_tree(tmp_path, PROJECT)
    with ServiceLab(tmp_path, period_seconds=6).run() as lab:
        assert_names(lab.boot_output, "cannot write to /opt/forge", HOME_LINE)
        lab.wait_for(
            "the warning", lambda: "write_failed" in lab.list_warning_codes("node1"), SLOW_SECONDS
        )
        check = run_cli("check")
        assert_names(check, "cannot write to /opt/forge", "cannot write to /home/git", HOME_LINE)

        write_tree(tmp_path, {"dist/start": START.replace("/home/git", "/var/lib/forge")})
        output = lab.publish()
        assert_names(output, "cannot write to /home/git", HOME_LINE)
        assert "could not write" not in output
        for node in lab.nodes:
            assert "write_failed" not in lab.list_warning_codes(node)
