"""How a run takes releases, and replaces its own agent and files."""

import contextlib
import shutil
import time
from functools import partial

from agent.facts.keys import read_keys, write_keys
from agent.facts.release import held_release
from agent.node.machine import Machine
from agent.node.patch import patch, patched_here
from agent.node.report import why_unable
from agent.promises.marker import key_name
from agent.rules.effects import Outcome
from agent.rules.turns import why_next
from agent.software.install import ask_for_install
from agent.software.trial import (
    check_paths,
    end_trial,
    replace_loader,
    trial_here,
    wait_for_news,
    why_failed,
)
from agent.software.update import JUDGED, UNCHANGED, take_release
from agent.tools.clocks import raw_seconds
from agent.tools.files import Paths, file_sha256, read_mark
from agent.tools.programs import CHECK_SECONDS
from agent.tools.web import Asker


class OwnUpdate:
    """The releases that come during a run, and the trial of the last one.

    The web site is asked as a run begins, and then before each look as long as it answers, and can
    say that nothing has changed.
    """

    def __init__(self, paths: Paths, url: str, background: Asker, until: float) -> None:
        self.paths, self.background = paths, background
        self.until = until  # the end of this run, of `time.monotonic()`
        self.may_ask = False  # the last answer came, and there is no other question
        self.trial, self.good = trial_here(paths), read_mark(paths.good_run)
        paths.good_run.unlink(missing_ok=True)
        self.held = held_release(paths)
        self.take = partial(take_release, url=url, paths=paths, until_seconds=until)
        if url:
            background.ask("release", self.take)

    def has_come(self) -> bool:
        """Whether there may be another release on this node since the last call."""
        answers = [self.background.take(name, 0) for name in ("release", "order")]
        self.may_ask = self.may_ask or UNCHANGED in answers or JUDGED in answers
        return any(answer not in (None, UNCHANGED) for answer in answers)

    def ask(self, look_seconds: float) -> None:
        """Ask for a newer release, unless the next run does so just as soon."""
        if self.may_ask and time.monotonic() + look_seconds < self.until:
            self.may_ask = False
            self.background.ask("order", partial(self.take, is_first=False))

    def wait(self) -> None:
        """Give the check of a new agent time to end."""
        self.background.take("release", min(CHECK_SECONDS, self.until - time.monotonic()))

    def rescue(self) -> None:
        """After a run that failed, try a release that has come in it: it may be the remedy."""
        self.wait()
        newest, build = held_release(self.paths), file_sha256(self.paths.loader)[:12]
        # Of one that was held before, the others say whose turn it is, or where it has failed.
        is_new = newest and newest != self.held and newest.build != build
        if newest and is_new and not (self.trial or why_failed(self.paths, newest.build)):
            with contextlib.suppress(OSError):
                replace_loader(newest, self.paths)

    def end(self, *, saw_majority: bool, has_worked: bool) -> None:
        """End a trial after good runs. Without an answer and a majority it goes on.

        Else it may be the agent that can't ask: it would not take the remedy either.
        """
        self.wait()
        with contextlib.suppress(OSError):
            if self.trial and not (saw_majority and "release" not in self.background.busy):
                wait_for_news(self.trial, self.paths)
            elif self.trial and has_worked:
                end_trial(self.trial, self.good, self.paths)


def try_out(machine: Machine) -> None:
    """While something new is on trial, see that a keeper would end a lease. Raises `OSError`."""
    if machine.members.condition.on_trial:
        check_paths(machine.paths, machine.lacking)
    elif not patched_here(machine.paths).is_on_trial:
        return
    machine.paths.keeper.unlink(missing_ok=True)  # of the last time
    machine.serve(raw_seconds() + 0.5, time.time() + 0.5, commit=False)
    deadline = time.monotonic() + 3
    while machine.paths.staged.exists():
        if time.monotonic() > deadline:
            raise OSError("the keeper ends no lease")
        time.sleep(0.05)


def prepare_next(machine: Machine, outcome: Outcome) -> None:
    """At the end of a run: which agent comes next, and what it signs with. Raises `OSError`."""
    members, markers, paths = machine.members, outcome.seen.markers, machine.paths
    held, keys = machine.release, members.keys
    shown = {marker.cluster for marker in markers.values()}
    if keys[1:] and len(markers) == len(members.peers) and shown == {key_name(keys[-1])}:
        now = read_keys(paths)  # a release may have brought another one since this run began
        write_keys(now[now.index(keys[-1]) :], paths)  # all nodes have it by now
    pending = outcome.members.condition.pending
    if held and not (pending and pending.kind == "build"):
        patch(paths, held, outcome, why_unable(outcome))
    elif held and not outcome.state.role and why_next(outcome.members, markers, active=False):
        if held.build == members.condition.build or not (paths.unit.parent / "undo.timer").exists():
            ask_for_install(paths)
        else:
            replace_loader(held, paths)
    for folder in paths.releases.glob("*"):
        if folder.name.isdecimal() and int(folder.name) < members.generation:
            shutil.rmtree(folder)
