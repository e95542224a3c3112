"""Find the packages that somebody has installed on the active node, but not on a standby."""

from collections.abc import Iterator, Sequence

from deploy.operations import node_program
from deploy.operations.check_report import CheckFinding
from deploy.operations.node_access import NodeAccess, NodeAccessError
from deploy.status.fetch import sanitize_text

KERNEL_PREFIX = "linux-"  # Each version of a kernel, its headers and its tools has a new name.


def find_missing_packages(
    access: NodeAccess, active: str, standbys: Sequence[str]
) -> Iterator[tuple[str, CheckFinding]]:
    """Yield a node's name and a finding if it lacks packages, or if it cannot list them."""
    packages_by_node = {}
    for name in (active, *standbys):
        try:
            packages_by_node[name] = access.call(name, node_program.read_packages)
        except NodeAccessError as error:
            yield name, CheckFinding(f"The packages were not compared. {error}", is_problem=False)
    reference = packages_by_node.pop(active, None)
    if not reference or not reference["origin"]:
        return
    wanted = {package for package in reference["manual"] if not package.startswith(KERNEL_PREFIX)}
    for name, packages in packages_by_node.items():
        missing = sorted(wanted.difference(packages["present"]))
        # Packages are meant to differ during a rollout or an OS upgrade, which `status` shows.
        if missing and packages["origin"] == reference["origin"]:
            advice = (
                f"Advice: the active node {active} has packages that are missing here:"
                f" {', '.join(map(sanitize_text, missing))}.\n"
                "  If your service needs one, it cannot run after a failover. Add that package to"
                " `packages` in [service], or install it in your setup script, and run"
                " `active-passive publish --config cluster.toml`."
            )
            yield name, CheckFinding(advice, is_problem=False)
