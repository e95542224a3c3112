"""The verbs that change nothing: `--dry-run`, `--self-check`, and `check`, which has both."""

import contextlib
import logging
import re
import sys
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from agent import ConfigError
from agent.config.identity import Identity, fetch_identity
from agent.config.keys import read_keys
from agent.config.nodes_info import read_nodes
from agent.config.release import Release, load_current_release
from agent.config.settings import AgentSettings, read_agent_settings
from agent.protocol.context import ClusterContext
from agent.protocol.marker import format_marker
from agent.protocol.state import ElectionState, create_initial_state
from agent.rules.cycle import build_outgoing_markers, process_poll_responses
from agent.rules.effects import CycleResult
from agent.rules.explain import explain_role
from agent.rules.observation import CycleView, EffectResult, Observation
from agent.rules.role import decide_role
from agent.runtime.executor import EffectExecutor, create_executor
from agent.runtime.feature import Feature
from agent.runtime.status_page import find_unfit_reason
from agent.runtime.trace_log import log_cycle_trace
from agent.service.query import refresh_service_status
from agent.service.records import enabled_units, has_cluster_drop_in, known_units
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT
from agent.update.install import find_apache_config_error
from agent.update.release_client import SELF_CHECK_PASSED_MESSAGE
from agent.util.background import BackgroundTasks
from agent.util.clocks import read_raw_clock
from agent.util.commands import run_command
from agent.util.disk_usage import find_full_disk
from agent.util.files import read_optional_text
from agent.util.http_client import create_session
from agent.util.http_types import HttpResponse, RequestError
from agent.util.json_codec import read_json
from agent.util.paths import Paths
from agent.util.reason import Reason

READ_ONLY_COMMANDS = ("--dry-run", "--self-check", "check")  # the verbs that change nothing
DOCKER_RESTART_POLICY_PATTERN = re.compile(
    r"\brestart[:= ]+[\"']?(always|unless-stopped|on-failure)"
)
UNIT_DIRECTORIES = ("etc/systemd/system", "usr/local/lib/systemd/system", "lib/systemd/system")


def evaluate_responses(
    members: ClusterContext, state: ElectionState, moment: Observation
) -> CycleResult:
    """The outcome of a look with these replies, at this moment."""
    state = replace(state, cycle_started_at=moment.now_seconds)
    state, view = process_poll_responses(members, state, CycleView(moment), moment)
    decision = decide_role(members, state, view)
    view = view._replace(had_quorum=decision.has_quorum)
    return CycleResult(decision.state, members, view, explain_role(members, view, decision))


def poll_and_evaluate(
    paths: Paths, settings: AgentSettings, release: Release | None
) -> tuple[EffectExecutor, CycleResult]:
    """The node, and the outcome of a look that asks all peers now. Raises `BadInput`."""
    try:
        identity = read_json(paths.identity, Identity) or fetch_identity(create_session())
    except RequestError as silence:
        raise ConfigError(f"the instance metadata service gives {silence}") from silence
    machine, state = create_executor(identity, settings, release, paths)
    replies = machine.poll_peers(frozenset(machine.context.peers))
    context = machine.build_context()
    observation = machine.observe()._replace(effect_result=EffectResult(responses=replies))
    return machine, evaluate_responses(context, state, observation)


def dry_run(paths: Paths, settings: AgentSettings, release: Release | None) -> None:
    """Print what this node sees and would do, and change nothing. Raises `BadInput`."""
    logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout, force=True)
    machine, outcome = poll_and_evaluate(paths, settings, release)
    log_cycle_trace(machine, outcome)
    vote = outcome.state.vote and outcome.state.vote.to_grant(read_raw_clock())
    whom = f"{vote.candidate} for {vote.remaining_seconds:.0f} s more" if vote else "nobody"
    logging.info("Would vote for %s. Nothing was changed.", whom)


def check_node(
    paths: Paths,
    settings: AgentSettings,
    release: Release | None,
    features: Iterable[type[Feature]],
) -> None:
    """Say whether this node is well. Raises `BadInput` with a line for each fault."""
    run_self_check(paths)
    machine, outcome = poll_and_evaluate(paths, settings, release)
    faults: list[Reason | str | None] = [
        diagnose_missing_quorum(machine, outcome),
        find_unfit_reason(outcome),
        *(feature(machine, BackgroundTasks(), 0.0).find_problem() for feature in features),
        *diagnose_unenabled_units(paths),
        *verify_unit_files(paths),
        *diagnose_docker_restart_policies(paths),
        refresh_service_status(paths, (ACTIVE_TARGET, *known_units(paths))).warning_text,
    ]
    if names := ", ".join(map(str, machine.outdated_files)):
        faults.append(f"files that are not as the release has them, and will be replaced: {names}")
    faults.append(find_apache_config_error(settings))
    if full := find_full_disk(paths):
        faults.append(f"the disk at {full} is full")
    for unit, *by in map(str.split, (read_optional_text(paths.managed_units) or "").splitlines()):
        if by:
            print(f"{unit} runs on the active node alone, because of {by[0]}.")
    if any(faults):
        raise ConfigError("\nloader.py: ".join(str(fault) for fault in faults if fault))
    print(f"{outcome.reason}. Nothing is wrong here.")


def diagnose_missing_quorum(machine: EffectExecutor, outcome: CycleResult) -> str | None:
    """What is wrong with each node that it does not see, if that leaves no majority."""
    seen, members = outcome.view, machine.context
    if len(seen.markers) + 1 >= members.majority:
        return None
    whys = {
        n: machine.peer_client.last_errors.get(n) or seen.marker_errors.get(n)
        for n in members.peers
    }
    faults = [f"{name}: {why}" for name, why in whys.items() if why and name not in seen.markers]
    if not faults:  # they answer, and have heard nothing of it
        return "its agent has not looked lately: `journalctl -u 'loader.*'` says why"
    return f"it sees no majority: {'; '.join(faults)}"


def diagnose_unenabled_units(paths: Paths) -> list[str]:
    """The units that stop with the role, but don't start with it. Packages may bring such."""
    stopped, joined = set(), (*enabled_units(paths), DISK_UNIT)  # which joins if there is a disk
    started = {*joined, *(f"{name.rpartition('.')[0]}.service" for name in joined)}  # by a timer
    for folder in UNIT_DIRECTORIES:
        units = Path(paths.root, folder)
        for path in (*units.glob("*.*"), *units.glob("*.d/*.conf")):
            own = path.resolve().name  # not an alias
            name = own if path.parent == units else path.parent.name.removesuffix(".d")
            if re.search(
                rf"^PartOf=.*\b{ACTIVE_TARGET}\b", read_optional_text(path) or "", re.MULTILINE
            ):
                stopped.add(name)
    return [
        f"{name} stops with the role, but does not start with it: run"
        f" `systemctl add-wants {ACTIVE_TARGET} {name}`"
        for name in sorted(stopped - started)
        if "@." not in name  # a template, whose instances join
        if not has_cluster_drop_in(paths, name)
    ]


def run_with_managed_units(paths: Paths, *words: str) -> str:
    """What a program of systemd's says of all units of the service, "" if it can't."""
    with contextlib.suppress(RequestError):
        return run_command([*words, "--", *known_units(paths)], timeout_seconds=30)[1]
    return ""


def verify_unit_files(paths: Paths) -> list[str]:
    """What systemd finds wrong with the service's units, such as a program that is not there."""
    said, units = (
        run_with_managed_units(paths, "systemd-analyze", "verify", "--man=no"),
        known_units(paths),
    )
    return [line for line in said.splitlines() if line.partition(": ")[0] in units]


def diagnose_docker_restart_policies(paths: Paths) -> list[str]:
    """The units whose containers Docker itself starts again, wherever the role is by then."""
    asked = "--property=Id,WorkingDirectory,ExecStart,ExecStartPost"
    faults = []
    for unit in run_with_managed_units(paths, "systemctl", "show", asked).split("\n\n"):
        named = [Path(paths.root, path) for path in re.findall(r"/([^\s;'\"]+)", unit)]
        files = [file for path in named for file in (path, *path.glob("*compose*.y*ml"))]
        texts = [
            unit,
            *(read_optional_text(file) or "" for file in files if file.suffix[:2] == ".y"),
        ]
        if "docker" in unit and DOCKER_RESTART_POLICY_PATTERN.search("\n".join(texts)):
            name = re.findall("^Id=(.*)", unit, re.MULTILINE)[0]
            faults.append(
                f"after a crash, Docker itself starts the container of {name}, also without the"
                ' role: set `restart: "no"` for it'
            )
    return faults


def run_self_check(paths: Paths) -> None:
    """Read this node's files, and see the agent ask invented peers for votes. Raises `BadInput`."""
    times, release = read_agent_settings(paths.loader_conf).timing, load_current_release(paths)
    nodes = release.nodes if release else read_nodes(paths)
    members = ClusterContext(next(iter(nodes)), tuple(nodes), tuple(read_keys(paths)), times)
    began, replies = read_raw_clock(), {}
    now = Observation(began, time.time(), probe_exists=False)
    state = create_initial_state("self-check", began - 10 * times.promise_seconds, times)
    asks = replace(state, request_ms=int(began * 1000), is_candidate=True)
    has_heard = replace(state, acked_ms={members.node_name: {asks.incarnation_id: asks.request_ms}})
    for name in members.peers:
        peer = members._replace(node_name=name)
        shown = build_outgoing_markers(peer, has_heard, now, {})[members.node_name]
        replies[name] = HttpResponse(
            200, format_marker(peer, *shown).encode(), {}, is_complete=True
        )
    if not evaluate_responses(
        members, asks, now._replace(effect_result=EffectResult(responses=replies))
    ).state.is_candidate:
        raise ConfigError("with every peer there this agent does not ask for votes")
    print(SELF_CHECK_PASSED_MESSAGE)
