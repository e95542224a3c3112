"""Watch a site through an event: as a client that keeps writing, and as a reader of `status`."""

import time
from itertools import count, groupby
from typing import NamedTuple

from agent.util.json_codec import to_json
from deploy.lab import LAB_STATE_DIR
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.lab.support.sampler import measure_longest_gap
from tests.lab.support.twin.sites import try_run_on, wait_until

REQUEST_SECONDS = 8
STEADY_WRITES = 3
STATUS_LAG_SECONDS = 30
"""`status` may be wrong for this long, because a hang shows only after three failed checks."""


class Request(NamedTuple):
    """One attempt to store a number."""

    number: int
    started_at: float
    ended_at: float
    is_confirmed: bool
    is_answered: bool  # A server with a full disk may refuse the write, but still answer a read.


class Client:
    """Stores consecutive numbers with the functions in the service's file `client`."""

    def __init__(self, site):
        self.site = site
        self.functions = (site.directory / "client").read_text()
        self.numbers = count(1)
        self.requests = []
        self.known_losses = set()

    def call(self, command):
        """Return the output of a function on the machine that gets clients, or None."""
        return try_run_on(self.site.find_server(), f"{self.functions}\n{command}", REQUEST_SECONDS)

    def load(self):
        """Return the stored numbers. There are none if the service does not answer."""
        output = self.call("load 2> /dev/null") or ""
        return {int(word) for word in output.split() if word.isdecimal()}

    def write(self):
        number = next(self.numbers)
        started_at = time.time()
        is_confirmed = self.call(f"store {number}") is not None
        is_answered = is_confirmed or bool(self.load())
        self.requests.append(Request(number, started_at, time.time(), is_confirmed, is_answered))

    def wait_until_served(self, since, seconds):
        """Return whether, in time, the latest few writes began after `since` and were confirmed."""

        def is_served():
            latest = self.requests[-STEADY_WRITES:]
            return (
                sum(request.is_confirmed and request.started_at > since for request in latest)
                == STEADY_WRITES
            )

        return wait_until(is_served, seconds)

    def find_new_losses(self):
        """Return the confirmed numbers that the service has lost since the previous call."""
        missing = {request.number for request in self.requests if request.is_confirmed}
        missing -= self.known_losses

        def has_found_all():
            missing.difference_update(self.load())
            return not missing

        wait_until(has_found_all, 3 * REQUEST_SECONDS)  # On a busy host, a read may time out.
        self.known_losses |= missing
        return sorted(missing)

    def measure_downtime(self, since):
        """Return the longest time without a confirmed write after `since`, in seconds."""
        times = [request.ended_at for request in self.requests if request.is_confirmed]
        return measure_longest_gap(times, since, time.time())


def fetch_status():
    """Return what `status --json` prints, without the cost of starting Python."""
    return to_json(fetch_cluster_view(load_cluster_endpoints(LAB_STATE_DIR)))


class Complaint(NamedTuple):
    """Something that keeps `status` from being clean."""

    code: str
    node: str = ""
    unit: str = ""


def list_complaints(status):
    """Return the verdict, the warnings and the reasons that keep `status` from being clean."""
    complaints = set()
    if status["verdict"] != "served":
        complaints.add(Complaint(status["verdict"]))
    for node in status["nodes"]:
        name = node["node"]
        if node["role"] == "unknown":
            complaints.add(Complaint("unknown", name))
        complaints |= {Complaint(warning["code"], name) for warning in node["warnings"]}
        for key in ("unfit", "no_failover"):
            if reason := node["codes"].get(key):
                complaints.add(Complaint(reason["code"], name, reason.get("unit", "")))
    return complaints


class StatusReader:
    """Records what `status` says about clients, beside what a client has just seen."""

    def __init__(self, client):
        self.client = client
        self.readings = []

    def read(self):
        says_served = fetch_status()["verdict"] == "served"
        is_served = any(request.is_answered for request in self.client.requests[-1:])
        self.readings.append((time.time(), (says_served, is_served)))

    def find_false_claims(self, since):
        """Yield a message for each time that `status` has contradicted the client for too long."""
        readings = [reading for reading in self.readings if reading[0] > since]
        for (says_served, is_served), group in groupby(readings, lambda reading: reading[1]):
            times = [at for at, _ in group]
            seconds = times[-1] - times[0]
            if says_served != is_served and seconds > STATUS_LAG_SECONDS:
                claim = "served" if says_served else "not served"
                yield f"for {seconds:.0f} s, status wrongly said that clients were {claim}"
