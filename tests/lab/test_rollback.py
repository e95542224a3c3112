"""`rollback` brings the shop's last good code back without its files, and keeps the orders."""

from pathlib import Path

import pytest

from deploy.cli.lab import lab_command
from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from tests.lab.support import applications
from tests.lab.support.applications import shop
from tests.lab.support.cluster import boot_lock
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import run_slow_command
from tests.support.messages import assert_names

CLUSTER = f"--cluster={LAB_STATE_DIR}"


@pytest.mark.wording
@pytest.mark.long  # tests/deploy/test_rollback.py checks which version comes back.
@with_no_lab
def test_version_that_has_passed_its_trial_is_rolled_back_in_place(tmp_path, monkeypatch):
    monkeypatch.chdir(applications.copy_example("shop", tmp_path))
    with boot_lock():
        assert not lab_command.main(applications.read_lab_arguments("shop"), standalone_mode=False)
    program = Path("shop.py").resolve()
    good_code = program.read_text()
    program.write_text(f"{good_code}# This mistake passes the trial.\n")
    Path("VERSION").write_text("2\n")
    run_slow_command("publish", CLUSTER, f"--config={program.with_name('cluster.toml')}")
    shop.write(LOAD_BALANCER_IP, 1)
    program.unlink()

    output = run_slow_command("rollback", "--yes", CLUSTER)
    assert_names(output, "/opt/shop/shop.py: changed", "restarts in place", "serves now")
    for name in ("node1", "node2", "node3"):
        code = run_slow_command("shell", CLUSTER, name, "--", "cat", "/opt/shop/shop.py")
        assert code.strip() == good_code.strip()
    assert shop.read(LOAD_BALANCER_IP) == {1}
    assert_names(run_slow_command("rollback", "--list", CLUSTER), "serves", "was rolled back")
