"""Check the shared data before `start` lets the service run on it."""

import time

from deploy import CommandError
from deploy.operations.stop_start.hold_reports import NodeReport, NodeSurvey
from deploy.status.explaining.hints import format_name_list

MOUNT_TIMEOUT_SECONDS = 120
"""After a boot, the node needs an election before it mounts the shared disk again."""


def validate_data(survey: NodeSurvey, *, allow_empty: bool) -> None:
    """Wait until the data can be checked, and raise `CommandError` if it may be incomplete."""
    wait_for_mounts(survey, allow_empty=allow_empty)
    validate_restore_is_finished(survey)
    if not allow_empty and (problem := explain_missing_data(survey)):
        raise CommandError(
            f"The service stays stopped. {problem} To start it anyway, run"
            " `active-passive start --allow-empty`."
        )


def wait_for_mounts(survey: NodeSurvey, *, allow_empty: bool) -> None:
    """Renew the reports until a node has mounted what the checks read, or the time is up."""

    def lacks_mounts() -> bool:
        holder = None if allow_empty else find_data_holder(survey)
        return is_restore_unknown(survey) or bool(holder and list_unmounted(survey, holder))

    if not lacks_mounts():
        return
    survey.session.echo(
        f"Waiting up to {MOUNT_TIMEOUT_SECONDS} s for {survey.stop.node} to mount the shared disk."
    )
    deadline = time.monotonic() + MOUNT_TIMEOUT_SECONDS
    while lacks_mounts() and time.monotonic() < deadline:
        time.sleep(1)
        survey.fetch_reports()


def is_restore_unknown(survey: NodeSurvey) -> bool:
    """Return whether `restore` has stopped the service, and no node can read its outcome."""
    reached = [survey.reports[name] for name in survey.undrained_nodes if name in survey.reports]
    is_held = any(report.hold.is_held for report in reached)
    has_disk = any(each.hold.is_restore_unfinished is not None for each in survey.reports.values())
    return bool(survey.stop.restore_id) and is_held and not has_disk


def validate_restore_is_finished(survey: NodeSurvey) -> None:
    """Raise `CommandError` if `restore` has left incomplete data, or may have."""
    if any(report.hold.is_restore_unfinished for report in survey.reports.values()):
        raise CommandError(
            "Nothing was changed, because a restore is unfinished, and the data is incomplete."
            " Repeat `active-passive restore`, or run `active-passive restore --undo`."
        )
    if is_restore_unknown(survey):
        raise CommandError(
            "Nothing was changed, because no node has the shared disk, which says whether the"
            " restore has finished. Run `active-passive stop` to mount it, and then"
            " `active-passive start`."
        )


def find_data_holder(survey: NodeSurvey) -> NodeReport | None:
    """Return the node that has the data or is to get it, unless a `start` has lifted its hold."""
    report = survey.reports.get(survey.stop.node)
    report = next((each for each in survey.reports.values() if each.hold.has_files), report)
    return report if report and report.hold.is_held else None


def list_filled_at_stop(survey: NodeSurvey, holder: NodeReport) -> list[str]:
    """Return those of a node's shared directories that had files at `stop`."""
    return [path for path in survey.stop.filled_directories if path in holder.hold.directories]


def list_unmounted(survey: NodeSurvey, holder: NodeReport) -> list[str]:
    """Return the directories that had files at `stop`, and that a node has not mounted."""
    expected = list_filled_at_stop(survey, holder)
    return [path for path in expected if path not in holder.hold.has_files]


def explain_missing_data(survey: NodeSurvey) -> str:
    """Return why `start` might serve an empty directory that had files at `stop`, or ""."""
    holder = find_data_holder(survey)
    if not holder:
        return ""
    view, hold = holder
    if unmounted := list_unmounted(survey, holder):
        return (
            f"{view.node} has not mounted {format_name_list(unmounted)}, so the data cannot be"
            " checked. Run `active-passive stop` to mount it, and then `active-passive start`."
        )
    if empty := [path for path in list_filled_at_stop(survey, holder) if not hold.has_files[path]]:
        return (
            f"There are no files in {format_name_list(empty)} on {view.node}, but there were at"
            " `stop`. Finish the restore, and then run `active-passive start` again."
        )
    return ""
