"""A demo service that is slow to start and stop, as real services are."""

import time
from itertools import groupby

from agent.update.install_agent import replace_conf_values
from deploy.cluster.setup_files import SETUP_DIR
from deploy.lab import COLLECTOR_IP, collector, demo
from tests.lab.support.writes import list_active_terms

START_SECONDS = 3
STOP_SECONDS = 4

SLOW_DROP_IN = f"""\
[Service]
ExecStartPre=/bin/sleep {START_SECONDS}
ExecStop=/bin/sleep {STOP_SECONDS}
"""

STUBBORN_UNIT = f"""\
[Unit]
PartOf=active.target
[Service]
Type=notify
ExecStartPre=/bin/sleep {START_SECONDS}
ExecStart=/bin/sh -c 'trap "" TERM; exec /usr/bin/python3 {SETUP_DIR}/{demo.WRITER_PATH.name} \
    {COLLECTOR_IP} {collector.COLLECTOR_PORT}'
[Install]
WantedBy=active.target
"""

PLACEHOLDER_UNIT = """\
[Unit]
PartOf=active.target
[Service]
ExecStart=/bin/sleep infinity
[Install]
WantedBy=active.target
"""
"""Replaces the stubborn unit on the other nodes, which would rank last without one."""

HEALTH_CHECK = '#!/bin/sh\n[ ! -e /run/unhealthy ] || { echo "unhealthy"; exit 1; }\n'

RECOVERY_TIMEOUT_SECONDS = 150
"""Enough time for a node to boot, wait out its vote holdoff and take the role back."""


def install_slow_service(cluster, stubborn):
    """Slow the demo service down and add a health check. Node `stubborn` will ignore SIGTERM."""
    for name in cluster.nodes:
        root = cluster.get_root(name)
        # By default, each planned move would wait a minute for the stubborn unit.
        conf = root / "etc/bootstrap/loader.conf"
        conf.write_text(replace_conf_values(conf.read_text(), {"stop_seconds": 10}))
        units = root / "etc/systemd/system"
        (units / f"{demo.DEMO_UNIT_NAME}.d").mkdir(exist_ok=True)
        (units / f"{demo.DEMO_UNIT_NAME}.d/slow.conf").write_text(SLOW_DROP_IN)
        check = root / "etc/bootstrap/health.d/well"
        check.parent.mkdir(exist_ok=True)
        check.write_text(HEALTH_CHECK)
        check.chmod(0o755)
        (units / "stubborn.service").write_text(
            STUBBORN_UNIT if name == stubborn else PLACEHOLDER_UNIT
        )
        cluster.shell(name, "systemctl", "enable", "stubborn.service")
        cluster.shell(name, "systemctl", "daemon-reload")


def wait_for_preferred_writer(cluster):
    """Wait until the preferred node is stably active and its writes arrive."""
    preferences = [cluster.fetch_status(name).get("prefer") for name in cluster.nodes]
    preferred = next(filter(None, preferences), next(iter(cluster.nodes)))
    if preferred == "node1":
        cluster.wait_for("failback to node1", cluster.try_fail_back, RECOVERY_TIMEOUT_SECONDS)
    cluster.wait_until_settled(preferred)
    settled = time.time()
    cluster.wait_for(
        f"writes from {preferred}",
        lambda: {write.node for write in cluster.read_writes(settled)} == {preferred},
    )


def list_writers(cluster, since):
    """Return the sequence of nodes whose writes were accepted after `since`."""
    return [
        name
        for name, _ in groupby(name for name, _ in list_active_terms(cluster.read_writes(since)))
    ]
