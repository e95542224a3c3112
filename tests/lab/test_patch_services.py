"""Bad and good updates of packaged servers go through `patch` while a client keeps writing.

pytest -m long -s tests/lab/test_patch_services.py    # as root; prints the longest outages

tests/protocol/test_patch_trial.py covers the same rules in a simulation, and test_journey.py
covers MariaDB.
"""

import itertools
import os
import threading
import time
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

import pytest

from deploy import CommandError
from deploy.lab import LAB_STATE_DIR
from deploy.status.judging.cluster_view import Verdict, fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.lab.support.cluster import run_cli
from tests.lab.support.defaults import SUITE
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.local_changes import assert_no_local_changes
from tests.lab.support.marks import with_no_lab
from tests.lab.support.os_updates import (
    DOES_NOT_START,
    offer_service_update,
    read_package_version,
    wait_for_patch_steps,
)
from tests.lab.support.service_lab import (
    POSTGRESQL_BY_SUITE,
    copy_service,
    run_slow_command,
)
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

CLUSTER_OPTION = f"--cluster={LAB_STATE_DIR}"
ENDS_SOON = "RuntimeMaxSec=30"


class BadUpdate(NamedTuple):
    """A package, and the setting with which its update breaks one of its units."""

    package: str
    unit: str
    setting: str


BAD_UPDATES = {
    "postgresql": BadUpdate(
        f"postgresql-{POSTGRESQL_BY_SUITE.get(SUITE, '18')}", "postgresql@", DOES_NOT_START
    ),
    "redis": BadUpdate("redis-server", "redis-server", ENDS_SOON),
    "openldap": BadUpdate("slapd", "slapd", DOES_NOT_START),
}


def offer_update(lab, service, suffix, *, is_bad):
    """Offer the service's package with a suffix to its version."""
    update = BAD_UPDATES[service]
    settings_by_unit = {update.unit: update.setting} if is_bad else {}
    offer_service_update(lab, update.package, suffix, settings_by_unit)


@contextmanager
def write_continuously(lab, prefix):
    """Keep storing words on the active node. Afterwards, check that no confirmed word is lost."""
    confirmed_at = {}
    is_over = threading.Event()

    def write():
        for number in itertools.count():
            if is_over.wait(0.5):
                return
            for node in lab.get_active_nodes():
                with suppress(AssertionError, CommandError):  # The write was not confirmed.
                    lab.store(node, f"{prefix}{number}")
                    confirmed_at[f"{prefix}{number}"] = time.monotonic()

    def wait_for_write():
        count = len(confirmed_at)
        lab.wait_for("a confirmed write", lambda: len(confirmed_at) > count, SLOW_SECONDS)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_for_write()
        yield
        wait_for_write()
    finally:
        is_over.set()
        writer.join()
    (active_node,) = lab.get_active_nodes()
    assert confirmed_at.keys() <= lab.load(active_node)
    outage = max(end - start for start, end in itertools.pairwise(confirmed_at.values()))
    print(
        f"The {prefix} round kept all {len(confirmed_at)} confirmed writes. Its longest outage was"
        f" {outage:.1f} s, at a load of {os.getloadavg()[1]:.1f}.",
        flush=True,
    )


def is_served_only_by(name):
    """Return whether clients are served, and the load balancer has dropped the former node."""
    view = fetch_cluster_view(load_cluster_endpoints(LAB_STATE_DIR))
    backends = [node.node for node in view.nodes if node.health_check == "up"]
    return view.verdict == Verdict.SERVED and backends == [name]


def fail_trial(lab, service):
    """Run `patch` with a bad update, and check that node1 is spared and serves."""
    package = BAD_UPDATES[service].package
    lab.store("node1", "first")
    offer_update(lab, service, "+bad", is_bad=True)
    with write_continuously(lab, "bad"):
        run_slow_command("patch", CLUSTER_OPTION)
        wait_for_patch_steps(lab, {"node1": "failed", "node2": "done", "node3": "done"})
        lab.wait_until_active("node1")
    is_updated = [read_package_version(lab, name, package).endswith("+bad") for name in lab.nodes]
    assert is_updated == [False, True, True]
    (warning,) = (
        warning
        for warning in lab.fetch_status("node1")["warnings"]
        if warning["code"] == "update_trial_failed"
    )
    assert_names(warning["message"], package)
    lab.wait_for("clients served by node1 alone", partial(is_served_only_by, "node1"))
    output = run_cli("status", CLUSTER_OPTION)
    print(output, flush=True)
    assert package in output
    assert "+bad" not in output


def downgrade_as_printed(lab, service):
    """Give the updated nodes the version of node1 again, and check that the warning then ends."""
    package = BAD_UPDATES[service].package
    offer_update(lab, service, "", is_bad=False)
    old_version = read_package_version(lab, "node1", package)
    script = f"apt-get update; apt-get install --yes --allow-downgrades {package}={old_version}"
    for name in ("node2", "node3"):
        lab.shell(name, "env", "DEBIAN_FRONTEND=noninteractive", "sh", "-ec", f"{script}; sync")
        lab.power_off(name)
        booted_at = time.time()
        lab.power_on(name)
        lab.wait_for("votes", partial(lab.has_cycled_since, booted_at + 30, [name]), SLOW_SECONDS)
    run_slow_command("switchover", "--to", "node2", CLUSTER_OPTION)
    lab.wait_for(
        "the end of the warning",
        lambda: "update_trial_failed" not in lab.list_warning_codes("node1"),
        SLOW_SECONDS,
    )
    run_slow_command("switchover", "off", CLUSTER_OPTION)
    lab.fail_back()


@pytest.mark.parametrize("service", BAD_UPDATES)
@with_no_lab
@pytest.mark.sample(1)
def test_bad_update_spares_last_node_and_newer_update_reaches_all(tmp_path, service):
    with copy_service(service, tmp_path).run() as lab:
        fail_trial(lab, service)
        assert_no_local_changes()
        if service == "postgresql":  # The other services go straight to the newer update.
            downgrade_as_printed(lab, service)
        offer_update(lab, service, "+good", is_bad=False)
        with write_continuously(lab, "good"):
            run_slow_command("patch", CLUSTER_OPTION)
            wait_for_patch_steps(lab, dict.fromkeys(lab.nodes, "done"))
            lab.wait_until_active("node1")
        for name in lab.nodes:
            assert read_package_version(lab, name, BAD_UPDATES[service].package).endswith("+good")
        assert "update_trial_failed" not in lab.list_warning_codes("node1")
        assert_no_local_changes()
