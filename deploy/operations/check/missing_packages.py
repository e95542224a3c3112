"""Find the packages that somebody has installed on the active node, but not on a standby."""

from collections.abc import Iterator, Mapping

from deploy.operations.check.merged_output import CheckFinding
from deploy.status.reading.fetch import sanitize_text

KERNEL_PREFIX = "linux-"  # Each version of a kernel, its headers and its tools has a new name.


def find_missing_packages(
    active: str, packages_by_node: Mapping[str, Mapping[str, list[str]]]
) -> Iterator[tuple[str, CheckFinding]]:
    """Yield a name and a finding for each node that lacks packages of the active node."""
    manual = packages_by_node[active]["manual"]
    wanted = {package for package in manual if not package.startswith(KERNEL_PREFIX)}
    for name, packages in packages_by_node.items():
        missing = sorted(wanted.difference(packages["present"]))
        if missing and name != active:
            advice = (
                f"Advice: the active node {active} has packages that are missing here:"
                f" {', '.join(map(sanitize_text, missing))}.\n"
                "  If your service needs one, it cannot run after a failover. Add that package to"
                " `packages` in [service], or install it in your setup script, and run"
                " `active-passive publish --config cluster.toml`."
            )
            yield name, CheckFinding(advice, is_problem=False)
