"""The fake's HTTPS server, which handles signing in, routing and injected faults."""

import base64
import contextlib
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from tests.azure.support.fake_azure.authorization import OPERATOR_ID
from tests.azure.support.fake_azure.az import parse_claims
from tests.azure.support.fake_azure.azure import TENANT, FakeAzure
from tests.azure.support.fake_azure.blobs import (
    STORAGE_TOKEN,
    handle_blob_request,
    handle_web_request,
)
from tests.azure.support.fake_azure.model import AzureError, LogEntry, Request, Response
from tests.azure.support.fake_azure.routes import get_routes
from tests.azure.support.fake_azure.rules import build_retryable_error

CLAIMS = base64.urlsafe_b64encode(json.dumps({"oid": OPERATOR_ID}).encode()).decode().rstrip("=")
TOKEN = f"e30.{CLAIMS}.sig"
MANAGED_IDENTITY_TOKEN = "a-token-of-the-machine"  # noqa: S105 - not a real secret
TOKEN_WITH_CLAIMS = "a-token-with-claims"  # noqa: S105
STORAGE_SCOPE = "https://storage.azure.com/.default"
MFA = '{"access_token":{"acrs":{"essential":true,"values":["p1"]}}}'
"""The claims that Azure has required of every user who changes a resource since July 2026."""
CLIENT = "the-operator"
SECRET = "the-operators-secret"  # noqa: S105 - not a real secret

FAULTS_BEFORE_HANDLING = ("throttled", "unavailable", "busy", "retryable", "refused", "cut", "kill")
FAULTS_AFTER_HANDLING = ("cut after", "kill after")
PROXY_BODIES = {
    "html": (b"<!DOCTYPE html>\n<title>Access denied</title> by your company.", "text/html"),
    "html as json": (b"<!DOCTYPE html>\n<title>Access denied</title>", "application/json"),
    "nothing": (b"", "application/json"),
    "a list": (b"[1, 2]", "application/json"),
    "an empty object": (b"{}", "application/json"),
    "nested": (b"[" * 30_000, "application/json"),
}
"""The bodies and content types that a proxy might return with status 200, by kind of fault."""


BEARER = {"token_type": "Bearer", "expires_in": 3600, "expires_on": 4102444800}


def build_claims_challenge(claims):
    """Return the response to a change by a user who signed in without MFA.

    See Azure/azure-dev issue 5425 and
    https://learn.microsoft.com/entra/identity/authentication/concept-mandatory-multifactor-authentication
    """
    encoded = base64.b64encode(claims.encode()).decode()
    challenge = (
        'Bearer realm="", authorization_uri="https://login.microsoftonline.com/common/oauth2/'
        f'authorize", error="insufficient_claims", claims="{encoded}"'
    )
    message = "Resource was disallowed by Azure: Users must use MFA for Create operation."
    error = {"code": "RequestDisallowedByAzure", "message": message}
    return Response(401, {"error": error}, {"WWW-Authenticate": challenge})


def build_wrong_tenant_response(tenant):
    """Return the response to a token of another tenant (Azure/azure-dev issue 1409)."""
    message = (
        f"The access token is from the wrong issuer 'https://sts.windows.net/{TENANT}/'. It must"
        f" match the tenant 'https://sts.windows.net/{tenant}/' associated with this subscription."
        f" Please use the authority (URL) 'https://login.windows.net/{tenant}' to get the token."
    )
    challenge = f'Bearer authorization_uri="https://login.windows.net/{tenant}"'
    error = {"code": "InvalidAuthenticationTokenTenant", "message": message}
    return Response(
        401, {"error": error}, {"WWW-Authenticate": f'{challenge}, error="invalid_token"'}
    )


def build_missing_token_response(azure, request):
    """Return the response to an anonymous request, from which clients learn the tenant."""
    if not request.path.startswith(f"/subscriptions/{azure.subscription}"):
        raise AzureError(404, "SubscriptionNotFound", f"{request.path} could not be found.")
    challenge = (
        f'Bearer authorization_uri="https://login.windows.net/{azure.tenant}", error='
        '"invalid_token", error_description="The authentication failed because of missing'
        " 'Authorization' header.\""
    )
    message = "Authentication failed. The 'Authorization' header is missing."
    error = {"code": "AuthenticationFailed", "message": message}
    return Response(401, {"error": error}, {"WWW-Authenticate": challenge})


class DropConnectionError(Exception):
    """Raised to close the connection without a response."""


class Handler(BaseHTTPRequestHandler):
    """Serves one connection."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1
    timeout = 60

    def setup(self):
        """Bind the connection to the current subscription, even if that is replaced later."""
        super().setup()
        self.azure = self.server.azure

    def serve(self):
        """Read one request, respond to it, and log both."""
        started_at = time.monotonic()
        request = self.read_request()
        if len(request.data) < self.content_length:
            self.close_connection = True  # The client was killed; ignore the partial request.
            return
        self.azure.gate(request)
        try:
            response = self.respond_with_faults(request)
        except AzureError as refused:
            response = refused.to_response()
        except DropConnectionError:
            self.azure.log.add(LogEntry(request, 0, b"", started_at, time.monotonic()))
            self.close_connection = True
            return
        data = response.data()
        self.azure.log.add(LogEntry(request, response.status, data, started_at, time.monotonic()))
        with contextlib.suppress(OSError):  # The client may have been killed.
            self.write(response, data)

    # These names are those that http.server calls.
    do_GET = do_PUT = do_PATCH = do_POST = do_DELETE = do_HEAD = serve  # noqa: N815

    @property
    def content_length(self):
        """The declared length of the request body."""
        return int(self.headers.get("Content-Length") or 0)

    def read_request(self):
        url = urlsplit(self.path)
        data = self.rfile.read(self.content_length)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        return Request(self.command, url.path, query, dict(self.headers), data)

    def write(self, response, data):
        """Send a response."""
        self.send_response(response.status)
        headers = {"Content-Type": "application/json", **response.headers}
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)
        self.wfile.flush()

    def respond_with_faults(self, request):
        """Return the response to a request, applying any fault before or after handling it."""
        fault = self.azure.take_fault(request, tuple(PROXY_BODIES))
        if fault:
            body, kind = PROXY_BODIES[fault.kind]
            return Response(200, body, {"Content-Type": kind})
        fault = self.azure.take_fault(request, FAULTS_BEFORE_HANDLING)
        if fault:
            raise_injected_error(fault, request)
            self.interrupt(fault.kind)
        response = self.dispatch(request)
        fault = self.azure.take_fault(request, FAULTS_AFTER_HANDLING)
        self.interrupt(fault.kind.removesuffix(" after") if fault else "")
        return response

    def interrupt(self, kind):
        """Kill the client or drop its connection, if the kind of fault says so."""
        if kind == "kill":
            self.azure.kill()
        if kind in ("kill", "cut"):
            raise DropConnectionError

    def dispatch(self, request):
        """Pass a request to the service that its path belongs to."""
        if request.path in ("/az", "/my-address"):
            argv = json.loads(request.data or "null")  # The arguments of `az`.
            address = self.azure.own_address
            return Response(200, [*self.azure.az.run(self.azure, argv)] if argv else address)
        if request.path.startswith(f"/{TENANT}/"):
            return self.sign_in(request)
        if request.path.startswith("/blob/"):
            with self.azure.lock:
                azure = self.azure
                known = {n: a for n, a in azure.accounts.items() if n not in azure.deleted_accounts}
                return handle_blob_request(
                    known, request, azure.is_data_action_allowed, inside=azure.inside
                )
        if request.path.startswith("/web/"):
            return handle_web_request(self.azure.accounts, request)
        if request.path.startswith("/msi/"):
            return Response(
                200, {**BEARER, "access_token": MANAGED_IDENTITY_TOKEN, "resource": "x"}
            )
        return self.handle_arm_request(request)

    def handle_arm_request(self, request):
        """Check the bearer token, then pass the request to the resource manager."""
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if not token:
            return build_missing_token_response(self.azure, request)
        user_claims = parse_claims(token)
        if not user_claims and token not in (TOKEN, MANAGED_IDENTITY_TOKEN, TOKEN_WITH_CLAIMS):
            raise AzureError(401, "AuthenticationFailed", "Authentication failed.")
        if self.azure.tenant != user_claims.get("tid", TENANT):
            return build_wrong_tenant_response(self.azure.tenant)
        wanted = MFA if user_claims and "mfa" not in user_claims["amr"] else self.azure.claims
        if wanted and request.method != "GET" and token != TOKEN_WITH_CLAIMS:
            return build_claims_challenge(wanted)
        if request.path == f"/subscriptions/{self.azure.subscription}":
            return self.azure.get_subscription(request)
        return self.azure.handle_request(request)

    def sign_in(self, request):
        """Serve the OpenID configuration, or issue a token for the correct client secret."""
        base = f"{self.azure.url}/{TENANT}"
        if request.method == "GET":
            return Response(
                200,
                {
                    "issuer": f"{base}/v2.0",
                    "authorization_endpoint": f"{base}/oauth2/v2.0/authorize",
                    "token_endpoint": f"{base}/oauth2/v2.0/token",
                },
            )
        form = dict(parse_qsl(request.data.decode()))
        expected = {
            "client_id": CLIENT,
            "client_secret": SECRET,
            "grant_type": "client_credentials",
        }
        scopes = {f"{self.azure.url}/.default": TOKEN, STORAGE_SCOPE: STORAGE_TOKEN}
        if not expected.items() <= form.items() or form["scope"] not in scopes:
            error = {"error": "invalid_client", "error_description": "AADSTS7000215: Invalid."}
            return Response(401, error)
        wanted = json.loads(form.get("claims") or "{}").get("access_token", {})
        demanded = json.loads(self.azure.claims or "{}").get("access_token", {})
        with_claims = bool(demanded) and demanded.items() <= wanted.items()
        token = TOKEN_WITH_CLAIMS if with_claims else scopes[form["scope"]]
        return Response(200, {**BEARER, "access_token": token})

    def log_message(self, *_):
        """Print nothing, because requests are recorded in `FakeAzure.log`."""


def raise_injected_error(fault, request):
    """Raise the error for a fault, if its kind stands for an error response."""
    if fault.kind == "throttled":
        wait = {"Retry-After": str(fault.retry_after)}
        raise AzureError(429, "TooManyRequests", "Too many requests.", headers=wait)
    if fault.kind == "unavailable":
        raise AzureError(503, "ServiceUnavailable", "The service is unavailable.")
    if fault.kind == "busy":
        raise AzureError(409, "AnotherOperationInProgress", "Another operation is in progress.")
    if fault.kind == "retryable":
        raise build_retryable_error(
            "RetryableErrorDueToAnotherOperation", request.path, fault.retry_after
        )
    if fault.kind == "refused":
        raise AzureError(fault.status, fault.code, fault.message, **fault.more)


class Server(ThreadingHTTPServer):
    """An HTTP server with one thread per connection."""

    daemon_threads = True
    request_queue_size = 128
    azure: FakeAzure

    def begin_anew(self):
        """Replace the subscription with an empty one, and return it."""
        self.azure = FakeAzure(f"https://127.0.0.1:{self.server_port}")
        return self.azure

    def handle_error(self, *_):
        """Ignore errors, which killed clients cause routinely."""


@contextlib.contextmanager
def open_server(certificate, key):
    """Yield a running server, which can host one subscription after another."""
    get_routes()  # Import the SDK here, so that no test's timing includes it.
    server = Server(("127.0.0.1", 0), Handler)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server.socket = context.wrap_socket(
        server.socket, server_side=True, do_handshake_on_connect=False
    )
    server.begin_anew()
    thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()
        thread.join(timeout=10)


@contextlib.contextmanager
def open_fake_azure(certificate, key):
    """Yield an empty subscription on a server of its own."""
    with open_server(certificate, key) as server:
        yield server.azure
