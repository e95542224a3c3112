"""The operating system's updates on this node: which step is next. `patch.sh` does them."""

import re
import time
from typing import NamedTuple

from agent.facts.release import PATCH_SECONDS, Release
from agent.promises.members import FOR_UPDATES, Members, Pending
from agent.rules.effects import Outcome
from agent.rules.turns import waits_for, why_next
from agent.tools.files import Paths, read_mark, write_atomic
from agent.tools.programs import ask_systemd
from agent.tools.reason import Reason
from agent.tools.timing import READY_LOOKS

STEPS = {
    "lists": "looks for updates",
    "tells": "looks for updates",  # and installs none: for `patch --dry-run`
    "installs": "installs updates",
    "restarts": "restarts after updates",
}
"""What a node is at, in words."""


class Patched(NamedTuple):
    """How far this node is with the updates that were due at one moment."""

    since: int = 0  # that moment, in seconds of the wall clock
    step: str = "done"  # or one of STEPS, "waits" for its turn, "stopped" by an order, "failed"
    # What has failed, or the boot that is to end. `partly` after that: not all updates came.
    # Of a list that installed nothing, all of this as it was before.
    detail: str = ""
    is_on_trial: bool = False  # it has restarted with them, and is to show that it could serve

    def __str__(self) -> str:
        return f"{self.since} {self.step} {self.detail}".rstrip()

    @property
    def installed(self) -> "Patched":
        """The same of the last ones that were to be installed."""
        has_listed = self.step in ("tells", "done") and self.detail not in ("", "partly")
        return parse_patched(self.detail) if has_listed else self

    @property
    def has_time(self) -> bool:
        """Whether this node may still go on with them."""
        return time.time() < self.since + PATCH_SECONDS

    @property
    def is_under_way(self) -> bool:
        """Whether this node may be half updated, or is to restart."""
        return self.step in ("installs", "restarts") and self.has_time and not self.is_on_trial

    def failure(self, *, drained: bool) -> str:
        """Why this machine lacks updates that were due, "" if it does not or may still get them.

        Later ones end that. A drained node gets none, as its operator wants it.
        """
        why = "`sudo journalctl -u patch` there says why"
        if self.step == "failed":
            return f"updates failed: {self.detail}: {why}"
        if self.step == "done" and self.detail:
            return f"not all updates could be had: {why}"
        if self.step in ("done", "stopped") or self.has_time or drained:
            return ""
        late = f"updates came to no end within {PATCH_SECONDS // 3600} hours"
        return late if self.step == "waits" else f"{late}: {why}"


def parse_patched(line: str) -> Patched:
    """How far a node is, by a line of `patched`.

    If its clock was far ahead then, the next updates must not wait until that time.
    """
    parts = re.fullmatch(r"(\d{1,11}) (\w+) ?(.*)\n?", line)
    since = int(parts[1]) if parts else 0
    since = since if since < time.time() + PATCH_SECONDS else 0
    return Patched(since, parts[2], parts[3]) if parts else Patched()


def patched_here(paths: Paths) -> Patched:
    """How far this node is."""
    now = parse_patched(read_mark(paths.etc / "patched") or "")
    # Before that restart nothing is tried: it may be what a new systemd needs to work.
    boot = (read_mark(paths.boot_id) or "").strip()
    has_restarted = now.step == "restarts" and now.detail.split(" ")[0] != boot
    return now._replace(is_on_trial=has_restarted and now.has_time)


def with_updates(members: Members, now: Patched, release: Release) -> Members:
    """The members with how far this one is with the updates that a release asks for."""
    last, drained = now.installed, members.me in release.drained
    is_due = now.step == "waits" and now.since == release.patch_since(time.time())
    without = release.patch_without if now.since == release.patch else ""
    kind = "restarts" if now.is_under_way else "patched"
    pending = Pending(kind, now.since, FOR_UPDATES, without)
    return members.with_condition(
        pending=pending if now.is_under_way or (is_due and not drained) else None,
        patched=last.since if last.step == "done" else 0,
        updating=now.is_under_way or now.is_on_trial,
        unpatched=bool(last.failure(drained=drained)),
    )


def patch(paths: Paths, release: Release, outcome: Outcome, unable: str) -> None:
    """Begin the step that is next, if this node may now. Raises `OSError`.

    Each node lists its updates at once: where there are none, nobody has to hand over for them.
    """
    has_window, window = paths.etc / "has_patch_window", release.settings.patch_window
    if bool(window) != has_window.exists():
        (has_window.touch if window else has_window.unlink)()
    now, wall_seconds = patched_here(paths), time.time()
    since, installs = release.patch_since(wall_seconds), release.installs_since(wall_seconds)
    is_ordered = now.since == release.patch and not release.patch_lists  # whatever a clock says
    members, seen = outcome.members, outcome.seen.markers
    pending = members.condition.pending
    turn = pending and not outcome.state.role and why_next(members, seen, active=False)
    # A check that asks the service fails on every passive node, before its updates, too.
    is_usual = any(unable == one.outage for one in seen.values() if unable and not one.active)
    if is_usual or (release.application and not members.condition.application):
        unable = ""  # of a version that has not served yet, or has failed: not for the updates
    is_well = not unable and outcome.state.good_looks >= READY_LOOKS
    if now.is_on_trial and is_well:
        note(paths, Patched(now.since, "done", now.detail.partition(" ")[2]))
    elif now.step in ("lists", "waits") and now.has_time and not (installs or is_ordered):
        note(paths, Patched(now.since, "stopped"))
    elif since > now.since and not now.is_under_way:
        tells = Patched(since, "tells", str(now.installed))
        start_updates(paths, Patched(since, "lists") if installs else tells)
    elif now.step in ("lists", "tells") and since == now.since:
        start_updates(paths, now)
    elif turn and now.step == "restarts":
        ask_systemd("systemctl", "reboot")
    elif turn:
        start_updates(paths, Patched(now.since, "installs"))


def note(paths: Paths, now: Patched) -> None:
    """Write how far this node is. Raises `OSError`."""
    write_atomic(paths.etc / "patched", f"{now}\n", sync=True)


def start_updates(paths: Paths, step: Patched) -> None:
    """Have systemd run patch.sh, unless it does: whatever it was at, it does that again."""
    if patched_here(paths) != step:
        note(paths, step)
    ask_systemd("systemctl", "start", "--no-block", "patch.service")


def updates_in_words(paths: Paths, outcome: Outcome) -> str:
    """What is to be said of this node's updates, "" for nothing."""
    now, members, seen = patched_here(paths), outcome.members, outcome.seen.markers
    drained = members.me in members.drained
    away = [name for name in members.peers if name not in seen]
    if failure := now.installed.failure(drained=drained):
        remedy = f"start {' and '.join(away)}, and run `patch`" if away else "run `patch`"
        if len(away) == 1:
            remedy += f", or `patch --without {away[0]}`"
        why = f"{failure}: {remedy}" if now.step == "waits" else failure
        return Reason("updates_failed", why)
    if now.installed.step == "stopped":
        return Reason("updates_called_off", "updates were called off: `patch` installs them")
    if now.step == "waits" and drained:
        return Reason("updates_wait", "updates wait until it is undrained")
    if now.step == "waits":
        first = waits_for(members, seen, active=bool(outcome.state.role))
        return Reason("updates_wait", f"updates wait for {first or 'their turn'}")
    return Reason("updating", STEPS[now.step], step=now.step) if now.step in STEPS else ""
