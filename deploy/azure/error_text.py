"""Extract the error code and a one-line message from the exceptions of the Azure SDK."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from azure.core.exceptions import AzureError

PER_REQUEST_LINE_PATTERN = re.compile(r"^(RequestId|Time):.*\n?", re.MULTILINE)
"""Matches the lines of an Azure Storage error that vary by request and don't help the operator."""


def format_azure_error(error: Exception) -> str:
    """Return all distinct messages of an Azure error on one line, shortest first.

    Nested messages are included, because network errors give their cause in `details`, and policy
    errors name the policy in `additionalInfo`.
    """
    if not isinstance(error, AzureError):
        return collapse_whitespace(error)
    messages = set(iter_error_messages(parse_error_body(error)))
    if not messages:
        return format_sdk_message(error)
    return " ".join(sorted(messages, key=lambda message: (len(message), message)))


def get_error_code(error: Exception) -> str:
    """Return the Azure error code of an exception, or "" if it has none."""
    code = getattr(error, "error_code", None)
    if not code:
        code = getattr(getattr(error, "error", None), "code", None)
    # The storage SDK represents its codes as enum members.
    code = getattr(code, "value", code)
    if not code:
        code = parse_error_body(error).get("code")
    return str(code) if code else ""


def format_sdk_message(error: AzureError) -> str:
    """Return the code and message of an SDK error that has no Resource Manager error body."""
    parsed_error = getattr(error, "error", None)
    message = getattr(parsed_error, "message", None) or error.message
    message = collapse_whitespace(PER_REQUEST_LINE_PATTERN.sub("", message))
    return prefix_with_code(get_error_code(error), message)


def parse_error_body(error: Exception) -> Mapping[str, Any]:
    """Return the JSON error object in an exception's HTTP response, or {} if there is none."""
    try:
        body = json.loads(error.response.text())  # type: ignore[attr-defined]
        error_body = body.get("error") or convert_status_to_error(body)
    except AttributeError, TypeError, ValueError, AzureError:
        return {}
    if isinstance(error_body, Mapping) and "message" in error_body:
        return error_body
    return {}


def convert_status_to_error(body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert an operation result that has only a status, such as Canceled, into an error object.

    Any other response body is returned unchanged.
    """
    if "message" in body or "status" not in body:
        return body
    return {
        "code": body["status"],
        "message": f"The Azure operation ended with the status {body['status']}.",
    }


def iter_error_messages(error: Mapping[str, Any]) -> Iterator[str]:
    """Yield the message of an Azure error object, and those of its details and additional info."""
    code = str(error.get("code") or "")
    message = error.get("message") or ""
    if code or message:
        yield prefix_with_code(code, collapse_whitespace(message))
    for detail in get_object_list(error, "details"):
        yield from iter_error_messages(detail)
    for entry in get_object_list(error, "additionalInfo"):
        policy_details = ", ".join(iter_policy_details(entry.get("info") or {}))
        yield f"{entry.get('type')}: {policy_details}."


def iter_policy_details(violation: Mapping[str, Any]) -> Iterator[str]:
    """Yield each condition that a violated Azure Policy evaluated, and then the policy's ID."""
    evaluation = violation.get("evaluationDetails") or {}
    for condition in get_object_list(evaluation, "evaluatedExpressions"):
        target = condition.get("targetValue")
        if isinstance(target, list):
            target = " ".join(map(str, target))
        test = f"{condition.get('expression')} {condition.get('operator')} {target}"
        yield f"not ({test})" if condition.get("result") == "False" else test
    yield str(violation.get("policyAssignmentId") or violation.get("policyAssignmentDisplayName"))


def get_object_list(body: Mapping[str, Any], key: str) -> list[Mapping[str, Any]]:
    """Return the JSON objects in the list `body[key]`, or [] if that is missing or not a list."""
    items = body.get(key)
    if not isinstance(items, list):
        return []
    return [item for item in items if isinstance(item, Mapping)]


def prefix_with_code(code: str, message: str) -> str:
    """Prefix a message with its error code, unless it already starts with the code."""
    if code and not message.startswith(code):
        return f"{code}: {message}"
    return message


def collapse_whitespace(value: object) -> str:
    """Convert a value to one line of text, replacing each run of whitespace with a space."""
    return " ".join(str(value).split())
