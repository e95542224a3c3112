"""Check the tables of reason codes and warnings in docs/codes.md against the source."""

import ast
import re

from agent.service.service_status import ServiceStatus
from tests.docs.support.documents import CHECKOUT, read_document

TABLE_ROW = re.compile(r"^\| `(\w+)` \| (.*?) ?\|", re.MULTILINE)


def find_calls(name):
    """Yield the path and the syntax node of each call of `name` in the agent's packages."""
    for path in {*CHECKOUT.glob("agent/*/**/*.py")} - {CHECKOUT / "agent/util/reason.py"}:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == name:
                yield path, node


def collect_fields_by_code():
    """Return the names of all fields that the agent can report with each reason code."""
    fields_by_code = {}
    for path, call in find_calls("Reason"):
        code = call.args[0]
        assert isinstance(code, ast.Constant), f"{path}:{call.lineno}: the code must be a literal"
        if code.value is None:
            continue
        fields = fields_by_code.setdefault(str(code.value), set())
        for keyword in call.keywords:
            if keyword.arg:
                fields.add(keyword.arg)
            else:  # The call passes `**service.reason_fields`.
                fields.update(ServiceStatus().reason_fields)
    return fields_by_code


def read_table(heading):
    """Return the first two cells of each row in a section of docs/codes.md."""
    section = read_document("docs/codes.md").partition(f"\n## {heading}\n")[2]
    return TABLE_ROW.findall(section.partition("\n## ")[0])


def test_documentation_lists_every_warning_code():
    """A code that is not a literal comes from another record, such as a finding of disk.py."""
    calls = [*find_calls("NodeWarning"), *find_calls("DiskFinding")]
    codes = {call.args[0] for _, call in calls if call.args}
    raised = {code.value for code in codes if isinstance(code, ast.Constant)}
    documented = [code for code, _ in read_table("Warnings")]
    assert documented == sorted(raised), "update the table of warnings in docs/codes.md"


def test_documentation_lists_every_status_reason_code():
    rows = read_table("Reason codes")
    documented = {code: {*re.findall(r"`(\w+)`", fields)} for code, fields in rows}
    assert documented == collect_fields_by_code()
    assert [code for code, _ in rows] == sorted(documented)
