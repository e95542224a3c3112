"""Merge the output of `loader.py check` on several nodes, so that nothing is said twice."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from deploy.status.fetch import sanitize_text

PROBLEM_PREFIX = "loader.py: "
PULLED_IN_SUFFIX = "pulls it in."
SUCCESS_SUFFIX = "No problems were found on this node."
"""Agents up to 0.10.0 end with this even after a warning, so the verdict is made here."""


class CheckFinding(NamedTuple):
    """One line of a node's output, together with the indented lines below it."""

    text: str
    is_problem: bool

    @property
    def needs_attention(self) -> bool:
        """Whether this says more than that a unit runs because another one pulls it in."""
        return self.is_problem or not self.text.endswith(PULLED_IN_SUFFIX)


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
        elif text and not text.endswith(SUCCESS_SUFFIX):
            texts.append(text)
    return [CheckFinding(text, are_problems) for text in texts]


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
