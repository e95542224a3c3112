"""Find the cron files and the timers of the service's packages that run on passive nodes too."""

import contextlib
import gzip
import re
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

from agent.directories.conf import list_shared_directories
from agent.service.records import known_units
from agent.service.systemd import ACTIVE_TARGET
from agent.util.bounded_commands import run_command
from agent.util.http_types import RequestError
from agent.util.paths import Paths
from agent.version.install.cron_jobs import (
    ACTIVE_NODE_GUARD,
    EVERY_NODE_COMMENT,
    SYSTEM_CRONTABS,
    does_cron_run_on_passive_nodes,
    list_unguarded_jobs,
    list_warned_cron_files,
)

NODE_PACKAGES = frozenset({"anacron", "apache2", "cron", "logrotate", "systemd"})
"""The jobs of these packages look after the node itself."""

MAX_INSTALL_LOG_BYTES = 10_000_000
DPKG_QUERY_TIMEOUT_SECONDS = 30
DPKG_INSTALL_PATTERN = re.compile(r"^(\S+ \S+) install ([^\s:]+)\S* <none> ", re.MULTILINE)

PACKAGE_TIMER_ADVICE = (
    "To run such a timer on the active node only, add it to `units` in the [service] table of"
    f" cluster.toml. Or give it PartOf={ACTIVE_TARGET} in a drop-in, and have your setup script run"
    f" `systemctl add-wants {ACTIVE_TARGET} NAME.timer`."
)
PACKAGE_CRON_ADVICE = (
    "To run such a cron job on the active node only, replace it with a timer of your service. Or"
    f" begin its commands with `{ACTIVE_NODE_GUARD}`. If every node must run it, end"
    f" them with `{EVERY_NODE_COMMENT}`."
)


def find_package_owners(paths: Paths, patterns: list[str]) -> Iterator[tuple[str, str]]:
    """Yield each installed path that matches a pattern with its package, if it has only one."""
    if not patterns:
        return
    database = Path(paths.root, "var/lib/dpkg")
    argv = ["dpkg-query", f"--admindir={database}", "--search", "--", *patterns]
    _, output = run_command(argv, timeout_seconds=DPKG_QUERY_TIMEOUT_SECONDS, LC_ALL="C")
    for package, path in re.findall(r"^([a-z0-9.+-]+)(?::\w+)?: (/.*)", output, re.MULTILINE):
        yield path, package


def find_join_time(paths: Paths) -> float:
    """Return when the agent was installed on this node."""
    return min(path.lstat().st_ctime for path in paths.config_dir.iterdir())


def list_packages_added_to_node(paths: Paths) -> set[str]:
    """Return the packages that were installed after the agent, as far back as dpkg's logs go."""
    since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(find_join_time(paths)))
    packages: set[str] = set()
    for log in Path(paths.root, "var/log").glob("dpkg.log*"):
        open_log = gzip.open if log.suffix == ".gz" else open
        with contextlib.suppress(OSError, EOFError, zlib.error), open_log(log, "rb") as file:
            text = file.read(MAX_INSTALL_LOG_BYTES).decode(errors="replace")
            packages.update(name for at, name in DPKG_INSTALL_PATTERN.findall(text) if at >= since)
    return packages


def format_unit_pattern(unit_name: str) -> str:
    """Return the pattern of the file from which a package provides a unit."""
    return "*/systemd/system/" + re.sub(r"@.*\.", "@.", unit_name)


def list_service_packages(paths: Paths) -> set[str]:
    """Return the packages that were added to the node, or own a unit or a shared directory."""
    patterns = [format_unit_pattern(name) for name in known_units(paths)]
    patterns += [f"/{path.relative_to(paths.root)}" for path in list_shared_directories(paths.root)]
    owners = {package for _, package in find_package_owners(paths, patterns)}
    return (owners | list_packages_added_to_node(paths)) - NODE_PACKAGES


def list_unguarded_timers(paths: Paths) -> list[str]:
    """Return the timers that are enabled, but are not part of the service."""
    links = paths.agent_unit.parent.glob("*.target.wants/*.timer")
    # The link of a masked timer stays, and the timer's name then leads to /dev/null.
    names = {
        link.name for link in links if not (paths.agent_unit.parent / link.name).is_char_device()
    }
    return sorted(names - set(known_units(paths)))


def describe_package_jobs(paths: Paths) -> Iterator[str]:
    """Yield a line for each such cron file and timer, and then how to tie them to the service."""
    unguarded = [*list_unguarded_jobs(paths)] if does_cron_run_on_passive_nodes(paths) else []
    patterns = [*unguarded, *map(format_unit_pattern, list_unguarded_timers(paths))]
    try:
        packages = list_service_packages(paths)
        owners = dict(find_package_owners(paths, patterns))
        # A script that tests for its line no longer writes it, so setup.py has not seen that job.
        others = {
            name
            for name in set(unguarded).difference(list_warned_cron_files(paths))
            if name not in owners or name in SYSTEM_CRONTABS
            if Path(paths.root, name[1:]).lstat().st_ctime > find_join_time(paths)
        }
    except (OSError, RequestError) as error:
        yield f"Could not look for the jobs of the service's packages: {error}"
        return
    jobs = sorted(path for path, package in owners.items() if package in packages)
    timers = [path for path in jobs if path.endswith(".timer")]
    cron_files = sorted(others.union(jobs).difference(timers))
    for group, advice in ((timers, PACKAGE_TIMER_ADVICE), (cron_files, PACKAGE_CRON_ADVICE)):
        for path in group:
            name = Path(path).name if path in timers else path
            origin = "" if path in others else f" of the package {owners[path]}"
            yield f"Warning: {name}{origin} runs on passive nodes too."
        if group:
            yield advice
