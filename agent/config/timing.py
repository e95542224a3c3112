"""The durations of the election protocol, and how they follow from the operator's settings.

Section 2 of docs/protocol.md explains them, using the letters given in the comments here.
"""

from typing import NamedTuple

from agent import ConfigError

MAX_CLOCK_DRIFT = 0.001  # The raw clocks of two nodes drift apart by at most this fraction (rho).
# A time daemon slows the keeper's clock by at most this fraction. chrony's limit is 83,333 ppm.
MAX_CLOCK_SLEW = 0.0834
MIN_READY_CYCLES = 2  # A node counts as healthy after this many consecutive cycles with a quorum.
BACKOFF_STEPS_SECONDS = (30.0, 900.0, 3600.0)  # For the first, second and any later failure.
BACKOFF_RESET_SECONDS = 7200.0  # The failure count restarts after this long without a failure.
MAX_FAILURE_GRACE_SECONDS = 60.0  # The usual limit for which a failing node stays active.
FAILED_RESTART_GRACE_SECONDS = 20.0  # A node whose restart has failed stays active for this long.
# No version of the agent promises for longer. Up to 0.4.0, a promise included `stop_seconds`.
MAX_PROMISE_SECONDS = 207.0
CANARY_START_TIMEOUT_SECONDS = 600.0  # The time allowed for the first start of a new version.
# After this time, a requested move or a deploy interrupts the running jobs, and a failback warns.
MAX_JOB_WAIT_SECONDS = 3600.0
SERVICE_KILL_SECONDS = 1.5  # The keeper needs at most this long to kill the whole service.
# The longest gap between two rounds of health checks. health.timer waits 5 s, and may fire late.
HEALTH_ROUND_GAP_SECONDS = 6


def compute_backoff_seconds(failures: int) -> float:
    """Return how long a node ranks last after this many failures in the active role."""
    if not failures:
        return 0.0
    return BACKOFF_STEPS_SECONDS[min(failures, len(BACKOFF_STEPS_SECONDS)) - 1]


def compute_failure_grace_seconds(failures: int) -> float:
    """Return how long a failing active node keeps its role if no better node can take over.

    The time is 0 at first, 5 s after one recorded failure, and doubles with each further one up to
    the tenth. This keeps a service that fails everywhere from moving between nodes at full speed.
    """
    return 2.5 * 2.0 ** min(failures, 10) if failures else 0.0


def compute_start_timeout_seconds(start_seconds: float, late_starts: int) -> float:
    """Return the service's start timeout, which doubles with each late start, up to 1024-fold."""
    return start_seconds * 2.0 ** min(late_starts, 10)


class Timing(NamedTuple):
    """The durations of the election protocol, in seconds. `derive_timing` computes them."""

    period_seconds: float  # The interval between runs, which are the passes of the main loop.
    look_seconds: float  # The interval between election cycles within a run.
    pause_seconds: float  # The longest VM pause that is tolerated.
    promise_seconds: float  # How long a vote binds the voter.
    lease_seconds: float  # How long the candidate counts a vote, starting at its request.
    fence_margin_seconds: float  # The keeper demotes its node this long before the lease ends.
    poll_interval_seconds: float  # The sleep between two polls of a cycle.
    handover_wait_seconds: float  # A penalized node waits this long for the best candidate.
    max_last_cycle_seconds: float  # The longest time that the last cycle of a run may take.
    max_marker_age_seconds: float  # A peer that acknowledges nothing newer counts as absent.
    request_timeout_seconds: float  # The limit for one request, and for the first poll's wait.
    connect_timeout_seconds: float  # The limit for the first request to a peer; no poll awaits it.
    stop_seconds: float  # The time allowed for a stop after a failure, or 0 without a service.
    planned_stop_seconds: float  # The same for a planned move. It is never shorter.
    kill_seconds: float  # The time allowed for killing the service when the lease runs out.

    @property
    def optional_wait_seconds(self) -> float:
        """Return how long the agent waits for a response that it can do without."""
        return max(0.1, self.look_seconds / 40)


def compute_lease_seconds(promise_seconds: float, pause_seconds: float) -> float:
    """Return the longest lease that ends before the voter's promise, despite drift and pauses.

    A voter promises to vote for no other node for `promise_seconds`, and the lease is how long the
    candidate relies on that. In the worst case the voter's clock runs fast, the candidate's runs
    slow, and the candidate's VM is paused for `pause_seconds`.
    """
    return promise_seconds * (1 - MAX_CLOCK_DRIFT) / (1 + MAX_CLOCK_DRIFT) - pause_seconds


def compute_grant_validity_seconds(
    timing: Timing, promise_seconds: float, paused_seconds: float = 0.0
) -> float:
    """Return for how long a candidate may count a vote that binds its voter for `promise_seconds`.

    A detected VM pause shortens the time if it was longer than the configured `pause_seconds`.
    """
    lease_seconds = compute_lease_seconds(
        promise_seconds, max(timing.pause_seconds, paused_seconds)
    )
    # A time daemon may slow (slew) the clock that enforces the lease. The node allows for that by
    # stopping `fence_margin_seconds` early, but that margin is sized for `timing.lease_seconds`. If
    # a voter grants a longer lease, deduct the slew of the extra time here.
    return lease_seconds - MAX_CLOCK_SLEW * max(0.0, lease_seconds - timing.lease_seconds)


def compute_max_marker_age_seconds(timing: Timing, promise_seconds: float) -> float:
    """Return the age after which a peer's heartbeat no longer shows that the peer is present.

    `promise_seconds` is how long that peer's votes last, which reveals whether its settings differ.
    """
    if promise_seconds == timing.promise_seconds:
        return timing.max_marker_age_seconds
    # A peer with other settings may run its cycles less often, but at least once per promise.
    return max(timing.max_marker_age_seconds, promise_seconds)


def compute_renewal_seconds(timing: Timing) -> float:
    """Return the time from one vote request until the votes for the next one normally arrive."""
    return timing.look_seconds + timing.request_timeout_seconds + timing.poll_interval_seconds


def compute_probe_grace_seconds(timing: Timing, paused_seconds: float = 0.0) -> float:
    """Return how long after this node's own lease deadline Apache may serve the health probe.

    Apache uses the wall clock, which jumps forward after a VM pause. The grace is the part of the
    tolerated pause that `paused_seconds` has not used up.
    """
    return (1 - MAX_CLOCK_SLEW) * max(0.0, timing.pause_seconds - paused_seconds)


def validate_timing(period: float, look: float, pause: float) -> None:
    """Raise `ConfigError` if `period_seconds`, `look_seconds` or `pause_seconds` is invalid.

    `period` is the length of a main loop pass, `look` the interval between election cycles, and
    `pause` the longest freeze of a VM that must not cause a failover.
    """
    if not 2 <= period <= 60 or period % 1 or 60 % period:
        raise ConfigError(
            f"period_seconds must be a divisor of 60 and at least 2, not {period:g}.",
            setting="period_seconds",
        )
    if not 2 <= look <= period or look % 1 or period % look:
        raise ConfigError(
            f"look_seconds must be a divisor of period_seconds ({period:g}) and at least 2,"
            f" not {look:g}.",
            setting="look_seconds",
        )
    if not 0 <= pause <= 60:
        raise ConfigError(
            f"pause_seconds must be between 0 and 60, not {pause:g}.", setting="pause_seconds"
        )


def derive_timing(
    period_seconds: float,
    look_seconds: float,
    pause_seconds: float,
    stop_seconds: float = 0,
    planned_stop_seconds: float = 0,
) -> Timing:
    """Validate the operator's timing settings, and return all durations of the election protocol.

    The agent works in periods of `period_seconds`, and starts an election cycle every
    `look_seconds`. `pause_seconds` is the longest VM pause to tolerate. `stop_seconds` is the time
    that the service gets to stop, or 0 if there is no service. A planned move gives it
    `planned_stop_seconds` instead, if that is longer.

    A vote is a promise to vote for no other node. The winner's lease must end before that promise
    does, and the winner stops serving a margin before its lease ends. Section 2 of docs/protocol.md
    has the exact inequalities.
    """
    validate_timing(period_seconds, look_seconds, pause_seconds)
    # A promise covers the time until the next cycle, some slack, and a VM pause.
    promise_seconds = look_seconds + max(2.5, 0.35 * look_seconds) + pause_seconds
    kill_seconds = SERVICE_KILL_SECONDS if stop_seconds else 0.0
    # A node that loses its lease gets `kill_seconds` to kill the service. The promise grows by that
    # time, so that the usable part of the lease stays the same.
    promise_seconds += kill_seconds / (1 - MAX_CLOCK_SLEW)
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
        # The last cycle of a period must end, with its last request, before the next period begins.
        max_last_cycle_seconds=min(0.85 * look_seconds, 0.95 * look_seconds - round_seconds - 0.1),
        # A peer's heartbeat must stay valid for well over one cycle, and while the lease is usable.
        max_marker_age_seconds=max(1.45 * look_seconds, lease_seconds - margin_seconds),
        request_timeout_seconds=timeout_seconds,
        connect_timeout_seconds=min(3.0, max(0.3, 0.075 * look_seconds)),
        stop_seconds=stop_seconds,
        planned_stop_seconds=max(stop_seconds, planned_stop_seconds),
        kill_seconds=kill_seconds,
    )


def choose_default_cycle_seconds(period_seconds: float) -> float:
    """Return the default time between election cycles: 2, 3 or 5 s, to divide `period_seconds`.

    The shortest that fits is chosen. If none does, the result is `period_seconds` itself.
    """
    return next((seconds for seconds in (2, 3, 5) if period_seconds % seconds == 0), period_seconds)


def compute_max_failover_seconds(timing: Timing) -> float:
    """Return the worst-case time from a crash of the active node until another is elected.

    This assumes that all nodes start their election cycles at the same time. A cycle starts every
    `look_seconds`, and the agent runs its cycles in batches called periods.
    """
    # A round is one request to every peer. The voters read the crashed node's last request within
    # one round, and then may not vote for another node for `promise_seconds`. They are free to vote
    # again `freed_seconds` after the crash.
    round_seconds = timing.request_timeout_seconds + timing.poll_interval_seconds
    freed_seconds = timing.promise_seconds + round_seconds
    if timing.look_seconds < timing.period_seconds:
        # A response that arrives between two cycles makes the node seem present for the second.
        freed_seconds = max(freed_seconds, 2 * timing.look_seconds + round_seconds)
    # The election takes two rounds if a request is lost. At worst, the voters become free in a
    # period's last cycle, which is shorter than the others. If two rounds no longer fit into that
    # cycle, the election waits for the next one.
    cycle_offset_seconds = freed_seconds % timing.look_seconds
    if cycle_offset_seconds + 2 * round_seconds > timing.max_last_cycle_seconds:
        freed_seconds += timing.look_seconds - cycle_offset_seconds
    return freed_seconds + 2 * round_seconds


def compute_max_outage_seconds(timing: Timing, nodes: int, start_seconds: float) -> float:
    """Return the worst-case time until clients are served, once any node is able to serve.

    This is the time that all other nodes may spend on failed attempts, plus one election, plus the
    start of the service on the node that succeeds.
    """
    # Each other node may first try to start the service, fail, and have to stop it again.
    attempt_seconds = max(start_seconds, MAX_FAILURE_GRACE_SECONDS) + timing.stop_seconds
    failed_attempts_seconds = (nodes - 1) * (attempt_seconds + 2 * timing.look_seconds)
    return failed_attempts_seconds + compute_max_failover_seconds(timing) + start_seconds


def compute_remaining_run_seconds(timing: Timing, wall_seconds: float) -> float:
    """Return the time left for this pass of the main loop, before the next one is due.

    A pass (run) is due every `period_seconds`. Its last election cycle starts `look_seconds` before
    the period ends, and may take `max_last_cycle_seconds`.

    If that deadline has passed, the run extends into the next period. A run with only one cycle
    always gets the full time for it.
    """
    if timing.look_seconds == timing.period_seconds:
        return timing.max_last_cycle_seconds
    longest_seconds = timing.period_seconds - timing.look_seconds + timing.max_last_cycle_seconds
    remaining_seconds = longest_seconds - wall_seconds % timing.period_seconds
    return remaining_seconds if remaining_seconds > 0 else remaining_seconds + timing.period_seconds


# All other durations are derived from these settings.
BASE_TIMING_SETTINGS = ("period_seconds", "look_seconds", "pause_seconds")


def timing_settings(timing: Timing) -> dict[str, float]:
    """Return the configurable durations by their names in `loader.conf` and `status.json`."""
    return {
        "period_seconds": timing.period_seconds,
        "look_seconds": timing.look_seconds,
        "pause_seconds": timing.pause_seconds,
    }
