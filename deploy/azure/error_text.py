"""Azure's errors in its own words: all of them, on one line, the shortest first."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from azure.core.exceptions import AzureError

PER_REQUEST_LINE_PATTERN = re.compile(r"^(RequestId|Time):.*\n?", re.MULTILINE)
"""Lines of storage's messages that are new in each answer, and of no use to the operator."""


def format_azure_error(error: Exception) -> str:
    """What Azure says of an error: its message, and what only details and further facts tell.

    The network's messages have their reason in `details`, a policy its name in `additionalInfo`.
    """
    if not isinstance(error, AzureError):
        return collapse_whitespace(error)
    said = {*iter_error_messages(parse_error_body(error))} or {format_sdk_message(error)}
    return " ".join(sorted(said, key=lambda sentence: (len(sentence), sentence)))


def get_error_code(error: Exception) -> str:
    """Azure's code of an error, or an empty text."""
    inside = getattr(error, "error", None)
    code = getattr(error, "error_code", None) or getattr(inside, "code", None)
    # Storage has an enumeration of its codes.
    return str(getattr(code, "value", code) or parse_error_body(error).get("code") or "")


def format_sdk_message(error: AzureError) -> str:
    """The message of an error whose answer is not the resource manager's, with its code."""
    message = getattr(getattr(error, "error", None), "message", None) or error.message
    return prefix_with_code(
        get_error_code(error), collapse_whitespace(PER_REQUEST_LINE_PATTERN.sub("", message))
    )


def parse_error_body(error: Exception) -> Mapping[str, Any]:
    """The error within an answer of the resource manager; empty where there is none."""
    try:
        body = json.loads(error.response.text())  # type: ignore[attr-defined]
        inside = body.get("error") or convert_status_to_error(body)
    except (AttributeError, TypeError, ValueError, AzureError):
        return {}
    return inside if isinstance(inside, Mapping) and "message" in inside else {}


def convert_status_to_error(body: Mapping[str, Any]) -> Mapping[str, Any]:
    """The error of an operation that ended with a status alone, like Canceled."""
    if "message" in body or "status" not in body:
        return body
    return {"code": body["status"], "message": f"Azure ended the operation as {body['status']}."}


def iter_error_messages(error: Mapping[str, Any]) -> Iterator[str]:
    """One for an error, for each of its details, and for each further fact."""
    if error.get("message") or error.get("code"):
        yield prefix_with_code(
            str(error.get("code") or ""), collapse_whitespace(error.get("message") or "")
        )
    for detail in get_object_list(error, "details"):
        yield from iter_error_messages(detail)
    for fact in get_object_list(error, "additionalInfo"):
        yield f"{fact.get('type')}: {', '.join(iter_policy_details(fact.get('info') or {}))}."


def iter_policy_details(info: Mapping[str, Any]) -> Iterator[str]:
    """Each field that a policy looked at, with the value or the list that it has, and its id."""
    for each in get_object_list(info.get("evaluationDetails") or {}, "evaluatedExpressions"):
        wanted = each.get("targetValue")
        values = " ".join(map(str, wanted)) if isinstance(wanted, list) else wanted
        yield f"{each.get('expression')} {each.get('operator')} {values}"
    yield str(info.get("policyAssignmentId") or info.get("policyAssignmentDisplayName"))


def get_object_list(error: Mapping[str, Any], key: str) -> list[Mapping[str, Any]]:
    """The objects of a list that may be null, or something else altogether."""
    found = error.get(key)
    return [m for m in found if isinstance(m, Mapping)] if isinstance(found, list) else []


def prefix_with_code(code: str, text: str) -> str:
    """A message with its code, where it does not begin with that."""
    return f"{code}: {text}" if code and not text.startswith(code) else text


def collapse_whitespace(value: object) -> str:
    """Text without line ends."""
    return " ".join(str(value).split())
