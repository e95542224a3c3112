"""The operating system's updates on this node: which step is next. `patch.sh` does them."""

import re
import time
from collections.abc import Mapping
from typing import NamedTuple

from agent.config.release import PATCH_WINDOW_SECONDS, Release
from agent.config.timing import MIN_READY_CYCLES
from agent.protocol.context import OS_PATCH_REASON, ClusterContext, PendingUpdate, UpdateKind
from agent.protocol.state import read_boot_id
from agent.rules.effects import CycleResult
from agent.rules.update_order import describe_update_blocker, find_update_due_reason
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import from_json
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.string_enum import StringEnum
from agent.util.systemctl import run_systemd_command


class PatchStep(StringEnum):
    """A step of updating the operating system. `patch.sh` reads and writes the same values."""

    LISTING = "lists"
    LISTING_ONLY = "tells"  # For `patch --dry-run`, which installs nothing.
    WAITING = "waits"  # Other nodes come first.
    INSTALLING = "installs"
    REBOOTING = "restarts"
    DONE = "done"
    CANCELLED = "stopped"
    FAILED = "failed"


PATCH_STEP_DESCRIPTIONS: Mapping[str, str] = {
    PatchStep.LISTING: "looks for updates",
    PatchStep.LISTING_ONLY: "looks for updates",
    PatchStep.INSTALLING: "installs updates",
    PatchStep.REBOOTING: "restarts after updates",
}
"""What a node is at, in words."""


class PatchProgress(NamedTuple):
    """How far this node is with the updates that were due at one moment."""

    due_at: int = 0  # that moment, in seconds of the wall clock
    step: PatchStep | str = (
        PatchStep.DONE
    )  # A plain string is a step that only a newer agent knows.
    # What has failed, or the boot that is to end. `partly` after that: not all updates came.
    # Of a list that installed nothing, all of this as it was before.
    detail: str = ""
    is_on_trial: bool = False  # it has restarted with them, and is to show that it could serve

    def __str__(self) -> str:
        return f"{self.due_at} {self.step} {self.detail}".rstrip()

    @property
    def last_install(self) -> "PatchProgress":
        """The same of the last ones that were to be installed."""
        has_listed = self.step in (PatchStep.LISTING_ONLY, PatchStep.DONE) and self.detail not in (
            "",
            "partly",
        )
        return parse_patch_progress(self.detail) if has_listed else self

    @property
    def is_within_deadline(self) -> bool:
        """Whether this node may still go on with them."""
        return time.time() < self.due_at + PATCH_WINDOW_SECONDS

    @property
    def is_in_progress(self) -> bool:
        """Whether this node may be half updated, or is to restart."""
        return (
            self.step in (PatchStep.INSTALLING, PatchStep.REBOOTING)
            and self.is_within_deadline
            and not self.is_on_trial
        )

    def describe_failure(self, *, drained: bool) -> str:
        """Why this machine lacks updates that were due, "" if it does not or may still get them.

        Later ones end that. A drained node gets none, as its operator wants it.
        """
        why = "`sudo journalctl -u patch` there says why"
        if self.step == PatchStep.FAILED:
            return f"updates failed: {self.detail}: {why}"
        if self.step == PatchStep.DONE and self.detail:
            return f"not all updates could be had: {why}"
        if self.step in (PatchStep.DONE, PatchStep.CANCELLED) or self.is_within_deadline or drained:
            return ""
        late = f"updates came to no end within {PATCH_WINDOW_SECONDS // 3600} hours"
        return late if self.step == PatchStep.WAITING else f"{late}: {why}"


def parse_patch_progress(line: str) -> PatchProgress:
    """How far a node is, by a line of `patched`.

    If its clock was far ahead then, the next updates must not wait until that time.
    """
    parts = re.fullmatch(r"(\d{1,11}) (\w+) ?(.*)\n?", line)
    since = int(parts[1]) if parts else 0
    since = since if since < time.time() + PATCH_WINDOW_SECONDS else 0
    if not parts:
        return PatchProgress()
    return PatchProgress(since, from_json(PatchStep | str, parts[2]), parts[3])


def read_patch_progress(paths: Paths) -> PatchProgress:
    """How far this node is."""
    now = parse_patch_progress(read_optional_text(paths.config_dir / "patched") or "")
    # Before that restart nothing is tried: it may be what a new systemd needs to work.
    boot = read_boot_id(paths)
    has_restarted = now.step == PatchStep.REBOOTING and now.detail.split(" ")[0] != boot
    return now._replace(is_on_trial=has_restarted and now.is_within_deadline)


def apply_patch_progress(
    members: ClusterContext, now: PatchProgress, release: Release
) -> ClusterContext:
    """The members with how far this one is with the updates that a release asks for."""
    last, drained = now.last_install, members.node_name in release.drained
    is_due = now.step == PatchStep.WAITING and now.due_at == release.find_patch_due_time(
        time.time()
    )
    without = release.patch_skipped_node if now.due_at == release.patch_requested_at else None
    kind = UpdateKind.OS_PATCH_IN_PROGRESS if now.is_in_progress else UpdateKind.OS_PATCH
    pending = PendingUpdate(kind, now.due_at, OS_PATCH_REASON, without or None)
    return members.with_local_status(
        pending_update=pending if now.is_in_progress or (is_due and not drained) else None,
        patch_level=last.due_at if last.step == PatchStep.DONE else 0,
        is_patching=now.is_in_progress or now.is_on_trial,
        patch_failed=bool(last.describe_failure(drained=drained)),
    )


def advance_patching(
    paths: Paths, release: Release, outcome: CycleResult, unable: Reason | None
) -> None:
    """Begin the step that is next, if this node may now. Raises `OSError`.

    Each node lists its updates at once: where there are none, nobody has to hand over for them.
    """
    has_window, window = paths.config_dir / "has_patch_window", release.settings.patch_window
    if bool(window) != has_window.exists():
        (has_window.touch if window else has_window.unlink)()
    now, wall_seconds = read_patch_progress(paths), time.time()
    since, installs = (
        release.find_patch_due_time(wall_seconds),
        release.find_patch_install_time(wall_seconds),
    )
    is_ordered = (
        now.due_at == release.patch_requested_at and not release.patch_list_only
    )  # whatever a clock says
    members, seen = outcome.context, outcome.view.markers
    pending = members.local.pending_update
    turn = (
        pending
        and not outcome.state.has_role
        and find_update_due_reason(members, seen, is_active=False)
    )
    # A check that asks the service fails on every passive node, before its updates, too.
    is_usual = any(
        unable == one.node_outage for one in seen.values() if unable and not one.is_active
    )
    if is_usual or (release.application and not members.local.proven_version):
        unable = None  # of a version that has not served yet, or has failed: not for the updates
    is_well = not unable and outcome.state.good_cycles >= MIN_READY_CYCLES
    if now.is_on_trial and is_well:
        save_patch_progress(
            paths, PatchProgress(now.due_at, PatchStep.DONE, now.detail.partition(" ")[2])
        )
    elif (
        now.step in (PatchStep.LISTING, PatchStep.WAITING)
        and now.is_within_deadline
        and not (installs or is_ordered)
    ):
        save_patch_progress(paths, PatchProgress(now.due_at, PatchStep.CANCELLED))
    elif since > now.due_at and not now.is_in_progress:
        tells = PatchProgress(since, PatchStep.LISTING_ONLY, str(now.last_install))
        start_patch_service(paths, PatchProgress(since, PatchStep.LISTING) if installs else tells)
    elif now.step in (PatchStep.LISTING, PatchStep.LISTING_ONLY) and since == now.due_at:
        start_patch_service(paths, now)
    elif turn and now.step == PatchStep.REBOOTING:
        run_systemd_command("systemctl", "reboot")
    elif turn:
        start_patch_service(paths, PatchProgress(now.due_at, PatchStep.INSTALLING))


def save_patch_progress(paths: Paths, now: PatchProgress) -> None:
    """Write how far this node is. Raises `OSError`."""
    write_atomic(paths.config_dir / "patched", f"{now}\n", sync=True)


def start_patch_service(paths: Paths, step: PatchProgress) -> None:
    """Have systemd run patch.sh, unless it does: whatever it was at, it does that again."""
    if read_patch_progress(paths) != step:
        save_patch_progress(paths, step)
    run_systemd_command("systemctl", "start", "--no-block", "patch.service")


def describe_patch_status(paths: Paths, outcome: CycleResult) -> Reason | None:
    """What is to be said of this node's updates, None for nothing."""
    now, members, seen = read_patch_progress(paths), outcome.context, outcome.view.markers
    drained = members.node_name in members.drained
    away = [name for name in members.peers if name not in seen]
    if failure := now.last_install.describe_failure(drained=drained):
        remedy = f"start {' and '.join(away)}, and run `patch`" if away else "run `patch`"
        if len(away) == 1:
            remedy += f", or `patch --without {away[0]}`"
        why = f"{failure}: {remedy}" if now.step == PatchStep.WAITING else failure
        return Reason("updates_failed", why)
    if now.last_install.step == PatchStep.CANCELLED:
        return Reason("updates_called_off", "updates were called off: `patch` installs them")
    if now.step == PatchStep.WAITING and drained:
        return Reason("updates_wait", "updates wait until it is undrained")
    if now.step == PatchStep.WAITING:
        first = describe_update_blocker(members, seen, is_active=outcome.state.has_role)
        return Reason("updates_wait", f"updates wait for {first or 'their turn'}")
    return (
        Reason("updating", PATCH_STEP_DESCRIPTIONS[now.step], step=str(now.step))
        if now.step in PATCH_STEP_DESCRIPTIONS
        else None
    )
