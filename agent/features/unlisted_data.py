"""Reports the data that the service has left on this node's own disk, outside of both lists.

The active node searches at intervals, and once more after its turn. The node remembers what it has
found, also across a reboot, because it may have the only copy. Each pass checks whether those files
are still there, so that a refusal soon ends with its cause.
"""

import functools
import logging
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.data.profile import ServiceProfile, read_installed_description, read_service_profile
from agent.data.record import (
    DATA_SEARCH_SECONDS,
    DataRecord,
    confirm_places,
    read_node_lists,
    select_unlisted,
    update_places,
)
from agent.data.scope import SearchScope, list_node_directories, read_start_of_use
from agent.data.search import search_used_node
from agent.data.unlisted import UnlistedData, format_lines_to_paste
from agent.directories.conf import list_shared_directories
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.service.outside_sandbox import capture_outside_sandbox
from agent.service.records import is_setup_unfinished
from agent.util.background import BackgroundWorker
from agent.util.clocks import read_raw_clock
from agent.util.files import write_atomic
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning
from agent.util.paths import Paths
from agent.util.state_file import StateFile

MIN_SEARCH_INTERVAL_SECONDS = 60
MAX_SEARCH_INTERVAL_SECONDS = 3600
SEARCH_PAUSE_FACTOR = 1500
"""The pause after a search is this many times its processor time, so large disks cost no more."""


class DataReport(NamedTuple):
    """What a node publishes, until it looks again."""

    data: Annotated[UnlistedData | None, "data"] = None
    warning: Annotated[NodeWarning | None, "warning"] = None
    next_search_at: Annotated[float, "next"] = 0.0  # This is on the raw monotonic clock.
    # The report is outdated once the node's version or its shared directories change.
    installation: Annotated[str, "installation"] = ""
    was_serving: Annotated[bool, "serving"] = False


UNSAVED_DATA_REPORTS: dict[Path, tuple[DataRecord, DataReport]] = {}
"""A slow search ends only after the pass of the main loop that has started it."""
UNSEARCHED_DIRECTORIES: dict[tuple[Path, bool], list[str]] = {}
"""A search that has run out of time leaves these for the next one, by root and role."""


def may_service_run(paths: Paths) -> bool:
    """Return whether the service is starting, running or stopping on this node."""
    return paths.start_allowed_flag.exists() or paths.stopping_flag.exists()


def identify_installation(paths: Paths) -> str:
    """Return a text that changes with the node's version and with its shared directories."""
    root = Path(paths.root)
    return f"{read_start_of_use(root)} {sorted(list_node_directories(root))}"


@functools.lru_cache(maxsize=1)
def read_cached_profile(root: Path, _installation: str) -> ServiceProfile:
    """Return the service's profile, which takes longer to read than a search."""
    return read_service_profile(root)


def query_open_files(paths: Paths, pids: list[str]) -> list[str]:
    """Return the files that some processes have open for writing, or none if systemd is busy."""
    root = str(paths.root).rstrip("/")
    directories = [f"{root}/proc/{pid}/fd/" for pid in pids]
    try:
        output = capture_outside_sandbox(
            "list-open-files.service",
            "list the open files of the service",
            paths.runtime_dir / "open-files.said",
            *("find", *directories, "-ignore_readdir_race"),
            *("-type", "l", "-perm", "-u+w", "-printf", r"%l\n"),  # This is the mode of opening.
        )
    except OSError:  # A process may have ended. The next search asks again.
        return []
    return [line.removeprefix(root) for line in output.splitlines()]


def search_node(paths: Paths) -> tuple[UnlistedData, bool]:
    """Return the places that the installed version does not list, and whether more is to search.

    Raises `OSError`.
    """
    root = Path(paths.root)
    profile = read_cached_profile(root, identify_installation(paths))
    query = functools.partial(query_open_files, paths)
    scope = SearchScope(root, profile, read_node_lists(root), DATA_SEARCH_SECONDS)
    # The search after a turn must cover the whole disk once more.
    key = (root, may_service_run(paths))
    found = search_used_node(scope, query, UNSEARCHED_DIRECTORIES.pop(key, ()))
    UNSEARCHED_DIRECTORIES[key] = list(scope.disk.unvisited)
    return found, bool(scope.disk.unvisited)


def describe_unlisted_data(data: UnlistedData) -> NodeWarning:
    """Return the warning about a service whose `[service]` table lacks places."""
    lines = " and ".join(format_lines_to_paste(data))
    remedy = f"set {lines} in [service], and run {PUBLISH_COMMAND}"
    if any(place.volume_store for place in data.places):
        remedy = (
            "save the data of the anonymous volume while its container still runs, mount one of"
            f" `directories` in its place with --volume, {remedy}"
        )
    return NodeWarning(
        "data_not_shared",
        f"the service has files in {', '.join(data.paths)}, which a failover leaves behind",
        remedy,
    )


def describe_guessed_data(data: UnlistedData) -> NodeWarning:
    """Return the warning about files of root that may be the service's."""
    lines = " and ".join(format_lines_to_paste(data))
    return NodeWarning(
        "data_not_shared",
        f"root has written files in {', '.join(data.paths)}, which a failover leaves behind",
        f"if they are the service's data, set {lines} in [service], and run {PUBLISH_COMMAND};"
        " otherwise move them to /root or /var/backups, or list them in local_directories",
    )


def make_data_report(root: Path, record: DataRecord, lists: UnlistedData) -> DataReport:
    """Return what to publish. Only certain places are published as data, on which commands act."""
    data = select_unlisted(root, record.places, lists)
    certain = data._replace(places=tuple(place for place in data.places if place.is_certain))
    if certain.places:
        return DataReport(certain, describe_unlisted_data(certain))
    return DataReport(warning=describe_guessed_data(data) if data.places else None)


def are_shared_directories_unused(paths: Paths) -> bool:
    """Return whether this node serves, and has shared directories, all of which are empty."""
    directories = list_shared_directories(paths.root) if paths.probe.exists() else []
    try:
        is_unused = bool(directories) and not any(any(each.iterdir()) for each in directories)
    except OSError:
        return False
    return is_unused and paths.probe.exists()  # A demotion unmounts the directories.


def find_unused_directories(paths: Paths) -> NodeWarning | None:
    """Warn if a service without `[service]` has all of its data outside of the shared disk.

    Such a service cannot say which of its local data is only a cache.
    """
    if not are_shared_directories_unused(paths):
        return None
    found, _ = search_node(paths)
    if not found.places or not are_shared_directories_unused(paths):
        return None
    return NodeWarning(
        "data_not_shared",
        f"the service has data on this node's own disk and none in {', '.join(found.directories)},"
        " so a failover would leave the data behind",
        "share the directories that `active-passive check` names",
    )


def review_local_data(paths: Paths, record: DataRecord) -> tuple[DataRecord, DataReport]:
    """Search if the service has run. Return what to remember and to publish. Raises `OSError`."""
    root = Path(paths.root)
    is_installed = not is_setup_unfinished(paths)
    if is_installed and not read_installed_description(root):
        return DataRecord(), DataReport(warning=find_unused_directories(paths))
    found = read_node_lists(root)
    is_search_owed = record.is_search_owed
    if is_search_owed and is_installed:
        was_running = may_service_run(paths)
        found, is_unfinished = search_node(paths)
        is_search_owed = was_running or is_unfinished
    record = DataRecord(update_places(root, record, found), is_search_owed)
    return record, make_data_report(root, record, found)


def confirm_local_data(paths: Paths, record: DataRecord) -> tuple[DataRecord, DataReport]:
    """Return what to remember and to publish after a look at the remembered places alone."""
    root = Path(paths.root)
    remembered_paths = [each.place.path for each in record.places]
    record = record._replace(places=confirm_places(root, record, remembered_paths))
    return record, make_data_report(root, record, read_node_lists(root))


class UnlistedDataFeature(Feature):
    """Keeps the node's report of unlisted data up to date."""

    def start_run(self) -> None:
        """Load the last results."""
        self.record = StateFile(self.paths.data_record, DataRecord())
        self.report = StateFile(self.paths.runtime_dir / "UnlistedDataFeature.json", DataReport())
        self.searcher: BackgroundWorker[None] = self.create_worker()
        self.installation = identify_installation(self.paths)
        self.reviewed_roles: set[bool] = set()  # A pass has one review for each role, at most.

    def after_cycle(self, _: CycleResult) -> Mapping[str, Any]:
        """Start a search if one is due, and return the last report."""
        self._collect_result(0)
        is_serving = self.paths.probe.exists()
        # The service may write before it serves, and the node may crash before the next search.
        if not self.record.value.is_search_owed and self.paths.start_allowed_flag.exists():
            self.record.save(self.record.value._replace(is_search_owed=True))
        is_free = not self.searcher.is_pending and is_serving not in self.reviewed_roles
        record = self.record.value
        if is_free and self._is_due(is_serving=is_serving):
            self.reviewed_roles.add(is_serving)
            self.searcher.submit(lambda _: self._review(record, is_serving=is_serving))
        elif is_free and record.places and self.report.value.warning:
            self.reviewed_roles.add(is_serving)
            report = self.report.value
            self.searcher.submit(lambda _: self._confirm(record, report))
        data = self.report.value.data
        return {"unlisted_data": data} if data else {}

    def list_warnings(self, _: CycleResult) -> Iterator[NodeWarning]:
        """Yield the warning of the last report."""
        if warning := self.report.value.warning:
            yield warning

    def finish_run(self) -> bool:
        """Wait briefly for a search in progress, because the process may exit, and return True."""
        self._collect_result(self.settings.timing.optional_wait_seconds)
        return True

    def _is_due(self, *, is_serving: bool) -> bool:
        """Return whether the last report is outdated."""
        report = self.report.value
        if self.record.value == DataRecord() and not report.data and not report.warning:
            return False
        if read_raw_clock() >= report.next_search_at or report.installation != self.installation:
            return True
        if is_serving:
            return not report.was_serving
        return self.record.value.is_search_owed and not may_service_run(self.paths)

    def _review(self, record: DataRecord, *, is_serving: bool) -> None:
        """Review the node's data, and leave the result for the main thread to save."""
        started_at = time.thread_time()
        profile_reads = read_cached_profile.cache_info().misses
        try:
            record, report = review_local_data(self.paths, record)
        except OSError as error:  # systemd may be busy. The search stays due.
            logging.warning("Could not search for unlisted data: %s", error)
            return
        # The next search is much cheaper than one that had to read the profile.
        is_typical = read_cached_profile.cache_info().misses == profile_reads
        pause = SEARCH_PAUSE_FACTOR * (time.thread_time() - started_at) if is_typical else 0
        pause = min(max(pause, MIN_SEARCH_INTERVAL_SECONDS), MAX_SEARCH_INTERVAL_SECONDS)
        report = report._replace(
            next_search_at=read_raw_clock() + pause,
            installation=self.installation,
            was_serving=is_serving,
        )
        UNSAVED_DATA_REPORTS[self.report.path] = (record, report)

    def _confirm(self, record: DataRecord, report: DataReport) -> None:
        """Check the reported places, and leave the result for the main thread to save."""
        record, new = confirm_local_data(self.paths, record)
        report = report._replace(data=new.data, warning=new.warning)
        UNSAVED_DATA_REPORTS[self.report.path] = (record, report)

    def _collect_result(self, timeout_seconds: float) -> None:
        """Save the result of a search that has ended."""
        self.searcher.result(timeout_seconds)
        if result := UNSAVED_DATA_REPORTS.pop(self.report.path, None):
            record, report = result
            # A new turn may have begun during the search.
            is_owed = record.is_search_owed or may_service_run(self.paths)
            self.record.save(record._replace(is_search_owed=is_owed))
            self.report.save(report)
            if report.data:
                lines = "".join(f"{path}\n" for path in report.data.paths)
                write_atomic(self.paths.unlisted_data_flag, lines)
            else:
                self.paths.unlisted_data_flag.unlink(missing_ok=True)
