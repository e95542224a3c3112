"""Compare the standbys with the active node, to find what a failover would leave behind."""

import secrets
from collections.abc import Iterator, Sequence

from deploy.node_programs import etc_program, node_program
from deploy.operations.check.local_changes import EtcSnapshot, find_local_changes
from deploy.operations.check.merged_output import CheckFinding
from deploy.operations.check.missing_packages import find_missing_packages
from deploy.operations.nodes.access import NodeAccess, NodeAccessError


def compare_nodes(
    access: NodeAccess, active: str, standbys: Sequence[str]
) -> Iterator[tuple[str, CheckFinding]]:
    """Yield a node's name and a finding for each piece of advice, or if a node cannot be read."""
    key = secrets.token_hex()
    packages = {}
    snapshots = {}
    for name in (active, *standbys):
        subject = "packages, accounts and configuration files"
        try:
            packages[name] = access.call(name, node_program.read_packages)
            subject = "accounts and configuration files"
            answer = access.call(name, etc_program.read_fingerprints, key, list(access.nodes))
            snapshots[name] = EtcSnapshot(*answer)
        except NodeAccessError as error:
            yield name, CheckFinding(f"The {subject} were not compared. {error}", is_problem=False)
    if active not in packages or not packages[active]["origin"]:
        return
    # Nodes are meant to differ during a rollout or an OS upgrade, which `status` shows.
    names = [name for name in packages if packages[name]["origin"] == packages[active]["origin"]]
    yield from find_missing_packages(active, {name: packages[name] for name in names})
    if active in snapshots:
        comparable = {name: snapshot for name, snapshot in snapshots.items() if name in names}
        yield from find_local_changes(active, comparable)
