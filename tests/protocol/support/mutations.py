"""Every fault that the tests put into the agent on purpose, to show that they would notice it.

When the code of a rule changes, change its entry here. test_mutations.py checks that all apply.
"""

from tests.protocol.support.mutator import Mutation


def by_name(*mutations):
    """Index mutations by their names, which must differ."""
    table = {mutation.name: mutation for mutation in mutations}
    assert len(table) == len(mutations), "two mutations have the same name"
    return table


# The control. It yields a second copy of the agent, which must pass where the faulty ones fail.
CONTROL = Mutation("Members.majority", "len(self.order)", "len(self.order)", name="nothing changes")

# Each of these changes a row of the decision tables (test_decide.py).
DECISIONS = by_name(
    Mutation(
        "handicaps",
        'DRAINED if members.me in members.drained else ""',
        '""',
        name="who is drained stands",
    ),
    Mutation(
        "handicaps",
        'own.unhealthy if own.stops_unfit else ""',
        "own.unhealthy",
        name="who is unhealthy serves nobody",
    ),
    Mutation(
        "why_incomplete",
        'unit.partition("@")[0] not in own',
        "not own",
        name="who lacks a unit takes the role",
    ),
    Mutation(
        "handicaps",
        "LAST if own.enabled else UNFIT",
        "LAST",
        name="who has no service at all takes the role",
    ),
    Mutation(
        "why_incomplete",
        '{unit.partition("@")[0] for unit in members.condition.enabled}',
        "{unit for unit in members.condition.enabled}",
        name="whose unit is another instance lacks it",
    ),
    Mutation(
        "handicaps",
        '"" if active else why_incomplete(members, view)',
        '"" if False else why_incomplete(members, view)',
        name="the role follows each new unit",
    ),
    Mutation(
        "start_limit_seconds",
        "2.0 ** min(late_starts, 4)",
        "1",
        name="a start never gets more time",
    ),
    Mutation(
        "handicaps",
        'late if state.late_starts else ""',
        '""',
        name="a late start holds the role",
    ),
    Mutation(
        "what_to_retry",
        "service.failed_units",
        "()",
        name="what failed everywhere stays down",
    ),
    Mutation(
        "is_worked_on",
        "bool(service.stopped_units)",
        "False",
        name="what somebody stopped starts elsewhere",
    ),
    Mutation(
        "what_to_retry",
        'state.role == "serving" and is_running and (not service.stopped_units)',
        'state.role == "serving" and is_running',
        name="what somebody stopped is started with what requires it",
    ),
    Mutation(
        "handover_of",
        "handicap.tier == UNFIT and (members.condition.unfit or members.condition.unhealthy)",
        "members.condition.unfit or members.condition.unhealthy",
        name="an unhealthy node stops what somebody works on",
    ),
    Mutation(
        "what_to_retry",
        "serves and (not is_better_there(state, view))",
        "not 0 * is_better_there(state, view)",
        name="what a better node could run is started again",
    ),
    Mutation(
        "handover_of",
        "End(handicap.why or first, handicap.ails)",
        "End(handicap.why or first)",
        name="who handed over as unhealthy takes the role back at once",
    ),
    Mutation(
        "handover_of",
        "End(handicap.why or first, handicap.ails)",
        "End(handicap.why or first, bool(handicap.why))",
        name="who was drained has failed",
    ),
    Mutation(
        "decide",
        "len(holding) >= members.majority and stopped and (not rival) and (rank.tier < UNFIT)",
        "len(holding) >= members.majority and stopped and (not rival)",
        name="who could not serve stands",
    ),
    Mutation(
        "why_outdated",
        "newer and late",
        "False and late",
        name="an older release costs nothing",
    ),
    Mutation(
        "handicaps",
        '"" if own.proven and (not own.updating) else ON_TRIAL',
        '"" if own.proven and True else ""',
        name="an agent on trial costs nothing",
    ),
    Mutation(
        "why_resting",
        "not state.failures or left_seconds <= 0",
        "True",
        name="a failure costs nothing",
    ),
    Mutation(
        "why_resting",
        "not state.failures or left_seconds <= 0",
        "not state.failures",
        name="a failure costs for ever",
    ),
    Mutation(
        "decide",
        "replace(state, failures=0, late_starts=0, forgiven=members.generation)",
        "replace(state, forgiven=members.generation)",
        name="whom the operator prefers rests",
    ),
    Mutation(
        "decide",
        "comes_first(members, view.markers) and state.forgiven != members.generation",
        "comes_first(members, view.markers)",
        name="whom the operator prefers never rests",
    ),
    Mutation(
        "handicaps",
        "not active",
        "True",
        name="an active node rests",
    ),
    Mutation(
        "why_returning",
        "state.good_looks < members.failback_looks",
        "False",
        name="failback takes no time whatever the operator says",
    ),
    Mutation(
        "why_returning",
        "m.active and m.rank.tier < LAST_ACTIVE",
        "m.active",
        name="a failback waits though the active node is to go",
    ),
    Mutation(
        "rank_of",
        "members.keeps_active",
        "False",
        name="the role never stays",
    ),
    Mutation(
        "rank_of",
        'members.keeps_active or state.role == "starting" or (not agreed)',
        'members.keeps_active or state.role == "starting"',
        name="an order counts before all hold it",
    ),
    Mutation(
        "why_bound_too_briefly",
        "1 + len(enough) >= members.majority",
        "True",
        name="short promises are as good as mine",
    ),
    Mutation(
        "decide",
        "holding.count(False)",
        "len(holding)",
        name="who may not vote is of a majority",
    ),
    Mutation(
        "decide",
        "len(holding) >= members.majority and stopped and (not rival) and (rank.tier < UNFIT)",
        "len(holding) >= members.majority and stopped and (rank.tier < UNFIT)",
        name="who comes behind asks",
    ),
    Mutation(
        "rank_of",
        "state.turn if handicap.tier == LAST else 0",
        "0",
        name="failures do not count among the last",
    ),
    Mutation(
        "ask_for_votes",
        "1 + max(others, default=0)",
        "0",
        name="who begins takes any term",
    ),
    Mutation(
        "ask_for_votes",
        "[kept.number for kept in known if (kept.candidate, kept.epoch) != own]",
        "[kept.number for kept in known]",
        name="my own term is another's",
    ),
    Mutation(
        "ask_for_votes",
        "0 if state.asks else int(wall_seconds)",
        "int(wall_seconds)",
        name="each second has another term",
    ),
    Mutation(
        "ask_for_votes",
        "state.grants if term == state.term else {}",
        "state.grants",
        name="a new term keeps the votes for the last",
    ),
    Mutation(
        "cast_vote",
        "request is None or state.holding(now)",
        "not request",
        name="a vote is cast while it is held",
    ),
    Mutation(
        "cast_vote",
        "last if last and now < last.until_seconds else None",
        "None",
        name="a promise does not bind",
    ),
    Mutation(
        "cast_vote",
        "last and now < last.until_seconds",
        "last",
        name="a promise binds for ever",
    ),
    Mutation(
        "cast_vote",
        "last._replace(until_seconds=0.0)",
        "last",
        name="nothing that is given up ends a promise",
    ),
    Mutation(
        "is_given_up",
        "marker is not None and marker.epoch == vote.epoch and (marker.released >= vote.stamp)",
        "marker is not None and marker.released >= vote.stamp",
        name="what another boot gave up ends a promise",
    ),
    Mutation(
        "request_to_vote_for",
        "request and request.epoch == bound.epoch and (request.active or request == best)",
        "request and (request.active or request == best)",
        name="a boot gets the vote of the one before",
    ),
    Mutation(
        "request_to_vote_for",
        "request.active or request == best",
        "True",
        name="who comes to nothing is renewed",
    ),
    Mutation(
        "request_to_vote_for",
        "request.active or request == best",
        "request == best",
        name="an active node is not renewed",
    ),
    Mutation(
        "cast_vote",
        "vote.stamp <= last.stamp",
        "False",
        name="a stamp is voted for twice",
    ),
    Mutation(
        "cast_vote",
        "bound.until_seconds if bound else 0.0",
        "0.0",
        name="a renewal shortens",
    ),
    Mutation(
        "may_vote",
        "term.number > state.kept.number",
        "term.number >= state.kept.number",
        name="a term is voted for twice",
    ),
    Mutation(
        "may_vote",
        "term.number > state.kept.number or term == state.kept",
        "term.number > state.kept.number",
        name="a request is voted for once",
    ),
    Mutation(
        "cast_vote",
        "term if keeps else state.kept",
        "state.kept",
        name="what was voted for is not kept",
    ),
    Mutation(
        "take_role",
        "replace(state, kept=own, turn=own.number)",
        "replace(state, turn=own.number)",
        name="who serves does not keep its term",
    ),
    Mutation(
        "take_role",
        "state.asks and lasts and may_vote(state, own)",
        "state.asks and lasts",
        name="who voted for a greater term begins",
    ),
    Mutation(
        "take_role",
        "state.began_seconds + members.times.look_seconds",
        "0 * members.times.look_seconds",
        name="a tenure begins that can't be renewed",
    ),
    Mutation(
        "count_votes",
        "not vote or (vote.candidate, vote.epoch) != own or vote.stamp <= state.released",
        "not vote or (vote.candidate, vote.epoch) != own",
        name="what I gave up is counted again",
    ),
    Mutation(
        "count_votes",
        "vote.term in (None, state.term)",
        "True",
        name="a vote for another term counts",
    ),
    Mutation(
        "lease_end_seconds",
        "-members.majority",
        "-1",
        name="the newest vote is enough",
    ),
    Mutation(
        "act",
        "lease_end_seconds(members, state) - members.times.margin_seconds",
        "lease_end_seconds(members, state)",
        name="the probe stays until the lease is over",
    ),
    Mutation(
        "handover_of",
        "rival and goes and has_answered(state, view.markers[rival])",
        "rival and goes",
        name="an active node steps down for whoever is not there",
    ),
    Mutation(
        "rank_of",
        'members.keeps_active or state.role == "starting" or (not agreed)',
        "members.keeps_active or not agreed",
        name="a start is cut short for the order's sake",
    ),
    Mutation(
        "handover_of",
        "rival == state.first",
        "True",
        name="a role is handed over before those who vote know",
    ),
    Mutation(
        "handover_of",
        "handicap.why and has_waited",
        "handicap.why",
        name="who should go does so before a better one can ask",
    ),
    Mutation(
        "handover_of",
        "rival == state.first or members.condition.leaving or (handicap.why and has_waited)",
        "rival == state.first or members.condition.leaving",
        name="who should go waits for a whole look",
    ),
    Mutation(
        "decide",
        'state.role != "serving"',
        'state.role == "stopping"',
        name="a start keeps the stamp of its look",
    ),
    Mutation(
        "loss_of",
        'End(Reason("probe_gone", why), failed=True)',
        'End(Reason("probe_gone", why))',
        name="a lost probe is no failure",
    ),
    Mutation(
        "loss_of",
        "End(fault, failed=True)",
        "End(fault)",
        name="a lost lease is no failure",
    ),
    Mutation(
        "loss_of",
        'End(Reason("too_few_votes", "too few other nodes saw it, or voted for it"))',
        'End(Reason("too_few_votes", "too few other nodes saw it, or voted for it"), failed=True)',
        name="who was not heard has failed",
    ),
    Mutation(
        "loss_of",
        "is_late and LATE or (is_busy and TOO_BUSY)",
        "is_busy and TOO_BUSY",
        name="who stood still was not heard",
    ),
    Mutation(
        "loss_of",
        "members.condition.unreachable or late or view.fault",
        "members.condition.unreachable or (is_late and LATE)",
        name="who could not write was not heard",
    ),
    Mutation(
        "loss_of",
        "view.moment.frozen == str(state.term)",
        "False",
        name="a backup that freezes the disk is a failure",
    ),
    Mutation(
        "counted_seconds",
        "max(times.pause_seconds, paused_seconds)",
        "5",
        name="who stood still for too long keeps the role",
    ),
    Mutation(
        "handicaps",
        "Handicap(LAST if active else UNFIT, why_bound_too_briefly(members, view))",
        'Handicap(UNFIT, "" if active else why_bound_too_briefly(members, view))',
        name="an active node serves until its votes are too brief",
    ),
    Mutation(
        "why_ailing",
        "own.unhealthy or (failed and failure) or own.unreachable",
        "own.unhealthy or (failed and failure)",
        name="who is not served comes first",
    ),
    Mutation(
        "outage_of",
        "min(try_seconds(state.failures), LONGEST_TRY_SECONDS)",
        "try_seconds(state.failures)",
        name="who tries in vain has ever longer pauses",
    ),
    Mutation(
        "outage_of",
        "starting or service.state == ServiceState.TRANSITIONING",
        "starting",
        name="a restart may take for ever",
    ),
    Mutation(
        "outage_of",
        "until_seconds if others else math.inf",
        "until_seconds",
        name="a wrong Apache costs the role where nobody else could try",
    ),
    Mutation(
        "outage_of",
        "since + try_seconds(2 * state.failures)",
        "since",
        name="who was not served does not wait",
    ),
    Mutation(
        "handover_of",
        "members.condition.stops_unfit",
        "False",
        name="nobody stops for being unfit",
    ),
    Mutation(
        "is_settled",
        "best_is_active and (not state.asks) and all((has_answered(state, m) for m in others))",
        "best_is_active and (not state.asks)",
        name="settled before all have answered",
    ),
    Mutation(
        "is_settled",
        "best_is_active and (not state.asks) and all((has_answered(state, m) for m in others))",
        "not state.asks and all((has_answered(state, m) for m in others))",
        name="settled while another one asks",
    ),
    Mutation(
        "await_stop",
        "view.moment.service.state in INACTIVE_STATES",
        "view.moment.service.state != ServiceState.NO_UNITS",
        name="votes are given up before the service has stopped",
    ),
    Mutation(
        "take_role",
        "view.moment.probe_there or may_run",
        "view.moment.probe_there",
        name="a service on a passive node runs on",
    ),
)

# Each of these changes a row of the rollout table (test_steps.py).
ROLLOUT_STEPS = by_name(
    Mutation(
        "while_silent",
        "last.why == LOST",
        "0",
        name="a version that always loses the role is tried for ever",
    ),
    Mutation(
        "after_setup",
        "members.condition.enabled",
        "0",
        name="a version without a unit takes the role",
    ),
    Mutation(
        "while_spreading",
        "last.node and node",
        "0",
        name="what fails later reaches all",
    ),
    Mutation(
        "obstacles",
        'yield "all nodes get the new agent first"',
        "pass",
        name="it begins beside an old agent",
    ),
    Mutation(
        "choose_node",
        "order.index(name)",
        "-order.index(name)",
        name="a small witness is the first",
    ),
    Mutation(
        "SETUP_SECONDS",
        "3600.0",
        "1000000000.0",
        name="a setup.sh may hang for ever",
    ),
    Mutation(
        "AWAY_SECONDS",
        "600.0",
        "1000000000.0",
        name="a node may be away for ever",
    ),
    Mutation(
        "RETRY_SECONDS",
        "60.0",
        "1000000000.0",
        name="a setup.sh may fail for ever",
    ),
    Mutation(
        "while_waiting",
        'last.node in ("", members.me, *lead.outcome.seen.markers)',
        'last.node or ("", members.me, *lead.outcome.seen.markers)',
        name="another node gets what one has begun with",
    ),
    Mutation(
        "next_rollout_step",
        "prefer.until != last.switchover",
        "True",
        name="each order is another try",
    ),
    Mutation(
        "obstacles",
        'yield "somebody has stopped the service"',
        "pass",
        name="a restored service starts elsewhere",
    ),
)

# Each of these lets two nodes be active (test_simulation.py).
ONE_ACTIVE_NODE = by_name(
    Mutation(
        "first_state",
        "since_seconds + hold_seconds",
        "since_seconds",
        name="no hold after boot",
    ),
    Mutation(
        "cast_vote",
        "last if last and now < last.until_seconds else None",
        "None",
        name="voting again before a promise ends",
    ),
    Mutation(
        "count_votes",
        "(vote.stamp, vote.promise_seconds)",
        "(int(now * 1000), vote.promise_seconds)",
        name="the lease counted from the read",
    ),
    Mutation(
        "lease_end_seconds",
        "stamp / 1000",
        "stamp / 1000 + 6",
        name="a lease longer than the promise",
    ),
    Mutation(
        "look",
        "yield Drop(decision.ended)",
        "((yield Show(markers_of(members, decision.state, moment, view.markers))), (yield "
        "Pause(1.0)), (yield Drop(decision.ended)))[-1]",
        name="given up before the probe is gone",
    ),
    Mutation(
        "count_votes",
        "marker.vote",
        "Grant(members.me, state.epoch, state.stamp, members.times.promise_seconds, 0.0, "
        "state.term) if state.asks and voter == members.me else marker.vote",
        name="the own vote not bound",
    ),
    Mutation(
        "looks",
        "state, moment = (outcome.state, (yield outcome))",
        "moment = (yield outcome)",
        name="what a look has promised is not known to the next",
    ),
    Mutation(
        "apply_decision",
        "Save(state)",
        "Pause(0.0)",
        name="shown before it is saved, for the next process to know",
    ),
)

# Each of these breaks the order in which a release takes effect (test_releases.py).
RELEASES = by_name(
    Mutation(
        "rank_of",
        "all((marker.generation == members.generation for marker in view.markers.values()))",
        "True",
        name="a release has an effect whatever peers hold",
    ),
    Mutation(
        "why_outdated",
        "newer and late",
        "newer and late and state.role",
        name="who is behind stands",
    ),
    Mutation(
        "State",
        'behind_looks: Annotated[int, "behind_looks"] = 1000',
        'behind_looks: Annotated[int, "behind_looks"] = 0',
        name="a node that was off has time to take a release",
    ),
    Mutation(
        "turns_before",
        "not (theirs and marker.proven)",
        "False",
        name="agents are replaced all at once",
    ),
    Mutation(
        "turns_before",
        "theirs and marker.proven",
        "theirs",
        name="one on trial is proven",
    ),
    Mutation(
        "turns_before",
        "active or (name in later and (not marker.active))",
        "name in later and (not marker.active)",
        name="the active one waits for nobody",
    ),
    Mutation(
        "why_next",
        "len(markers) + is_spared >= members.majority",
        "True",
        name="an agent is replaced though the rest is no majority",
    ),
)

# Each of these lets the service run twice (test_service.py).
ONE_RUNNING_SERVICE = by_name(
    Mutation(
        "lease_of",
        "promise_seconds * (1 - DRIFT) / (1 + DRIFT) - pause_seconds",
        "promise_seconds * (1 - DRIFT) / (1 + DRIFT)",
        name="a lease is not shortened by the pause",
    ),
    Mutation(
        "timing",
        "max(0.2, 0.05 * look_seconds) + SLEW * lease_seconds",
        "max(0.2, 0.05 * look_seconds)",
        name="the fence makes up for no slow clock",
    ),
    Mutation(
        "timing",
        "max(0.2, 0.05 * look_seconds) + SLEW * lease_seconds + kill_seconds",
        "max(0.2, 0.05 * look_seconds) + SLEW * lease_seconds",
        name="nor for the stop",
    ),
    Mutation(
        "apply_decision",
        "Start(state.term, until_seconds)",
        "Start(state.term, 1000000000.0)",
        name="a service may start at any time",
    ),
    Mutation(
        "await_stop",
        "view.moment.service.state in INACTIVE_STATES",
        "view.moment.service.state in INACTIVE_STATES or view.moment.now_seconds >= until + 4",
        name="a lease that is over proves a stop",
    ),
    Mutation(
        "step_down",
        'replace(state, role="stopping", asks=renews, since_seconds=now)',
        "give_up(state)",
        name="votes are free before the service has stopped",
    ),
)

# Each of these misjudges the units of the service (test_service.py).
SERVICE_UNITS = by_name(
    Mutation(
        "find_managed_units",
        "deque([*roots, ACTIVE_TARGET])",
        "deque()",
        name="only what joined belongs to it",
    ),
    Mutation(
        "find_managed_units",
        "None if candidate in wrapped else name",
        "name",
        name="a shell that is up serves",
    ),
    Mutation(
        "stop_cause_from_dependency",
        "died and left_active_at >= window_start",
        "0",
        name="what went with its database was stopped by hand",
    ),
    Mutation(
        "ClassifiedService.unstarted_units",
        "self._essential_units(UnitState.SKIPPED)",
        "()",
        name="a unit that is skipped serves",
    ),
    Mutation(
        "ClassifiedService.manually_stopped_units",
        "self.target_is_up or name in self.record.manually_stopped_units",
        "self.target_is_up",
        name="what somebody stopped is forgotten with the role",
    ),
)

# Each of these leaves clients without a service (test_served.py).
AVAILABILITY = by_name(
    Mutation(
        "outage_of",
        "(ServiceState.FAILED, ServiceState.STOPPED, ServiceState.STOPPING)",
        "(ServiceState.STOPPED, ServiceState.STOPPING)",
        name="a dead service keeps its role",
    ),
    Mutation(
        "outage_of",
        "min(try_seconds(state.failures), LONGEST_TRY_SECONDS)",
        "try_seconds(state.failures)",
        name="the pause grows for ever",
    ),
    Mutation(
        "rank_of",
        "state.turn if handicap.tier == LAST else 0",
        "0",
        name="the same node tries each time",
    ),
    Mutation(
        "start_limit_seconds",
        "2.0 ** min(late_starts, 4)",
        "1000000000.0",
        name="a start may take for ever",
    ),
)

# Each of these belongs to a single test.
LEASE_NEVER_ENDS = Mutation(
    "loss_of",
    "now >= (until - 0.1 if is_gone else until)",
    "False",
    name="the end of a lease goes unnoticed",
)
KEEPS_LOST_VOTES = Mutation(
    "observe",
    "grants.pop(name, None)",
    "pass",
    name="a node counts a vote that the voter no longer shows",
)
NO_RENEWAL_WHILE_STOPPING = Mutation(
    "step_down",
    'replace(state, role="stopping", asks=renews, since_seconds=now)',
    'replace(state, role="stopping", asks=False, since_seconds=now)',
    name="the lease is not renewed while the service stops",
)
LATE_NODE_BACKS_OFF = Mutation(
    "begin_look",
    "fault and (not state.role) and state.vote and (state.vote.candidate == members.me)",
    "fault and (not state.role) and True",
    name="a node backs off merely because it was late",
)
FORGETS_SERVICE_STATUS = Mutation(
    "RoleService.learn",
    'self.systemd.take("service", self.patience_seconds) or self.told',
    'self.systemd.take("service", self.patience_seconds) or (self.changes, '
    "ServiceStatus(ServiceState.UNKNOWN))",
    name="a slow answer of systemd erases the last known status",
)
PROBE_BEFORE_SERVICE = Mutation(
    "apply_decision",
    "not members.condition.service or is_running",
    "not members.condition.service or state.role",
    name="the probe does not wait for the service",
)
BELIEVES_OLD_MARKERS = Mutation(
    "observe",
    "began - state.heard_seconds(marker) <= believed_seconds(times, marker.promise_seconds)",
    "True",
    name="a replayed marker counts",
)
LEARNS_NOTHING = Mutation(
    "ask_for_votes",
    "(state.kept, *(marker.kept for marker in markers.values()))",
    "(state.kept,)",
    name="a candidate ignores the terms that its peers have voted for",
)
EQUAL_TERM_VOTED_TWICE = Mutation(
    "may_vote",
    "term.number > state.kept.number",
    "term.number >= state.kept.number",
    name="a node votes twice in the same term",
)
KEEPS_WHAT_IT_ASKED_WITH = Mutation(
    "cast_vote",
    "request.term and request.sender != members.me",
    "request.term",
    name="a node keeps a term that it never served with",
)
