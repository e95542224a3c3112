"""A setup script that fails on the last standby only, and how each command then ends.

tests/deploy/test_rollout_verdicts.py has the quick tests.
"""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import copy_service, run_slow_command
from tests.lab.support.upgrades import copy_checkout_with_short_trial
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

CLUSTER = f"--cluster={LAB_STATE_DIR}"
TRIAL_SECONDS = 15
SETUP_SCRIPT = """#!/bin/sh
if [ -e /etc/fail-always ] || rm /etc/fail-once 2> /dev/null; then
    date +%s >> /etc/failures
    exit 1
fi
"""


class Operator:
    """Runs the commands on a Redis cluster whose setup script fails where a test asks for it."""

    def __init__(self, directory):
        self.checkout = copy_checkout_with_short_trial(directory / "checkout", TRIAL_SECONDS)
        self.lab = copy_service("redis", directory)
        self.lab.edit("disk_gib", 'setup = ["setup.sh"]\ndisk_gib')
        self.config_option = f"--config={self.lab.config}"
        self.write_version(1)

    def write_version(self, number):
        self.lab.config.with_name("setup.sh").write_text(f"{SETUP_SCRIPT}# Version {number}\n")

    def run(self, *args, code=0):
        return run_slow_command(*args, code=code, checkout=self.checkout)

    def publish(self, *options, code=0):
        return self.run("publish", CLUSTER, self.config_option, *options, code=code)

    def publish_with_all_commands(self, lab_up_code):
        """Return when `--strict` has succeeded, and the output of it, `publish` and `lab up`."""
        with ThreadPoolExecutor() as pool:
            strict = pool.submit(self.publish, "--strict")
            self.lab.wait_for(
                "the new version announced",
                lambda: self.lab.fetch_status("node2").get("application_due"),
                SLOW_SECONDS,
            )
            plain = pool.submit(self.publish)
            lab_up = pool.submit(self.run, "lab", "up", self.config_option, code=lab_up_code)
            strict.result()
            return time.time(), [command.result() for command in (strict, plain, lab_up)]

    def start_with_version(self, number):
        self.run("stop", CLUSTER)
        self.write_version(number)
        self.publish(code=1)  # The version has not been tried yet.
        self.run("start", CLUSTER)

    def take_failure_times(self):
        times = self.lab.shell("node3", "sh", "-c", "cat /etc/failures && rm /etc/failures")
        return [int(line) for line in times.split()]

    def count_versions(self):
        return len({self.lab.fetch_status(name)["application"] for name in self.lab.nodes})


@with_no_lab
def test_commands_return_if_last_standby_fails_and_succeed_if_it_recovers(tmp_path):
    operator = Operator(tmp_path)
    with operator.lab.run(operator.checkout) as lab:
        lab.store("node1", "first")

        lab.shell("node3", "touch", "/etc/fail-once")
        operator.write_version(2)
        operator.publish_with_all_commands(lab_up_code=0)
        assert len(operator.take_failure_times()) == 1
        assert operator.count_versions() == 1

        lab.shell("node3", "touch", "/etc/fail-once")
        operator.start_with_version(3)
        assert len(operator.take_failure_times()) == 1
        lab.wait_for("node3 to catch up", lambda: operator.count_versions() == 1, SLOW_SECONDS)

        lab.shell("node3", "touch", "/etc/fail-always")
        operator.write_version(4)
        ended_at, outputs = operator.publish_with_all_commands(lab_up_code=1)
        waited_seconds = ended_at - operator.take_failure_times()[0]
        print(f"--strict has returned {waited_seconds:.0f} s after the first failure.")
        assert 60 <= waited_seconds <= 90
        for output in outputs:
            text = " ".join(output.split())
            assert_names(text, "node3 cannot take over", "keeps retrying", "A failover to version")
        assert lab.load(lab.wait_until_active("node1")) == {"first"}
