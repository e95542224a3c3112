"""Detect responses that do not come from Azure, such as a proxy's login page with status 200."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

from azure.core.exceptions import AzureError, DecodeError
from azure.core.pipeline import PipelineRequest, PipelineResponse
from azure.core.pipeline.policies import SansIOHTTPPolicy

from deploy.azure.error_text import collapse_whitespace

MAX_EXCERPT_LENGTH = 80
"""The number of characters quoted from an unexpected response, enough to identify its sender."""

CHECKED_STATUS_CODES = (200, 201, 202, 404)
"""The statuses that callers act on. A 404 from a proxy must not be taken for a missing resource."""


class ResponseCheckPolicy(SansIOHTTPPolicy[Any, Any]):
    """An HTTP pipeline policy that rejects bodies which Azure Resource Manager would not send."""

    def on_response(
        self, request: PipelineRequest[Any], response: PipelineResponse[Any, Any]
    ) -> None:
        """Raise `AzureError` unless the response body is empty or the expected kind of JSON."""
        http_response = response.http_response
        if http_response.status_code not in CHECKED_STATUS_CODES:
            return
        url = request.http_request.url
        data = http_response.read()
        # The list of image versions is the only response that is an array instead of an object.
        is_version_list = http_response.status_code == 200 and "/versions?" in url
        if data and not is_json_of_type(data, list if is_version_list else dict):
            content_type = http_response.headers.get("Content-Type", "no content type")
            excerpt = data[: 4 * MAX_EXCERPT_LENGTH].decode(errors="replace")
            raise make_unexpected_response_error(url, f"{content_type}: {excerpt}")


def is_json_of_type(data: bytes, expected_type: type) -> bool:
    """Return whether the data is valid JSON whose top-level value has the expected type."""
    try:
        return isinstance(json.loads(data), expected_type)
    except ValueError, RecursionError:
        return False


@contextmanager
def translate_decode_errors(url: str) -> Iterator[None]:
    """Convert exceptions caused by a malformed response into an `AzureError` naming the host."""
    try:
        yield
    except DecodeError as error:
        raise make_unexpected_response_error(url, str(error.message)) from error
    except (ValueError, AttributeError, TypeError, KeyError, RecursionError) as error:
        raise make_unexpected_response_error(url, f"{type(error).__name__}: {error}") from error


def make_unexpected_response_error(url: str, detail: str) -> AzureError:
    """Return an error which says that the URL's host may be a proxy instead of Azure."""
    excerpt = collapse_whitespace(detail)[:MAX_EXCERPT_LENGTH]
    host = urlsplit(url).netloc or "the server"
    return AzureError(
        f"UnexpectedResponse: The response from {host} does not look like Azure's ({excerpt}). A"
        " proxy may have sent it."
    )
