"""Say before a version is published whether the service restarts in place, or moves."""

import json
from collections.abc import Collection, Iterator
from pathlib import Path

from agent.config.installed_secrets import SECRET_NAMES_FILE
from agent.config.release import Release
from agent.config.settings import Delivery
from agent.version.install.description import BASE_NAME, is_build_path
from agent.version.install.units import is_own_service_file
from deploy.cluster.settings import list_settings
from deploy.release.service_stop import get_service_stop, identify_version
from deploy.release.version_base import (
    SECRET_NAMES_LABEL,
    find_named_secrets,
    label_settings,
    omit_ordinary_lines,
)
from deploy.release.version_changes import LocalVersion, Version, find_changes
from deploy.release.version_encryption import VERSION_FILE_NAME, decrypt_secrets
from deploy.state_dir import StateDir
from deploy.status.judging.running_cluster import RunningCluster

MOVE = "The service moves, and all units restart"
MAX_NAMED_CAUSES = 3


def describe_deploy_way(cluster: RunningCluster, release: Release, local: LocalVersion) -> str:
    """Return a sentence on how a release replaces the version that serves, or "" if it does not."""
    previous, entry = cluster.release, release.application
    if not (previous and entry) or identify_version(previous) == identify_version(release):
        return ""
    stop = get_service_stop(release)
    if (stop and stop.node) or entry.is_preinstalled:
        return ""
    serving = cluster.serving_entry
    if not serving or serving.version != cluster.proven_version or serving.version == entry.version:
        return ""
    if cause := find_cause_outside_version(cluster, previous, release):
        return f"{MOVE}, because {cause}."
    key_file = StateDir(cluster.folder or Path()).key_file
    new = Version(entry, key_file, local.setup.get) if local.setup else cluster.open_version(entry)
    before, after = (decrypt_secrets(each, key_file) or {} for each in (serving, entry))
    secrets = [name for name, how in find_changes(before, after).items() if how == "changed"]
    return describe_step(cluster.serving_version, new, secrets)


def find_cause_outside_version(cluster: RunningCluster, previous: Release, release: Release) -> str:
    """Return why the service moves whatever the new version contains, or "" if nothing does."""
    if previous.files != release.files:
        return "the release has a new agent"
    # The nodes take such a setting as they take a new agent.
    settings = find_changes(previous.settings.by_name, release.settings.by_name)
    if names := settings.keys() & list_settings(Delivery.ROLLOUT):
        return f"of the change to `{min(names)}`"
    warnings = (each for node in cluster.nodes if node.is_elected for each in node.warnings)
    if any(warning.code == "start_escaped" for warning in warnings):
        return "the last start has left a process outside your units"
    return ""


def describe_step(old: Version, new: Version, secrets: Collection[str]) -> str:
    """Return the sentence for two versions. `secrets` names those that have a new value."""
    if not (old.table and new.table):
        return f"{MOVE}."
    if causes := list(dict.fromkeys(list_causes_of_move(old, new, secrets))):
        more = len(causes) - MAX_NAMED_CAUSES
        names = ", ".join(causes[:MAX_NAMED_CAUSES]) + (f" and {more} more" if more > 0 else "")
        return f"{MOVE}, because of the change to {names}."
    if BASE_NAME not in new.digests:
        return f"{MOVE}. With `keep_running` in [service], it would restart in place."
    kept = [unit.removesuffix(".service") for unit in new.table["keep_running"]]
    if not kept:
        return "The service restarts in place, with all of its units."
    return f"The service restarts in place, and {', '.join(kept)} will keep running."


def list_causes_of_move(old: Version, new: Version, secrets: Collection[str]) -> Iterator[str]:
    """Yield the changes outside the build, as the node will find them."""
    if BASE_NAME not in old.digests or BASE_NAME not in new.digests:
        yield from estimate_causes_of_move(old, new, secrets)
        return
    base = json.loads(new.read(BASE_NAME) or "{}")
    if old.digests[BASE_NAME] != new.digests[BASE_NAME]:
        before = json.loads(old.read(BASE_NAME) or "{}")
        changes = find_changes(before.get("digests", {}), base.get("digests", {}))
        yield from changes if before and base and changes else ["files outside the build"]
    yield from (f"the secret {name}" for name in secrets if name in base.get("secrets", ()))


def estimate_causes_of_move(old: Version, new: Version, secrets: Collection[str]) -> Iterator[str]:
    """Yield the same for a version without `keep_running`, which has no list of its base."""
    yield from find_changes(label_settings(old.table), label_settings(new.table))
    if old.digests.get(SECRET_NAMES_FILE) != new.digests.get(SECRET_NAMES_FILE):
        yield SECRET_NAMES_LABEL
    setup_files = new.list_setup_files()
    yield from sorted(
        find_changes(old.list_setup_files(), setup_files).keys() - {VERSION_FILE_NAME}
    )
    for path, change in find_changes(old.list_sources(), new.list_sources()).items():
        if change == "changed" and is_own_service_file(path):
            before, after = (version.read(version.sources[path]) or b"" for version in (old, new))
            if omit_ordinary_lines(before) != omit_ordinary_lines(after):
                yield path
        elif not is_build_path(f"{path}/"):
            yield path
    for path, name in (*new.sources.items(), *((name, name) for name in setup_files)):
        if secrets and not is_build_path(f"{path}/") and not is_own_service_file(path):
            used = find_named_secrets(new.read(name) or b"", secrets)
            yield from (f"the secret {secret}" for secret in sorted(used))
