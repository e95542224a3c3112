"""Run the agents of older releases in a simulated cluster, next to the current agent.

Released agents keep their Python names, while those of the current agent may change. So a name of
a released agent is always a string here, and a current name is always an attribute or a keyword.
The adapters convert in both directions, and the simulator sees only the current types.
"""

import functools
import json
import runpy
import tempfile
import types
from dataclasses import dataclass, is_dataclass, replace
from pathlib import Path

from tests.protocol.simulator.agents import replace_fields
from tests.protocol.simulator.simulation import Simulation
from tests.support.contexts import with_status
from tests.support.released import extract_release

COMMIT_0_2 = "fa09a4c"
COMMIT_0_3 = "eed2489"
COMMIT_0_4 = "771115e"
COMMIT_0_5 = "f3138a6"  # 0.2.0 to 0.5.0
COMMIT_0_7 = "808af81b"  # 0.7.0
COMMIT_D6D4057B = "d6d4057b"
DEFAULT = object()  # Stands for the default of a field that has no current counterpart.


@functools.cache
def load_released_agent(commit):
    """Load the bundled agent of a commit. Skip the test if the git history lacks it."""
    module = types.ModuleType(f"loader_{commit}")
    with tempfile.TemporaryDirectory() as directory:
        checkout = Path(directory)
        extract_release(commit, checkout)
        join = checkout / "deploy/release/join.py"
        bundler = checkout / "deploy/release/one_file.py"
        if (checkout / "deploy/release/bundle.py").exists():
            bundle = runpy.run_path(str(checkout / "deploy/release/bundle.py"))
            code = bundle["bundle_modules"](checkout)
        elif bundler.exists():
            code = runpy.run_path(str(bundler))["one_file"](checkout)
        elif join.exists():
            code = runpy.run_path(str(join))["joined"](checkout)
        else:  # The agent was a single file.
            code = (checkout / "agent/loader.py").read_text()
        exec(compile(code, f"loader.py of {commit}", "exec"), module.__dict__)  # noqa: S102
    if getattr(module, "replace", None) is replace:
        module.replace = replace_fields
    return module


def get(old, name):
    """Return an attribute of a released agent, or of one of its objects."""
    return getattr(old, name)


def get_fields(record):
    """Return the fields of a released agent's record by name."""
    return dict(vars(record)) if is_dataclass(record) else record._asdict()


def make_record(kind, fields):
    """Build a released agent's record. Each of its fields must be supplied; others are ignored."""
    if missing := [name for name in kind._fields if name not in fields]:
        raise LookupError(f"{kind.__name__} of an earlier release needs {', '.join(missing)}")
    return kind(**{name: fields[name] for name in kind._fields if fields[name] is not DEFAULT})


@functools.cache
def make_state_class(current_agent):
    """Return a subclass of the current state that carries the state of a released agent along."""

    @dataclass(frozen=True)
    class StateOfRelease(current_agent.ElectionState):
        released_state: object = None

    return StateOfRelease


class Agent05:
    """An adapter that gives the agent of 0.5.0 the interface of the current agent."""

    commit = COMMIT_0_5
    is_long_lived = False  # One process performs many runs.
    leaves_by_itself = False  # No second process hands the role over at a planned stop.
    kill_delay_seconds = None  # The delay from the deadline to the kill, if it is defined.
    absent_state = ("late_starts",)
    renamed_status_fields = ()  # Pairs of its name for a field and that of the latest release.

    def __init__(self, current_agent):
        self.current_agent = current_agent
        self.old = load_released_agent(self.commit)
        self.last_release = None, None  # The current record, and its conversion.
        self.derive_timing = functools.cache(get(self.old, "timing"))
        self.released_result = None  # The latest one, as the released agent made it.

    def call_old(self, name, *args, **kwargs):
        """Call a function or class of the released agent."""
        return get(self.old, name)(*args, **kwargs)

    def make_old(self, kind, fields):
        """Build the released agent's record of that name."""
        return make_record(get(self.old, kind), fields)

    def old_timing(self, timing):
        """Derive the released agent's timing from the same settings."""
        settings = (
            timing.period_seconds,
            timing.look_seconds,
            timing.pause_seconds,
            timing.stop_seconds,
        )
        return self.derive_timing(*settings)

    def local_status_fields(self, context):
        """Return a node's own status under all the field names that releases have used."""
        pending = context.software.pending_update
        step = context.application.rollout_step
        encode_reason = self.current_agent.encode_rollout_reason
        fields = {
            "build": context.software.build,
            "proven": context.software.is_proven,
            "on_trial": context.software.on_trial,
            "patched": context.software.patch_level,
            "updating": context.software.is_patching,
            "unpatched": context.software.patch_failed,
            "overdue": " ".join(context.alerts.overdue_tasks),
            "application": context.application.proven_version,
            "ready": context.application.installed_version,
            "lacks": encode_reason(context.application.application_error),
            "tries": context.application.is_canary,
            "service": context.service.units,
            "enabled": context.service.enabled_units,
            "due": context.service.job_schedule.due_times,
            "start_seconds": context.service.start_seconds,
            "stops_unfit": context.service.stop_when_unfit,
            "unsaved": context.service.delays_handover,
            "leaving": context.is_leaving,
            "alerted": context.alerts.outage_alert_sent,
            "unfit": str(context.problems.unfit_reason or ""),
            "unhealthy": str(context.problems.unhealthy_reason or ""),
            "better_elsewhere": str(context.problems.avoid_reason or ""),
            "unreachable": str(context.problems.unreachable_reason or ""),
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
                "node": step.node or "",
                "why": encode_reason(step.reason),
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

    def old_local_status(self, context):
        """Convert a node's own status, for releases that have one record for it."""
        fields = self.local_status_fields(context)
        kind = get(self.old, "Condition")
        if "step" in kind._fields:
            fields["step"] = self.make_old("RolloutStep", fields["step"])
        for name, record in (("pending", "Pending"), ("new", "New")):
            if name in kind._fields and fields[name]:
                fields[name] = self.make_old(record, fields[name])
        return make_record(kind, fields)

    def current_reason(self, message):
        """Convert a reason, which is a string in all of these releases."""
        return self.current_agent.parse_reason(str(message))

    def current_step(self, fields):
        """Convert the fields of a rollout step."""
        return self.current_agent.RolloutStep(
            term=fields["term"],
            number=fields["number"],
            version=fields["version"],
            publication=fields["publication"],
            state=fields["state"],
            node=fields["node"] or None,
            reason=self.current_agent.decode_rollout_reason(fields["why"]),
            attempt=fields["attempt"],
            switchover_until=fields["switchover"],
        )

    def current_local_status(self, old, given):
        """Return the context `given` with the fields that a release's status record has."""
        fields = self.local_status_fields(given) | get_fields(old)
        fields |= {latest: fields[own] for own, latest in self.renamed_status_fields}
        pending = fields["pending"] and {"without": ""} | get_fields(fields["pending"])
        step = fields["step"] if isinstance(fields["step"], dict) else get_fields(fields["step"])
        return with_status(
            given,
            pending_update=pending
            and self.current_agent.PendingUpdate(
                kind=pending["kind"],
                target=pending["value"],
                reason=self.current_reason(pending["why"]),
                skipped_node=pending["without"] or None,
            ),
            rollout_step=self.current_step(step),
            build=fields["build"],
            is_proven=fields["proven"],
            on_trial=fields["on_trial"],
            patch_level=fields["patched"],
            is_patching=fields["updating"],
            patch_failed=fields["unpatched"],
            overdue_tasks=tuple(fields["overdue"].split()),
            proven_version=fields["application"],
            installed_version=fields["ready"],
            application_error=self.current_agent.decode_rollout_reason(fields["lacks"]),
            is_canary=fields["tries"],
            units=fields["service"],
            enabled_units=fields["enabled"],
            job_schedule=self.current_agent.JobSchedule(due_times=fields["due"]),
            start_seconds=fields["start_seconds"],
            stop_when_unfit=fields["stops_unfit"],
            delays_handover=fields["unsaved"],
            is_leaving=fields["leaving"],
            outage_alert_sent=fields["alerted"],
            unfit_reason=self.current_reason(fields["unfit"]),
            unhealthy_reason=self.current_reason(fields["unhealthy"]),
            avoid_reason=self.current_reason(fields["better_elsewhere"]),
            unreachable_reason=self.current_reason(fields["unreachable"]),
        )

    def context_fields(self, context):
        """Return a `ClusterContext` under the release's field names."""
        return self.local_status_fields(context) | {
            "me": context.node_name,
            "order": context.order,
            "keys": context.keys,
            "generation": context.generation,
            "drained": context.drained,
            "prefer": context.preferred_node,
            "keeps_active": context.failback_disabled,
            "failback_looks": context.failback_cycles,
            "times": self.old_timing(context.timing),
            "replacement": DEFAULT,
            "replaced_for": DEFAULT,
            "patch": DEFAULT,
        }

    def old_context(self, context):
        """Convert a `ClusterContext`."""
        return self.make_old("Members", self.context_fields(context))

    def old_node(self, context):
        """Return the released agent's input for a cycle."""
        return self.old_context(context)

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
            "job": next(iter(status.running_jobs), ""),
            "restarted": ", ".join(status.restarted_units),
            "restarts": status.restart_count,
            "warning": "; ".join(map(str, status.warnings)),
            "units": None if managed is None else "".join(f"{u.to_line()}\n" for u in managed),
            "by_hand": " ".join(status.manually_stopped_units),
            "timed": " ".join(status.eager_job_units),
            "also": " ".join(status.extra_start_units),
            "due": status.timer_deadlines,
            "dependents": DEFAULT,
            "unloadable": DEFAULT,
        }
        return self.make_old("Service", fields)

    def old_response(self, response):
        """Convert a peer's HTTP response."""
        return self.make_old(
            "Answer",
            {
                "status": response.status,
                "body": response.body,
                "headers": response.headers,
                "whole": response.is_complete,
            },
        )

    def old_effect_result(self, effect, result):
        """Convert the result of a current effect."""
        if isinstance(effect, self.current_agent.PollPeers):
            return {
                name: self.old_response(response) for name, response in result.responses.items()
            }
        if isinstance(effect, (self.current_agent.Demote, self.current_agent.RenewLease)):
            return result.succeeded
        return None

    def old_observation(self, observation, effect=None):
        """Convert an `Observation`. Both clocks of the first release get the same time."""
        value = self.old_effect_result(effect, observation.effect_result)
        fields = {
            "now_seconds": observation.now_seconds,
            "wall_seconds": observation.wall_seconds,
            "probe_there": observation.probe_exists,
            "frozen": observation.frozen_disk_term,
            "value": value,
            "service": self.old_service(observation.service),
            "slow_seconds": observation.now_seconds,
            "host_offset_seconds": None,
        }
        return self.make_old("Moment", fields)

    def current_state(self, old):
        """Convert the fields that the simulator reads. The rest travels along unconverted."""
        defaults = {"asks": False, "role": "", "failed_seconds": 0.0, "late_starts": 0}
        fields = {name: defaults[name] for name in self.absent_state} | get_fields(old)
        kept = get_fields(fields["kept"])
        return make_state_class(self.current_agent)(
            incarnation_id=fields["epoch"],
            holdoff_ends_at=fields["hold_until_seconds"],
            request_ms=fields["stamp"],
            is_candidate=fields["asks"],
            role=fields["role"],
            term=fields["term"],
            cycle_started_at=fields["began_seconds"],
            cycle_finished=fields["finished"],
            backoff=self.current_agent.Backoff(
                failures=fields["failures"],
                last_failed_at=fields["failed_seconds"],
                late_starts=fields["late_starts"],
            ),
            wall_offset_seconds=fields["wall_offset_seconds"],
            highest_voted_term=self.current_agent.Term(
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
        return type(old)(**get_fields(old) | changes)

    def current_effect(self, effect, context, observation):  # noqa: C901 - One case for each effect.
        """Convert an effect, given the agent's latest context and observation."""
        current_agent = self.current_agent
        fields = get_fields(effect)
        match type(effect).__name__:
            case "Poll":
                converted = current_agent.PollPeers(wait_for=fields["wait_for"])
            case "Save":
                converted = current_agent.SaveState(state=self.current_state(fields["state"]))
            case "Show":  # The simulator only hands the pages back to `format_marker`.
                converted = current_agent.Advertise(markers=fields["markers"])
            case "Drop":
                converted = current_agent.Demote(reason=self.current_reason(fields["why"]))
            case "Serve":
                converted = current_agent.RenewLease(
                    fence_at=fields["until_seconds"],
                    probe_expires_at=fields["limit_seconds"],
                    create_probe=fields["commit"],
                )
            case "Start":
                converted = current_agent.StartService(
                    term=fields["term"], fence_at=fields["until_seconds"]
                )
            case "Retry":
                converted = current_agent.RetryUnits(units=fields["units"])
            case "Extend":
                converted = current_agent.ExtendLease(fence_at=fields["until_seconds"])
            case "Pause":
                converted = current_agent.Sleep(seconds=fields["seconds"])
            case "Outcome":
                converted = self.current_result(effect, context, observation)
            case name:
                raise LookupError(f"{self.commit} has an unknown effect: {name}")
        return converted

    def current_result(self, cycle_result, context, observation):
        """Convert a cycle result. Only the release's own rules read its markers, so omit them."""
        self.released_result = cycle_result
        had_quorum = get(get(cycle_result, "seen"), "had_quorum")
        return self.current_agent.CycleResult(
            state=self.current_state(get(cycle_result, "state")),
            context=context,
            view=self.current_agent.CycleView(
                observation=observation, markers=None, had_quorum=had_quorum
            ),
            reason=self.current_reason(get(cycle_result, "reason")),
        )

    def create_initial_state(self, epoch, start, timing, promised_seconds):
        """Return the state with which the released agent begins after a boot."""
        old = self.call_old("first_state", epoch, start, self.old_timing(timing), promised_seconds)
        return self.current_state(old)

    def begin_old(self, get_context, arguments, is_leaving):
        """Start the released agent's generator of cycles."""
        options = {} if self.leaves_by_itself else {"leaving": is_leaving}
        return self.call_old("looks", lambda: self.old_node(get_context()), *arguments, **options)

    def run_cycles(self, get_context, state, start, until_seconds, *, leaving=False):
        """Run the released agent's cycles, and yield current effects."""
        context = None

        def remember_context():
            nonlocal context
            context = get_context()
            return context

        observation = start
        arguments = self.old_state(state), self.old_observation(start), until_seconds
        steps = self.begin_old(remember_context, arguments, leaving)
        effect = next(steps)
        while True:
            try:
                converted = self.current_effect(effect, context, observation)
                observation = yield converted
                effect = steps.send(self.old_observation(observation, converted))
            except OSError as error:
                effect = steps.throw(error)
            except StopIteration:
                return

    def format_marker(self, context, marker, extra_fields):
        """Return the page for one of the released agent's markers."""
        return self.call_old("format_marker", self.old_context(context), marker, extra_fields)


class Agent06(Agent05):
    """The agent of 0.6.0, whose context holds a record for the local status."""

    commit = "d55b3de"
    absent_state = ()
    renamed_status_fields = (
        ("new", "pending"),
        ("makes_way", "better_elsewhere"),
        ("unserved", "unreachable"),
    )

    def context_fields(self, context):
        local_status = self.old_local_status(context)
        return super().context_fields(context) | {"here": local_status, "condition": local_status}


class Agent07(Agent06):
    """The agent of 0.7.0."""

    commit = COMMIT_0_7
    is_long_lived = True
    renamed_status_fields = ()

    def __init__(self, current_agent):
        super().__init__(current_agent)
        self.kill_delay_seconds = get(self.old, "GONE_SECONDS")


class AgentD6d4057b(Agent07):
    """The agent of d6d4057b."""

    commit = COMMIT_D6D4057B
    leaves_by_itself = True


class Agent04(Agent05):
    """The agent of 0.4.0, which knows no other drained nodes."""

    commit = COMMIT_0_4

    def context_fields(self, context):
        own = {"release": context.generation, "drained": context.node_name in context.drained}
        return super().context_fields(context) | own


class Agent03(Agent04):
    """The agent of 0.3.0, which calls a build a generation, and gets its status separately."""

    commit = COMMIT_0_3

    def context_fields(self, context):
        return super().context_fields(context) | {"generation": context.software.build}

    def old_node(self, context):
        known = self.local_status_fields(context)
        fields = {
            "members": self.old_context(context),
            "unfit": known["unfit"] or known["unhealthy"],
            "goes": known["better_elsewhere"],
            "unserved": known["unreachable"],
        }
        return self.make_old("Told", fields)


class Agent02(Agent05):
    """The agent of the first release."""

    commit = COMMIT_0_2
    absent_state = ("asks", "role", "failed_seconds", "late_starts")
    wall_offset = 0.0

    def context_fields(self, context):
        key, *others = context.keys
        return super().context_fields(context) | {
            "key": key,
            "other_keys": tuple(others),
            "generation": context.software.build,
            "release": context.generation,
            "drained": frozenset(context.drained),
            "in_effect": DEFAULT,
            "goes_by": DEFAULT,
        }

    def old_response(self, response):
        return self.call_old("Reply", super().old_response(response))

    def begin_old(self, get_context, arguments, is_leaving):
        def problems():
            return get_context().problems

        options = {
            "leaving": is_leaving,
            "makes_way": lambda: str(problems().avoid_reason or ""),
            "unfit": lambda: str(problems().unfit_reason or problems().unhealthy_reason or ""),
        }
        return self.call_old("looks", self.old_context(get_context()), *arguments, **options)

    def current_effect(self, effect, context, observation):
        fields = get_fields(effect)
        match type(effect).__name__:
            case "Serve":
                until = fields["until_seconds"]
                limit = self.wall_offset + until
                return self.current_agent.RenewLease(
                    fence_at=until, probe_expires_at=limit, create_probe=fields["commit"]
                )
            case "Drop":
                return self.current_agent.Demote()
            case "Show":
                pages = {name: page and (page, {}) for name, page in fields["markers"].items()}
                return self.current_agent.Advertise(markers=pages)
            case "Save":
                self.wall_offset = get(fields["state"], "wall_offset_seconds") or 0.0
        return super().current_effect(effect, context, observation)

    def format_marker(self, context, marker, _):
        return self.call_old("format_marker", self.old_context(context), marker)


def make_mixed_cluster(conditions, seed, agent, *, old, release=Agent02):
    """Return a simulation in which the nodes in `old` run the agent of `release`."""
    simulation = Simulation(replace(conditions, pages=True), seed, agent)
    for name in old:
        simulation.agents[name] = release(agent)
    return simulation


def replace_agent(simulation, name, agent, *, separate_files=False):
    """Switch a node to another agent. Only agents from 0.10.0 on read each other's state.

    With `separate_files`, each agent has its own state file and finds it again later.
    """
    node = simulation.nodes[name]
    before = type(simulation.agents[name])
    simulation.kill_agent(name)
    if node.state and not issubclass(before, Agent05) and not isinstance(agent, Agent05):
        fields = json.loads(json.dumps(simulation.agents[name].to_json(node.state)))
        node.state = agent.from_json(agent.ElectionState, fields, bounded=False)
        simulation.agents[name] = agent
        return
    # Save the promise duration. With a service, older releases promise for longer.
    timing = simulation.contexts[name].timing
    promise_seconds = timing.promise_seconds
    if isinstance(adapter := simulation.agents[name], Agent05):
        promise_seconds = get(adapter.old_timing(timing), "promise_seconds")
    node.promised_seconds = max(node.promised_seconds, promise_seconds)
    kept = simulation.__dict__.setdefault("kept", {})
    kept[name, before] = node.state
    simulation.lose_state(name)
    simulation.agents[name] = agent
    if separate_files:
        node.state = kept.get((name, type(agent)))
