"""The page for the records, and the raw answers beside it: for a public issue, so without names."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from html import escape
from typing import Annotated, Any, NamedTuple

from deploy.operations.drill_report import REPORT_CSS

PRIVATE_KEYS = frozenset(
    ["tags", "osProfile", "customData", "signed_by", "asked", "allowed_signers", "cluster"]
)
"""Keys whose values are the operator's own."""

REDACTION_PATTERNS = {
    "ID": r"/subscriptions/[^\s\"'<>,;]*|\b[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}\b",
    "ACCOUNT": r"\bcluster[0-9a-f]{16,17}\b",
    "SITE": r"\bhttps?://[^\s\"'<>]+",
    "PERSON": r"[^\s\"'<>@:]+@[^\s\"'<>@]+",
    "KEY": r"\b(ssh|ecdsa|sk)-[a-z0-9@.-]+ [\w+/=]+|\b[0-9a-fA-F]{16,}\b|[A-Za-z0-9+/]{40,}=*",
    "FILE": r"(?<![\w.<])(~|/home|/root|/Users|[A-Za-z]:\\Users)[\\/][^\s\"'<>:,;]*",
    "ADDRESS": r"\b\d{1,3}(\.\d{1,3}){3}(/\d+)?\b",
}
"""What names somebody, or something of theirs, wherever it stands."""

VERDICT_EXPECTED, VERDICT_DIFFERENT, VERDICT_SKIPPED = "as expected", "different", "not asked"


class Finding(NamedTuple):
    """What came, in words for people; `raw` for those who mend it."""

    observed: str
    is_expected: bool
    raw: Any = None


@dataclass(frozen=True)
class CheckResult:
    """A line of the page."""

    question: Annotated[str, "question"]
    expected: Annotated[str, "expected"]
    observed: Annotated[str, "came"]
    verdict: Annotated[str, "verdict"]
    seconds: Annotated[float, "seconds"]
    raw: Annotated[Any, "raw"] = None


class Redactor:
    """Takes names out. One name gets one number everywhere, so that equal ones can be seen."""

    def __init__(self, known: Iterable[str]) -> None:
        self._private_names = sorted(filter(None, known), key=len, reverse=True)
        self._placeholders: dict[str, str] = {}

    def redact_text(self, text: str) -> str:
        """A text without them."""
        for word in self._private_names:
            text = re.sub(rf"(?i)(?<!\w){re.escape(word)}(?!\w)", "NAME", text)
        for kind, pattern in REDACTION_PATTERNS.items():
            text = re.sub(pattern, partial(self._assign_placeholder, kind), text)
        return text

    def redact_json(self, value: Any) -> Any:
        """Anything of JSON without them."""
        if isinstance(value, Mapping):
            kept = {key: inner for key, inner in value.items() if key not in PRIVATE_KEYS}
            return {
                self.redact_text(str(key)): self.redact_json(inner) for key, inner in kept.items()
            }
        if isinstance(value, list | tuple):
            return [self.redact_json(inner) for inner in value]
        return self.redact_text(value) if isinstance(value, str) else value

    def _assign_placeholder(self, kind: str, found: re.Match[str]) -> str:
        count = sum(known.startswith(kind) for known in self._placeholders.values())
        return self._placeholders.setdefault(found[0].lower(), f"{kind}-{count + 1}")


def summarize_results(rows: Iterable[CheckResult]) -> str:
    """All of it in a line."""
    verdicts = [row.verdict for row in rows]
    counts = [
        f"{verdicts.count(word)} {word}"
        for word in (VERDICT_EXPECTED, VERDICT_DIFFERENT, VERDICT_SKIPPED)
    ]
    return ", ".join(words for words in counts if not words.startswith("0 ")) + "."


def render_report_html(rows: list[CheckResult], facts: Mapping[str, str], raw_name: str) -> str:
    """The page."""
    style = "kept" if all(row.verdict == VERDICT_EXPECTED for row in rows) else "broken"
    lines = "".join(
        f"<tr><td>{escape(row.question)}<td>{escape(row.expected)}<td>{escape(row.observed)}"
        f'<td class="{"kept" if row.verdict == VERDICT_EXPECTED else "broken"}">{row.verdict}'
        for row in rows
    )
    about = "".join(f"<tr><th>{name}<td>{escape(text)}" for name, text in facts.items())
    title = "Does the real Azure do what this project expects?"
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title>'
        f"<style>{REPORT_CSS}</style><h1>{title}</h1>"
        f'<p class="verdict {style}">{summarize_results(rows)}</p>'
        "<p>Tests of azure-active-passive-cluster use a simulated Azure. This page compares it with"
        " the real one. <b>As expected</b>: a cluster can rely on it. <b>Different</b>: something"
        " in the project has to change, or Azure had a bad day. <b>Not asked</b>: an earlier"
        " problem was in the way.</p>"
        f"<p>Either way it helps others: put this page and {escape(raw_name)}, which has the raw"
        " answers, into an issue of the project's repository. Both leave out your subscription,"
        " addresses, keys and tags. Have a look yourself before you publish them.</p>"
        "<table><tr><th>question<th>expected<th>what came<th>"
        f"{lines}</table><table>{about}</table></html>\n"
    )
