"""Rollouts of the billing example to real nodes, while a client polls continuously.

tests/protocol simulates the same rollouts together with faults, directives and updates.
"""

import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import pairwise

import pytest
import requests

from deploy.lab import LOAD_BALANCER_IP
from deploy.util.checkout import CHECKOUT_DIR
from tests.lab.support.cluster import BootedLab, repeat_in_background, run_cli
from tests.lab.support.marks import with_no_lab
from tests.lab.support.upgrades import copy_checkout_with_short_trial

BILLING = CHECKOUT_DIR / "docs/applications/billing"
TRIAL_SECONDS = 15  # Shortened from 100, because every bad version here fails sooner.

SERVER_START = "server = Threading"
RESPONSE_LINE = "        text = "
EXIT_LATER = "import threading\nthreading.Timer(8, lambda: os._exit({})).start()\n" + SERVER_START
HANG_LATER = "        import time\n        time.sleep(max(0, time.monotonic() - BEGAN - 5) * 99)\n"
BAD_VERSIONS = {
    "setup.sh fails": ({"setup.sh": ("set -eu", "exit 7")}, 1),
    "has no unit": ({"setup.sh": ("systemctl enable", "systemctl disable")}, 1),
    "does not start": ({"billing.py": (SERVER_START, f"import missing\n{SERVER_START}")}, 10),
    "crashes": ({"billing.py": (SERVER_START, EXIT_LATER.format(1))}, 10),
    "ends with exit code 0": (
        {
            "billing.py": (SERVER_START, EXIT_LATER.format(0)),
            "billing.service": ("Restart=always", "Restart=on-failure"),
        },
        10,
    ),
    "hangs": ({"billing.py": (RESPONSE_LINE, HANG_LATER + RESPONSE_LINE)}, 20),
}
"""For each bad version, its edits to the files and the longest acceptable outage in seconds."""


class Client:
    """Polls the load balancer five times a second, and records each response with its time."""

    def __init__(self):
        self.responses = []

    def polling(self):
        """Return a context manager that polls in the background."""
        return repeat_in_background(self._poll, 0.2)

    def _poll(self):
        with suppress(requests.RequestException):
            response = requests.get(f"http://{LOAD_BALANCER_IP}:8080/", timeout=1)
            self.responses.append((time.time(), response.text))

    def find_stable_start(self, started_at, seconds, *names):
        """Return when uninterrupted service began, or None if it has lasted less than `seconds`."""
        since = started_at
        for (before, _), (when, name) in pairwise([(started_at, ""), *self.responses]):
            if when > started_at and (when - before > 1.5 or (names and name not in names)):
                since = when
        last = self.responses[-1][0] if self.responses else 0
        return since if last - since >= seconds and time.time() - last < 1.5 else None


class Rollout:
    """An operator's copy of the application and the checkout, with the lab and a client."""

    def __init__(self, folder):
        self.folder = folder / "billing"
        self.checkout = copy_checkout_with_short_trial(folder / "checkout", TRIAL_SECONDS)
        shutil.copytree(BILLING, self.folder)
        unit = self.folder / "billing-answers.service"
        for default, quick in (("--max-time 5", "--max-time 1"), ("sleep 5", "sleep 1")):
            self.edit(unit, default, quick)
        self.edit(
            self.folder / "billing.py",
            "\n\nclass",
            "\nimport time\nBEGAN = time.monotonic()\n\nclass",
        )
        self.cluster = BootedLab(3, 6, 2, demo=True)
        self.client = Client()

    def edit(self, path, old, changed):
        text = path.read_text()
        assert text.count(old) == 1, (path, old)
        path.write_text(text.replace(old, changed))

    def publish(self, *options, code=0):
        """Publish the application's directory, and return the new version."""
        config = str(self.folder / "cluster.toml")
        output = run_cli(
            "lab", "up", "--config", config, *options, code=code, checkout=self.checkout
        )
        match = re.search(r"application: .* -> (.*)", output)
        return match and match[1]

    def publish_new_agent(self):
        """Publish a changed agent with the same application files."""
        self.edit(self.checkout / "agent/rules/version_rollout.py", "3600.0", "3601.0")
        self.publish()

    def has_failed(self, version):
        """Return whether all nodes report the version as failed."""
        all_codes = [
            self.cluster.fetch_status(name).get("codes", {}) for name in self.cluster.nodes
        ]
        due = [codes.get("application_due", {}) for codes in all_codes]
        return all(
            (entry.get("code"), entry.get("version")) == ("application_failed", version)
            for entry in due
        )

    def is_on_all_nodes(self, version):
        """Return whether all nodes have installed the version."""
        versions = {
            self.cluster.fetch_status(name).get("application") for name in self.cluster.nodes
        }
        return versions == {version}

    def measure_outage_seconds(self, since):
        """Return the longest time without a response after `since`."""
        timestamps = [
            since,
            *(when for when, _ in self.client.responses if when > since),
            time.time(),
        ]
        return max(later - sooner for sooner, later in pairwise(timestamps))

    def roll_out(self, description, is_over, *, meanwhile=None):
        """Publish, wait until `is_over(version)`, and return the longest outage in seconds.

        `meanwhile` is called while the first node is trying the version.
        """
        started_at = time.time()
        with ThreadPoolExecutor() as background:  # `lab up` blocks until the rollout ends.
            fails = is_over == self.has_failed
            publishing = background.submit(self.publish, code=int(fails))
            if meanwhile:
                self.cluster.wait_for(
                    "tried", lambda: self.cluster.get_active_nodes() == {"node2"}, 120
                )
                meanwhile()
            version = publishing.result()
        self.cluster.wait_for(description, lambda: is_over(version), 200)
        duration = time.time() - started_at
        self.cluster.wait_for("served", lambda: self.client.find_stable_start(started_at, 3), 60)
        outage = self.measure_outage_seconds(started_at)
        print(
            f"{description}: after {duration:.0f} s, clients got nothing for {outage:.1f} s",
            flush=True,
        )
        return outage


@pytest.mark.long
@with_no_lab
def test_faulty_application_version_does_not_spread_beyond_canary_node(tmp_path):
    rollout = Rollout(tmp_path)
    cluster = rollout.cluster
    rollout.publish("--nodes=3", "--period-seconds=6", "--look-seconds=2")
    cluster.start_sampling()
    try:
        cluster.set_patch_window()
        with rollout.client.polling():
            cluster.wait_for("served", lambda: rollout.client.find_stable_start(0, 5), 120)
            for description, (changes, max_seconds) in BAD_VERSIONS.items():
                good = {name: (rollout.folder / name).read_text() for name in changes}
                for name, change in changes.items():
                    rollout.edit(rollout.folder / name, *change)
                outage = rollout.roll_out(description, rollout.has_failed)
                for name, text in good.items():
                    (rollout.folder / name).write_text(text)
                assert outage < max_seconds * cluster.slowdown
            assert rollout.roll_out("the way back", rollout.is_on_all_nodes) < 1
            for description, meanwhile in {
                "a good version": None,
                "a new agent during the trial": rollout.publish_new_agent,
            }.items():
                rollout.edit(rollout.folder / "billing.py", ", term", f", {description}, term")
                outage = rollout.roll_out(description, rollout.is_on_all_nodes, meanwhile=meanwhile)
                assert outage < cluster.handover_seconds
                response = re.compile(f"node1, .*{description}, term")
                cluster.wait_for(
                    description,
                    lambda pattern=response: pattern.match(rollout.client.responses[-1][1]),
                )
            rollout.edit(rollout.folder / "billing.py", ", term", ", drained, term")
            drain_node2 = partial(run_cli, "drain", "node2")
            assert rollout.roll_out("drained", rollout.has_failed, meanwhile=drain_node2) < 10
            assert {*cluster.get_active_nodes()} == {"node1"}
    finally:
        cluster.stop_sampling()
    cluster.assert_never_two()
