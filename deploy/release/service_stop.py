"""Record in a release what `stop` has changed, so that `start` can undo it from any computer.

The record is one key of `release.json`.
"""

from collections.abc import Collection, Iterator

from agent.config.release import PublishedVersion, Release
from agent.config.service_stop import STOP_KEY, ServiceStop, parse_service_stop
from agent.util.json_codec import to_json
from deploy import CommandError


def get_service_stop(release: Release) -> ServiceStop | None:
    """Return the stop that a release records, or None."""
    if STOP_KEY not in release.unknown:
        return None
    try:
        return parse_service_stop(release)
    except (KeyError, TypeError, ValueError) as error:
        raise CommandError(
            f"The key `{STOP_KEY}` of release {release.generation} cannot be read. If a newer"
            " version of active-passive published the release, update this installation."
        ) from error


def set_service_stop(release: Release, stop: ServiceStop | None) -> Release:
    """Return the release with another record of a stop, or without one."""
    unknown = {key: value for key, value in release.unknown.items() if key != STOP_KEY}
    if stop is not None:
        unknown[STOP_KEY] = to_json(stop)
    return release._replace(unknown=unknown)


def list_nodes_that_may_serve(release: Release) -> list[str]:
    """Return the nodes that are not drained, or only because of a stop, most preferred first."""
    stop = get_service_stop(release) or ServiceStop()
    return [name for name in release.nodes if name not in release.drained or name in stop.drained]


def begin_stop(release: Release, stop: ServiceStop) -> Release:
    """Return the release with all nodes except `stop.node` drained, and with the stop recorded."""
    candidates = list_nodes_that_may_serve(release)
    if stop.node not in candidates:
        raise CommandError(f"Somebody has just drained {stop.node}. Run this command again.")
    earlier = get_service_stop(release) or ServiceStop()
    stop = stop._replace(
        drained=tuple(name for name in candidates if name != stop.node),
        held=tuple(sorted({*earlier.held, *stop.held})),
        version=earlier.version,
        canary="",
    )
    preferred = release.preferred
    if preferred and preferred.node != stop.node:
        preferred = None  # A drained node cannot be the target of a switchover.
    drained = [name for name in release.nodes if name != stop.node]
    return set_service_stop(release._replace(drained=drained, preferred=preferred), stop)


def end_stop(release: Release, released_nodes: Collection[str]) -> Release:
    """Return the release without the drains of its stop, except those of nodes that are still held.

    Such a node would not start the service after a failover.
    """
    stop = get_service_stop(release)
    if stop is None:
        return release
    still_held = tuple(name for name in stop.held if name not in released_nodes)
    still_drained = tuple(name for name in stop.drained if name in still_held)
    drained = [name for name in release.drained if name not in stop.drained or name in still_held]
    rest = ServiceStop("", still_drained, still_held, stop.kept_units, stop.was_outage)
    return set_service_stop(release._replace(drained=drained), rest if still_held else None)


def record_version_in_stop(
    previous: Release, release: Release, *, is_requested: bool = False
) -> Release:
    """Return the release with its version noted for `start`, if that is published during a stop.

    With `is_requested`, the operator has asked for this version, so it is noted even if it was
    already published before the stop. A version that the operator has installed is not noted,
    because every node has it.
    """
    stop = get_service_stop(release)
    if not (stop and stop.node):
        return release
    application = release.application
    version = application.version if application and not application.is_preinstalled else ""
    is_missing = is_requested and stop.version != version
    if identify_version(release) == identify_version(previous) and not is_missing:
        return release
    return set_service_stop(release, stop._replace(version=version, canary=""))


def identify_version(release: Release) -> tuple[str, int] | None:
    """Return what changes whenever a version of the service is published, even a second time."""
    application = release.application
    return (application.version, application.publication) if application else None


def request_trial(release: Release, name: str, version: str) -> Release:
    """Return the release that makes a node install and try a version afresh, during a stop."""
    stop, application = require_version_of_stop(release, version)
    application = application._replace(publication=application.publication + 1)
    stop = stop._replace(version=version, canary=name)
    return set_service_stop(release._replace(application=application), stop)


def move_data_to_canary(release: Release, name: str, version: str) -> Release:
    """Return the release that drains all nodes except the one that has the version to run."""
    stop, _ = require_version_of_stop(release, version)
    release = begin_stop(release, stop._replace(node=name))
    stop = parse_service_stop(release)._replace(version=version, canary=name)
    return set_service_stop(release, stop)


def require_version_of_stop(release: Release, version: str) -> tuple[ServiceStop, PublishedVersion]:
    """Return a release's stop and version. Raise `CommandError` if either has changed."""
    stop = get_service_stop(release)
    if not (stop and stop.node and release.application and release.application.version == version):
        raise CommandError(
            "Somebody has just ended the stop or published a version. Run this command again."
        )
    return stop, release.application


def keep_drained_after_stop(release: Release, name: str) -> Release:
    """Return the release with a node's drain made the operator's own, which `start` keeps."""
    stop = get_service_stop(release)
    if stop is None:
        return release
    drained = tuple(other for other in stop.drained if other != name)
    return set_service_stop(release, stop._replace(drained=drained))


def describe_service_stop(stop: ServiceStop) -> str:
    """Return the record of a stop as text for the list of a release's changes."""
    state = f"data on {stop.node}" if stop.node else f"left on {' '.join(stop.held)}"
    if stop.version:
        state += f", version {stop.version}"
    if stop.canary:
        state += f" on {stop.canary}"
    if stop.restore_id:
        state += ", for a restore"
    if stop.filled_directories:
        state += f", files in {' '.join(stop.filled_directories)}"
    return f"{state}, `start` undrains {' '.join(stop.drained) or 'no node'}"


def describe_threats_to_stop(previous: Release | None, release: Release) -> Iterator[str]:
    """Yield a warning for each change by which a command other than `start` weakens a stop."""
    stop = get_service_stop(release)
    earlier = get_service_stop(previous) if previous else None
    if not (previous and stop and earlier):
        return
    if stop._replace(version="", canary="") != earlier._replace(version="", canary=""):
        return
    for name in previous.drained:
        if name in release.drained:
            continue
        if stop.node:
            yield (
                f"warning: the service is stopped for work on its data. If you undrain {name}, the"
                f" data can move away from {stop.node}, and the service may start on it. To end the"
                " stop, run `active-passive start` instead."
            )
        elif name in stop.held:
            yield (
                f"warning: `stop` still keeps the service from starting on {name}, so a failover to"
                " that node would cause an outage. Run `active-passive start` instead."
            )
    if not stop.node:
        return
    if release.preferred and release.preferred != previous.preferred:
        yield (
            "warning: the service is stopped for work on its data. A switchover can start it on"
            f" {release.preferred.node}. To end the stop, run `active-passive start` instead."
        )
    if release.settings.base_timing != previous.settings.base_timing:
        yield (
            "warning: the service is stopped for work on its data. New timing settings can make"
            f" {stop.node} unmount the data for a moment."
        )
