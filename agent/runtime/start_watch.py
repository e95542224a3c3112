"""Track what a start of the service leaves running outside the service's cgroups.

A group that appears during the start is a *suspect*, which stop.sh kills when the term ends. A
suspect that still has processes half a minute after the start has *escaped*.
"""

import re
from typing import Annotated, NamedTuple

from agent.runtime.outside_groups import (
    CONTAINER_GROUP_PATTERN,
    has_other_owner,
    has_processes,
    identify_unit_file,
    is_in_kill_list,
    list_new_groups,
    list_running_names,
    name_group,
)
from agent.util.clocks import read_boot_clock
from agent.util.files import remove_path
from agent.util.json_codec import read_json
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.state_file import StateFile, TextStateFile

START_WATCH_TASK = "start_watch"
ESCAPE_SECONDS = 30
LATE_SCOPE_SECONDS = 10
"""systemd calls most units started at once, so a container or a snap may appear a little later.

A transient service gets no such time. It appears quickly, and nothing tells it from an operator's.
"""
UNATTENDED_WATCH_SECONDS = 120
"""stop.sh looks for suspects itself until this long after the agent's last word. That outlasts a
lease and a stop, but keeps a forgotten watch from covering the rest of the term."""


class StartWatch(NamedTuple):
    """What the node knows about the start of the current term. Times are seconds since boot."""

    term: Annotated[int, "term"] = 0
    began_at: Annotated[float, "began"] = 0.0
    is_first_of_cluster: Annotated[bool, "first"] = False
    # These units and containers existed before the start, or have another owner.
    spared_names: Annotated[tuple[str, ...], "spared"] = ()
    # These pairs identify the units from before the start, which the start may replace.
    old_units: Annotated[tuple[tuple[str, str], ...], "old_units"] = ()
    served_at: Annotated[float, "served"] = 0.0  # This is 0 until the start is complete.
    suspects: Annotated[tuple[str, ...], "suspects"] = ()
    escaped: Annotated[tuple[str, ...], "escaped"] = ()
    is_judged: Annotated[bool, "judged"] = False  # The half minute is over.

    @property
    def is_in_doubt(self) -> bool:
        """Return whether a suspect has escaped, or may yet turn out to have."""
        return bool(self.escaped if self.is_judged else self.suspects)


def read_start_watch(paths: Paths, term: int) -> StartWatch | None:
    """Return the watch of a term's start, or None if that has none."""
    watch: StartWatch | None = read_json(paths.start_watch, StartWatch)
    return watch if watch and watch.term == term else None


def save_start_watch(paths: Paths, watch: StartWatch) -> None:
    """Save the watch for the agent, and in three lines for stop.sh. Raises `OSError`."""
    until_cs = 0 if watch.served_at else int((read_boot_clock() + UNATTENDED_WATCH_SECONDS) * 100)
    lines = (str(until_cs), " ".join(watch.spared_names), " ".join(watch.suspects))
    TextStateFile(paths.suspect_list, "").save("\n".join(lines) + "\n")
    StateFile(paths.start_watch, StartWatch()).save(watch)


def forget_start_watch(paths: Paths) -> None:
    """End the last watch. Raises `OSError`."""
    # If the list were removed, stop.sh would keep what it has read from it.
    TextStateFile(paths.suspect_list, "").save("0\n\n\n")
    remove_path(paths.start_watch)


def begin_start_watch(paths: Paths, term: int) -> None:
    """Record what exists before any unit of a term can start. Raises `OSError`."""
    if read_start_watch(paths, term):
        return
    # After `stop`, a promotion starts nothing, but an operator may be at work.
    if paths.hold_boot_rule.exists():
        forget_start_watch(paths)
        return
    began_at = read_boot_clock()
    names = tuple(sorted(list_running_names(paths)))
    old_units = tuple((name, identify_unit_file(paths, name)) for name in names)
    save_start_watch(paths, StartWatch(term, began_at, spared_names=names, old_units=old_units))


def reopen_start_watch(paths: Paths, term: int) -> None:
    """Watch the restart of a deploy in place like the start of the term. Raises `OSError`."""
    last = read_start_watch(paths, term) or StartWatch(served_at=1)
    if last.served_at:
        names = tuple(sorted(list_running_names(paths) - set(map(name_group, last.suspects))))
        old_units = tuple((name, identify_unit_file(paths, name)) for name in names)
        # A process that is older than the start is spared, and no suspect may become one of those.
        began_at = last.began_at if last.suspects else read_boot_clock()
        watch = StartWatch(term, began_at, spared_names=names, old_units=old_units)
        save_start_watch(paths, watch._replace(suspects=last.suspects, escaped=last.escaped))


def find_escape(paths: Paths) -> str:
    """Return what has escaped from a start and runs until the term ends, or "" if nothing has."""
    watch: StartWatch | None = read_json(paths.start_watch, StartWatch)
    return describe_escape(watch.escaped[0]).message if watch and watch.escaped else ""


def find_running_suspect(paths: Paths) -> str:
    """Return what a start has left running outside the service at the moment, or "" if nothing."""
    watch: StartWatch | None = read_json(paths.start_watch, StartWatch)
    for group in review_suspects(paths, watch).suspects if watch else ():
        if has_processes(paths, group) and not is_in_kill_list(paths, group):
            return describe_escape(group).message
    return ""


def mark_first_start(paths: Paths, term: int) -> None:
    """Record that a term's start is the first one of a new cluster."""
    if watch := read_start_watch(paths, term):
        save_start_watch(paths, watch._replace(is_first_of_cluster=True))


def complete_start_watch(paths: Paths, term: int) -> None:
    """Record the suspects of a start that is about to get clients. Raises `OSError`."""
    watch = read_start_watch(paths, term)
    if watch and not watch.served_at:
        watch = review_suspects(paths, watch)
        save_start_watch(paths, watch._replace(served_at=read_boot_clock()))


def forget_replaced_units(paths: Paths, watch: StartWatch) -> StartWatch:
    """Return the watch without the names of old units that have ended, or have been replaced."""
    gone = {name for name, file in watch.old_units if identify_unit_file(paths, name) != file}
    return watch._replace(
        spared_names=tuple(name for name in watch.spared_names if name not in gone),
        old_units=tuple(unit for unit in watch.old_units if unit[0] not in gone),
    )


def review_suspects(paths: Paths, watch: StartWatch) -> StartWatch:
    """Return the watch with the current suspects, and with those of them that have escaped."""
    served_seconds = read_boot_clock() - watch.served_at if watch.served_at else 0
    # A unit keeps its file while it waits for a restart. Once that is gone, its name is free.
    groups = {
        group
        for group in watch.suspects
        if (paths.transient_units_dir / name_group(group)).exists() or has_processes(paths, group)
    }
    if served_seconds < LATE_SCOPE_SECONDS:
        watch = forget_replaced_units(paths, watch)
        for group in list_new_groups(paths, watch.spared_names):
            if not (watch.served_at and group.endswith(".service")):
                groups.add(group)
    # An escape is final. A login into an escaped container must not save it, for example.
    escaped = groups.intersection(watch.escaped)
    foreign = {group for group in groups - escaped if has_other_owner(paths, group, watch.began_at)}
    groups -= foreign
    if served_seconds >= ESCAPE_SECONDS:
        # A setting such as `BindsTo=` makes a transient unit a part of the service.
        outside = {group for group in groups if not is_in_kill_list(paths, group)}
        escaped |= {group for group in outside if has_processes(paths, group)}
    return watch._replace(
        spared_names=tuple(sorted({*watch.spared_names, *map(name_group, foreign)})),
        suspects=tuple(sorted(groups)),
        escaped=tuple(sorted(escaped)),
        is_judged=served_seconds >= ESCAPE_SECONDS,
    )


def describe_escape(group: str) -> NodeWarning:
    """Return what has escaped from a start, and how to keep it inside the service."""
    # Another program has chosen the name.
    name = re.sub(r"[^\w.@:-]", "_", name_group(group), flags=re.ASCII)[:100]
    if CONTAINER_GROUP_PATTERN.search(group):
        name = f"the container {name}"
        remedy = (
            "run the container with Podman and --cgroups=disabled, as in"
            " docs/applications/container/README.md"
        )
    elif name.startswith("snap."):
        remedy = "list the snap's own service in cluster.toml, or use a package instead of the snap"
    elif name.startswith("run-") or name.endswith(".service"):
        remedy = "give systemd-run the option --slice=active.slice"
    else:
        remedy = "make the program that creates it use the slice active.slice, or no scope at all"
    message = f"{name} appeared while the service started, and runs outside its control groups"
    return NodeWarning("start_escaped", message, remedy)
