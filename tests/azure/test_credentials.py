"""Tests of which Azure credential is used, and of the hints when signing in fails."""

import base64
import json
import re
import time

import pytest
from azure.core.credentials import AccessToken
from azure.core.exceptions import ClientAuthenticationError

from deploy.azure import sign_in
from deploy.azure.client import AzureTarget
from tests.azure.support.credentials import OTHER_TENANT, SIGN_IN, install_az
from tests.azure.support.fake_azure.az import SCRIPT
from tests.azure.support.fake_azure.azure import SUBSCRIPTION, TENANT
from tests.azure.support.fake_azure.server import (
    MANAGED_IDENTITY_TOKEN,
    MFA,
    TOKEN,
    TOKEN_WITH_CLAIMS,
)
from tests.azure.support.helpers import list_mutations, run_up
from tests.support.messages import assert_names, raises_naming

pytestmark = pytest.mark.rotating

ENCODED_MFA = base64.b64encode(MFA.encode()).decode()
EXPIRED_SESSION_SCRIPT = """cat >&2 <<'END'
ERROR: AADSTS70043: The refresh token has expired or is invalid due to sign-in frequency checks
by conditional access. {padding}
Trace ID: 5cb99b7e-aa19-40bb-8d4a-1549475d3a00 Timestamp: 2025-03-11 21:26:54Z
Interactive authentication is needed. Please run:
az login --scope https://management.core.windows.net//.default
END
exit 1"""


def make_user_token(name):
    """Return an unsigned token that names a user."""
    body = base64.urlsafe_b64encode(json.dumps({"upn": name}).encode()).decode().rstrip("=")
    return f"e30.{body}.sig"


def enable_managed_identity(operator):
    """Give the operator's computer a managed identity, like a VM on Azure."""
    operator.environment["IDENTITY_ENDPOINT"] = f"{operator.azure.url}/msi/token"
    operator.environment["IDENTITY_HEADER"] = "x"


def collect_sent_tokens(operator):
    resource_manager = f"/subscriptions/{SUBSCRIPTION}"
    return {
        record.request.headers["Authorization"].removeprefix("Bearer ")
        for record in operator.azure.log.records
        if record.request.path.startswith(resource_manager)
    }


def test_azure_cli_is_called_once_per_token_scope(operator):
    install_az(operator, SIGN_IN.format(token=TOKEN))
    run_up(operator)
    calls = (operator.folder / "az-calls").read_text().splitlines()
    assert len(calls) == len(set(calls)) == 2
    assert f"--resource {operator.azure.url} --subscription {SUBSCRIPTION}" in calls[0]


def test_az_login_takes_precedence_over_managed_identity(operator):
    """This holds even if AZURE_TOKEN_CREDENTIALS selects the managed identity."""
    operator.environment["AZURE_TOKEN_CREDENTIALS"] = "ManagedIdentityCredential"  # noqa: S105
    enable_managed_identity(operator)
    install_az(operator, SIGN_IN.format(token=TOKEN))
    outcome = operator.run("plan")
    assert outcome.code == 3, outcome.output
    assert_names(outcome.output, SUBSCRIPTION, "Free Trial", "`az login`")
    assert collect_sent_tokens(operator) == {TOKEN}


@pytest.mark.parametrize("selected", ["", "dev", "AzureCliCredential"])
def test_managed_identity_is_used_if_azure_cli_is_not_logged_in(operator, selected):
    """This holds whatever AZURE_TOKEN_CREDENTIALS selects."""
    operator.environment["AZURE_TOKEN_CREDENTIALS"] = selected
    enable_managed_identity(operator)
    install_az(operator, "echo \"Please run 'az login' to setup account.\" >&2; exit 1")
    operator.azure.allowed = ()
    output = operator.run("plan").expect_error()
    assert collect_sent_tokens(operator) == {MANAGED_IDENTITY_TOKEN}
    assert "AuthorizationFailed" in output
    assert_names(output, "`az role assignment create ")


@pytest.mark.wording
def test_missing_permission_is_attributed_to_managed_identity(operator):
    enable_managed_identity(operator)
    install_az(operator, "echo \"Please run 'az login' to setup account.\" >&2; exit 1")
    operator.azure.allowed = ()
    output = operator.run("plan").expect_error()
    assert "\nYou are signed in with managed identity of this machine, which lacks" in output


def test_missing_sign_in_suggests_az_login(operator):
    install_az(operator, "echo \"Please run 'az login' to setup account.\" >&2; exit 1")
    output = operator.run("plan").expect_error()
    assert_names(output, "`az login`", "AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET")
    assert output.count("\n") == 1


def test_expired_az_session_suggests_login_command_from_az_error(operator):
    install_az(
        operator, EXPIRED_SESSION_SCRIPT.format(padding="The token was issued on 2025-02-20. " * 40)
    )
    output = operator.run("up", "--yes").expect_error()
    error, hint = output.splitlines()
    assert_names(error, "`az login`", "ERROR: AADSTS70043")
    login = "az login --scope https://management.core.windows.net//.default"
    assert re.findall("`([^`]+)`", hint) == ["az logout", login]


def test_hanging_azure_cli_times_out_with_an_error(operator, monkeypatch):
    """The SDK's default of ten seconds is often too short (Azure/azure-cli issue 29329)."""
    assert sign_in.AZ_TIMEOUT_SECONDS == 60
    install_az(operator, "exec sleep 60")
    for name in ("AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET", "AZURE_TENANT_ID"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", operator.environment["PATH"])
    monkeypatch.setattr(sign_in, "AZ_TIMEOUT_SECONDS", 1)
    started_at = time.monotonic()
    with raises_naming(ClientAuthenticationError, "`az login`", 1):
        AzureTarget(SUBSCRIPTION).create_credential().get_token(
            "https://management.azure.com/.default"
        )
    assert time.monotonic() - started_at < 20


def test_azure_plan_command_shows_signed_in_identity(operator):
    credential = sign_in.CachingCredential(iter(()))
    credential.tokens[("a",)] = AccessToken(make_user_token("me@example.org"), 4102444800)
    credential.source = sign_in.CredentialSource("`az login`", credential)
    assert credential.description == "me@example.org (`az login`)"
    assert "the-operator (AZURE_CLIENT_ID)" in operator.run("plan").output.splitlines()[0]


def test_wrong_tenant_error_names_tenant_to_sign_in_to(operator):
    install_az(operator, SIGN_IN.format(token=TOKEN))
    operator.azure.tenant = OTHER_TENANT
    assert f"Run `az login --tenant {OTHER_TENANT}`" in operator.run("plan").expect_error()


def test_azure_plan_command_warns_if_sign_in_lacks_mfa(operator):
    """Azure requires MFA only for changes, and not of service principals."""
    assert "insufficient_claims" not in operator.run("plan").output
    install_az(operator, SCRIPT.replace("URL", operator.azure.url))
    operator.azure.az.prompted_factors = ("pwd",)
    operator.azure.az.run(operator.azure, ["login"])
    plan = operator.run("plan")
    assert plan.code == 3
    assert plan.output.count("insufficient_claims") == 1
    challenge = f"`az login --tenant {TENANT} --claims-challenge {ENCODED_MFA}`"
    assert_names(plan.output, "`az logout`", challenge)
    refused = operator.run("up", "--yes").expect_error()
    assert refused.count(challenge) == 2
    assert operator.azure.groups == {}


def test_service_principal_answers_claims_challenge(operator):
    operator.azure.claims = MFA
    operator.run("up", "--yes").expect_success()
    assert collect_sent_tokens(operator) == {TOKEN, TOKEN_WITH_CLAIMS}
    operator.azure.claims = ""
    assert operator.run("plan").code == 0
    assert len(operator.azure.resources) > 16
    operator.azure.claims = MFA
    assert operator.run("down", "--yes").code == 0
    assert list_mutations(operator.azure)
    assert operator.azure.groups == {}
