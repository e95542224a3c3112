"""Refuse a version whose `directories` would hide, or leave behind, what the service has stored.

Each refusal has steps after which the same version is accepted.
"""

from collections.abc import Collection, Iterator, Sequence
from difflib import SequenceMatcher
from itertools import product
from pathlib import Path

from agent.config.release import Release
from agent.directories.path_rules import PLACEHOLDER_SUFFIXES
from deploy import CommandError
from deploy.release.directory_steps import (
    format_disk_command,
    format_steps,
    is_below,
    list_steps_to_share,
)
from deploy.release.service_stop import get_service_stop
from deploy.release.version_changes import LocalVersion, Version
from deploy.review.cluster.shared_data import (
    SharedData,
    describe_unlisted_directory,
    find_shared_data,
)
from deploy.review.cluster.user_changes import refuse_lost_access, refuse_one_way_ownership
from deploy.state_dir import StateDir
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.reading.node_view import NodeView


def review_directories(cluster: RunningCluster, release: Release, local: LocalVersion) -> list[str]:
    """Compare a version with the one that serves. Return notices, or raise `CommandError`."""
    latest = cluster.release.application if cluster.release else None
    if not latest or not release.application or release.application == latest:
        return []
    new = Version(release.application, StateDir(cluster.folder or Path()).key_file, local.setup.get)
    if not new.table:
        return []
    listed = get_directories(new)
    old = cluster.serving_version
    may_have_served = cluster.proven_version or not any(n.has_fresh_status for n in cluster.nodes)
    data = find_shared_data(cluster.nodes, assumed=get_directories(old) if may_have_served else ())
    serving = cluster.serving_entry
    if serving and serving.version != release.application.version:
        added = listed - get_directories(old)
        refuse_overlaps(added, data, cluster.nodes)
        refuse_empty_replacement(get_directories(old), listed, data, cluster.nodes)
        refuse_hidden_files(new, data, cluster.nodes)
        refuse_one_way_ownership(old, new, data)
        # If no node tells the owner, a stop is the sign that the operator has followed the steps.
        refuse_lost_access(old, new, data, assumes_ownership=not get_service_stop(release))
    dropped = get_directories(old) - listed
    if latest != serving and data.directories:
        # A version that has not passed its trial may have got directories, or the files' ownership.
        untried = cluster.open_version(latest)
        refuse_lost_access(untried, new, data, assumes_ownership=False)
        dropped |= get_directories(untried) - listed
    return [
        f"note: this version does not list {name}. {describe_unlisted_directory(name)}"
        for name in sorted(dropped)
        if data.may_have_files(name) and not data.has_other_path(name, listed)
        if not any(is_below(name, parent) for parent in listed)
    ]


def get_directories(version: Version) -> set[str]:
    """Return the `directories` of a version."""
    return set(version.table.get("directories", ()))


def refuse_overlaps(added: Collection[str], data: SharedData, nodes: Sequence[NodeView]) -> None:
    """Raise `CommandError` if a new directory contains a shared one, or is inside one."""
    for name, shared in product(sorted(added), sorted(data.directories)):
        if is_below(name, shared):
            raise CommandError(
                f"Nothing was published, because {name} is inside {shared}, which is on the shared"
                f" disk. List {shared} in `directories` instead, which also shares {name}."
            )
    parents = sorted(name for name in added if any(is_below(d, name) for d in data.directories))
    # Without a report, the steps could not lift the refusal. The installer then refuses instead.
    if not parents or not data.is_certain:
        return
    others = [
        f" The active node's copy of {name} is shared, so first copy to it what you need from the"
        f" same directory on {node.node}."
        for name, node in product(parents, nodes)
        if not node.has_mounted_disk and has_unlisted_data(name, [node])
    ]
    raise CommandError(
        f"Nothing was published, because a directory inside {' and '.join(parents)} is already on"
        f" the shared disk.{''.join(others)} These commands keep the data, and restart the service."
        " No other node can take over between them. Run them, and then repeat this command:"
        + format_steps(list_steps_to_share(parents, data.directories))
    )


def has_unlisted_data(directory: str, nodes: Sequence[NodeView]) -> bool:
    """Return whether a node reports data of the service in a directory on its own disk."""
    paths = [path for node in nodes if node.unlisted_data for path in node.unlisted_data.paths]
    return any(path == directory or is_below(path, directory) for path in paths)


def pair_by_name(dropped: Collection[str], added: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield each dropped directory with the added one that most probably replaces it."""
    pairs = sorted(product(dropped, added), key=lambda p: (-SequenceMatcher(None, *p).ratio(), p))
    taken: set[str] = set()
    for pair in pairs:
        if taken.isdisjoint(pair):
            taken.update(pair)
            yield pair


def refuse_empty_replacement(
    before: set[str], after: set[str], data: SharedData, nodes: Sequence[NodeView]
) -> None:
    """Raise `CommandError` if a version drops a directory with data, and adds an empty one."""
    dropped = [
        name
        for name in before - after
        if data.may_have_files(name) and not data.has_other_path(name, after)
        if not any(is_below(name, parent) for parent in after)
    ]
    added = [
        name
        for name in after - before
        if not (data.directories.get(name) and data.may_have_files(name))
        if not has_unlisted_data(name, nodes) and not any(is_below(old, name) for old in before)
    ]
    pairs = sorted(pair_by_name(dropped, added))
    if not pairs:
        return
    steps = []
    for old, new in pairs:
        if data.is_certain and new in data.directories:
            steps.append(format_disk_command("active", "copy-back", new))
        steps.append(format_disk_command("active", "adopt", new, old))
    old_names, new_names = (" and ".join(names) for names in zip(*pairs, strict=True))
    lines = [
        f"Nothing was published, because the service would start with an empty {new_names}, while"
        f" its data stays in {old_names}. To keep the data under the new path, run the following,"
        " and then repeat this command. The service restarts, and both paths show the same files,"
        f" so the old version can still serve.{format_steps(steps)}",
        f"To start empty on purpose, keep {old_names} in `directories` too, for this one version.",
    ]
    if not data.is_certain:
        lines.append(
            "No active node reports its shared directories to this computer, so do that after the"
            " steps as well. If the cluster has yet to be upgraded, first publish it with the old"
            " `directories`."
        )
    raise CommandError("\n".join(lines))


def refuse_hidden_files(version: Version, data: SharedData, nodes: Sequence[NodeView]) -> None:
    """Raise `CommandError` if a version has files in a shared directory that it does not list."""
    for directory in sorted(data.directories.keys() - get_directories(version)):
        files = version.list_files_below(directory)
        hidden = [path for path in files if not path.endswith(PLACEHOLDER_SUFFIXES)]
        if not hidden:
            continue
        standbys = [node.node for node in nodes if not node.has_mounted_disk]
        steps = [format_disk_command("active", "copy-back", directory)]
        steps += [format_disk_command(name, "unbind", directory) for name in standbys]
        remedy = f"run the following, and then repeat this command:{format_steps(steps)}"
        if not data.is_certain:
            remedy = (
                "follow docs/disk.md#take-a-directory-off-the-disk, and add the files in a later"
                " version."
            )
        raise CommandError(
            f"Nothing was published, because {directory} is still on the shared disk, which would"
            f" hide {min(hidden)}. Leave the files below {directory} out, or choose another path"
            f" for them. If its data need no longer follow the active node, {remedy}"
        )
