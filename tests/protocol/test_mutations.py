"""Check that all mutations apply to the agent, and that a mismatch is an error."""

import ast

import pytest

from tests.protocol.simulator.agents import compile_statements, load_agent, parse_agent
from tests.protocol.support import mutations
from tests.protocol.support.mutator import Mutation, MutationError
from tests.support.agent_modules import AgentModules

pytestmark = pytest.mark.quick

SOURCE = "def f(a):\n    return g(a,\n  a + 1)  # Comment.\n\ndef h(a):\n    return a + 1"


def test_every_injected_bug_still_matches_agent_source_code():
    entries = []
    for name, value in vars(mutations).items():
        if name.isupper():
            entries += value.values() if isinstance(value, dict) else [value]
    assert len(entries) > 120
    statements = list(parse_agent())
    for mutation in entries:
        pairs = zip(statements, mutation.apply(statements), strict=True)
        ((before, after),) = [(old, new) for old, new in pairs if old is not new]
        compile_statements([after], parse_agent()[before])
        assert (ast.dump(before) == ast.dump(after)) == (mutation is mutations.CONTROL), mutation


def test_no_op_bug_injection_loads_separate_copy_of_agent():
    assert load_agent(mutations.CONTROL).ElectionState is not load_agent().ElectionState


def test_bug_injection_ignores_formatting_and_changes_only_named_function():
    changed = Mutation("f", "a+1", "0", name="example").apply(ast.parse(SOURCE).body)
    assert [ast.unparse(node.body[0]) for node in changed] == ["return g(a, 0)", "return a + 1"]


@pytest.mark.parametrize(
    ("scope", "original", "message"),
    [("f", "a", "2 times"), ("f", "a + 2", "0 times"), ("g", "a", "g is defined 0 times")],
)
def test_bug_injection_fails_unless_its_pattern_matches_exactly_once(scope, original, message):
    with pytest.raises(MutationError, match=message):
        Mutation(scope, original, "0", name="example").apply(ast.parse(SOURCE).body)


def test_patch_reaches_every_module_that_has_the_name():
    modules = [{"limit": 1}, {"limit": 1}, {}]
    AgentModules(modules).limit = 2
    assert modules == [{"limit": 2}, {"limit": 2}, {}]


@pytest.mark.parametrize("modules", [[{}], [{"limit": 1}, {"limit": 3}]])
def test_patch_of_an_undefined_or_ambiguous_name_raises_error(modules):
    with pytest.raises(AttributeError, match="no global 'limit'"):
        AgentModules(modules).limit = 2
