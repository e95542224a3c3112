"""Renders the report of `azure prove`, and redacts private data so that it can be published."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from html import escape
from typing import Annotated, Any, NamedTuple

from deploy.operations.drill.drill_report import REPORT_CSS

PRIVATE_KEYS = frozenset(
    ["tags", "osProfile", "customData", "signed_by", "asked", "allowed_signers", "cluster"]
)
"""JSON keys that are removed from the report, because their values are private."""

REDACTION_PATTERNS = {
    "ID": r"/subscriptions/[^\s\"'<>,;]*|\b[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}\b",
    "ACCOUNT": r"\bcluster[0-9a-f]{16,17}\b",
    "SITE": r"\bhttps?://[^\s\"'<>]+",
    "PERSON": r"[^\s\"'<>@:]+@[^\s\"'<>@]+",
    "KEY": r"\b(ssh|ecdsa|sk)-[a-z0-9@.-]+ [\w+/=]+|\b[0-9a-fA-F]{16,}\b|[A-Za-z0-9+/]{40,}=*",
    "FILE": r"(?<![\w.<])(~|/home|/root|/Users|[A-Za-z]:\\Users)[\\/][^\s\"'<>:,;]*",
    "ADDRESS": r"\b\d{1,3}(\.\d{1,3}){3}(/\d+)?\b",
}
"""Patterns for identifying data in any text, by the prefix of the placeholder that replaces it."""

VERDICT_EXPECTED = "as expected"
VERDICT_DIFFERENT = "different"
VERDICT_SKIPPED = "not asked"
VERDICT_NOT_MEASURED = "not measured"
VERDICT_LABELS = {
    VERDICT_EXPECTED: "as expected",
    VERDICT_DIFFERENT: "different",
    VERDICT_SKIPPED: "skipped",
    VERDICT_NOT_MEASURED: "not measured",
}
"""How each verdict of the JSON report is shown to people."""


class CheckSkippedError(Exception):
    """The situation that a check is about did not occur. The message says why, for the report."""

    verdict = VERDICT_SKIPPED


class NotMeasuredError(CheckSkippedError):
    """The wait for the storage role hid a check's figure, which is normal in a first run."""

    verdict = VERDICT_NOT_MEASURED


class Finding(NamedTuple):
    """What a check observed, whether that was expected, and raw data for debugging."""

    observed: str
    is_expected: bool
    raw: Any = None


@dataclass(frozen=True)
class CheckResult:
    """The outcome of one check, which is one row of the report."""

    question: Annotated[str, "question"]
    expected: Annotated[str, "expected"]
    observed: Annotated[str, "came"]
    verdict: Annotated[str, "verdict"]
    seconds: Annotated[float, "seconds"]
    raw: Annotated[Any, "raw"] = None

    @property
    def is_failure(self) -> bool:
        """Whether this result makes the whole test fail."""
        return self.verdict not in (VERDICT_EXPECTED, VERDICT_NOT_MEASURED)


class Redactor:
    """Replaces private data with placeholders, giving equal values the same placeholder."""

    def __init__(self, private_names: Iterable[str]) -> None:
        self._private_names = sorted(filter(None, private_names), key=len, reverse=True)
        self._placeholders: dict[str, str] = {}

    def redact_text(self, text: str) -> str:
        """Return the text with private names, IDs, URLs, keys, paths and IP addresses replaced."""
        for name in self._private_names:
            text = re.sub(rf"(?i)(?<!\w){re.escape(name)}(?!\w)", "NAME", text)
        for kind, pattern in REDACTION_PATTERNS.items():
            text = re.sub(pattern, partial(self._assign_placeholder, kind), text)
        return text

    def redact_json(self, value: Any) -> Any:
        """Return a copy of a JSON value with private keys removed and all strings redacted."""
        if isinstance(value, Mapping):
            public_items = {key: item for key, item in value.items() if key not in PRIVATE_KEYS}
            return {
                self.redact_text(str(key)): self.redact_json(item)
                for key, item in public_items.items()
            }
        if isinstance(value, list | tuple):
            return [self.redact_json(item) for item in value]
        return self.redact_text(value) if isinstance(value, str) else value

    def _assign_placeholder(self, kind: str, match: re.Match[str]) -> str:
        count = sum(placeholder.startswith(kind) for placeholder in self._placeholders.values())
        return self._placeholders.setdefault(match[0].lower(), f"{kind}-{count + 1}")


def summarize_results(results: Iterable[CheckResult]) -> str:
    """Count the check results by verdict, as in "18 as expected, 2 different."."""
    counts = Counter(result.verdict for result in results)
    parts = [
        f"{counts[verdict]} {label}" for verdict, label in VERDICT_LABELS.items() if counts[verdict]
    ]
    return ", ".join(parts) + "."


def render_report_html(
    results: list[CheckResult], metadata: Mapping[str, str], json_file_name: str
) -> str:
    """Render the check results and the test's metadata as a self-contained HTML page."""
    css_class = "broken" if any(result.is_failure for result in results) else "kept"
    result_rows = "".join(
        f"<tr><td>{escape(result.question)}<td>{escape(result.expected)}"
        f"<td>{escape(result.observed)}"
        f'<td class="{"broken" if result.is_failure else "kept"}">'
        f"{VERDICT_LABELS[result.verdict]}"
        for result in results
    )
    metadata_rows = "".join(f"<tr><th>{name}<td>{escape(text)}" for name, text in metadata.items())
    title = "Does Azure behave as this project expects?"
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title>'
        f"<style>{REPORT_CSS}</style><h1>{title}</h1>"
        f'<p class="verdict {css_class}">{summarize_results(results)}</p>'
        "<p>The tests of azure-active-passive-cluster use a simulated Azure. This report checks the"
        " same assumptions against the real Azure. <b>As expected</b> means that the assumption"
        " holds. <b>Different</b> means that the assumption is wrong, or that Azure had a temporary"
        " problem. <b>Skipped</b> means that an earlier problem prevented the check."
        " <b>Not measured</b> means that the wait for the storage role hid the figure.</p>"
        "<p>To help other users, attach this report and the raw results in"
        f" {escape(json_file_name)} to an issue in the project's repository. Both files leave out"
        " your subscription, addresses, keys and tags. Review them before you publish them.</p>"
        "<table><tr><th>check<th>expected<th>observed<th>result"
        f"{result_rows}</table><table>{metadata_rows}</table></html>\n"
    )
