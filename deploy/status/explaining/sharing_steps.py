"""Word the steps that put a node's unlisted data on the shared disk."""

from collections.abc import Collection, Iterator, Mapping
from pathlib import PurePosixPath

from agent.data.unlisted import UnlistedData, explain_unlisted_data
from deploy.release.directory_steps import format_disk_command, list_steps_to_share
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.unlisted_places import merge_reports


def explain_stranded_data(
    found: Mapping[str, UnlistedData], active: str | None, shared: Collection[str]
) -> str:
    """Return the lines to paste and the commands to run, given the data of each node by name.

    Each command names its node. With `active` instead, a failover could make it share the empty
    directory of another node. `shared` has the directories that are on the disk already.
    """
    data = merge_reports(list(found.values()))
    lines = list(explain_unlisted_data(data))
    paths_by_node: dict[str, list[str]] = {}
    for path in (place.path for place in data.places if place.can_be_shared):
        holders = [name for name, report in found.items() if has_data_in(report, path)]
        chosen = active if active and active in holders else holders[0]
        paths_by_node.setdefault(chosen, []).append(path)
        if others := [name for name in holders if name != chosen]:
            lines.append(
                f"The next steps share the copy of {path} on {chosen}. First copy to that node what"
                f" you need from the same directory on {format_name_list(others)}."
            )
    if paths_by_node:
        lines.append(
            "Before you publish, copy the directories that you have added to `directories` to the"
            " shared disk. The service is down during the copy:"
        )
        commands = list_sharing_commands(
            paths_by_node, active, shared, has_disk=data.has_shared_disk
        )
        lines += (f"  {command}" for command in commands)
    return "\n".join(lines)


def has_data_in(report: UnlistedData, directory: str) -> bool:
    """Return whether a node has reported a directory, or one inside it."""
    return any(PurePosixPath(path).is_relative_to(directory) for path in report.paths)


def list_sharing_commands(
    paths_by_node: Mapping[str, list[str]],
    active: str | None,
    shared: Collection[str],
    *,
    has_disk: bool,
) -> Iterator[str]:
    """Yield the commands that share each node's directories, beginning with the active node."""
    if not has_disk:
        yield "active-passive azure up --no-wait   # On your own VMs, attach the disk instead."
        yield format_disk_command("active", "enable")
    names = sorted(paths_by_node, key=lambda name: name != active)
    for name in names:
        if name != active:
            # The node that has just shared its data may still report it, or have local data too.
            option = "" if name == names[0] else " --leave-data"
            yield f"active-passive switchover --to {name}{option}"
        yield from list_steps_to_share(paths_by_node[name], shared, name)
    if names != [active]:
        yield "active-passive switchover off"
