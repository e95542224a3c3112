"""Finds entries of `[service]` that are valid, but do not do what the operator expects."""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from pathlib import PurePosixPath
from urllib.parse import urlsplit

from deploy.cluster.service import Service, find_url_port
from deploy.util.files import expand_user_path

APT_SOURCE_PATHS = ("/etc/apt/sources.list", "/etc/apt/sources.list.d")
MAX_TESTED_UNITS = 50
LOOPBACK_PATTERN = re.compile(r"\blocalhost\b|\b127\.0\.0\.1\b")


def review_service(service: Service | None, balancer_addresses: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each likely mistake, given the known addresses of the load balancer."""
    if service is None:
        return
    if service.packages and (path := find_apt_source(service)):
        yield (
            f"warning: {service.config.locate('files', path)}: the APT source in {path} does not"
            " apply to `packages`, which are installed before `files`. A new node gets the"
            " distribution's version, and a later update may replace it with the source's. Add the"
            " source and install its packages in a setup script instead: see"
            " docs/servers.md#packages-from-another-apt-source."
        )
    if len(service.units) > MAX_TESTED_UNITS:
        yield (
            f"warning: {service.config.locate('units')}: `units` has {len(service.units)} entries,"
            f" but the cluster is tested with at most {MAX_TESTED_UNITS}. A slow systemd may keep a"
            " standby from taking over. Use a VM size that is not burstable, and test a failover"
            " with `active-passive drill`: see docs/measurements.md#large-services."
        )
    yield from review_kept_units(service)
    for address in dict.fromkeys(balancer_addresses):
        if address and is_check_sent_to(service.check, address):
            yield (
                f"warning: {service.config.locate('check')}: `check` goes to {address}, the"
                " address for the cluster's clients. It leads to a node only after that node has"
                " passed its check, so the service would never become ready. Use localhost instead."
            )


def review_kept_units(service: Service) -> Iterator[str]:
    """Yield a warning for each name in `keep_running` that looks like a misspelled listed unit."""
    listed = {unit.rpartition(".")[0] for unit in service.units}
    kept = [unit.rpartition(".")[0] for unit in service.keep_running or ()]
    for name in kept:
        similar = get_close_matches(name, sorted(listed.difference(kept)), 1, cutoff=0.8)
        if similar and listed.isdisjoint((name, name.partition("@")[0])):
            yield (
                f"warning: {service.config.locate('keep_running', name)}: `keep_running` has"
                f" {name}, which is not in `units`. Did you mean {similar[0]}? As it is, each"
                f" deploy restarts {similar[0]}."
            )


def get_balancer_address(endpoints: Mapping[str, str]) -> str:
    """Return the host that clients connect to, or "" if `endpoints.json` does not name one."""
    with suppress(ValueError):
        return urlsplit(str(endpoints.get("load_balancer", ""))).hostname or ""
    return ""


def find_apt_source(service: Service) -> str | None:
    """Return the first path in `files` that is an APT source, or is a directory with one."""
    for target, source in service.files.items():
        local_path = service.config.path.parent / expand_user_path(source)
        for apt_path in map(PurePosixPath, APT_SOURCE_PATHS):
            if PurePosixPath(target).is_relative_to(apt_path):
                return target
            is_inside = apt_path.is_relative_to(target)
            if is_inside and (local_path / apt_path.relative_to(target)).exists():
                return target
    return None


def is_check_sent_to(check: str, address: str) -> bool:
    """Guess whether a service check connects to an IP address or host name."""
    if find_url_port(check):
        return urlsplit(check).hostname == address.lower()
    # A command that connects to the node itself may name the address in a Host header.
    if LOOPBACK_PATTERN.search(check):
        return False
    # The address may follow a short option without a space, as in `mariadb-admin -h10.0.0.9`.
    pattern = rf"(?:(?<![\w.-])|(?<=\s-\w)){re.escape(address)}(?![\w.-])"
    return bool(re.search(pattern, check, re.IGNORECASE))
