"""Warns before a failover if the service could not use the shared disk on this node.

The agent's sandbox has no access to the disk, so `disk.py` does the checking (agent/disk/).
"""

import contextlib
import logging
import time
from collections.abc import Iterator, Mapping
from typing import Any

from agent.disk.findings import (
    DISK_FINDINGS_NAME,
    DISK_TAKEN_FLAG_NAME,
    DiskFinding,
    PromotionFailure,
    parse_disk_findings,
    read_disk_findings,
)
from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.runtime.takeover import add_takeover_blocker
from agent.service.records import linked_units, list_pause_files
from agent.service.service_status import ServiceState
from agent.service.systemd import DISK_UNIT
from agent.util.bounded_commands import run_command
from agent.util.http_types import RequestError
from agent.util.node_warning import NodeWarning
from agent.util.systemctl import run_systemd_command
from agent.util.systemd_queue import SYSTEMD_QUEUE

DISK_REFRESH_SECONDS = 60
DISK_CHECK_TIMEOUT_SECONDS = 90


def lower_first_letter(text: str) -> str:
    """Return a sentence of `disk.py` in the form that a warning has."""
    return text[:1].lower() + text[1:]


def start_disk_program(subcommand: str) -> None:
    """Run a subcommand of `disk.py` outside the agent's sandbox, without waiting for it."""
    unit = f"disk-task@{subcommand}.service"
    with contextlib.suppress(OSError):  # systemd may be busy, and the next run tries again.
        run_systemd_command("systemctl", "start", "--no-block", unit)


class SharedDiskFeature(Feature):
    """Has `disk.py` check the shared disk, and publishes its findings as warnings."""

    def start_run(self) -> None:
        """Find out whether this node uses the shared disk."""
        self.has_disk = DISK_UNIT in linked_units(self.paths)
        self.active_peer_has_disk = False
        self.findings_path = self.paths.runtime_dir / DISK_FINDINGS_NAME

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Notice that the active node has begun to use a disk, or has taken it from this node."""
        self.active_peer_has_disk = any(
            marker.is_active and DISK_UNIT in marker.enabled_units
            for marker in result.view.markers.values()
        )
        self.clear_failures_after_takeover(result)
        return {}

    def clear_failures_after_takeover(self, result: CycleResult) -> None:
        """Reset the units that failed because another node took the disk from under them."""
        flag = self.paths.runtime_dir / DISK_TAKEN_FLAG_NAME
        service = result.view.observation.service
        if result.state.has_role or service.state != ServiceState.STOPPED or not flag.exists():
            return

        def reset_units() -> None:
            with contextlib.suppress(OSError):  # systemd may be busy. A later cycle tries again.
                if service.failed_units:
                    run_systemd_command("systemctl", "reset-failed", *service.failed_units)
                flag.unlink()
                logging.info("Another node took over the shared disk while this node was using it")

        # After a promotion, the reset could hide a new failure.
        SYSTEMD_QUEUE.submit("disk_takeover", reset_units, blocks_promotion=True)

    def convert_finding(self, finding: DiskFinding) -> NodeWarning:
        """Convert a problem that the program `disk.py` has found on the shared disk to a warning.

        The warning keeps this node from taking over if its promotion is certain to fail.
        """
        # disk.py is one of the files that an agent update replaces, and it is not run until then.
        # Its last findings may be stale by now, and must not block a takeover.
        is_current = not self.node.has_outdated_files
        return NodeWarning(
            finding.code,
            lower_first_letter(finding.message),
            lower_first_letter(finding.remedy),
            should_notify=finding.code != "disk_directory_pending",
            blocks_takeover=finding.failure == PromotionFailure.CERTAIN and is_current,
        )

    def read_findings(self) -> Iterator[NodeWarning]:
        """Yield the findings that `disk.py` has saved, as warnings."""
        if self.has_disk:
            yield from map(self.convert_finding, read_disk_findings(self.findings_path))

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Keep this node out of planned moves if it is certain to fail in taking the disk."""
        return add_takeover_blocker(context, self.read_findings())

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield the findings that `disk.py` has saved, and whether it has stopped the service."""
        yield from self.read_findings()
        is_stopped = result.state.has_role and result.state.node_outage
        if is_stopped and list_pause_files(self.paths):
            yield NodeWarning(
                "disk_copy_unfinished",
                "the service is stopped while disk.py moves a directory onto or off the disk",
                "wait for that command. The service starts again by itself",
                should_notify=False,
            )

    def finish_run(self) -> bool:
        """Start `disk.py` in the background if it has work to do, and return True.

        The result is always True, because False would count against a newly updated agent.
        """
        if self.node.has_outdated_files:  # An outdated disk.py may lack these commands.
            return True
        if self.has_disk and self.is_check_due():
            SYSTEMD_QUEUE.submit("disk_task", lambda: start_disk_program("refresh"))
        elif not self.has_disk and self.active_peer_has_disk:
            SYSTEMD_QUEUE.submit(
                "disk_task", lambda: start_disk_program("link-unit"), blocks_promotion=True
            )
        return True

    def is_check_due(self) -> bool:
        """Return True once a minute, and always while there is a finding, to show a repair soon."""
        try:
            age_seconds = abs(time.time() - self.findings_path.stat().st_mtime)
        except OSError:
            return True
        return age_seconds >= DISK_REFRESH_SECONDS or bool(read_disk_findings(self.findings_path))

    def find_problems(self) -> list[NodeWarning]:
        """Have `disk.py` check the shared disk now, and return why this node can't use the disk."""
        # While this node's files await an update, its disk.py may lack the subcommand.
        if not self.has_disk or self.node.has_outdated_files:
            return []
        program = self.paths.config_dir / "disk.py"
        command = ["/usr/bin/python3", "-B", str(program), "list-findings"]
        try:
            _, output = run_command(command, timeout_seconds=DISK_CHECK_TIMEOUT_SECONDS)
            return [self.convert_finding(finding) for finding in parse_disk_findings(output)]
        except RequestError as error:
            cause = str(error)
        except ValueError:
            cause = output.strip()  # disk.py has printed an error instead of JSON.
        return [NodeWarning("disk_check_failed", f"could not check the shared disk: {cause}", "")]
