"""Whether this node's Apache serves the agent's pages."""

import contextlib
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import requests

from agent.config.timing import Timing
from agent.protocol.context import LocalStatus
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.runtime.keeper import is_lease_valid
from agent.runtime.peer_client import format_node_url
from agent.update.install import write_index_page
from agent.util.background import BackgroundWorker
from agent.util.files import read_optional_text, try_write_atomic
from agent.util.http_client import create_session, http_request
from agent.util.http_types import RequestError
from agent.util.paths import Paths
from agent.util.reason import Reason, parse_reason

LEASE_IGNORED_REASON = Reason(
    "lease_ignored",
    "Apache would serve probe.html after its lease: apache.conf is overridden or missing, or its"
    " time zone is not UTC",
)
# the cause of a wrong answer, by its status; docs/operate.md has the remedies
LIKELY_CAUSE_BY_STATUS = {
    200: "a cache or an application answers for it",
    301: "a redirect of all paths",
    302: "a redirect of all paths",
    403: "a rule against requests by IP address or for this file, or a time zone that is not UTC",
    404: "a site with another DocumentRoot",
}


def is_expired_probe_refused(session: requests.Session, site: str, times: Timing) -> bool:
    """Whether Apache would refuse a probe whose lease is over. Raises `Unanswered`."""
    # Apache reads the end of the lease from this query, too (apache.conf). A 404 is no refusal.
    over = time.strftime("%Y%m%d%H%M%S", time.gmtime(time.time() - 5))
    url = f"{site}/probe.html?{over}"
    return http_request(session, url, timeout_seconds=times.request_timeout_seconds).status not in (
        200,
        404,
    )


def read_expected_page(paths: Paths, path: Path) -> str | None:
    """The page that Apache should serve at this path, or None. An expired probe has no page."""
    return read_optional_text(path) if path != paths.probe or is_lease_valid(paths) else None


def find_inaccessible_directory(folder: Path) -> str:
    """Which folder on the way to this one Apache may not enter, or ""."""
    with contextlib.suppress(FileNotFoundError):
        for path in (folder, *folder.parents):
            if not (mode := path.stat().st_mode) & 1:
                return f"{path} has the mode {mode & 0o7777:o}"
    return ""


def extract_page_timestamp(page: str) -> str:
    """The time in a marker or a status, "" for other pages."""
    return page.partition('"at": "')[2].partition('"')[0]


class ApacheCheckFeature(Feature):
    """Whether this node's Apache serves the agent's pages, as peers and load balancer see them.

    It is asked once in each run and each role. After a wrong answer it is asked at each look, and a
    second wrong answer counts. Silence does not count: the peers notice that themselves.
    """

    def start_run(self) -> None:
        """Read what was wrong."""
        self.base_url = format_node_url(
            self.executor.identity.private_ip, self.settings.cluster_port
        )
        self.checker: BackgroundWorker[str] = self.background.create_worker()
        self.state_path = self.paths.runtime_dir / "unserved"  # for the next run
        self.confirmed_problem = read_optional_text(self.state_path) or ""
        self.probe_expires: bool | None = None  # whether the probe does, None if unknown
        self.last_check_failed = bool(self.confirmed_problem)
        # The role phase at the last check, or None if another check is due.
        self.checked_role: RolePhase | str | None = None

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """Say what is wrong, and ask again if it is time."""
        if self.executor.role != self.checked_role and not self.checker.is_pending:
            self.checked_role = self.executor.role
            self.checker.submit(self.check_pages_and_index)
        if self.confirmed_problem == LEASE_IGNORED_REASON.message:  # clients are still served
            return condition._replace(avoid_reason=condition.avoid_reason or LEASE_IGNORED_REASON)
        why = Reason("pages_unserved", self.confirmed_problem) if self.confirmed_problem else None
        return condition._replace(unreachable_reason=condition.unreachable_reason or why)

    def after_cycle(self, _: CycleResult) -> Mapping[str, Any]:
        """Read the answer, and show whether Apache ends a lease."""
        answer = self.checker.result(0)
        if isinstance(answer, str):
            self.confirmed_problem, self.last_check_failed = (
                answer if self.last_check_failed else "",
                bool(answer),
            )
            try_write_atomic(self.state_path, self.confirmed_problem)
        if answer:
            self.checked_role = None
        self.warning = LEASE_IGNORED_REASON.message if self.probe_expires is False else ""
        return {"probe_expires": self.probe_expires}

    def finish_run(self) -> bool:
        """New files of Apache are proven once it refuses an expired probe."""
        return bool(self.probe_expires) or "apache2" not in (
            read_optional_text(self.paths.rollback_list) or ""
        )

    def find_problem(self) -> Reason | None:
        """Ask Apache now."""
        try:
            return parse_reason(self.check_pages(create_session()))
        except RequestError as silence:
            return Reason(None, f"its Apache: {silence}")

    def check_pages_and_index(self, session: requests.Session) -> str:
        """As `why_not`. A web site without a front page gets ours."""
        why, times = self.check_pages(session), self.settings.timing
        # An agent of 0.3.0 ignores peers that have none.
        front = http_request(
            session, f"{self.base_url}/", timeout_seconds=times.request_timeout_seconds
        )
        if front.status in (403, 404):
            with contextlib.suppress(OSError):
                write_index_page(self.paths)
        return why

    def check_pages(self, session: requests.Session) -> str:
        """What is wrong with this node's Apache, or "". Raises `Unanswered`."""
        paths, times = self.paths, self.settings.timing
        self.probe_expires = is_expired_probe_refused(session, self.base_url, times)
        session.headers["Cache-Control"] = "no-cache"  # as for a peer's marker
        known = sorted(self.executor.peer_client.peers_with_marker)
        markers = [paths.document_root / f"{name}.html" for name in known[:1]]
        for path in (paths.status, *markers, paths.probe):
            if (page := read_expected_page(paths, path)) is None:
                continue
            url = f"{self.base_url}/{path.name}"
            status, body, *_ = http_request(
                session, url, timeout_seconds=times.request_timeout_seconds
            )
            is_new = extract_page_timestamp(
                body.decode("utf-8", "replace")
            ) >= extract_page_timestamp(page)
            if (status == 200 and is_new) or read_expected_page(
                paths, path
            ) is None:  # removed meanwhile
                continue
            other = " with another page" if status == 200 else ""
            usual = LIKELY_CAUSE_BY_STATUS.get(status, "its error log has the cause")
            usual = (status == 403 and find_inaccessible_directory(paths.document_root)) or usual
            return f"its Apache answers {status}{other} for /{path.name} (usually: {usual})"
        return "" if self.probe_expires else LEASE_IGNORED_REASON.message
