"""With default settings, Redis has time to save in a planned move, but not to delay a failover."""

import time

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import copy_service, run_slow_command


def add_keys(lab, node, prefix, save_seconds):
    """Add keys that only a save keeps, and return the number of all keys.

    The delay for each key stands for a large data set.
    """
    lab.shell(node, "sh", "-c", f"seq 10 | sed 's/.*/set {prefix}& value/' | redis-cli")
    count = count_keys(lab, node)
    delay_us = save_seconds * 1_000_000 // count
    lab.shell(node, "redis-cli", "config", "set", "rdb-key-save-delay", str(delay_us))
    return count


def count_keys(lab, node):
    return int(lab.shell(node, "redis-cli", "dbsize"))


def list_others(lab, node):
    return [name for name in lab.nodes if name != node]


@with_no_lab
@pytest.mark.long
def test_slow_save_survives_planned_moves_and_does_not_delay_failover(tmp_path):
    lab = copy_service("redis", tmp_path)
    # By default, Redis saves at a stop, and Debian's unit waits for that without a limit.
    lab.config.with_name("redis.conf").write_text("dir /var/lib/redis\n")
    with lab.run():
        for name in lab.nodes:
            conf = (lab.get_root(name) / "etc/bootstrap/loader.conf").read_text()
            assert "stop_seconds" not in conf

        count = add_keys(lab, "node1", "switchover", save_seconds=45)
        run_slow_command("switchover", f"--cluster={LAB_STATE_DIR}", "--to", "node2")
        lab.wait_until_active("node2")
        assert count_keys(lab, "node2") == count

        # systemd continues a stopped process, so the hang must be a save that does not end.
        add_keys(lab, "node2", "hang", save_seconds=1000)
        lab.shell("node2", "sh", "-c", "timeout 1 redis-cli save || true")
        lab.wait_for("node2 steps down", lambda: not lab.get_active_nodes(), SLOW_SECONDS)
        stepped_down_at = time.monotonic()
        active = lab.wait_until_active(*list_others(lab, "node2"))
        assert time.monotonic() - stepped_down_at < 35

        # This takes longer than systemd would wait for the agent by itself.
        run_slow_command("switchover", f"--cluster={LAB_STATE_DIR}", "--to", active)
        count = add_keys(lab, active, "shutdown", save_seconds=45)
        lab.shell(active, "systemctl", "--no-block", "poweroff")
        successor = lab.wait_until_active(*list_others(lab, active))
        assert count_keys(lab, successor) == count
