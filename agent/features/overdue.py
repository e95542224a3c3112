"""What should happen again and again, and has not for too long: people are told."""

import json
import re
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.config.release import PATCH_WINDOW_SECONDS
from agent.protocol.context import LocalStatus
from agent.rules.effects import CycleResult
from agent.runtime.executor import EffectExecutor
from agent.runtime.feature import Feature
from agent.runtime.os_patching import PatchStep, read_patch_progress
from agent.update.release_client import RELEASE_REFETCH_SECONDS
from agent.util.clocks import format_utc
from agent.util.files import read_optional_text, try_write_atomic
from agent.util.json_codec import json_array, read_json, to_json

HOUR_SECONDS, DAY_SECONDS = 3600.0, 86_400.0
OS_END_OF_SUPPORT = {
    "jammy": "2027-06-01",
    "bookworm": "2028-06-30",
    "noble": "2029-05-31",
    "trixie": "2030-06-30",
}
"""The last day of free security updates; the package `distro-info-data` has these dates."""

UBUNTU_PRO_ATTACHMENT_PATH = "var/lib/ubuntu-advantage/private/machine-token.json"
"""Exists with a subscription, which adds five years."""


@json_array
class TaskFailures(NamedTuple):
    """What fails, and since when, by the wall clock."""

    checked_at: Annotated[float, "at"] = 0.0  # when that was so
    failing_since: Annotated[Mapping[str, float], "since"] = {}


class RecurringTask(NamedTuple):
    """Something that should happen again and again."""

    is_failing: Callable[[EffectExecutor], bool]  # False also where nobody expects it
    grace_days: float  # how long it may fail before people are told
    message_template: str  # what is wrong since {}, and what to do


def is_release_check_stale(machine: EffectExecutor) -> bool:
    """Whether the web site has not answered lately. Without a release, it may have none."""
    answer = read_json(machine.paths.last_release_check) or {}
    is_recent = 0 <= time.time() - answer.get("at", 0) < 2 * RELEASE_REFETCH_SECONDS
    return bool(machine.settings.bootstrap_url and machine.release) and not is_recent


def has_undelivered_notifications(machine: EffectExecutor) -> bool:
    """Whether the web hook has not taken what people should know."""
    news = read_json(machine.paths.notification_state) or {}
    return bool(machine.release and machine.release.encrypted_webhook_url and news.get("due"))


def expects_weekly_patching(machine: EffectExecutor) -> bool:
    """Whether this node should get updates each week."""
    me, release = machine.context.node_name, machine.release
    return bool(release and release.settings.patch_window and me not in release.drained)


def has_missed_patch_window(machine: EffectExecutor) -> bool:
    """Whether the last patch day brought nothing."""
    last = read_patch_progress(machine.paths).last_install
    late_seconds = time.time() - last.due_at - 7 * DAY_SECONDS - PATCH_WINDOW_SECONDS
    return expects_weekly_patching(machine) and (last.step != PatchStep.DONE or late_seconds > 0)


def has_kept_back_packages(machine: EffectExecutor) -> bool:
    """Whether apt would have to remove packages for some updates (patch.sh)."""
    return expects_weekly_patching(machine) and (machine.paths.config_dir / "kept_back").exists()


def is_os_unsupported(machine: EffectExecutor) -> bool:
    """Whether nobody makes updates for this operating system any more."""
    release = read_optional_text(Path(machine.paths.root, "etc/os-release")) or ""
    codename = re.search(r"^VERSION_CODENAME=\W*(\w+)", release, re.MULTILINE)
    ends = OS_END_OF_SUPPORT.get(codename[1] if codename else "", "9999")
    has_pro = Path(machine.paths.root, UBUNTU_PRO_ATTACHMENT_PATH).exists()
    return format_utc(time.time())[:10] > (f"{int(ends[:4]) + 5}{ends[4:]}" if has_pro else ends)


RECURRING_TASKS = {
    "orders": RecurringTask(
        is_release_check_stale,
        1,
        "the web site has brought no orders since {}: `sudo grep Releases: /var/log/bootstrap/"
        "logfile.log` there says why",
    ),
    "messages": RecurringTask(
        has_undelivered_notifications,
        1,
        "the web hook has refused all messages since {}: publish another `notify`",
    ),
    "updates": RecurringTask(
        has_missed_patch_window,
        8,
        "updates of the operating system are missing since {}: repair what `sudo journalctl -u"
        " patch` names there, and run `patch`",
    ),
    "packages": RecurringTask(
        has_kept_back_packages,
        7.5,  # past the second patch day
        "apt has kept back updates since {}, as they replace packages: run `sudo apt-get"
        " dist-upgrade` there, and then `patch`",
    ),
    "support": RecurringTask(
        is_os_unsupported,
        1,
        "its operating system gets no more updates: replace or upgrade one node after the other",
    ),
}
"""Each has a word for metrics and messages."""


def update_task_failures(last: TaskFailures, names: Iterable[str], now: float) -> TaskFailures:
    """What fails now, and since when.

    Time does not count in which the node was off, or by which its clock was set.
    """
    passed = now - last.checked_at
    lost = 0.0 if 0 <= passed < 2 * HOUR_SECONDS else passed
    since = {name: min(now, began + lost) for name, began in last.failing_since.items()}
    return TaskFailures(now, {name: since.get(name, now) for name in names})


class OverdueTasksFeature(Feature):
    """Looks at all duties once a run. Their times are on the disk: patch days restart nodes."""

    def start_run(self) -> None:
        """Read since when what fails."""
        self.state_path = self.paths.runtime_dir / "overdue.json"
        self.persisted_failures: TaskFailures = (
            read_json(self.paths.overdue_state, TaskFailures) or TaskFailures()
        )
        self.failures: TaskFailures = (
            read_json(self.state_path, TaskFailures) or self.persisted_failures
        )
        self.messages = dict.fromkeys(RECURRING_TASKS, "")
        for name, duty in RECURRING_TASKS.items():
            since = self.failures.failing_since.get(name, self.failures.checked_at)
            if self.failures.checked_at - since >= duty.grace_days * DAY_SECONDS:
                self.messages[name] = duty.message_template.format(format_utc(since)[:10])

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """The active node sends the message for all."""
        late = tuple(name for name, sentence in self.messages.items() if sentence)
        return condition._replace(overdue_tasks=late)

    def after_cycle(self, _: CycleResult) -> Mapping[str, Any]:
        """Say what is wrong, and what to do."""
        return {"overdue": self.messages}

    def finish_run(self) -> bool:
        """Look again, for the next run."""
        names = [name for name, duty in RECURRING_TASKS.items() if duty.is_failing(self.executor)]
        failing = update_task_failures(self.failures, names, time.time())
        try_write_atomic(self.state_path, json.dumps(to_json(failing)))
        if not 0 <= failing.checked_at - self.persisted_failures.checked_at < HOUR_SECONDS:
            try_write_atomic(self.paths.overdue_state, json.dumps(to_json(failing)))
        return True
