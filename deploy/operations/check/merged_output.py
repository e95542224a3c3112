"""Merge the output of `loader.py check` on several nodes, so that nothing is said twice."""

import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from deploy.status.reading.fetch import PARSE_ERRORS, sanitize_text

PROBLEM_PREFIX = "loader.py: "


class CheckFinding(NamedTuple):
    """One line of a node's output, together with the indented lines below it."""

    text: str
    is_problem: bool
    is_note: bool = False  # The finding only informs, and needs no action.


def parse_findings(output: str, *, are_problems: bool) -> list[CheckFinding]:
    """Split the output of `loader.py check` into findings, without control characters.

    An indented line continues the finding above it. The program prints problems to stderr, and
    warnings and advice to stdout, so `are_problems` says which stream `output` is.
    """
    texts: list[str] = []
    for line in output.splitlines():
        text = sanitize_text(line).removeprefix(PROBLEM_PREFIX)
        if text.startswith(" ") and texts:
            texts[-1] += f"\n{text}"
        elif text:
            texts.append(text)
    return [_parse_note(text) or CheckFinding(text, are_problems) for text in texts]


def _parse_note(line: str) -> CheckFinding | None:
    """Return the finding in a line of the form {"note": TEXT}, or None for any other line."""
    try:
        return CheckFinding(sanitize_text(json.loads(line)["note"]), is_problem=False, is_note=True)
    except PARSE_ERRORS:
        return None


def group_findings(
    findings_by_node: Mapping[str, list[CheckFinding]],
) -> Iterator[tuple[list[str], list[CheckFinding]]]:
    """Yield pairs of node names and the findings that exactly those nodes have reported.

    Each finding thus appears once. The pair with the most nodes comes first.
    """
    nodes_by_finding: dict[CheckFinding, list[str]] = {}
    for name, findings in findings_by_node.items():
        for finding in dict.fromkeys(findings):
            nodes_by_finding.setdefault(finding, []).append(name)
    groups: dict[tuple[str, ...], list[CheckFinding]] = {}
    for finding, names in nodes_by_finding.items():
        groups.setdefault(tuple(names), []).append(finding)
    for group in sorted(groups, key=len, reverse=True):
        yield list(group), groups[group]
