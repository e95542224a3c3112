"""Judge a new version by how its service behaves while it serves clients."""

from agent.protocol.rollout import VERSION_FAULT_CODES, VERSION_TRIAL_SECONDS, RolloutState
from agent.protocol.state import STARTING_OR_SERVING, ElectionState, RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.start_watch import StartWatch, describe_escape, read_start_watch
from agent.service.failures import WORKER_ADVICE
from agent.service.service_status import ServiceState, ServiceStatus, format_units
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.version.rollout.node_progress import VersionProgress, VersionStage
from agent.version.rollout.start_setup import VERSION_HASH_DIGITS

MAX_ERRORS_IN_A_ROW = 5


def get_active_term(result: CycleResult) -> int:
    """Return the election term in which this node is starting or serving, or 0 if it is neither."""
    election = result.state
    return election.term if election.role in STARTING_OR_SERVING else 0


def find_escape_error(watch: StartWatch | None) -> str | None:
    """Return why a start fails an unproven version, or None if nothing has escaped from it."""
    return str(describe_escape(watch.escaped[0])) if watch and watch.escaped else None


def reject_escaped_start(paths: Paths, state: VersionProgress, term: int) -> VersionProgress:
    """Return the state marked as failed if something has escaped from the start of a trial."""
    if state.stage != VersionStage.IN_PROGRESS:
        return state
    error = find_escape_error(read_start_watch(paths, term))
    return state.with_failure(error, None) if error else state


def should_monitor_version(state: VersionProgress, node_name: str) -> bool:
    """Return whether this node has to watch the new version for failures."""
    if state.stage == VersionStage.FAILED or not state.has_started_latest_attempt:
        return False
    if state.is_turn_to_test(node_name):
        return True
    if state.current_step.is_rolled_out:
        return False  # A node that catches up later does not put the version on trial again.
    # A version that has passed its trial is watched until the other nodes have installed it.
    step = state.current_step
    is_any_node_installing = step.state == RolloutState.PROVEN and step.node is not None
    return is_any_node_installing and state.stage == VersionStage.PROVEN


def reset_version_trial(state: VersionProgress) -> VersionProgress:
    """Return the state without the measurements of the version's trial, which then starts over."""
    return state._replace(serving_since=0.0, baseline_restarts=None, is_warmed_up=False)


def evaluate_version_trial(
    state: VersionProgress, result: CycleResult, warmup_seconds: float
) -> VersionProgress:
    """Return the state of a new version, updated with how it served in one cycle.

    The version fails if its service fails, stops or crashes. It passes once it has served clients
    for long enough without interruption.
    """
    if result.state.role not in STARTING_OR_SERVING:
        if fault := find_demotion_caused_by_version(result.state):
            return state.with_failure(fault.message, fault.fields.get("unit"))
        return state

    observation = result.view.observation
    service = observation.service
    if failed_state := detect_unit_failure(state, service) or detect_crashing_unit(state, result):
        return failed_state
    if not is_serving_and_healthy(result):
        return state._replace(serving_since=0.0)  # The uninterrupted time starts over.
    if not state.serving_since:
        return start_trial_timer(state, service, observation.now_seconds)
    return check_trial_timer(state, observation.now_seconds, warmup_seconds)


def find_demotion_caused_by_version(election: ElectionState) -> Reason | None:
    """Return the version fault that cost this node the active role in this cycle, or None.

    Other reasons for a demotion, such as an expired lease, are not the version's fault.
    """
    backoff = election.backoff
    fault = backoff.last_fault
    if fault is None or fault.code not in VERSION_FAULT_CODES:
        return None
    happened_in_this_cycle = backoff.last_failed_at >= election.cycle_started_at
    return fault if happened_in_this_cycle else None


def detect_unit_failure(state: VersionProgress, service: ServiceStatus) -> VersionProgress | None:
    """Return `state` marked as failed if a systemd unit is down or has crashed, or else None."""
    if down_units := find_down_units(state, service):
        message = f"{format_units(down_units)} failed or exited"
        if service.may_have_worker:
            message += f"; {WORKER_ADVICE}"
        return state.with_failure(message, down_units[0])
    if has_crashed_while_serving(state, service):
        units = service.restarted_units
        message = f"{format_units(units)} exited and was restarted; {WORKER_ADVICE}"
        return state.with_failure(message, units[0])
    return None


def describe_error_streak(unit: str) -> str:
    """Return the message about an optional unit that keeps crashing."""
    return f"{unit} has exited with an error {MAX_ERRORS_IN_A_ROW} times in a row"


def format_known_crash(version: str, unit: str) -> str:
    """Return the entry of `Marker.known_crashes` for a unit that keeps crashing in a version."""
    return f"{version[-VERSION_HASH_DIGITS:]}:{unit}"


def detect_crashing_unit(state: VersionProgress, result: CycleResult) -> VersionProgress | None:
    """Return `state` marked as failed if an optional unit crashes only since this version."""
    serving_version = state.rollout_step.last_proven_version
    if state.stage != VersionStage.IN_PROGRESS or serving_version in ("", state.version):
        return None
    local = result.context.application
    known = set(local.known_crashes)
    known.update(*(marker.known_crashes for marker in result.view.markers.values()))
    for unit in local.crashing_units:
        if format_known_crash(serving_version, unit) not in known:
            return state.with_failure(describe_error_streak(unit), unit)
    return None


def find_down_units(state: VersionProgress, service: ServiceStatus) -> tuple[str, ...]:
    """Return the systemd units that should be running with the new version, but are not."""
    if service.state not in (ServiceState.RUNNING, ServiceState.FAILED):
        return ()  # The service is starting, stopping or unknown, so a down unit proves nothing.
    if service.failed_units:
        return service.failed_units
    if state.stage == VersionStage.PROVEN:
        return ()  # After the trial, the operator may stop units without failing the version.
    # A package update that stops a unit only restarts the trial's timer.
    return () if service.updating_units else service.stopped_units


def has_crashed_while_serving(state: VersionProgress, service: ServiceStatus) -> bool:
    """Return whether systemd has restarted a unit since the new version first served clients.

    Earlier restarts are normal. A unit may exit until its database is up, for example.
    """
    if state.baseline_restarts is None:
        return False  # The version has not served clients yet.
    return service.restart_count > state.baseline_restarts


def is_serving_and_healthy(result: CycleResult) -> bool:
    """Return whether this node served clients in an election cycle, with no health problem."""
    is_serving = result.state.role == RolePhase.SERVING and not result.cluster_outage
    problems = result.context.problems
    return is_serving and not problems.unhealthy_reason


def start_trial_timer(
    state: VersionProgress, service: ServiceStatus, now_seconds: float
) -> VersionProgress:
    """Return the state with the time at which the new version began to serve clients.

    The first call also records the units' restart count. Any later restart counts as a crash.
    """
    if state.baseline_restarts is None:
        state = state._replace(baseline_restarts=service.restart_count)
    return state._replace(serving_since=now_seconds)


def check_trial_timer(
    state: VersionProgress, now_seconds: float, warmup_seconds: float
) -> VersionProgress:
    """Return the state with the new version marked as proven if it has served for long enough.

    Health checks are ignored for the first `warmup_seconds`, so the trial cannot end before that.
    """
    served_seconds = now_seconds - state.serving_since
    if served_seconds >= warmup_seconds:
        state = state._replace(is_warmed_up=True)
    if state.is_warmed_up and served_seconds >= VERSION_TRIAL_SECONDS:
        state = state._replace(proven_version=state.version)
    return state
