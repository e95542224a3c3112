"""Reports each look: in the log, in `status.json` and in `metrics`."""

import contextlib
import difflib
import json
import logging
import os
import re
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from agent import ConfigError, __version__
from agent.config.identity import UNKNOWN_IDENTITY_MESSAGE, Identity
from agent.config.settings import SETTING_NAMES
from agent.config.timing import (
    compute_backoff_seconds,
    compute_max_failover_seconds,
    timing_settings,
)
from agent.protocol.marker import read_page
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.ranking import find_local_fault
from agent.rules.votes import compute_lease_expiry
from agent.runtime.executor import EffectExecutor
from agent.runtime.metrics import write_metrics
from agent.runtime.os_patching import describe_patch_status
from agent.runtime.trace_log import list_reachable_nodes, log_cycle_trace
from agent.util.clocks import format_utc, read_boot_clock
from agent.util.disk_usage import measure_disk_usage_percent
from agent.util.files import read_optional_text, try_write_atomic, write_atomic
from agent.util.json_codec import read_json, to_json
from agent.util.log import log_role
from agent.util.paths import Paths
from agent.util.reason import Reason, collect_reason_fields, parse_reason


class CycleSummary(NamedTuple):
    """The facts about a cycle whose change is worth a new entry in the log."""

    role: RolePhase | str
    responding_peers: frozenset[str]
    peer_votes: Mapping[str, str | None]  # The candidate of each peer.
    own_vote: str | None
    warning: str
    unfit_reason: Reason | None
    has_cluster_outage: bool


def build_release_status(
    machine: EffectExecutor, outcome: CycleResult, wall_seconds: float
) -> dict[str, Any]:
    """The part of `status.json` about releases and what they ask for now."""
    members, release = outcome.context, machine.release
    answer = read_json(machine.paths.last_release_check) or {}
    refused = parse_reason(answer.get("refused"))
    codes = answer.get("codes", {})
    is_done = release and release.build == members.local.build and members.local.is_proven
    if release and not (refused or is_done):
        why = machine.build_rejection or read_optional_text(machine.paths.install_blocker)
        number, sentence = str(release.generation), f"generation {release.generation}: {why}"
        refused = Reason("release_refused", sentence, generation=number) if why else None
        codes = collect_reason_fields({"refused": refused})
    maintained = release and release.is_in_maintenance(wall_seconds)
    generation, markers = members.generation, outcome.view.markers
    waits_for = [n for n in members.peers if n in markers and markers[n].generation != generation]
    request = read_json(machine.paths.releases_dir / f"{generation}/request.json") or {}
    return {
        "release": {
            "held": generation,
            "effective": generation,
            "runs": members.local.build,
            "proven": members.local.is_proven,
            "refused": refused or "",
            "ignored": answer.get("ignored") or machine.edited_file_warning or "",
            "waits_for": waits_for,
            "pending": bool(refused or waits_for or (release and not (is_done or maintained))),
            "asked": request.get("asked", ""),
            "signed_by": request.get("signed_by", ""),
        },
        "drained": members.node_name in members.drained,
        "prefer": members.preferred_node,
        "maintenance_until": release.maintenance_until if release and maintained else None,
        "failback": release.settings.failback if release else "auto",
        "role_stays": release.find_no_failback_reason(wall_seconds) if release else "",
        "codes": codes,
    }


def find_unfit_reason(outcome: CycleResult) -> Reason | None:
    """Why this node could not serve, or None."""
    members, service = outcome.context, outcome.view.observation.service
    return members.local.unfit_reason or find_local_fault(members, service)


def build_status_page(machine: EffectExecutor, outcome: CycleResult) -> dict[str, Any]:
    """The content of `status.json`. All lengths of time count from `at`."""
    members, state, seen = outcome.context, outcome.state, outcome.view
    identity, disk = machine.identity, machine.paths.shared_disk
    times, moment = members.timing, machine.observe()
    now = moment.now_seconds
    vote = state.vote and state.vote.to_grant(now)
    lease_seconds = compute_lease_expiry(members, state) - now
    rests = compute_backoff_seconds(state.failures) - (now - state.last_failed_at)
    votes = {name: m.vote.candidate for name, m in seen.markers.items() if m.vote}
    active = (
        name for name, marker in seen.markers.items() if marker.is_active and marker.is_serving
    )
    updates = describe_patch_status(machine.paths, outcome)
    return {
        "node": members.node_name,
        "zone": identity.zone,
        "role": "active" if state.role == RolePhase.SERVING else "passive",
        "active": members.node_name if state.role == RolePhase.SERVING else next(active, ""),
        "term": state.term if state.has_role else state.highest_voted_term.number,
        "reason": outcome.reason,
        "at": format_utc(moment.wall_seconds),
        **{key: round(seconds, 1) for key, seconds in timing_settings(times).items()},
        "fresh_seconds": round(times.max_marker_age_seconds, 1),
        "host_clock": False,  # for readers of earlier versions
        "version": __version__,
        "generation": members.local.build,  # programs read the build by this name
        "unfit": find_unfit_reason(outcome) or "",
        "outage": outcome.cluster_outage or "",
        "disk_used_percent": measure_disk_usage_percent(disk)
        if state.has_role and os.path.ismount(disk)
        else None,
        "private_ip": identity.private_ip,
        "public_ip": identity.public_ip,
        "needed": members.majority,
        "reachable": list_reachable_nodes(outcome),
        "peers": {
            n: {
                "sees": n in seen.responding_peers,
                "seen_by": n in seen.markers,
                "votes_for": votes.get(n),
                "silent": ""
                if n in seen.responding_peers
                else machine.peer_client.last_errors.get(n, ""),
                "round_trip_seconds": round(machine.peer_client.round_trip_seconds.get(n, 0.0), 3)
                or None,
                **{way: machine.nodes[n][way] for way in ("private_ip", "public_ip")},
            }
            for n in members.peers
        },
        "vote": vote and {"candidate": vote.candidate, "seconds": vote.remaining_seconds},
        "lease_seconds": round(max(0.0, lease_seconds), 1) if state.has_role else None,
        "holding_seconds": round(max(0.0, state.holdoff_ends_at - now), 1) or None,
        "resting_seconds": round(rests, 1) if rests > 0 else None,
        "worst_case_failover_seconds": round(compute_max_failover_seconds(times), 1),
        "start_seconds": machine.settings.start_seconds if members.local.service_units else 0,
        **build_release_status(machine, outcome, moment.wall_seconds),
        "updates_failed": members.local.patch_failed,
        **({"updates": updates} if updates else {}),
    }


def report_cycle(
    machine: EffectExecutor,
    outcome: CycleResult,
    more: Mapping[str, Any],
    last: CycleSummary | None,
) -> CycleSummary:
    """Write the pages. If roles, connections, votes or faults differ from `last`, log them, too.

    Returns these for the next look. `more`: what features say.
    """
    paths, state, seen, warning = machine.paths, outcome.state, outcome.view, more["warning"]
    votes = {
        name: marker.vote.candidate if marker.vote else None
        for name, marker in seen.markers.items()
    }
    now = CycleSummary(
        role=state.role,
        responding_peers=seen.responding_peers,
        peer_votes=votes,
        own_vote=state.vote.candidate if state.vote else None,
        warning=warning,
        unfit_reason=find_unfit_reason(outcome),
        has_cluster_outage=bool(outcome.cluster_outage),
    )
    status = {**build_status_page(machine, outcome), **more}
    status["codes"] |= collect_reason_fields(status)
    try:
        write_atomic(paths.status, json.dumps(to_json(status)))
        write_metrics(paths.metrics, status)
    except OSError as error:
        logging.error("Can't write %s: %s", error.filename, error.strerror)
    machine.history.record_cycle(status, outcome)
    if now != last:
        log_cycle_trace(machine, outcome)
        if warning:
            logging.warning(warning)
        is_new = warning not in outcome.reason.message
        reason = f"{outcome.reason}. {warning}" if is_new else outcome.reason.message
        log_role(paths, status["role"], reason, warning=bool(warning))
    return now


def format_public_error(paths: Paths, error: Exception) -> str:
    """Why a run failed, for everybody to read: without quotes, which may be a misplaced secret."""
    if isinstance(error, OSError) and error.errno:
        return f"{error.filename or type(error).__name__}: {os.strerror(error.errno)}"
    if not isinstance(error, ConfigError):
        return f"a fault of the agent ({type(error).__name__})"
    if (sentence := str(error)) == UNKNOWN_IDENTITY_MESSAGE:
        return sentence
    files = (path for path in vars(paths).values() if sentence.startswith(f"{path}: "))
    file = next(files, paths.loader_conf)
    if file != paths.loader_conf:
        return f"{file} is missing or wrong"
    words = re.findall(r"\w+", sentence.removeprefix(f"{file}: ").lower())[:2]  # unknown 'perod'
    near = [name for word in words for name in difflib.get_close_matches(word, SETTING_NAMES, 1)]
    return f"{file} is wrong" + (f": look at {near[0]}" if near else "")


def write_failure_status(paths: Paths, error: Exception) -> None:
    """Say in status.json that this node takes no part, and why. The time stays that of its look."""
    last: Any = None
    with contextlib.suppress(ValueError, RecursionError):
        last = json.loads(read_page(paths.status))
    known, cause = read_json(paths.identity, Identity), format_public_error(paths, error)
    status: dict[str, Any] = {
        "node": known.name if known else os.uname().nodename,
        "at": format_utc(time.time() - read_boot_clock()),  # if there was no look since
    }
    status |= last if isinstance(last, dict) else {}
    reason = Reason("run_failed", f"{status['node']} takes no part: {cause}")
    outage = f"Nobody is active, as far as {status['node']} knows: {reason}"
    unfit = f"{cause}: `sudo journalctl -u loader -n 5` there says why"
    status |= {
        "role": "passive",
        "reason": reason,
        "outage": Reason("nobody_active", outage, cause=reason),
        "unfit": Reason("run_failed", unfit),
        "reachable": [],
        "lease_seconds": None,
        "fresh_seconds": 0.1,  # the rest is out of date
    }
    status["codes"] = collect_reason_fields(status)
    try_write_atomic(paths.status, json.dumps(to_json(status)))
    with contextlib.suppress(Exception):  # the old page may have been anybody's
        write_metrics(paths.metrics, status)
