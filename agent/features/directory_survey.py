"""Finds out, through the heartbeats, which nodes have files in a new version's directories.

`disk.py` reads the result, and shares a directory without the operator if no other node has any.
"""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.directories.conf import read_directories_conf
from agent.directories.content import contains_files, read_listed_directories
from agent.directories.survey import (
    DIRECTORY_SURVEY_NAME,
    DirectorySurvey,
    PeerFiles,
    read_directory_survey,
)
from agent.features.shared_disk import start_disk_program
from agent.protocol.context import ClusterContext
from agent.protocol.directory_report import DirectoryReport
from agent.protocol.marker import Marker
from agent.protocol.rollout import UNPROVEN_VERSION
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.util.background import BackgroundWorker
from agent.util.files import write_atomic
from agent.util.state_file import StateFile
from agent.util.systemd_queue import SYSTEMD_QUEUE

MAX_QUESTION_CHARS = 800  # A heartbeat is small, and repeats each path for each cluster key.


class SurveyProgress(NamedTuple):
    """What this node has been asked, and has last answered."""

    asked: Annotated[DirectoryReport, "asked"] = DirectoryReport()
    answered: Annotated[DirectoryReport, "answered"] = DirectoryReport()


def limit_question(directories: Iterable[Path | str]) -> tuple[str, ...]:
    """Return as many of the directories as fit into a heartbeat."""
    names = sorted(set(map(str, directories)))
    while sum(map(len, names)) > MAX_QUESTION_CHARS:
        names.pop()
    return tuple(names)


def judge_peer_files(marker: Marker | None, directory: str, own_build: str) -> PeerFiles:
    """Return what a peer's heartbeat, or the lack of one, says about its copy of a directory."""
    if marker is None:
        return PeerFiles.UNREACHABLE
    report = marker.directories or DirectoryReport()
    if directory not in report.has_files:
        return PeerFiles.AWAITED if marker.build == own_build else PeerFiles.OTHER_AGENT
    if report.has_files[directory]:
        return PeerFiles.SOME
    return PeerFiles.NONE if report.is_final and not marker.is_active else PeerFiles.NONE_SO_FAR


def summarize_answers(result: CycleResult, directories: Iterable[str]) -> DirectorySurvey:
    """Return what the peers have said about the directories in an election cycle."""
    context = result.context
    markers = result.view.markers
    build = context.software.build
    reports = [marker.directories for marker in markers.values() if marker.directories]
    unlisted = context.directories.unlisted if context.directories else ()
    return DirectorySurvey(
        answers={
            name: {peer: judge_peer_files(markers.get(peer), name, build) for peer in context.peers}
            for name in directories
        },
        dropped=[name for name in unlisted if any(name in report.in_use for report in reports)],
        active_peer=next((peer for peer, marker in markers.items() if marker.is_active), ""),
        term=result.state.term if result.state.has_role else 0,
    )


class NewDirectoriesFeature(Feature):
    """Asks the peers about this node's new directories, and answers their questions."""

    def start_run(self) -> None:
        """Load the questions and answers of the previous pass."""
        runtime_dir = self.paths.runtime_dir
        self.progress = StateFile(runtime_dir / "directory_questions.json", SurveyProgress())
        self.survey = read_directory_survey(runtime_dir)
        self.searcher: BackgroundWorker[dict[str, bool]] = self.create_worker()
        self.was_passive_throughout_search = False

    def may_ask(self, context: ClusterContext) -> bool:
        """Return whether a rollout has given this node a version that has not passed its trial.

        On any other node, a directory that the shared disk lacks has been lost, and is not new.
        """
        step = context.application.rollout_step
        if context.application.proven_version != UNPROVEN_VERSION or not step.version:
            return False
        # Until a version has served, a machine that has joined may run a server that no role stops.
        return bool(step.last_proven_version) or not (self.paths.config_dir / "joined").exists()

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Return the context with this node's questions and answers, if it has any."""
        report = self.answer_questions(context)
        if self.may_ask(context):
            listed = read_listed_directories(self.paths.root)
            shared = read_directories_conf(self.paths.root).stale_local_copies
            new = limit_question(listed - shared)
            unlisted = limit_question(shared - listed) if new else ()
            report = report._replace(new=new, unlisted=unlisted)
        return context if report == DirectoryReport() else context._replace(directories=report)

    def answer_questions(self, context: ClusterContext) -> DirectoryReport:
        """Look for files in the directories that were asked about, and return the answers."""
        asked, answered = self.progress.value
        if not asked.new:
            return DirectoryReport()
        if not self.searcher.is_pending:
            self.was_passive_throughout_search = True
            self.searcher.submit(lambda _: self.search_directories(asked.new))
        if self.node.role:
            self.was_passive_throughout_search = False
            answered = answered._replace(is_final=False)
        found = self.searcher.result(self.settings.timing.optional_wait_seconds)
        if isinstance(found, dict):
            answered = DirectoryReport(has_files=found, is_final=self.was_passive_throughout_search)
        status = context.application
        if status.proven_version == (status.rollout_step.last_proven_version or None):
            listed = read_listed_directories(self.paths.root)
            in_use = tuple(name for name in asked.unlisted if Path(name) in listed)
            answered = answered._replace(in_use=in_use)
        self.progress.save(SurveyProgress(asked, answered))
        return answered

    def search_directories(self, names: Iterable[str]) -> dict[str, bool]:
        """Return whether this node has files in each directory, or cannot see its own copy."""
        # The agent has a private /var/tmp, and a mount hides the copy of a once shared directory.
        hidden = {Path("/var/tmp")}  # noqa: S108
        hidden |= read_directories_conf(self.paths.root).stale_local_copies
        return {
            name: any(Path(name).is_relative_to(p) or p.is_relative_to(name) for p in hidden)
            or contains_files(Path(self.paths.root, name.lstrip("/")))
            for name in names
        }

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Remember the questions of all nodes, and pass the peers' answers on to `disk.py`."""
        of_peers = (marker.directories for marker in result.view.markers.values())
        reports = [report for report in (result.context.directories, *of_peers) if report]
        asked = DirectoryReport(
            new=limit_question(name for report in reports for name in report.new),
            unlisted=limit_question(name for report in reports for name in report.unlisted),
        )
        if asked != self.progress.value.asked:
            answered = self.progress.value.answered if asked.new else DirectoryReport()
            self.progress.save(SurveyProgress(asked, answered))
        # An installation may reach its directories before the first question has gone out.
        is_open = asked.new or self.may_ask(result.context)
        self.save_survey(summarize_answers(result, asked.new) if is_open else None)
        return {}

    def save_survey(self, survey: DirectorySurvey | None) -> None:
        """Write or delete the file for `disk.py`, and have new answers judged at once."""
        if survey == self.survey:
            return
        path = self.paths.runtime_dir / DIRECTORY_SURVEY_NAME
        if survey is None:
            path.unlink(missing_ok=True)
        else:
            write_atomic(path, json.dumps(survey._asdict()))
        self.survey = survey
        if survey and survey.answers and not self.node.role:
            SYSTEMD_QUEUE.submit("disk_task", lambda: start_disk_program("refresh"))
