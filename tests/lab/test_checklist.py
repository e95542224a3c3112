"""Follow the steps of docs/servers.md, as printed, on a cluster that already has data."""

import os
import re
import shlex
import subprocess
import sys
import textwrap

import pytest

from tests.docs.support.documents import CHECKOUT, read_document
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ROLLOUT_SECONDS, copy_service

REDIS_HEADING = "## Turn on the append-only file of Redis\n"
OLD_KEYS = {f"invoice-{number}" for number in range(1000)}


def list_steps(heading):
    """Return the numbered steps in a section of the page."""
    section = read_document("docs/servers.md").partition(heading)[2].partition("\n#")[0]
    return re.findall(r"^\d\. .*\n(?:   .*\n|\n)*", section, re.MULTILINE)


def find_block(step, language):
    """Return a step's code block in that language, or None if it has none."""
    match = re.search(rf"```{language}\n(.*?) *```", step, re.DOTALL)
    return match and textwrap.dedent(match[1])


def run_in_shell(script, directory):
    """Run commands as the operator would in the project's directory, and return their output."""
    function = f'active-passive() {{ {shlex.quote(sys.executable)} -m deploy "$@"; }}'
    result = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", f"{function}\n{script}"],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(CHECKOUT)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=ROLLOUT_SECONDS,
        check=False,
    )
    print(script, result.stdout, result.stderr, flush=True)
    assert result.returncode == 0
    return result.stdout


def follow_step(lab, step):
    """Run a step's commands, and compare their output with the page if it shows any."""
    script = find_block(step, "sh")
    expected_output = find_block(step, "text")

    def has_expected_output():
        output = run_in_shell(script, lab.config.parent)
        return expected_output in (None, output)

    if "Repeat this command" in step:
        lab.wait_for(expected_output, has_expected_output, SLOW_SECONDS)
    else:
        assert has_expected_output()


def store_keys(lab, node, keys):
    lab.shell(node, "redis-cli", "-e", "mset", *(word for key in keys for word in (key, "open")))


@pytest.mark.long
@with_no_lab
def test_redis_with_data_keeps_every_key_through_the_steps_and_a_failover(tmp_path):
    lab = copy_service("redis", tmp_path, period_seconds=6)
    lab.config.with_name("redis.conf").write_text("dir /var/lib/redis\n")
    steps = list_steps(REDIS_HEADING)
    assert steps
    keys = set(OLD_KEYS)
    with lab.run():
        store_keys(lab, "node1", OLD_KEYS)
        for number, step in enumerate(steps, start=1):
            follow_step(lab, step)
            lab.fail_back()
            # No snapshot has the last of these keys, so it survives only if the steps have worked.
            key = f"after-step-{number}"
            store_keys(lab, "node1", [key])
            keys.add(key)

        lab.power_off("node1")
        successor = lab.wait_until_active("node2", "node3")
        # The service check passes while Redis still loads its data.
        lab.wait_for("Redis", lambda: "PONG" in lab.shell(successor, "redis-cli", "ping"))
        assert set(lab.shell(successor, "redis-cli", "-e", "keys", "*").split()) == keys
        assert "always" in lab.shell(successor, "redis-cli", "config", "get", "appendfsync")

        backup = lab.config.with_name("redis-backup.rdb").read_bytes()
        (lab.get_root(successor) / "root/backup.rdb").write_bytes(backup)
        report = lab.shell(successor, "redis-check-rdb", "/root/backup.rdb")
        assert f"{len(OLD_KEYS)} keys read" in report
