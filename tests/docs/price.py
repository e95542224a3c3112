"""What each promise of the agent costs: the lines that nothing else needs if it goes.

python -m tests.docs.price    # prints them, and counts the files of docs/architecture.md anew
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from deploy.release.bundle import bundle_modules
from tests.deploy.test_import_layers import list_defined_names

CHECKOUT = Path(__file__).parents[2]
PAGE = CHECKOUT / "docs/architecture.md"
ROW = re.compile(r"^\| ([^|]+) \| (\d+) \|", re.MULTILINE)

PROMISES = {
    "a disk that follows the active node": ("disk/*.py",),
    "new versions of the application come to one node first": ("Applications", "features/setup.sh"),
    "updates of the operating system": (
        "patch",
        "with_updates",
        "updates_in_words",
        "node/patch.sh",
    ),
    "messages to a web hook": ("Messages",),
    "people hear of a job that was missed": ("MissedJobs",),
    "`history`": ("History", "note_failure"),
    "people hear what is overdue": ("Overdue",),
    "a node sees whether its own Apache serves it": ("OwnPages",),
    "`check`, `--dry-run` and `--self-check`": ("check_node", "dry_run", "self_check"),
    "Azure's announced events": ("AzureEvents",),
    "`remove`": ("uninstall",),
    "metrics": ("show_metrics",),
    "health checks": ("HealthChecks", "features/health.sh"),
    "the log has the lines of the first version": ("log_trace",),
}
"""Each with its entrances: names of the agent's, and files that it brings besides."""


def definitions() -> Iterator[tuple[str, int, set[str]]]:
    """Each name that the agent defines, with its lines and what it needs."""
    for node in ast.parse(bundle_modules(CHECKOUT)).body:
        names = [*list_defined_names([node])]
        words = {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
        lines = (node.end_lineno or 0) - node.lineno + 1
        yield from ((name, lines // len(names), words - {name}) for name in names)


def needed(known: dict[str, set[str]], without: set[str]) -> set[str]:
    """What `main` needs, and what that needs, if some names are gone."""
    found, ahead = set[str](), {"main"}
    while ahead:
        found |= ahead
        ahead = {name for each in ahead for name in known[each] & known.keys()} - found - without
    return found


def prices() -> dict[str, int]:
    """The lines of each promise, the dearest first."""
    found = [*definitions()]
    lines, known = {name: n for name, n, _ in found}, {name: words for name, _, words in found}
    everything, costs = needed(known, set()), {}
    for promise, entrances in PROMISES.items():
        gone = everything - needed(known, {*entrances})
        files = [path for each in entrances for path in CHECKOUT.glob(f"agent/{each}")]
        costs[promise] = sum(lines[name] for name in gone)
        costs[promise] += sum(len(path.read_text("utf-8").splitlines()) for path in files)
    return dict(sorted(costs.items(), key=lambda row: -row[1]))


def lines_of(first_cell: str) -> int:
    """How many lines the files have that a row of the page names."""
    names = re.findall(r"`([^`]+)`", first_cell)
    return sum(len((CHECKOUT / name).read_text("utf-8").splitlines()) for name in names)


def main() -> None:
    """Count all of it."""
    text = PAGE.read_text("utf-8")
    PAGE.write_text(ROW.sub(lambda row: f"| {row[1]} | {lines_of(row[1])} |", text), "utf-8")
    for promise, lines in prices().items():
        print(f"{lines:5} {promise}")


if __name__ == "__main__":
    main()
