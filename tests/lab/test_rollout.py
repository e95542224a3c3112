"""Versions of the billing example come to booted nodes while a client asks all the time.

tests/protocol/test_applications.py has the same rollouts beside faults, orders and updates.
"""

import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import pairwise

import pytest
import requests

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.util.checkout import CHECKOUT_DIR
from tests.lab.support.cluster import BootedLab, again_and_again, verb
from tests.lab.test_lab_verbs import without_a_lab

BILLING = CHECKOUT_DIR / "docs/applications/billing"
TRIAL_SECONDS = 15  # instead of 100: all that fails here does so sooner

STARTS = "server = Threading"
ANSWERS = "        text = "
ENDS = "import threading\nthreading.Timer(8, lambda: os._exit({})).start()\n" + STARTS
HANGS = "        import time\n        time.sleep(max(0, time.monotonic() - BEGAN - 5) * 99)\n"
BAD = {
    "setup.sh fails": ({"setup.sh": ("set -eu", "exit 7")}, 1),
    "has no unit": ({"setup.sh": ("systemctl enable", "systemctl disable")}, 1),
    "does not start": ({"billing.py": (STARTS, f"import missing\n{STARTS}")}, 10),
    "crashes": ({"billing.py": (STARTS, ENDS.format(1))}, 10),
    "ends with exit code 0": (
        {
            "billing.py": (STARTS, ENDS.format(0)),
            "billing.service": ("Restart=always", "Restart=on-failure"),
        },
        10,
    ),
    "hangs": ({"billing.py": (ANSWERS, HANGS + ANSWERS)}, 20),
}
"""What a bad version has instead, and how many seconds clients may get nothing."""


class Client:
    """Asks the load balancer five times a second, and notes who answered, and when."""

    def __init__(self):
        self.answers = []

    def asking(self):
        """It asks as long as the body goes on."""
        return again_and_again(self._ask, 0.2)

    def _ask(self):
        with suppress(requests.RequestException):
            answer = requests.get(f"http://{LOAD_BALANCER_IP}:8080/", timeout=1)
            self.answers.append((time.time(), answer.text))

    def served_since(self, began, seconds, *names):
        """From when on these nodes have answered without a second's pause, for so long."""
        since = began
        for (before, _), (when, name) in pairwise([(began, ""), *self.answers]):
            if when > began and (when - before > 1.5 or (names and name not in names)):
                since = when
        last = self.answers[-1][0] if self.answers else 0
        return since if last - since >= seconds and time.time() - last < 1.5 else None


class Rollout:
    """The folder of an operator, and what his clients and nodes say."""

    def __init__(self, folder):
        self.folder, self.checkout = folder / "billing", folder / "checkout"
        shutil.copytree(BILLING, self.folder)
        for name in ("agent", "deploy", "systemd", "docs"):
            shutil.copytree(CHECKOUT_DIR / name, self.checkout / name)
        for path in CHECKOUT_DIR.glob("*.*"):
            if path.is_file():
                shutil.copy(path, self.checkout)
        self.edit(
            self.checkout / "agent/features/application_update.py", "100.0", f"{TRIAL_SECONDS}.0"
        )
        unit = self.folder / "billing-answers.service"
        for usual, quick in (("--max-time 5", "--max-time 1"), ("sleep 5", "sleep 1")):
            self.edit(unit, usual, quick)
        self.edit(
            self.folder / "billing.py",
            "\n\nclass",
            "\nimport time\nBEGAN = time.monotonic()\n\nclass",
        )
        self.cluster, self.client = BootedLab(3, 6, 2, demo=True), Client()

    def edit(self, path, old, changed):
        text = path.read_text()
        assert text.count(old) == 1, (path, old)
        path.write_text(text.replace(old, changed))

    def publish(self, *options, code=0):
        """Bring the folder as it is now; the version that it has."""
        config = str(self.folder / "cluster.toml")
        said = verb("lab", "up", "--config", config, *options, code=code, checkout=self.checkout)
        found = re.search(r"^application: .* -> (.*):", said, re.MULTILINE)
        return found and found[1]

    def changes_agent(self):
        """Publish another agent, and the same files."""
        self.edit(self.checkout / "agent/rules/application_rollout.py", "3600.0", "3601.0")
        self.publish()

    def has_failed(self, version):
        """Whether all nodes know that."""
        all_codes = [self.cluster.status(name).get("codes", {}) for name in self.cluster.nodes]
        due = [codes.get("application_due", {}) for codes in all_codes]
        return all(
            (d.get("code"), d.get("version")) == ("application_failed", version) for d in due
        )

    def is_everywhere(self, version):
        """Whether all nodes could serve with it."""
        versions = {self.cluster.status(name).get("application") for name in self.cluster.nodes}
        return versions == {version}

    def silent_seconds(self, since):
        """For how long clients got nothing at most."""
        moments = [since, *(when for when, _ in self.client.answers if when > since), time.time()]
        return max(later - sooner for sooner, later in pairwise(moments))

    def bring(self, what, is_over, *, meanwhile=None):
        """Publish the folder; how long clients got nothing at most until all nodes say so.

        `meanwhile`: what somebody does while the first node tries it.
        """
        began = time.time()
        with ThreadPoolExecutor() as background:  # `lab up` waits until all have it
            fails = is_over == self.has_failed
            publishing = background.submit(self.publish, code=int(fails))
            if meanwhile:
                self.cluster.wait("tried", lambda: self.cluster.active() == {"node2"}, 120)
                meanwhile()
            version = publishing.result()
        self.cluster.wait(what, lambda: is_over(version), 200)
        over = time.time() - began
        self.cluster.wait("served", lambda: self.client.served_since(began, 3), 60)
        silent = self.silent_seconds(began)
        print(f"{what}: after {over:.0f} s, clients got nothing for {silent:.1f} s", flush=True)
        return silent


@pytest.mark.long  # as in tests/protocol/test_applications.py
@without_a_lab
def test_a_good_version_reaches_all_nodes_and_a_bad_one_only_the_first(tmp_path):
    rollout = Rollout(tmp_path)
    cluster = rollout.cluster
    rollout.publish("--nodes=3", "--period-seconds=6", "--look-seconds=2")
    cluster.watch()
    try:
        with rollout.client.asking():
            cluster.wait("served", lambda: rollout.client.served_since(0, 5), 120)
            for what, (changes, most_seconds) in BAD.items():
                good = {name: (rollout.folder / name).read_text() for name in changes}
                for name, change in changes.items():
                    rollout.edit(rollout.folder / name, *change)
                silent = rollout.bring(what, rollout.has_failed)
                for name, text in good.items():
                    (rollout.folder / name).write_text(text)
                assert silent < most_seconds * cluster.pace
            assert rollout.bring("the way back", rollout.is_everywhere) < 1
            for what, meanwhile in {
                "a good version": None,
                "a new agent during the trial": rollout.changes_agent,
            }.items():
                rollout.edit(rollout.folder / "billing.py", ", term", f", {what}, term")
                silent = rollout.bring(what, rollout.is_everywhere, meanwhile=meanwhile)
                assert silent < cluster.handover_seconds
                answer = re.compile(f"node1, .*{what}, term")
                cluster.wait(what, lambda it=answer: it.match(rollout.client.answers[-1][1]))
            rollout.edit(rollout.folder / "billing.py", ", term", ", drained, term")
            drains = partial(verb, "drain", "node2")
            assert rollout.bring("drained", rollout.has_failed, meanwhile=drains) < 10
            assert {*cluster.active()} == {"node1"}
    finally:
        cluster.stop_watching()
    cluster.assert_never_two()


@pytest.mark.long  # tests/agent/test_application.py has what the others promise
@without_a_lab
def test_a_cluster_that_runs_without_a_service_gets_its_first_one():
    cluster = BootedLab(3, 20, 2)
    cluster.up()
    config = f"--config={BILLING / 'cluster.toml'}"
    command = [sys.executable, "-m", "deploy", "publish", f"--cluster={LAB_STATE_DIR}", config]
    subprocess.run(command, cwd=CHECKOUT_DIR, timeout=600, check=True)
    assert all(cluster.status(name)["application"] for name in cluster.nodes)
