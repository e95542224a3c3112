"""Fetches the logs of the test cluster's nodes over SSH, which works even without an agent."""

import os
import re
import subprocess
import tempfile
import time
from contextlib import ExitStack, suppress

from agent.util.clocks import format_utc
from deploy.azure.resources import ADMIN_USERNAME
from deploy.cluster.nodes_info import read_nodes_info
from deploy.operations.nodes.access import NodeAccess
from deploy.prove.temporary_cluster import TemporaryCluster

LOGS_TIMEOUT_SECONDS = 60
MAX_BYTES_PER_NODE = 12 << 20
PRINT_LOGS_SCRIPT = """\
tail --verbose --bytes=1M /var/log/cloud-init-output.log /var/log/bootstrap/logfile.log
echo '==> journal <=='
journalctl --no-pager --utc --output=short-iso-precise | tail --bytes=8M
"""
CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")

# Nobody knows the host keys of the new VMs, and their addresses will soon belong to strangers. The
# keys are therefore neither checked nor saved, and the nodes get no access to this computer.
SSH_OPTIONS = (
    "-T",
    "-oBatchMode=yes",
    "-oIdentitiesOnly=yes",
    "-oStrictHostKeyChecking=no",
    f"-oUserKnownHostsFile={os.devnull}",
    "-oForwardAgent=no",
    "-oForwardX11=no",
    "-oClearAllForwardings=yes",
    "-oControlPath=none",
)


def fetch_node_logs(cluster: TemporaryCluster, timeout_seconds: float) -> tuple[str, list[str]]:
    """Return the nodes' logs as one text, and the names of the nodes that did not send them all.

    For such a node, the text has what arrived within the time limit, and the error of `ssh`.
    """
    access = NodeAccess(read_nodes_info(cluster.state.nodes_file), user=ADMIN_USERNAME)
    options = [*SSH_OPTIONS, "-i", cluster.settings.signing_key]
    deadline = time.monotonic() + timeout_seconds
    sections = []
    failed_nodes = []
    with ExitStack() as cleanup:
        transfers = []
        for name in access.nodes:
            output = cleanup.enter_context(tempfile.TemporaryFile())
            process = subprocess.Popen(
                access.build_command(name, ["sh", "-c", PRINT_LOGS_SCRIPT], options),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
            cleanup.enter_context(process)
            cleanup.callback(process.kill)
            transfers.append((name, process, output))
        for name, process, output in transfers:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
            if process.returncode != 0:
                process.kill()
                failed_nodes.append(name)
            output.seek(0)
            text = output.read(MAX_BYTES_PER_NODE).decode(errors="replace")
            sections.append(f"===== {name}, {format_utc(time.time())} =====\n{text}\n")
    return CONTROL_CHARACTERS.sub("", "".join(sections)), failed_nodes
