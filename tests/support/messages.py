"""Check what a message stands for and what it names, so that its wording can change."""

import re
from contextlib import contextmanager

import pytest

from agent.util.refusal import RefusalError


def list_reason_codes(document, key):
    """Return the code of an entry in a status or a history line, and then those of its causes."""
    codes = []
    reason = document.get("codes", {}).get(key)
    while reason:
        codes.append(reason["code"])
        reason = reason.get("cause")
    return codes


def names(message, fact):
    """Return whether a message contains a fact. A number must not be part of a path or a word."""
    if isinstance(fact, int | float):
        return bool(re.search(rf"(?<![\w./-]){re.escape(str(fact))}(?![\w/]|\.\d)", message))
    return str(fact) in message


def assert_names(message, *facts):
    """Assert that a message names each of these files, values or commands."""
    __tracebackhide__ = True
    missing = [fact for fact in facts if not names(str(message), fact)]
    assert not missing, f"{missing} not in: {message}"


@contextmanager
def raises_naming(error_type, *facts):
    """Expect the block to raise an error whose message names these files, values or commands."""
    __tracebackhide__ = True
    with pytest.raises(error_type) as raised:
        yield raised
    assert_names(raised.value, *facts)


@contextmanager
def raises_refusal(code, *facts):
    """Expect the block to refuse a request with this code, and to name these facts."""
    __tracebackhide__ = True
    with raises_naming(RefusalError, *facts) as raised:
        yield
    assert raised.value.code == code
