"""As whom Azure is asked, and what to do where that identity is refused."""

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
"""The id of the role for files of storage accounts, the same in each subscription."""

MFA_CLAIMS = '{"access_token":{"acrs":{"essential":true,"values":["p1"]}}}'
"""What Azure wants to read in the token of a person who changes something."""


class CredentialSource(NamedTuple):
    """One way to be known to Azure."""

    description: str
    credential: TokenCredential


def iter_credential_sources(subscription: str, authority: str | None) -> Iterator[CredentialSource]:
    """Every way, in the order in which an operator at a terminal expects them to count.

    What the machine itself may do comes last: whoever says `az login` means that. For the same
    reason AZURE_TOKEN_CREDENTIALS, meant for services, is set aside.
    """
    os.environ.pop("AZURE_TOKEN_CREDENTIALS", None)
    # An authority of the operator's is not one that Microsoft's directory of clouds lists.
    known: dict[str, Any] = {"authority": authority, "disable_instance_discovery": True}
    app = f"service principal {os.environ.get('AZURE_CLIENT_ID')} (AZURE_CLIENT_ID)"
    yield CredentialSource(app, EnvironmentCredential(**(known if authority else {})))
    if os.environ.get("AZURE_FEDERATED_TOKEN_FILE"):
        yield CredentialSource(app, WorkloadIdentityCredential(**(known if authority else {})))
    az = AzureCliCredential(subscription=subscription, process_timeout=AZ_TIMEOUT_SECONDS)
    yield CredentialSource("`az login`", az)
    shell = AzurePowerShellCredential(process_timeout=AZ_TIMEOUT_SECONDS)
    yield CredentialSource("Connect-AzAccount of PowerShell", shell)
    yield CredentialSource(
        "`azd auth login`", AzureDeveloperCliCredential(process_timeout=AZ_TIMEOUT_SECONDS)
    )
    # The machine's own identity, asked in the SDK's way that ends soon where there is none.
    others = ("environment", "workload_identity", "shared_token_cache", "visual_studio_code")
    more = ("cli", "developer_cli", "powershell", "broker")
    left_out = {f"exclude_{way}_credential": True for way in others + more}
    yield CredentialSource("managed identity of this machine", DefaultAzureCredential(**left_out))


class CachingCredential:
    """The credential of all clients: it finds who is signed in once, and keeps a token a scope.

    `az` takes a second for each token, and remembers none between calls.
    """

    def __init__(self, possible: Iterator[CredentialSource]) -> None:
        self.sources = possible
        self.source: CredentialSource | None = None
        self.lock = threading.Lock()
        self.tokens: dict[tuple[str, ...], AccessToken] = {}

    def get_token(self, *scopes: str, claims: str | None = None, **options: Any) -> AccessToken:
        """The token, while it has five minutes left; claims or a tenant demand another one."""
        with self.lock:
            way = self.source or self.select_source(scopes)
            token = self.tokens.get(scopes)
            if claims or options.get("tenant_id"):
                token = request_token(way, scopes, claims=claims, **options)
            elif token is None or token.expires_on < time.time() + 300:
                token = request_token(way, scopes, **options)
            self.tokens[scopes] = token
            return token

    def select_source(self, scopes: tuple[str, ...]) -> CredentialSource:
        """The first way that leads to a token; raises `ClientAuthenticationError`."""
        for way in self.sources:
            try:
                self.tokens[scopes] = request_token(way, scopes)
            except CredentialUnavailableError:
                continue
            self.source = way
            return way
        raise ClientAuthenticationError(
            f"nobody is signed in to Azure: {format_sign_in_hint()}, or set AZURE_TENANT_ID, AZURE_CLIENT_ID"
            " and AZURE_CLIENT_SECRET."
        )

    @property
    def description(self) -> str:
        """Whose identity it is, in the operator's words."""
        name = self.get_claim("upn", "unique_name", "appid")
        way = self.source.description if self.source else "nobody"
        return f"{name} ({way})" if name else way

    def get_claim(self, *claims: str) -> str:
        """The first of these claims that a token has, or an empty text."""
        every = [decode_token_claims(token) for token in self.tokens.values()]
        return next((str(each[name]) for each in every for name in claims if each.get(name)), "")


def request_token(way: CredentialSource, scopes: tuple[str, ...], **options: Any) -> AccessToken:
    """A token got in this way.

    Raises `CredentialUnavailableError` where nobody signed in so, else `ClientAuthenticationError`
    with whose identity was refused.
    """
    try:
        return way.credential.get_token(*scopes, **options)
    except CredentialUnavailableError as error:
        if isinstance(error.__cause__, subprocess.TimeoutExpired):
            late = f"{way.description}: no answer within {error.__cause__.timeout:g} s; try again."
            raise ClientAuthenticationError(late) from error
        if not options.get("claims"):
            raise
        is_az = "az login" in error.message  # others have commands of their own
        more = format_mfa_error(options["claims"]) if is_az else collapse_whitespace(error.message)
        raise ClientAuthenticationError(f"{way.description} is not enough: {more}") from error
    except ClientAuthenticationError as error:
        if isinstance(way.credential, DefaultAzureCredential):
            raise CredentialUnavailableError(error.message) from error
        if isinstance(error.__cause__, ServiceRequestError | ServiceResponseError):
            gone = f"signing in as {way.description}: this computer's network does not get there"
            raise ClientAuthenticationError(
                f"{gone}. ({collapse_whitespace(error.message)})"
            ) from error
        refused = f"{way.description} was refused: {collapse_whitespace(error.message)}"
        raise ClientAuthenticationError(refused) from error


def decode_token_claims(token: AccessToken) -> dict[str, Any]:
    """What a token says of its owner, for the operator alone; nothing where it can't be read."""
    try:
        body = token.token.split(".")[1]
        claims = json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))
    except (IndexError, ValueError):
        return {}
    return claims if isinstance(claims, dict) else {}


def format_mfa_error(claims: str = MFA_CLAIMS) -> str:
    """Why Azure refuses each change by a person, with what `az login` needs to mend that."""
    encoded = base64.b64encode(claims.encode()).decode()
    return f"Azure refuses changes without a second factor: insufficient_claims {encoded}"
