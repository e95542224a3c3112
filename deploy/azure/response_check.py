"""Whether it is Azure that answers: a proxy on the way answers 200 with a page of its own."""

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
"""How much of a foreign answer is told: enough to know whose page it is."""


class ResponseCheckPolicy(SansIOHTTPPolicy[Any, Any]):
    """Refuses a body that the resource manager would not send: its bodies are objects."""

    def on_response(
        self, request: PipelineRequest[Any], response: PipelineResponse[Any, Any]
    ) -> None:
        """Look at an answer before anything is made of it; one without a body may be Azure's."""
        answer = response.http_response
        # 404 says that something is not there, which a proxy can't know.
        if answer.status_code not in (200, 201, 202, 404):
            return
        data = answer.read()
        versions = answer.status_code == 200 and "/versions?" in request.http_request.url  # a list
        if data and not is_json_of_type(data, list if versions else dict):
            kind = answer.headers.get("Content-Type", "no content type")
            words = data[: 4 * MAX_EXCERPT_LENGTH].decode(errors="replace")
            raise make_unexpected_response_error(request.http_request.url, f"{kind}: {words}")


def is_json_of_type(data: bytes, kind: type) -> bool:
    """Whether it is JSON of this kind."""
    try:
        return isinstance(json.loads(data), kind)
    except (ValueError, RecursionError):
        return False


@contextmanager
def translate_decode_errors(url: str) -> Iterator[None]:
    """What the SDK or we stumble over in an answer becomes an `AzureError` that says whose."""
    try:
        yield
    except DecodeError as error:
        raise make_unexpected_response_error(url, str(error.message)) from error
    except (ValueError, AttributeError, TypeError, KeyError, RecursionError) as error:
        raise make_unexpected_response_error(url, f"{type(error).__name__}: {error}") from error


def make_unexpected_response_error(url: str, what: str) -> AzureError:
    """The one sentence about it."""
    excerpt = collapse_whitespace(what)[:MAX_EXCERPT_LENGTH]
    host = urlsplit(url).netloc or "the other side"
    return AzureError(f"{host} does not answer as Azure does ({excerpt}): a proxy?")
