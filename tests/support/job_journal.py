"""Write the entries that systemd logs about a job's runs, as `journalctl --output=json` does.

The sequences are those of systemd 252 (Debian 12) and 257 (Debian 13).
"""

import json

STARTING = {"MESSAGE_ID": "7d4958e842da4a758f6c1cdc7b36dcc5"}
STARTED = {"MESSAGE_ID": "39f53479d3a045ac8e11786248231fbf"}  # Also "Finished" and "skipped".
START_FAILED = {"MESSAGE_ID": "be02cf6855d2428ba40df7e9d022f03d"}
STOPPING = {"MESSAGE_ID": "de5b426a63be47a7b6ac3eaac82e2f6f"}
STOPPED = {"MESSAGE_ID": "9d1aaa27d60140bd96365438aad20286"}
DEACTIVATED = {"MESSAGE_ID": "7ad2d189f7e94e70a38c781354912448"}
FAILED = {"MESSAGE_ID": "d9b373ed55a64feb8242e02dbe79a49c"}
SKIPPED = {"MESSAGE_ID": "0e4284a0caca4bfc81c0bb6786972673"}
RESTART_SCHEDULED = {"MESSAGE_ID": "5eb03494b6584870a536b337290809b3"}
SIGTERM = {"MESSAGE": "a.service: Sent signal SIGTERM to main process 118 (sh) on client request."}

ENTRIES_BY_KIND_OF_RUN = {
    "good": [STARTED, DEACTIVATED],
    "good oneshot": [STARTING, DEACTIVATED, STARTED],
    "good, with Restart=always": [STARTED, DEACTIVATED, RESTART_SCHEDULED, STOPPED],
    "failed": [STARTED, FAILED],
    "failed oneshot": [STARTING, FAILED, START_FAILED],
    "running": [STARTED],
    "running oneshot": [STARTING],
    "stopped": [STARTED, STOPPING, DEACTIVATED, STOPPED],
    "stopped oneshot": [STARTING, DEACTIVATED, STOPPED],
    "stopped oneshot, then a false Condition=": [STARTING, DEACTIVATED, STOPPED, STARTED],
    "stopped, and started before it had exited": [STARTED, STOPPING, DEACTIVATED],
    "stopped oneshot, and started before it had exited": [STARTING, DEACTIVATED],
    "killed": [STARTED, SIGTERM, DEACTIVATED],
    "killed oneshot": [STARTING, SIGTERM, DEACTIVATED, STARTED],
    "skipped by ExecCondition=": [STARTING, SKIPPED, STARTED],
}


def format_journal(*runs):
    """Return the entries of runs, each of which is a pair of its kind and its monotonic time."""
    lines = []
    for number, (kind, seconds) in enumerate(runs):
        fields = {
            "INVOCATION_ID": str(number),
            "__MONOTONIC_TIMESTAMP": f"{seconds * 1e6:.0f}",
        }
        lines += [json.dumps(entry | fields) + "\n" for entry in ENTRIES_BY_KIND_OF_RUN[kind]]
    return "".join(lines)
