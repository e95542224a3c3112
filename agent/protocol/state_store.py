"""The files in which the election state outlasts a restart of the agent, and in part a reboot."""

import contextlib
import os
from dataclasses import replace
from typing import Any

from agent.config.timing import MAX_PROMISE_SECONDS, Timing
from agent.protocol.marker import Term
from agent.protocol.state import Backoff, ElectionState, create_initial_state
from agent.util.clocks import read_raw_clock
from agent.util.containment import contain
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import (
    EMBEDDED,
    from_json,
    json_fields,
    read_json,
)
from agent.util.paths import Paths


def load_promise_duration(paths: Paths) -> float:
    """Return for how many seconds this node's votes were valid before it rebooted.

    A vote is a promise to vote for no other node for that long. A reboot erases the vote, so the
    node must wait that long before it votes again.

    The result is 0 if no duration was ever saved, and the maximum if the file is unusable.
    """
    try:
        saved_seconds = float(paths.promise_duration.read_text(encoding="ascii"))
    except FileNotFoundError:
        return 0.0
    except (OSError, ValueError):
        return MAX_PROMISE_SECONDS
    return saved_seconds if 0 < saved_seconds < MAX_PROMISE_SECONDS else MAX_PROMISE_SECONDS


def save_promise_duration(paths: Paths, state: ElectionState, timing: Timing, now: float) -> None:
    """Store on disk how long a vote binds this node, so that it abstains that long after a reboot.

    This must succeed before a vote is cast. Raise `OSError` if the file cannot be written.
    """
    saved_seconds = load_promise_duration(paths)
    # The comparison needs the rounded value, or the file would be rewritten in every pass.
    text = f"{timing.promise_seconds:g}"
    promise_seconds = float(text)
    # The stored time may be lowered only once no longer promise can still be binding.
    has_longer_vote = state.vote is not None and state.vote.expires_at > now + promise_seconds
    may_lower = not has_longer_vote and not state.is_in_vote_holdoff(now)
    if saved_seconds < promise_seconds:
        write_atomic(paths.promise_duration, text, sync=True)
    elif saved_seconds > promise_seconds and may_lower:
        with contain("save_promise_seconds"):  # A time that is too long only delays a vote.
            write_atomic(paths.promise_duration, text, sync=True)


def load_highest_voted_term(paths: Paths) -> Term:
    """Return the highest term that this node has voted for in any boot, or term 0."""
    term: Term | None = read_json(paths.highest_voted_term, Term)
    return term or Term()


def parse_state(fields: Any) -> ElectionState:
    """Decode the content of `state.json`. Raise `TypeError` if it is malformed.

    An unknown key raises `KeyError`, because a newer agent may have recorded a promise in it.
    """
    known_keys = {*json_fields(ElectionState), *json_fields(Backoff)} - {EMBEDDED}
    for key in fields:
        if key not in known_keys:
            raise KeyError(key)
    state: ElectionState = from_json(ElectionState, fields, bounded=False)
    return state


def read_boot_id(paths: Paths) -> str:
    """Return the kernel's random identifier of this boot, or "" if it cannot be read."""
    return (read_optional_text(paths.boot_id) or "").strip()


def load_state(paths: Paths, timing: Timing) -> ElectionState:
    """Load the election state saved during this boot, or create a new one.

    A node with a new state may have forgotten a vote that still binds it. It therefore starts with
    a holdoff, a time during which it does not vote.
    """
    boot_id = read_boot_id(paths)
    with contextlib.suppress(TypeError, KeyError, ValueError):
        state = parse_state(read_json(paths.state))
        if state.boot_id == boot_id:
            highest_voted_term = max(state.highest_voted_term, load_highest_voted_term(paths))
            return replace(state, highest_voted_term=highest_voted_term)
    # The command `bootup` records the time of the boot, and saving a state deletes that record.
    # Without the record, this node may have voted since the boot, so the holdoff counts from now.
    now = read_raw_clock()
    booted_at = read_json(paths.boot_timestamp)
    since_seconds = booted_at if type(booted_at) is float and booted_at < now else now
    incarnation_id = os.urandom(8).hex()
    state = create_initial_state(
        incarnation_id, since_seconds, timing, load_promise_duration(paths)
    )
    return replace(state, boot_id=boot_id, highest_voted_term=load_highest_voted_term(paths))
