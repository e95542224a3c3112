"""Reports recurring tasks, such as OS patching, that have been failing for too long."""

import json
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

from agent.config.release import PATCH_WINDOW_SECONDS
from agent.features.notifications.due_messages import NotificationState
from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature, NodeFacts
from agent.update.os_patching import PatchStep, read_patch_progress
from agent.update.release_client import RELEASE_REFETCH_SECONDS, read_last_release_check
from agent.util.clocks import format_utc
from agent.util.files import try_write_atomic
from agent.util.json_codec import json_array, read_json, to_json
from agent.util.node_warning import NodeWarning
from agent.util.os_release import read_os_release
from agent.util.state_file import StateFile

RELEASE_SITE_GRACE_SECONDS = 180.0
HOUR_SECONDS = 3600.0
DAY_SECONDS = 86_400.0
UBUNTU_PRO_EXTRA_YEARS = 5
OS_END_OF_SUPPORT = {
    "jammy": "2027-06-01",
    "bookworm": "2028-06-30",
    "noble": "2029-05-31",
    "trixie": "2030-06-30",
    "resolute": "2031-05-29",
}
"""The last day of free security updates; the package `distro-info-data` has these dates."""

UBUNTU_PRO_ATTACHMENT_PATH = "var/lib/ubuntu-advantage/private/machine-token.json"
"""This file exists if the machine has an Ubuntu Pro subscription, which extends its support."""


@json_array
class TaskFailures(NamedTuple):
    """The Unix time of the last check, and the time since which each task has been failing."""

    checked_at: Annotated[float, "at"] = 0.0
    failing_since: Annotated[Mapping[str, float], "since"] = {}


class RecurringTask(NamedTuple):
    """A task that should succeed regularly, and how to report that it does not."""

    # This also returns False if the task is not expected on this node.
    is_failing: Callable[[NodeFacts], bool]
    # How long the task may fail before it is reported as overdue.
    grace_days: float
    # In the message, `{date}` stands for the date of the first failure.
    warning: NodeWarning
    # This replaces the warning's remedy on a drained node, and is disruptive.
    drained_remedy: str | None = None


def is_release_check_stale(node: NodeFacts) -> bool:
    """Return whether the web site that hosts releases has not answered recently.

    This is False on a node without a release, because the site may not have one.
    """
    if not (node.settings.bootstrap_url and node.release):
        return False
    last_check = read_last_release_check(node.paths)
    # A request that never ends is not recorded as a failure.
    is_recent = 0 <= time.time() - last_check.checked_at < 2 * RELEASE_REFETCH_SECONDS
    return last_check.is_site_unreachable or not is_recent


def has_undelivered_notifications(node: NodeFacts) -> bool:
    """Return whether notifications are waiting that the webhook has not accepted."""
    state: NotificationState | None = read_json(node.paths.notification_state, NotificationState)
    has_webhook = node.release and node.release.encrypted_webhook_url
    return bool(has_webhook and state and state.pending_messages)


def expects_weekly_patching(node: NodeFacts) -> bool:
    """Return whether a weekly patch window is configured, which turns unattended upgrades off."""
    return bool(node.release and node.release.settings.patch_window)


def has_missed_patch_window(node: NodeFacts) -> bool:
    """Return whether the last weekly patch window passed without a completed OS update."""
    last = read_patch_progress(node.paths).last_install
    # The next round of updates should be over a week and one window after the last was due.
    late_seconds = time.time() - last.due_at - 7 * DAY_SECONDS - PATCH_WINDOW_SECONDS
    return expects_weekly_patching(node) and (last.step != PatchStep.DONE or late_seconds > 0)


def has_kept_back_packages(node: NodeFacts) -> bool:
    """Return whether weekly patching skipped updates for which apt would remove packages."""
    return expects_weekly_patching(node) and (node.paths.config_dir / "kept_back").exists()


def is_os_unsupported(node: NodeFacts) -> bool:
    """Return whether this operating system release has stopped getting security updates."""
    end_date = OS_END_OF_SUPPORT.get(read_os_release(node.paths).get("VERSION_CODENAME", ""))
    if end_date is None:
        return False
    if Path(node.paths.root, UBUNTU_PRO_ATTACHMENT_PATH).exists():
        year, month_and_day = end_date.split("-", 1)
        end_date = f"{int(year) + UBUNTU_PRO_EXTRA_YEARS}-{month_and_day}"
    today = format_utc(time.time())[:10]
    return today > end_date


RECURRING_TASKS = {
    "orders": RecurringTask(
        is_release_check_stale,
        RELEASE_SITE_GRACE_SECONDS / DAY_SECONDS,
        NodeWarning(
            "release_site_unreachable",
            "the release web site is unreachable, so commands such as `drain` have no effect",
            "restore the node's access to the site. To see the error, run"
            " `grep Releases: /var/log/bootstrap/logfile.log`",
        ),
    ),
    "messages": RecurringTask(
        has_undelivered_notifications,
        1,
        NodeWarning(
            "notifications_undelivered",
            "no notification has reached the webhook since {date}",
            "correct the `notify` setting and run `active-passive publish --config cluster.toml`",
        ),
    ),
    "updates": RecurringTask(
        has_missed_patch_window,
        8,
        NodeWarning(
            "updates_overdue",
            "the weekly OS update has not succeeded since {date}",
            "fix the error that `journalctl -u patch` shows, then run `active-passive patch`",
        ),
        drained_remedy=(
            "the cluster does not update a drained node, such as a witness. While all other nodes"
            " are up, run `apt-get update && apt-get upgrade --with-new-pkgs --yes && reboot`."
            " When the node is back, end this warning with `active-passive patch`"
        ),
    ),
    "packages": RecurringTask(
        has_kept_back_packages,
        7.5,  # This lasts until after the second patch window.
        NodeWarning(
            "packages_kept_back",
            "apt has kept back updates since {date}, because they would remove packages",
            "run `apt-get dist-upgrade`, then `active-passive patch`",
            is_disruptive=True,
        ),
    ),
    "support": RecurringTask(
        is_os_unsupported,
        1,
        NodeWarning(
            "os_unsupported",
            "the node's OS version no longer gets security updates",
            "upgrade the nodes one at a time, as docs/upgrade-os.md describes",
        ),
    ),
}
"""The keys are public: they appear in metrics and notifications."""


def update_task_failures(
    previous: TaskFailures, failing_tasks: Iterable[str], now: float
) -> TaskFailures:
    """Return the currently failing tasks, each with the time at which it began to fail.

    A long or negative gap since the previous check means that the node was off or its clock was
    set. Such a gap does not count as time spent failing.
    """
    elapsed_seconds = now - previous.checked_at
    skipped_seconds = 0.0 if 0 <= elapsed_seconds < 2 * HOUR_SECONDS else elapsed_seconds
    failing_since = {
        name: min(now, began + skipped_seconds) for name, began in previous.failing_since.items()
    }
    return TaskFailures(now, {name: failing_since.get(name, now) for name in failing_tasks})


class OverdueTasksFeature(Feature):
    """Checks whether recurring tasks keep failing, and remembers failures across reboots."""

    def start_run(self) -> None:
        """Load the recorded task failures, and prepare a warning for each overdue task.

        The runtime directory has the newest record. After a reboot, the hourly copy on disk is
        used. A task is overdue once it has been failing for its `grace_days`.
        """
        self.persisted = StateFile(self.paths.overdue_state, TaskFailures())
        self.newest = StateFile(self.paths.runtime_dir / "overdue.json", self.persisted.value)
        failures = self.newest.value
        self.warnings: dict[str, NodeWarning] = {}
        for name, task in RECURRING_TASKS.items():
            since = failures.failing_since.get(name, failures.checked_at)
            if failures.checked_at - since >= task.grace_days * DAY_SECONDS:
                self.warnings[name] = self.describe_overdue_task(task, since)

    def describe_overdue_task(self, task: RecurringTask, since: float) -> NodeWarning:
        """Return the warning about a task that has been failing since a Unix time."""
        message = task.warning.message.format(date=format_utc(since)[:10])
        warning = task.warning._replace(message=message)
        release = self.node.release
        if task.drained_remedy and release and self.node.context.node_name in release.drained:
            return warning._replace(remedy=task.drained_remedy, is_disruptive=True)
        return warning

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Add the overdue tasks to this node's alerts, so that the active node can report them."""
        return context._replace(alerts=context.alerts._replace(overdue_tasks=tuple(self.warnings)))

    def list_warnings(self, _: CycleResult) -> Iterable[NodeWarning]:
        """Return a warning for each overdue task."""
        return self.warnings.values()

    def finish_run(self) -> bool:
        """Save which recurring tasks, such as the check for new releases, are failing.

        The result is always True, because a failing task is no reason to roll back an agent update.
        The copy in the runtime directory is written every time. The persistent one is written once
        an hour while a task fails, and at once when that task has recovered.
        """
        names = [name for name, task in RECURRING_TASKS.items() if task.is_failing(self.node)]
        failures = update_task_failures(self.newest.value, names, time.time())
        self.newest.save(failures)
        persisted = self.persisted.value
        is_recent = 0 <= failures.checked_at - persisted.checked_at < HOUR_SECONDS
        has_recovered = bool(persisted.failing_since.keys() - failures.failing_since.keys())
        if has_recovered or (failures.failing_since and not is_recent):
            self.persisted.save(failures)
        elif not self.persisted.path.exists():
            # Operators may rely on the file. Nothing is lost if it cannot be created.
            try_write_atomic(self.persisted.path, json.dumps(to_json(TaskFailures())))
        return True
