"""Read a program's real output as `active-passive logs` would get it from the journal."""

import json

from deploy.operations.nodes.journals import parse_entry


def parse_unit_output(unit, output):
    """Return a journal entry for each line that a unit has printed."""
    fields = {"_SYSTEMD_UNIT": unit, "__REALTIME_TIMESTAMP": 0, "__CURSOR": ""}
    records = [json.dumps(fields | {"MESSAGE": line}) for line in output.splitlines()]
    return [parse_entry("node1", record.encode()) for record in records]
