"""Tests of the errors shown when a proxy answers instead of Azure."""

import pytest

from deploy.azure.response_check import make_unexpected_response_error
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import create_cluster
from tests.azure.support.matchers import (
    is_arm_request,
    is_blob_request,
    is_network_read,
    is_operation_poll,
    match_any,
    match_put,
)
from tests.support.messages import assert_names

PROXY_RESPONSES = ("html", "html as json", "nothing", "a list", "an empty object", "nested")


def run_behind_proxy(operator, command, matches, kind):
    """Run a command while a proxy answers the matching requests, and return its error line."""
    if command in ("down", "publish") or matches is is_network_read:
        create_cluster(operator)
    operator.write_settings(ssh_from="192.0.2.0/24")
    operator.azure.operation_seconds = 0.5
    operator.azure.faults.append(Fault(matches, kind, times=999))
    run = operator.deploy if command == "publish" else operator.run
    output = run(command, *(["--yes"] if command in ("up", "down") else [])).expect_error()
    assert "Traceback" not in output
    (error_line,) = (line for line in output.splitlines() if line.startswith("active-passive: "))
    return error_line


@pytest.mark.parametrize(
    ("command", "matches", "kind"),
    [
        *(("plan", is_arm_request, what) for what in PROXY_RESPONSES),
        ("up", is_arm_request, "html"),
        ("down", is_arm_request, "html"),
        ("up", is_network_read, "a list"),
        ("up", match_put("virtualNetworks/network"), "html"),
        ("up", match_put(f"groups/{NAME}"), "nothing"),
        ("up", is_operation_poll, "html as json"),
        ("publish", is_blob_request, "html"),
        ("publish", is_blob_request, "nothing"),
    ],
)
def test_non_azure_response_gives_one_line_error_suggesting_a_proxy(
    operator, command, matches, kind
):
    last = run_behind_proxy(operator, command, matches, kind)
    host = operator.azure.url.removeprefix("https://")
    expected = str(make_unexpected_response_error(operator.azure.url, "EXCERPT"))
    assert_names(last, host, *expected.split("EXCERPT"))


@pytest.mark.parametrize(
    ("command", "matches", "kind"),
    [
        ("up", is_operation_poll, "nothing"),
        ("plan", match_any, "html"),
        ("plan", match_any, "a list"),
    ],
)
def test_proxy_error_page_during_polling_or_login_causes_no_traceback(
    operator, command, matches, kind
):
    run_behind_proxy(operator, command, matches, kind)
