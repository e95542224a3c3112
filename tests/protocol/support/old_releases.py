"""Nodes that run the agent of an earlier release, beside others in one simulated cluster.

Released agents keep their Python names for ever, while today's may change. So a name of a released
agent is always a string here, and a name of today's agent is always an attribute or a keyword.
The adapters convert in both directions, and the simulator sees only today's types.
"""

import functools
import io
import runpy
import subprocess
import tarfile
import tempfile
import types
from dataclasses import dataclass, is_dataclass, replace
from pathlib import Path

import pytest

from tests.protocol.simulator.agents import CHECKOUT
from tests.protocol.simulator.simulation import Simulation

FIRST, SECOND, THIRD, LAST = "fa09a4c", "eed2489", "771115e", "f3138a6"  # 0.2.0 to 0.5.0
SEVENTH = "808af81b"  # 0.7.0
EIGHTH = "d6d4057b"
DEFAULT = object()  # Stands for the default of a field that has no counterpart today.


@functools.cache
def released(commit):
    """The agent of that release, as its nodes run it; skips where the history does not have it."""
    words = ["git", "-C", str(CHECKOUT), "archive", commit, "agent", "deploy", "systemd"]
    archive = subprocess.run(words, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs the repository's history: {commit}")
    module = types.ModuleType(f"loader_{commit}")
    files = tarfile.open(fileobj=io.BytesIO(archive.stdout))  # noqa: SIM115 - of memory alone
    with tempfile.TemporaryDirectory() as folder:
        files.extractall(folder, filter="data")
        checkout = Path(folder)
        join = checkout / "deploy/release/join.py"
        bundler = checkout / "deploy/release/one_file.py"
        if bundler.exists():
            code = runpy.run_path(str(bundler))["one_file"](checkout)
        elif join.exists():
            code = runpy.run_path(str(join))["joined"](checkout)
        else:  # it was one file
            code = (checkout / "agent/loader.py").read_text()
        exec(compile(code, f"loader.py of {commit}", "exec"), module.__dict__)  # noqa: S102
    return module


def get(old, name):
    """Return an attribute of a released agent, or of one of its objects."""
    return getattr(old, name)


def fields_of(record):
    """Return the fields of a released agent's record by name."""
    return dict(vars(record)) if is_dataclass(record) else record._asdict()


def make_record(kind, fields):
    """Build a released agent's record. Each of its fields must be supplied; others are ignored."""
    if missing := [name for name in kind._fields if name not in fields]:
        raise LookupError(f"{kind.__name__} of an earlier release needs {', '.join(missing)}")
    return kind(**{name: fields[name] for name in kind._fields if fields[name] is not DEFAULT})


@functools.cache
def state_class(today):
    """Return a subclass of today's state that carries the state of a released agent along."""

    @dataclass(frozen=True)
    class StateOfRelease(today.ElectionState):
        released_state: object = None

    return StateOfRelease


class Last:
    """An adapter that gives the agent of 0.5.0 the interface of today's agent."""

    commit = LAST
    is_long_lived = False  # One process does run after run.
    leaves_by_itself = False  # No second process hands the role over at a planned stop.
    kill_delay_seconds = None  # How long after the deadline its service is killed, if it says so.
    absent_state = ("late_starts",)
    renamed_condition = ()  # Pairs of its name for a field and that of the latest release.

    def __init__(self, today):
        self.today = today
        self.old = released(self.commit)
        self.last_release = None, None  # Today's record, and its conversion.
        self.derive_times = functools.cache(get(self.old, "timing"))
        self.released_outcome = None  # The latest one, as the released agent made it.

    def call_old(self, name, *args, **kwargs):
        """Call a function or class of the released agent."""
        return get(self.old, name)(*args, **kwargs)

    def make_old(self, kind, fields):
        """Build the released agent's record of that name."""
        return make_record(get(self.old, kind), fields)

    def old_times(self, times):
        """Derive the released agent's timing from the same settings."""
        settings = times.period_seconds, times.look_seconds, times.pause_seconds, times.stop_seconds
        return self.derive_times(*settings)

    def condition_fields(self, condition):
        """Return today's condition under all the names that releases have had for its fields."""
        pending = condition.pending_update
        step = condition.rollout_step
        fields = {
            "build": condition.build,
            "proven": condition.is_proven,
            "on_trial": condition.on_trial,
            "patched": condition.patch_level,
            "updating": condition.is_patching,
            "unpatched": condition.patch_failed,
            "overdue": " ".join(condition.overdue_tasks),
            "application": condition.proven_version,
            "ready": condition.installed_version,
            "lacks": condition.application_error,
            "tries": condition.is_canary,
            "service": condition.service_units,
            "enabled": condition.enabled_units,
            "due": condition.job_due_times,
            "start_seconds": condition.start_seconds,
            "stops_unfit": condition.stop_when_unfit,
            "unsaved": condition.has_unflushed_data,
            "leaving": condition.is_leaving,
            "alerted": condition.outage_alert_sent,
            "unfit": str(condition.unfit_reason or ""),
            "unhealthy": str(condition.unhealthy_reason or ""),
            "better_elsewhere": str(condition.avoid_reason or ""),
            "unreachable": str(condition.unreachable_reason or ""),
            "pending": pending
            and {
                "kind": pending.kind,
                "value": pending.target,
                "why": str(pending.reason),
                "without": pending.skipped_node or "",
            },
            "step": {
                "term": step.term,
                "number": step.number,
                "version": step.version,
                "publication": step.publication,
                "state": step.state,
                "node": step.node,
                "why": step.reason,
                "attempt": step.attempt,
                "switchover": step.switchover_until,
            },
            "by_a_gap": DEFAULT,
        }
        return fields | {
            "new": fields["pending"],
            "announced": fields["better_elsewhere"],
            "makes_way": fields["better_elsewhere"],
            "unserved": fields["unreachable"],
        }

    def old_condition(self, condition):
        """Convert today's condition, for releases that have a record for it."""
        fields = self.condition_fields(condition)
        kind = get(self.old, "Condition")
        if "step" in kind._fields:
            fields["step"] = self.make_old("RolloutStep", fields["step"])
        for name, record in (("pending", "Pending"), ("new", "New")):
            if name in kind._fields and fields[name]:
                fields[name] = self.make_old(record, fields[name])
        return make_record(kind, fields)

    def todays_reason(self, message):
        """Convert a reason, which is a string in all of these releases."""
        return self.today.parse_reason(str(message))

    def todays_step(self, fields):
        """Convert the fields of a rollout step."""
        return self.today.RolloutStep(
            term=fields["term"],
            number=fields["number"],
            version=fields["version"],
            publication=fields["publication"],
            state=fields["state"],
            node=fields["node"],
            reason=fields["why"],
            attempt=fields["attempt"],
            switchover_until=fields["switchover"],
        )

    def todays_condition(self, old, given):
        """Convert a condition back. What the release does not know stays as in `given`."""
        fields = self.condition_fields(given) | fields_of(old)
        fields |= {latest: fields[own] for own, latest in self.renamed_condition}
        pending = fields["pending"] and {"without": ""} | fields_of(fields["pending"])
        step = fields["step"] if isinstance(fields["step"], dict) else fields_of(fields["step"])
        return self.today.LocalStatus(
            pending_update=pending
            and self.today.PendingUpdate(
                kind=pending["kind"],
                target=pending["value"],
                reason=self.todays_reason(pending["why"]),
                skipped_node=pending["without"] or None,
            ),
            rollout_step=self.todays_step(step),
            build=fields["build"],
            is_proven=fields["proven"],
            on_trial=fields["on_trial"],
            patch_level=fields["patched"],
            is_patching=fields["updating"],
            patch_failed=fields["unpatched"],
            overdue_tasks=tuple(fields["overdue"].split()),
            proven_version=fields["application"],
            installed_version=fields["ready"],
            application_error=fields["lacks"],
            is_canary=fields["tries"],
            service_units=fields["service"],
            enabled_units=fields["enabled"],
            job_due_times=fields["due"],
            start_seconds=fields["start_seconds"],
            stop_when_unfit=fields["stops_unfit"],
            has_unflushed_data=fields["unsaved"],
            is_leaving=fields["leaving"],
            outage_alert_sent=fields["alerted"],
            unfit_reason=self.todays_reason(fields["unfit"]),
            unhealthy_reason=self.todays_reason(fields["unhealthy"]),
            avoid_reason=self.todays_reason(fields["better_elsewhere"]),
            unreachable_reason=self.todays_reason(fields["unreachable"]),
        )

    def member_fields(self, members):
        """Return today's members under the release's names."""
        return self.condition_fields(members.local) | {
            "me": members.node_name,
            "order": members.order,
            "keys": members.keys,
            "generation": members.generation,
            "drained": members.drained,
            "prefer": members.preferred_node,
            "keeps_active": members.failback_disabled,
            "failback_looks": members.failback_cycles,
            "times": self.old_times(members.timing),
            "replacement": DEFAULT,
            "replaced_for": DEFAULT,
            "patch": DEFAULT,
        }

    def old_members(self, members):
        """Convert today's members."""
        return self.make_old("Members", self.member_fields(members))

    def old_node(self, members):
        """Return what the released agent is told before each look."""
        return self.old_members(members)

    def old_service(self, status):
        """Convert a `ServiceStatus` to the release's `Service`, whose lists are strings."""
        managed = status.managed_units
        fields = {
            "state": str.__str__(status.state),
            "failed": ", ".join(status.failed_units),
            "missing": ", ".join(status.transitioning_units),
            "stopped": ", ".join(status.stopped_units),
            "full": status.full_disk or "",
            "waits_seconds": status.stalled_seconds,
            "skipped": ", ".join(status.unstarted_units),
            "job": status.running_job or "",
            "restarted": ", ".join(status.restarted_units),
            "restarts": status.restart_count,
            "warning": status.warning_text,
            "units": None if managed is None else "".join(f"{u.to_line()}\n" for u in managed),
            "by_hand": " ".join(status.manually_stopped_units),
            "timed": " ".join(status.scheduled_units),
            "also": " ".join(status.extra_start_units),
            "due": status.timer_deadlines,
            "dependents": DEFAULT,
            "unloadable": DEFAULT,
        }
        return self.make_old("Service", fields)

    def old_answer(self, answer):
        """Convert a peer's HTTP answer."""
        return self.make_old(
            "Answer",
            {
                "status": answer.status,
                "body": answer.body,
                "headers": answer.headers,
                "whole": answer.is_complete,
            },
        )

    def old_effect_result(self, effect, result):
        """Convert the result of one of today's effects."""
        if isinstance(effect, self.today.PollPeers):
            return {name: self.old_answer(answer) for name, answer in result.responses.items()}
        if isinstance(effect, (self.today.Demote, self.today.RenewLease)):
            return result.succeeded
        return None

    def old_moment(self, moment, effect=None):
        """Convert the moment after an effect. The two clocks of the first release are one here."""
        value = self.old_effect_result(effect, moment.effect_result)
        fields = {
            "now_seconds": moment.now_seconds,
            "wall_seconds": moment.wall_seconds,
            "probe_there": moment.probe_exists,
            "frozen": moment.frozen_disk_term,
            "value": value,
            "service": self.old_service(moment.service),
            "slow_seconds": moment.now_seconds,
            "host_offset_seconds": None,
        }
        return self.make_old("Moment", fields)

    def todays_state(self, old):
        """Convert the fields that the simulator reads. The rest travels along unconverted."""
        defaults = {"asks": False, "role": "", "failed_seconds": 0.0, "late_starts": 0}
        fields = {name: defaults[name] for name in self.absent_state} | fields_of(old)
        kept = fields_of(fields["kept"])
        return state_class(self.today)(
            incarnation_id=fields["epoch"],
            holdoff_ends_at=fields["hold_until_seconds"],
            request_ms=fields["stamp"],
            is_candidate=fields["asks"],
            role=fields["role"],
            term=fields["term"],
            cycle_started_at=fields["began_seconds"],
            cycle_finished=fields["finished"],
            failures=fields["failures"],
            last_failed_at=fields["failed_seconds"],
            late_starts=fields["late_starts"],
            wall_offset_seconds=fields["wall_offset_seconds"],
            highest_voted_term=self.today.Term(
                number=kept["number"], candidate=kept["candidate"], incarnation_id=kept["epoch"]
            ),
            released_state=old,
        )

    def old_state(self, state):
        """Return the released agent's state, with the fields that the simulator writes."""
        old = state.released_state
        kept = {
            "number": state.highest_voted_term.number,
            "candidate": state.highest_voted_term.candidate,
            "epoch": state.highest_voted_term.incarnation_id,
        }
        changes = {
            "kept": self.make_old("Term", kept),
            "finished": state.cycle_finished,
            "began_seconds": state.cycle_started_at,
        }
        return type(old)(**fields_of(old) | changes)

    def todays_effect(self, effect, members, moment):  # noqa: C901 - One case for each effect.
        """Convert an effect. `members` and `moment` are what the agent was last told."""
        today = self.today
        fields = fields_of(effect)
        match type(effect).__name__:
            case "Poll":
                converted = today.PollPeers(wait_for=fields["wait_for"])
            case "Save":
                converted = today.SaveState(state=self.todays_state(fields["state"]))
            case "Show":  # The simulator only hands the pages back to `format_marker`.
                converted = today.Advertise(markers=fields["markers"])
            case "Drop":
                converted = today.Demote(reason=self.todays_reason(fields["why"]))
            case "Serve":
                converted = today.RenewLease(
                    fence_at=fields["until_seconds"],
                    probe_expires_at=fields["limit_seconds"],
                    create_probe=fields["commit"],
                )
            case "Start":
                converted = today.StartService(
                    term=fields["term"], fence_at=fields["until_seconds"]
                )
            case "Retry":
                converted = today.RetryUnits(units=fields["units"])
            case "Extend":
                converted = today.ExtendLease(fence_at=fields["until_seconds"])
            case "Pause":
                converted = today.Sleep(seconds=fields["seconds"])
            case "Outcome":
                converted = self.todays_outcome(effect, members, moment)
            case name:
                raise LookupError(f"{self.commit} has an unknown effect: {name}")
        return converted

    def todays_outcome(self, outcome, members, moment):
        """Convert an outcome. Its markers are left out: only the release's own rules read them."""
        self.released_outcome = outcome
        had_quorum = get(get(outcome, "seen"), "had_quorum")
        return self.today.CycleResult(
            state=self.todays_state(get(outcome, "state")),
            context=members,
            view=self.today.CycleView(observation=moment, markers=None, had_quorum=had_quorum),
            reason=self.todays_reason(get(outcome, "reason")),
        )

    def create_initial_state(self, epoch, start, times, promised_seconds):
        """Return the state with which the released agent begins after a boot."""
        old = self.call_old("first_state", epoch, start, self.old_times(times), promised_seconds)
        return self.todays_state(old)

    def begin_old(self, members_now, arguments, is_leaving):
        """Start the released agent's generator of looks."""
        options = {} if self.leaves_by_itself else {"leaving": is_leaving}
        return self.call_old("looks", lambda: self.old_node(members_now()), *arguments, **options)

    def run_cycles(self, members_now, state, start, until_seconds, *, leaving=False):
        """Run the released agent's looks, and yield today's effects."""
        members = None

        def remember_members():
            nonlocal members
            members = members_now()
            return members

        moment = start
        arguments = self.old_state(state), self.old_moment(start), until_seconds
        steps = self.begin_old(remember_members, arguments, leaving)
        effect = next(steps)
        while True:
            try:
                converted = self.todays_effect(effect, members, moment)
                moment = yield converted
                effect = steps.send(self.old_moment(moment, converted))
            except OSError as error:
                effect = steps.throw(error)
            except StopIteration:
                return

    def format_marker(self, members, marker, besides):
        """Return the page for one of the released agent's markers."""
        return self.call_old("format_marker", self.old_members(members), marker, besides)


class Sixth(Last):
    """The agent of 0.6.0, whose members hold a record for the condition."""

    commit = "d55b3de"
    absent_state = ()
    renamed_condition = (
        ("new", "pending"),
        ("makes_way", "better_elsewhere"),
        ("unserved", "unreachable"),
    )

    def member_fields(self, members):
        condition = self.old_condition(members.local)
        return super().member_fields(members) | {"here": condition, "condition": condition}


class Seventh(Sixth):
    """The agent of 0.7.0."""

    commit = SEVENTH
    is_long_lived = True
    renamed_condition = ()

    def __init__(self, today):
        super().__init__(today)
        self.kill_delay_seconds = get(self.old, "GONE_SECONDS")


class Eighth(Seventh):
    """The agent of d6d4057b."""

    commit = EIGHTH
    leaves_by_itself = True


class Third(Last):
    """The agent of 0.4.0, which knows no other drained nodes."""

    commit = THIRD

    def member_fields(self, members):
        own = {"release": members.generation, "drained": members.node_name in members.drained}
        return super().member_fields(members) | own


class Second(Third):
    """The agent of 0.3.0, which calls a build a generation, and is told its condition apart."""

    commit = SECOND

    def member_fields(self, members):
        return super().member_fields(members) | {"generation": members.local.build}

    def old_node(self, members):
        known = self.condition_fields(members.local)
        fields = {
            "members": self.old_members(members),
            "unfit": known["unfit"] or known["unhealthy"],
            "goes": known["better_elsewhere"],
            "unserved": known["unreachable"],
        }
        return self.make_old("Told", fields)


class Before(Last):
    """The agent of the first release."""

    commit = FIRST
    absent_state = ("asks", "role", "failed_seconds", "late_starts")
    wall_offset = 0.0

    def member_fields(self, members):
        key, *others = members.keys
        return super().member_fields(members) | {
            "key": key,
            "other_keys": tuple(others),
            "generation": members.local.build,
            "release": members.generation,
            "drained": frozenset(members.drained),
            "in_effect": DEFAULT,
            "goes_by": DEFAULT,
        }

    def old_answer(self, answer):
        return self.call_old("Reply", super().old_answer(answer))

    def begin_old(self, members_now, arguments, is_leaving):
        def condition():
            return members_now().local

        options = {
            "leaving": is_leaving,
            "makes_way": lambda: str(condition().avoid_reason or ""),
            "unfit": lambda: str(condition().unfit_reason or condition().unhealthy_reason or ""),
        }
        return self.call_old("looks", self.old_members(members_now()), *arguments, **options)

    def todays_effect(self, effect, members, moment):
        fields = fields_of(effect)
        match type(effect).__name__:
            case "Serve":
                until = fields["until_seconds"]
                limit = self.wall_offset + until
                return self.today.RenewLease(
                    fence_at=until, probe_expires_at=limit, create_probe=fields["commit"]
                )
            case "Drop":
                return self.today.Demote()
            case "Show":
                pages = {name: page and (page, {}) for name, page in fields["markers"].items()}
                return self.today.Advertise(markers=pages)
            case "Save":
                self.wall_offset = get(fields["state"], "wall_offset_seconds") or 0.0
        return super().todays_effect(effect, members, moment)

    def format_marker(self, members, marker, _):
        return self.call_old("format_marker", self.old_members(members), marker)


def cluster(conditions, seed, agent, *, old, release=Before):
    """A simulation of which these nodes run the agent of that release."""
    simulation = Simulation(replace(conditions, pages=True), seed, agent)
    for name in old:
        simulation.agents[name] = release(agent)
    return simulation


def replaced(simulation, name, agent, *, apart=False):
    """Another agent runs on a node from now on: neither reads what the other has promised.

    `apart`: each keeps that in a file of its own, and finds it again.
    """
    node, before = simulation.nodes[name], type(simulation.agents[name])
    simulation.kill_agent(name)
    # What the disk says: with a service, votes of earlier releases bind for longer.
    times = simulation.members[name].timing
    promise_seconds = times.promise_seconds
    if isinstance(adapter := simulation.agents[name], Last):
        promise_seconds = get(adapter.old_times(times), "promise_seconds")
    node.promised_seconds = max(node.promised_seconds, promise_seconds)
    kept = simulation.__dict__.setdefault("kept", {})
    kept[name, before] = node.state
    simulation.lose_state(name)
    simulation.agents[name] = agent
    if apart:
        node.state = kept.get((name, type(agent)))
