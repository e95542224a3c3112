"""Find out how the operator is signed in to Azure, cache tokens, and explain sign-in failures."""

import base64
import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from azure.core.credentials import AccessToken, TokenCredential
from azure.core.exceptions import (
    ClientAuthenticationError,
    ServiceRequestError,
    ServiceResponseError,
)
from azure.identity import (
    AzureCliCredential,
    AzureDeveloperCliCredential,
    AzurePowerShellCredential,
    CredentialUnavailableError,
    DefaultAzureCredential,
    EnvironmentCredential,
    WorkloadIdentityCredential,
)

from deploy.azure.az_cli import AZ_TIMEOUT_SECONDS, format_sign_in_hint
from deploy.azure.error_text import collapse_whitespace

BLOB_DATA_ROLE_ID = "ba92f5b4-2d11-453d-a403-e96b0029c9fe"
"""The ID of the built-in role Storage Blob Data Contributor, the same in every subscription."""

MFA_CLAIMS = '{"access_token":{"acrs":{"essential":true,"values":["p1"]}}}'
"""The claims challenge for multi-factor authentication, which users need to change resources."""

TOKEN_REFRESH_MARGIN_SECONDS = 300
PRINCIPAL_REFUSED = "ServicePrincipalRefused"


class CredentialSource(NamedTuple):
    """A method of signing in to Azure, with a description for messages."""

    description: str
    credential: TokenCredential
    refusal_code: str = "SignInRefused"  # This selects the hint for a refused sign-in.


def iter_credential_sources(subscription: str, authority: str | None) -> Iterator[CredentialSource]:
    """Yield the supported methods of signing in to Azure, in order of precedence.

    The managed identity comes last, because an operator who ran `az login` expects that to be used.
    For the same reason AZURE_TOKEN_CREDENTIALS, which is meant for services, is unset.
    """
    os.environ.pop("AZURE_TOKEN_CREDENTIALS", None)
    options: dict[str, Any] = {}
    if authority:
        # Instance discovery would fail, because Microsoft does not list a custom authority.
        options = {"authority": authority, "disable_instance_discovery": True}
    principal = f"service principal {os.environ.get('AZURE_CLIENT_ID')} (AZURE_CLIENT_ID)"
    yield CredentialSource(principal, EnvironmentCredential(**options), PRINCIPAL_REFUSED)
    if os.environ.get("AZURE_FEDERATED_TOKEN_FILE"):
        yield CredentialSource(principal, WorkloadIdentityCredential(**options), PRINCIPAL_REFUSED)
    yield CredentialSource(
        "`az login`",
        AzureCliCredential(subscription=subscription, process_timeout=AZ_TIMEOUT_SECONDS),
    )
    yield CredentialSource(
        "Connect-AzAccount of PowerShell",
        AzurePowerShellCredential(process_timeout=AZ_TIMEOUT_SECONDS),
    )
    yield CredentialSource(
        "`azd auth login`", AzureDeveloperCliCredential(process_timeout=AZ_TIMEOUT_SECONDS)
    )
    # Unlike ManagedIdentityCredential, DefaultAzureCredential gives up quickly on a machine that
    # has no managed identity. All of its other methods are excluded.
    managed_identity = DefaultAzureCredential(
        exclude_environment_credential=True,
        exclude_workload_identity_credential=True,
        exclude_shared_token_cache_credential=True,
        exclude_visual_studio_code_credential=True,
        exclude_cli_credential=True,
        exclude_developer_cli_credential=True,
        exclude_powershell_credential=True,
        exclude_broker_credential=True,
    )
    yield CredentialSource("managed identity of this machine", managed_identity)


class CachingCredential:
    """A credential that selects a sign-in method once, and caches one token for each scope.

    All SDK clients share it, because `az` takes a second for every token that it is asked for.
    """

    def __init__(self, sources: Iterator[CredentialSource]) -> None:
        self.sources = sources
        self.source: CredentialSource | None = None
        self.lock = threading.Lock()
        self.tokens: dict[tuple[str, ...], AccessToken] = {}

    def get_token(self, *scopes: str, claims: str | None = None, **options: Any) -> AccessToken:
        """Return an access token, from the cache unless it expires within five minutes.

        A request with a claims challenge or a tenant ID always gets a new token.
        """
        with self.lock:
            source = self.source or self.select_source(scopes)
            token = self.tokens.get(scopes)
            if claims or options.get("tenant_id"):
                token = request_token(source, scopes, claims=claims, **options)
            elif token is None or token.expires_on < time.time() + TOKEN_REFRESH_MARGIN_SECONDS:
                token = request_token(source, scopes, **options)
            self.tokens[scopes] = token
            return token

    def select_source(self, scopes: tuple[str, ...]) -> CredentialSource:
        """Remember and return the first sign-in method that provides a token.

        Raise `ClientAuthenticationError` if there is none.
        """
        for source in self.sources:
            try:
                self.tokens[scopes] = request_token(source, scopes)
            except CredentialUnavailableError:
                continue
            self.source = source
            return source
        raise ClientAuthenticationError(
            f"You are not signed in to Azure. To sign in, {format_sign_in_hint()}, or set"
            " AZURE_TENANT_ID, AZURE_CLIENT_ID and AZURE_CLIENT_SECRET."
        )

    @property
    def description(self) -> str:
        """Return the signed-in identity and its sign-in method, for use in messages."""
        name = self.get_claim("upn", "unique_name", "appid")
        method = self.source.description if self.source else "nobody"
        return f"{name} ({method})" if name else method

    def get_claim(self, *names: str) -> str:
        """Return the value of the first named JWT claim found in a cached token, or ""."""
        for token in list(self.tokens.values()):
            claims = decode_token_claims(token)
            for name in names:
                if claims.get(name):
                    return str(claims[name])
        return ""


def request_token(source: CredentialSource, scopes: tuple[str, ...], **options: Any) -> AccessToken:
    """Request an access token through one sign-in method.

    Raise `CredentialUnavailableError` if the method is not set up, so that the next one can be
    tried. For other failures, raise a `ClientAuthenticationError` that names the method.
    """
    try:
        return source.credential.get_token(*scopes, **options)
    except CredentialUnavailableError as error:
        if isinstance(error.__cause__, subprocess.TimeoutExpired):
            raise ClientAuthenticationError(
                f"Signing in with {source.description} timed out after {error.__cause__.timeout:g}"
                " s. Try again."
            ) from error
        if not options.get("claims"):
            raise
        if "az login" in error.message:
            detail = format_mfa_error(options["claims"])
        else:
            # Other tools name their own sign-in command in the message.
            detail = collapse_whitespace(error.message)
        raise ClientAuthenticationError(
            f"The sign-in with {source.description} does not meet Azure's requirements: {detail}"
        ) from error
    except ClientAuthenticationError as error:
        if isinstance(source.credential, DefaultAzureCredential):
            # DefaultAzureCredential raises this error when the machine has no managed identity.
            raise CredentialUnavailableError(error.message) from error
        detail = collapse_whitespace(error.message)
        if isinstance(error.__cause__, ServiceRequestError | ServiceResponseError):
            raise ClientAuthenticationError(
                f"Could not sign in with {source.description}, because this computer cannot reach"
                f" the sign-in service. Check the network and proxy settings. ({detail})"
            ) from error
        raise ClientAuthenticationError(
            f"{source.refusal_code}: Signing in with {source.description} was refused: {detail}"
        ) from error


def decode_token_claims(token: AccessToken) -> dict[str, Any]:
    """Return the claims of a JWT without verifying it, or an empty dict if it is malformed."""
    try:
        payload = token.token.split(".")[1]
        padding = "=" * (-len(payload) % 4)
        claims = json.loads(base64.urlsafe_b64decode(payload + padding))
    except IndexError, ValueError:
        return {}
    return claims if isinstance(claims, dict) else {}


def format_mfa_error(claims: str = MFA_CLAIMS) -> str:
    """Return the error message for missing MFA, with the claims challenge that `az login` needs."""
    encoded = base64.b64encode(claims.encode()).decode()
    return f"Azure requires multi-factor authentication for changes: insufficient_claims {encoded}"
