"""Every length of time of the protocol (docs/protocol.md section 2)."""

from typing import NamedTuple

from agent import ConfigError

MAX_CLOCK_DRIFT = 0.001  # rho: bound on the drift of two raw clocks
MAX_CLOCK_SLEW = (
    0.0834  # how much a time daemon may slow the keeper's clock down (chrony: 83,333 ppm)
)
MIN_READY_CYCLES = 2  # in a row with a majority: so long a node is not known to be well
BACKOFF_STEPS_SECONDS = (30.0, 900.0, 3600.0)  # the first, second and every later time in two hours
BACKOFF_RESET_SECONDS = 7200.0
MAX_FAILURE_GRACE_SECONDS = 60.0  # that an active node whose service has failed keeps the role
MAX_PROMISE_SECONDS = 207.0  # of any release: up to 0.4.0, D had all of `stop_seconds`
CANARY_START_TIMEOUT_SECONDS = 600.0  # that the first start of a new application may take
SERVICE_KILL_SECONDS = (
    1.5  # after a lease has run out, nothing is left of the service: it was killed
)


def compute_backoff_seconds(failures: int) -> float:
    """How long a node rests that has lost the role so often, if others can serve."""
    return BACKOFF_STEPS_SECONDS[min(failures, len(BACKOFF_STEPS_SECONDS)) - 1] if failures else 0.0


def compute_failure_grace_seconds(failures: int) -> float:
    """How long an active node that serves nobody keeps the role, if no better one is there."""
    return 2.5 * 2.0 ** min(failures, 10) if failures else 0.0


def compute_start_timeout_seconds(start_seconds: float, late_starts: int) -> float:
    """How long a start may take if no better node is there, after so many that were late."""
    return start_seconds * 2.0 ** min(late_starts, 4)


class Timing(NamedTuple):
    """Every length of time of the protocol, in seconds; made by `timing`."""

    period_seconds: float  # from one run to the next
    look_seconds: float  # T: from one look to the next, within a run
    pause_seconds: float  # P: a candidate may stand still for so long
    promise_seconds: float  # D: how long a vote binds the voter
    lease_seconds: float  # L: how long a grant lasts for the candidate, from its stamp
    fence_margin_seconds: float  # F: the keeper acts so long before the lease ends
    poll_interval_seconds: float  # pause between two polls of a look
    handover_wait_seconds: float  # a node that should go waits so long for the best one to ask
    max_last_cycle_seconds: float  # longest look that ends a run
    max_marker_age_seconds: float  # a node that has heard nothing newer of another is absent to it
    request_timeout_seconds: float  # one request, and how long the first poll waits for an answer
    connect_timeout_seconds: float  # the first request to a peer may take so long: nobody waits
    stop_seconds: float  # the service may take so long to stop, 0 for no service
    kill_seconds: float  # and only so long once the lease has run out

    @property
    def optional_wait_seconds(self) -> float:
        """How long a run waits for answers that it can do without."""
        return max(0.1, self.look_seconds / 40)


def compute_lease_seconds(promise_seconds: float, pause_seconds: float) -> float:
    """L: it ends before the promise does, even after a pause of P (docs/protocol.md section 5)."""
    return promise_seconds * (1 - MAX_CLOCK_DRIFT) / (1 + MAX_CLOCK_DRIFT) - pause_seconds


def compute_grant_validity_seconds(
    times: Timing, promise_seconds: float, paused_seconds: float = 0.0
) -> float:
    """How long a candidate counts a vote that binds for so long, after such a pause."""
    lease_seconds = compute_lease_seconds(promise_seconds, max(times.pause_seconds, paused_seconds))
    # F makes up for a slow clock during L. If a voter has other settings, its lease may be longer.
    return lease_seconds - MAX_CLOCK_SLEW * max(0.0, lease_seconds - times.lease_seconds)


def compute_max_marker_age_seconds(times: Timing, promise_seconds: float) -> float:
    """How long a node with that D counts as present though it has heard nothing newer."""
    # Its settings may differ. Then it may look less often, but not less often than its votes bind.
    slower = promise_seconds if promise_seconds != times.promise_seconds else 0.0
    return max(times.max_marker_age_seconds, slower)


def compute_renewal_seconds(times: Timing) -> float:
    """T + R: how long after one stamp the votes for the next are there, if all are on time."""
    return times.look_seconds + times.request_timeout_seconds + times.poll_interval_seconds


def compute_probe_grace_seconds(times: Timing, paused_seconds: float = 0.0) -> float:
    """How much later than the keeper Apache ends a lease, after such pauses in it.

    The wall clock is set right after a pause: what is left of P is still to come.
    """
    return (1 - MAX_CLOCK_SLEW) * max(0.0, times.pause_seconds - paused_seconds)


def validate_timing(period: float, look: float, pause: float) -> None:
    """Raises `BadInput` for settings, in seconds, for which the protocol has no times."""
    if not 2 <= period <= 60 or period % 1 or 60 % period:
        raise ConfigError(f"period_seconds = {period:g}: use a divisor of 60 between 2 and 60.")
    if not 2 <= look <= period or look % 1 or period % look:
        right = f"a divisor of period_seconds = {period:g}, 2 or more"
        raise ConfigError(f"look_seconds = {look:g}: use {right}.")
    if not 0 <= pause <= 60:
        raise ConfigError(f"pause_seconds = {pause:g}: use 0 to 60.")


def derive_timing(
    period_seconds: float,
    look_seconds: float,
    pause_seconds: float,
    stop_seconds: float = 0,
) -> Timing:
    """The times of docs/protocol.md section 2, all derived from those that the operator sets."""
    validate_timing(period_seconds, look_seconds, pause_seconds)
    promise_seconds = look_seconds + max(2.5, 0.35 * look_seconds) + pause_seconds
    kill_seconds = SERVICE_KILL_SECONDS if stop_seconds else 0.0
    promise_seconds += kill_seconds / (1 - MAX_CLOCK_SLEW)  # so that L - F stays what it is
    lease_seconds = compute_lease_seconds(promise_seconds, pause_seconds)
    margin_seconds = max(0.2, 0.05 * look_seconds) + MAX_CLOCK_SLEW * lease_seconds + kill_seconds
    timeout_seconds = max(0.3, 0.05 * look_seconds)
    poll_seconds = max(0.1, look_seconds / 80)
    round_seconds = timeout_seconds + poll_seconds
    return Timing(
        period_seconds=period_seconds,
        look_seconds=look_seconds,
        pause_seconds=pause_seconds,
        promise_seconds=promise_seconds,
        lease_seconds=lease_seconds,
        fence_margin_seconds=margin_seconds,
        poll_interval_seconds=poll_seconds,
        handover_wait_seconds=max(0.3 * look_seconds, 3 * round_seconds),
        max_last_cycle_seconds=min(0.85 * look_seconds, 0.95 * look_seconds - round_seconds - 0.1),
        max_marker_age_seconds=max(1.45 * look_seconds, lease_seconds - margin_seconds),
        request_timeout_seconds=timeout_seconds,
        connect_timeout_seconds=min(3.0, max(0.3, 0.075 * look_seconds)),
        stop_seconds=stop_seconds,
        kill_seconds=kill_seconds,
    )


def choose_default_cycle_seconds(period_seconds: float) -> float:
    """2, or the next number that divides a period that is not even."""
    return next((n for n in (2, 3, 5) if period_seconds % n == 0), period_seconds)


def compute_max_failover_seconds(times: Timing) -> float:
    """From the crash of the active node to its successor, at worst, if all look at one time."""
    # The promises to the node that crashed run out D after its last stamp was read. Collecting the
    # votes takes a round of requests, and another if one is lost; if a run ends before, the first
    # look of the next one does it.
    round_seconds = times.request_timeout_seconds + times.poll_interval_seconds
    freed_seconds = times.promise_seconds + round_seconds
    into_the_look = freed_seconds % times.look_seconds
    if into_the_look + 2 * round_seconds > times.max_last_cycle_seconds:
        freed_seconds += times.look_seconds - into_the_look
    return freed_seconds + 2 * round_seconds


def compute_max_outage_seconds(times: Timing, nodes: int, start_seconds: float) -> float:
    """From when one node could run the service again until clients are served, at worst."""
    # Each of the others may try before, in vain, and then stops what it started.
    try_seconds = max(start_seconds, MAX_FAILURE_GRACE_SECONDS) + times.stop_seconds
    in_vain_seconds = (nodes - 1) * (try_seconds + 2 * times.look_seconds)
    return in_vain_seconds + compute_max_failover_seconds(times) + start_seconds


def compute_remaining_run_seconds(times: Timing, wall_seconds: float) -> float:
    """How much longer a run may last: its last look ends before the next tick.

    If that is too near, it ends before the one after it. One look has its whole time.
    """
    if times.look_seconds == times.period_seconds:
        return times.max_last_cycle_seconds
    longest_seconds = times.period_seconds - times.look_seconds + times.max_last_cycle_seconds
    left_seconds = longest_seconds - wall_seconds % times.period_seconds
    return left_seconds if left_seconds > 0 else left_seconds + times.period_seconds


BASE_TIMING_SETTINGS = (
    "period_seconds",
    "look_seconds",
    "pause_seconds",
)  # all others follow from these


def timing_settings(times: Timing) -> dict[str, float]:
    """Return the configurable times by their names in `loader.conf` and `status.json`."""
    return {
        "period_seconds": times.period_seconds,
        "look_seconds": times.look_seconds,
        "pause_seconds": times.pause_seconds,
    }
