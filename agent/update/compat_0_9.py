"""Take over a node from an agent up to 0.9.0, and let it be rolled back to one."""

from agent.protocol.marker import Marker
from agent.util.containment import TaskError
from agent.util.reason import Reason

CONFLICT_NOTE = "is in the way; rename the file"
"""After a rollback, such an agent shows this behind the path of a foreign file."""

FORWARDING_SETUP_SCRIPTS = {
    "/etc/bootstrap/setup.sh": """\
# The setup.service of version 0.9.0 starts this script, until systemd has loaded the new unit.
exec /usr/bin/python3 /etc/bootstrap/setup.py
""",
    "/etc/bootstrap/install_secrets.py": """\
# An update does not interrupt the setup.sh of version 0.9.0, which calls this in each attempt.
import os, sys
os.execl(sys.executable, sys.executable, "/etc/bootstrap/setup.py", "secrets")
""",
}


def could_0_9_have_had(error: TaskError) -> bool:
    """Return whether such an agent may have had an error too, because it is a fault of the node."""
    return error.kind == "OSError"


def has_same_fault_message(marker: Marker, fault: Reason) -> bool:
    """Return whether a peer that sends no fault code reports a fault in the same words."""
    return not marker.outage_key and marker.node_outage == fault
