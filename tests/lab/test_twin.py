"""A service is never worse off in a cluster than on its twin, which is one plain server.

Both get the same packages, configuration and client, and then the same event. The events of one
service share a lab. The two tables are in tests/lab/support/twin: services.py and events.py.

    sh tests/own_machine.sh .venv/bin/python -m pytest -m long -s tests/lab/test_twin.py -k nginx
"""

import json
import os
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import lru_cache

import pytest

from agent.config.timing import compute_max_failover_seconds
from agent.rules import role
from deploy.cli.check import NODE_CHECK_ARGV
from deploy.lab.lab_record import require_lab
from deploy.operations.check.merged_output import parse_findings
from deploy.operations.lab.data_advice import fetch_local_data_advice
from deploy.operations.lab.up_and_down import wait_for_version
from tests.lab.support.cluster import repeat_in_background, run_cli, run_lab
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.marks import NO_LAB, parametrize_lab
from tests.lab.support.service_lab import ServiceLab
from tests.lab.support.twin.events import EVENTS, list_event_names
from tests.lab.support.twin.observers import (
    Client,
    Complaint,
    StatusReader,
    fetch_status,
    list_complaints,
)
from tests.lab.support.twin.services import SERVICES
from tests.lab.support.twin.sites import ClusterSite, TwinSite, run_on, try_run_on, wait_until

pytestmark = [pytest.mark.long, pytest.mark.lab, parametrize_lab(NO_LAB, "no lab")]

RETURN_SECONDS = 120
CLEAN_SECONDS = 60
TWIN_IDLE_SECONDS = 10
IS_SYSTEMD_IDLE = """
test -z "$(systemctl list-jobs --no-legend; systemctl list-units --state=activating --no-legend)"
"""
LOST_LEASE_REASONS = (
    role.LEASE_EXPIRED_REASON,
    role.PROBE_GONE_REASON,
    role.QUORUM_LOST_REASON,
    role.VM_BUSY_REASON,
)
REMEDY_BY_CODE = {"service_failed": "systemctl reset-failed {unit}"}
"""The commands that `status` prints, to be run on the node once the cause has gone."""


class Pair:
    """A cluster and its twin, each with a client."""

    def __init__(self, service, directory):
        self.service = service
        self.lab = ServiceLab(directory, service.suite)
        self.cluster = ClusterSite(self.lab)
        self.twin = TwinSite(self.lab)
        self.cluster_client = Client(self.cluster)
        self.twin_client = Client(self.twin)
        self.status = StatusReader(self.cluster_client)

    def start(self, stack):
        """Install both sites, and observe them until the exit stack is closed."""
        self.cluster.boot()
        self.twin.install()
        assert wait_for_version(require_lab())
        run_cli("failback", "never")  # A failback would disturb the next event.
        self.lab.start_sampling()
        stack.callback(self.lab.stop_sampling)
        self.lab.set_patch_window()
        stack.enter_context(repeat_in_background(self.cluster_client.write, 1))
        stack.enter_context(repeat_in_background(self.twin_client.write, 1))
        stack.enter_context(repeat_in_background(self.status.read, 3))
        for client in (self.twin_client, self.cluster_client):
            is_served = client.wait_until_served(0, RETURN_SECONDS)
            assert is_served, f"{client.site.name} does not serve\n{self.format_journals(0)}"

    def repair(self):
        """Make both sites serve, even if the previous event has left one of them down."""
        for client in (self.twin_client, self.cluster_client):
            if not client.wait_until_served(0, TWIN_IDLE_SECONDS):
                client.site.restart_service()
                is_served = client.wait_until_served(0, RETURN_SECONDS)
                assert is_served, f"{client.site.name} does not serve before the event"

    def apply(self, event):
        """Let the event happen to both sites at once, and return the errors of its commands."""
        with ThreadPoolExecutor() as pool:
            futures = {
                site.name: pool.submit(event.apply, site, self.service)
                for site in (self.cluster, self.twin)
            }
        return [
            f"the event has failed on {name}: {error!r}"
            for name, future in futures.items()
            if (error := future.exception())
        ]

    def wait_for_twin(self, since):
        """Return whether the twin serves again. That is hopeless once its systemd is idle."""

        def is_decided():
            is_served = self.twin_client.wait_until_served(since, 0)
            return is_served or try_run_on(self.twin.find_server(), IS_SYSTEMD_IDLE) is not None

        wait_until(is_decided, SLOW_SECONDS)
        return self.twin_client.wait_until_served(since, TWIN_IDLE_SECONDS)

    def run_remedies(self):
        """Do what `status` advises, and return its complaints."""
        complaints = list_complaints(fetch_status())
        machines = {machine.name: machine for machine in self.cluster.machines}
        for code, name, unit in complaints:
            if code in REMEDY_BY_CODE:
                try_run_on(machines[name], REMEDY_BY_CODE[code].format(unit=unit))
        return complaints

    def list_advice(self):
        """Return all warnings and tips of `status`, `lab up` and `check`."""
        advice = [
            *map(str, list_complaints(fetch_status())),
            *fetch_local_data_advice(require_lab()),
        ]
        for machine in self.cluster.machines:
            output = run_on(machine, f"MERGED_CHECK=1 {shlex.join(NODE_CHECK_ARGV)}")
            findings = parse_findings(output, are_problems=False)
            advice += [finding.text for finding in findings if not finding.is_note]
        return advice

    def find_lost_leases(self, since):
        """Return the nodes that could not renew their leases, as on a busy host."""
        return {
            name
            for reason in LOST_LEASE_REASONS
            for _, name in self.lab.find_log_lines(reason.message, since)
        }

    def format_journals(self, since):
        """Return the status, and what each machine has logged, for a failure message."""
        parts = [json.dumps(fetch_status())]
        script = f"journalctl --since=@{since:.0f} --lines=300 --no-hostname"
        for machine in (*self.cluster.machines, *self.twin.machines):
            parts.append(f"---- the journal of {machine.name}\n{try_run_on(machine, script)}")
        return "\n".join([*parts, self.lab.format_diagnostics()])


@pytest.fixture(scope="module")
def get_pair(machine, tmp_path_factory):  # noqa: ARG001 - `machine` requires a host for labs.
    """Yield a function that returns a service's pair, which runs until another one is needed."""
    with ExitStack() as stack:

        @lru_cache(maxsize=1)
        def start_pair(service):
            stack.close()
            stack.callback(run_lab, "down")
            pair = Pair(service, service.copy_files(tmp_path_factory.mktemp("twin")))
            pair.start(stack)
            return pair

        yield start_pair


def list_cases():
    return [
        pytest.param(service, name, id=f"{service.name}-{name}")
        for service in SERVICES
        for name in list_event_names(service)
    ]


@pytest.mark.parametrize(("service", "event_name"), list_cases())
@pytest.mark.sample(36)
def test_cluster_is_not_worse_off_than_single_server(get_pair, service, event_name):
    """The cluster must serve again even where the twin needs help, as after a crash."""
    pair = get_pair(service)
    pair.repair()
    accepted = list_complaints(fetch_status())
    if EVENTS[event_name].may_kill:
        accepted |= {Complaint("stop_killed", name) for name in pair.lab.nodes}
    started_at = time.time()
    problems = compare_sites(pair, event_name, accepted)
    if problems and (fenced_nodes := pair.find_lost_leases(started_at)):
        print("A node has lost its lease, so the event is repeated once.", flush=True)
        pair.repair()
        accepted |= {Complaint("stop_killed", name) for name in fenced_nodes}
        problems = compare_sites(pair, event_name, accepted)
    assert not problems


def compare_sites(pair, event_name, accepted):
    """Apply an event, and return the cluster's problems other than the `accepted` complaints.

    Two active nodes or a lost write fail the test at once, because no busy host excuses them.
    """
    service = pair.service
    event = EVENTS[event_name]
    case = f"{service.name} after {event_name.replace('_', ' ')}"
    started_at = time.time()
    problems = pair.apply(event)
    ended_at = time.time()

    cluster_losses = []
    if pair.cluster_client.wait_until_served(ended_at, RETURN_SECONDS):
        cluster_losses = pair.cluster_client.find_new_losses()
    else:
        problems.append("the cluster does not serve again")
    if not wait_until(lambda: pair.run_remedies() <= accepted, CLEAN_SECONDS):
        problems.append(f"status is not clean: {pair.run_remedies() - accepted}")
    problems += pair.status.find_false_claims(started_at)
    if service.is_example and event_name == "nothing":
        problems += [f"a healthy example gets advice: {line}" for line in pair.list_advice()]
    holders = pair.lab.list_role_holders(started_at)
    if len(holders) > 1 and not event.may_fail_over:
        problems.append("the event has caused a failover")
    cluster_seconds = pair.cluster_client.measure_downtime(started_at)

    twin_losses = []
    is_slow = False
    twin_result = "needs help"
    if pair.wait_for_twin(ended_at):
        twin_losses = pair.twin_client.find_new_losses()
        twin_seconds = pair.twin_client.measure_downtime(started_at)
        twin_result = f"{twin_seconds:.0f} s"
        is_slow = cluster_seconds - twin_seconds > compute_max_failover_seconds(pair.lab.timing)
        if is_slow:
            print(f"\n{case}: extra downtime,{cluster_seconds - twin_seconds:.1f}")
    print(
        f"\n{case}: cluster {cluster_seconds:.0f} s on {' '.join(holders)}; twin {twin_result};"
        f" lost writes {len(cluster_losses)} and {len(twin_losses)};"
        f" load {os.getloadavg()[0]:.0f}; {'; '.join(problems) or 'ok'}",
        flush=True,
    )
    if problems or is_slow:
        print(pair.format_journals(started_at), flush=True)
    pair.lab.assert_never_two()
    assert len(cluster_losses) <= len(twin_losses), f"the cluster has lost {cluster_losses}"
    return problems
