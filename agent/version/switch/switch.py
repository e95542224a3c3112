"""Carries out the agent's order to get a version in place. cluster-switch.service runs this.

A switch on the active node lives only while its order and its term do. In every other case, which
includes a crash of this program, the old files come back.
"""

import json
import time
from collections.abc import Callable
from typing import Any

from agent.config.timing import CANARY_START_TIMEOUT_SECONDS, MAX_JOB_WAIT_SECONDS
from agent.protocol.rollout import SWITCH_INTERRUPTED
from agent.util.clocks import read_raw_clock
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import to_json
from agent.util.programs import run_program
from agent.util.refusal import RefusalError
from agent.util.systemctl import notify_systemd
from agent.version.install.description import DESCRIPTION_NAME, NodeService
from agent.version.install.setup_state import SetupError, SetupPaths
from agent.version.install.units import UNIT_DIR
from agent.version.switch.journal import (
    Journal,
    Side,
    close_journal,
    exchange_files,
    open_journal,
    read_journal,
    remove_work_directories,
)
from agent.version.switch.order import (
    SwitchPhase,
    Verdict,
    read_switch_order,
    read_switch_report,
)
from agent.version.switch.restart import (
    ALONE,
    StartJudge,
    close_gate,
    find_lost_unit,
    list_busy_units,
    open_gate,
    run_systemctl,
)
from agent.version.switch.staging import NeedsInstallerError, stage_version
from agent.version.switch.unit_plan import RestartPlan, plan_restart

VERDICT_WAIT_SECONDS = 3600.0
WATCHDOG_SECONDS = 30
KILL_SECONDS = 30
APACHE_NAME = "apache2"  # With a suffix, render_files.py would make this the cluster's own Apache.


class Switch:
    """One run of the program."""

    def __init__(self, paths: SetupPaths, site_url: str) -> None:
        self.paths = paths
        self.site_url = site_url
        self.order = read_switch_order(paths)
        self.report = read_switch_report(paths, self.order)
        self.start_seconds = max(self.order.start_seconds, CANARY_START_TIMEOUT_SECONDS)
        # Both versions have the same base, and so the same values in the fields that are used here.
        description = (paths.files_dir / DESCRIPTION_NAME).read_bytes()
        self.service = NodeService(**json.loads(description))
        self.saved_plan = paths.switch_work_dir / "plan.json"

    def update_report(self, phase: SwitchPhase, **fields: Any) -> None:
        """Tell the agent how far the switch is."""
        since = self.report.since if phase == self.report.phase else read_raw_clock()
        self.report = self.report._replace(phase=phase, since=since, **fields)
        write_atomic(self.paths.switch_report, json.dumps(to_json(self.report)))

    def is_term_running(self) -> bool:
        """Return whether the node is active in the order's term, and `stop` does not hold it."""
        lease = (read_optional_text(self.paths.lease) or "").split()
        is_active = self.paths.start_allowed_flag.exists() and lease[:1] == [str(self.order.term)]
        return is_active and not self.paths.hold_boot_rule.exists()

    def require_order(self) -> None:
        """Read the order again. Raise `SetupError` if the new version is no longer wanted."""
        self.order = read_switch_order(self.paths)
        if self.order.verdict == Verdict.UNDO or not self.order.is_open:
            raise SetupError(self.order.problem)
        if self.order.verdict != Verdict.KEEP and not self.is_term_running():
            raise SetupError(SWITCH_INTERRUPTED)

    def wait_until(self, is_done: Callable[[], object], seconds: float, pause: float) -> bool:
        """Poll a condition for a limited time, and return whether it has come true."""
        deadline = time.monotonic() + seconds
        while not is_done():
            if time.monotonic() > deadline:
                return False
            notify_systemd("WATCHDOG=1")
            time.sleep(pause)
        return True

    def wait_for_new_version(self, is_done: Callable[[], object], what: str, pause: float) -> None:
        """Wait for a step of the new version's start. Raises `SetupError`."""

        def poll() -> object:
            self.require_order()
            return is_done()

        if not self.wait_until(poll, self.start_seconds, pause):
            raise SetupError(f"{what} within {self.start_seconds / 60:.0f} minutes")

    def plan(self) -> RestartPlan:
        """Return what a restart would do now."""
        return plan_restart(self.paths, self.service.keep_running or ())

    def close_gate_between_jobs(self) -> RestartPlan:
        """Wait until no job runs and the agent expects the restart, and close the gate."""
        deadline = time.monotonic() + MAX_JOB_WAIT_SECONDS
        while True:
            self.require_order()
            plan = self.plan()
            if plan.refusing:
                raise NeedsInstallerError(f"{plan.refusing[0]} refuses a restart")
            if plan.jobs and time.monotonic() < deadline:
                self.update_report(SwitchPhase.STAGING, job=plan.jobs[0])
                time.sleep(1)
                continue
            self.update_report(SwitchPhase.READY, job="", units=(*plan.gated, *plan.sockets))
            self.wait_for_new_version(
                lambda: self.order.permit == self.report.request, "the agent did not answer", 0.05
            )
            notify_systemd(f"WATCHDOG_USEC={WATCHDOG_SECONDS * 10**6}")
            close_gate(self.paths, plan.gated)
            plan = self.plan()
            if not plan.jobs or time.monotonic() >= deadline:
                return plan
            open_gate()
            self.update_report(SwitchPhase.STAGING, request=self.report.request + 1)
            notify_systemd("WATCHDOG_USEC=0")

    def request_restart(self, plan: RestartPlan) -> None:
        """Have systemd stop the units, and queue their starts behind the gate."""
        run_systemctl("stop", "--no-block", ALONE, units=[*plan.jobs, *plan.stopped])
        run_systemctl("restart", "--no-block", ALONE, units=plan.restarted)

    def exchange(self, journal: Journal, side: Side) -> None:
        """Put one side's files in place, and tell the programs that keep running."""
        began_at = time.monotonic()
        exchange_files(journal, side, on_progress=lambda: notify_systemd("WATCHDOG=1"))
        if any(path.startswith(f"{UNIT_DIR}/") for path in journal.slots):
            run_program("systemctl", "daemon-reload")
        listed = {name.removesuffix(".service") for name in self.service.units}
        if self.service.uses_apache and APACHE_NAME not in listed:  # It runs on every node.
            run_systemctl("try-reload-or-restart", "--no-block", units=[APACHE_NAME])
        print(f"The {side} files are in place after {time.monotonic() - began_at:.2f} s.")

    def try_new_version(self, journal: Journal) -> None:
        """Switch the service, and return once the version is proven. Raises `SetupError`."""
        plan = self.close_gate_between_jobs()
        write_atomic(self.saved_plan, json.dumps(plan._asdict()))
        self.update_report(SwitchPhase.RESTARTING)
        open_journal(self.paths, journal)
        print(f"Restarting {', '.join(plan.restarted)}.")
        self.request_restart(plan)
        self.wait_for_stop(plan)
        self.exchange(journal, "new")
        self.require_order()
        open_gate()
        judge = StartJudge(self.paths, plan, self.service.silence_seconds)

        def has_started() -> bool:
            result = judge.has_started()
            self.require_kept_units(plan)
            if judge.problem:
                raise SetupError(judge.problem)
            return result

        self.wait_for_new_version(has_started, "the new version did not start", 0.1)
        self.update_report(SwitchPhase.SERVING)
        print("The new version serves.")

        def is_proven() -> bool:
            self.require_order()
            return self.order.verdict == Verdict.KEEP

        if not self.wait_until(is_proven, VERDICT_WAIT_SECONDS, 0.1):
            raise SetupError("the new version did not stay healthy for a whole trial period")

    def require_kept_units(self, plan: RestartPlan) -> None:
        """Raise `SetupError` if a server has ended that was to keep running."""
        if unit := find_lost_unit(plan.kept):
            raise SetupError(f"{unit} failed or exited")

    def undo_on_active_node(self, journal: Journal) -> None:
        """Bring the old files and processes back, and say so if a failover has to do that."""
        notify_systemd(f"WATCHDOG_USEC={WATCHDOG_SECONDS * 10**6}")
        first_plan = RestartPlan(**json.loads(self.saved_plan.read_bytes()))
        close_gate(self.paths, first_plan.gated)
        if unit := find_lost_unit(first_plan.kept):
            self.update_report(SwitchPhase.UNDOING, obstacle=f"{unit} failed or exited")
        now = self.plan()
        others = [name for name in now.restarted if name not in first_plan.restarted]
        restarted = [*others, *first_plan.restarted]
        plan = first_plan._replace(jobs=now.jobs, stopped=now.stopped, restarted=restarted)
        self.request_restart(plan)
        # A socket fails together with its service, and would refuse its clients.
        run_systemctl("reset-failed", units=[*restarted, *plan.sockets])
        run_systemctl("start", "--no-block", ALONE, units=plan.sockets)
        self.wait_for_stop(plan)
        self.exchange(journal, "old")
        if not self.is_term_running():  # `stop` or a demotion may have come before the requests.
            run_systemctl("stop", "--no-block", units=[*restarted, *plan.sockets])
            return
        open_gate()
        judge = StartJudge(self.paths, plan, self.service.silence_seconds)

        def has_ended() -> bool:
            if judge.has_started() or not self.is_term_running():
                return True
            if judge.problem and not self.report.obstacle:
                obstacle = f"the old version has not come back: {judge.problem.partition(';')[0]}"
                self.update_report(SwitchPhase.UNDOING, obstacle=obstacle)
            return bool(self.report.obstacle)

        self.wait_until(has_ended, self.start_seconds, 0.1)

    def wait_for_stop(self, plan: RestartPlan) -> None:
        """Wait until the units have no processes, and kill them when a move would do so.

        Raises `OSError`. In an undoing, systemd then runs this program again.
        """

        def has_stopped() -> bool:
            return not list_busy_units(plan.ending)

        if self.wait_until(has_stopped, self.order.stop_seconds, 0.01):
            return
        deadline = time.monotonic() + KILL_SECONDS
        while busy_units := list_busy_units(plan.ending):  # A kill lets the next stops begin.
            if time.monotonic() > deadline:
                raise TimeoutError(f"{busy_units[0]} has not stopped")
            print(f"Killing {', '.join(busy_units)}, because `stop_seconds` have passed.")
            run_systemctl("kill", "--signal=KILL", units=busy_units)
            self.wait_until(has_stopped, 2, 0.01)

    def undo(self) -> None:
        """Bring the old version back."""
        journal = read_journal(self.paths)
        if self.is_term_running():
            self.undo_on_active_node(journal)
            return
        if self.order.term:  # The demotion or `stop` is ending the units.
            plan = self.plan()
            run_systemctl("stop", "--no-block", units=plan.ending)  # A start may be queued.
            self.wait_for_stop(plan)
        self.exchange(journal, "old")

    def get_new_version(self) -> None:
        """Stage the version, and exchange the files if the agent keeps wanting that."""
        has_journal = self.paths.switch_journal.exists()
        is_proven = self.order.verdict == Verdict.KEEP and self.report.phase != SwitchPhase.UNDOING
        if has_journal and is_proven:
            self.exchange(read_journal(self.paths), "new")  # A power cut may have lost renames.
            return
        if is_proven and self.order.term:
            return  # The journal is closed, and a reboot has lost the report.
        if has_journal or self.report.phase != SwitchPhase.NOT_STARTED:
            raise SetupError("the switch to the new version was interrupted")
        self.require_order()
        self.update_report(SwitchPhase.STAGING)
        print(f"Preparing version {self.order.version}.")
        journal = stage_version(self.paths, self.order, self.site_url)
        if self.order.term:
            self.try_new_version(journal)
        else:
            open_journal(self.paths, journal)
            self.exchange(journal, "new")

    def give_up(self, problem: str) -> None:
        """Report why the new version has failed, and undo whatever has been changed."""
        problem = self.report.problem or problem
        print(f"The new version is given up, because {problem}.")
        if self.paths.switch_journal.exists():
            self.update_report(SwitchPhase.UNDOING, problem=problem)
            self.undo()
        else:
            self.update_report(self.report.phase, problem=problem)

    def run(self) -> None:
        """Carry out the order, or end one that a crash has interrupted. Raises `OSError`."""
        if not self.order.is_open or self.report.phase == SwitchPhase.ENDED:
            return
        try:
            self.get_new_version()
        except NeedsInstallerError as error:
            print(f"The version needs the installer, because {error}.")
            self.update_report(SwitchPhase.STAGING, needs_installer=True)
        except (SetupError, RefusalError) as error:
            self.give_up(str(error))
        except OSError as error:
            print(error)  # It might contain private details.
            self.give_up("the files could not be changed; see `journalctl -u cluster-switch`")
        open_gate()
        notify_systemd("WATCHDOG_USEC=0")  # A sync can take long.
        if self.paths.switch_journal.exists():
            close_journal(self.paths)
        remove_work_directories(self.paths)
        self.update_report(SwitchPhase.ENDED)
