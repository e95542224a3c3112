"""The advice on forgotten directories names the data of Debian's database packages.

tests/agent/test_local_data.py has the quick tests.
"""

import json

import pytest

from deploy.cli.lab import lab_command
from tests.lab.prepare import DATABASE_SERVERS
from tests.lab.support.cluster import BootedLab, boot_lock, run_cli
from tests.lab.support.defaults import INIT_OPTIONS
from tests.lab.support.marks import with_no_lab

SETTINGS = f"""\
[service]
packages = {json.dumps(DATABASE_SERVERS)}
units = ["mariadb", "postgresql", "redis-server"]
"""
ADVICE = '  directories = ["/var/lib/mysql", "/var/lib/postgresql", "/var/lib/redis"]\n'


@pytest.mark.long
@with_no_lab
def test_lab_up_and_check_name_the_data_directories_that_are_left_out(tmp_path, capsys):
    (tmp_path / "cluster.toml").write_text(SETTINGS)
    arguments = ["up", *INIT_OPTIONS, f"--config={tmp_path / 'cluster.toml'}"]
    with boot_lock():
        assert not lab_command.main(arguments, standalone_mode=False)
    output = capsys.readouterr().out
    assert output.count(ADVICE) == 1, output
    assert "  disk_gib = " in output

    cluster = BootedLab(3, 20, 2, demo=True)
    cluster.start_sampling()
    try:
        cluster.set_patch_window()
        cluster.wait_for("node1 active", cluster.try_fail_back)
    finally:
        cluster.stop_sampling()
    assert ADVICE in run_cli("check", "node1")
    assert "Advice" not in run_cli("check", "node2")
