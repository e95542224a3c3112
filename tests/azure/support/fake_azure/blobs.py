"""The data plane of storage accounts: the blob API and the anonymous static web site."""

import base64
import datetime
import hashlib
import time
import uuid
from collections import Counter
from dataclasses import dataclass, field
from urllib.parse import unquote
from xml.sax.saxutils import escape

from tests.azure.support.fake_azure.model import AzureError, Response

STORAGE_TOKEN = "a-token-for-storage"  # noqa: S105 - not a real secret
ERROR = '<?xml version="1.0"?><Error><Code>{}</Code><Message>{}</Message></Error>'


@dataclass
class Account:
    """A storage account and its blobs, by container."""

    name: str
    containers: dict[str, dict[str, bytes]] = field(default_factory=dict)
    kinds: dict[str, str] = field(default_factory=dict)  # The content type of each blob.
    writes: Counter[str] = field(
        default_factory=Counter
    )  # Counted so that each write changes the ETag.
    web_site: dict[str, object] = field(default_factory=lambda: {"enabled": False})
    web_site_at: float = 0.0  # The monotonic time at which $web appears.
    is_public: bool = True  # Whether the account is reachable from the Internet.
    endpoints: set[str] = field(default_factory=set)  # The services that have a private endpoint.

    def is_reachable(self, part, *, inside):
        """Return whether a client inside or outside the virtual network can reach a service."""
        return self.is_public or (inside and part in self.endpoints)


DATA_ACTION_PREFIX = "Microsoft.Storage/storageAccounts/blobServices/containers/blobs/"
UNSIGNED = "Server failed to authenticate the request."
NO_KEYS = "Key based authentication is not permitted on this storage account."
NOT_MET = "The condition specified using HTTP conditional header(s) is not met."
TWO_CONDITIONS = "Multiple condition headers are not supported."
DATE = "Mon, 01 Jan 2024 00:00:00 GMT"
NO_ROLE = "This request is not authorized to perform this operation using this permission."

FROM_OUTSIDE = "This request is not authorized to perform this operation."


def check_access(request, is_allowed):
    """Return the error response if the request is not authorized, or else None.

    The codes are from hashicorp/terraform-provider-azurerm issue 17341 and Azure/azure-sdk-for-js
    issue 7009.
    """
    scheme, _, rest = request.headers.get("Authorization", "").partition(" ")
    if scheme == "SharedKey":
        return build_storage_error(403, "KeyBasedAuthenticationNotPermitted", NO_KEYS)
    if scheme != "Bearer" or rest != STORAGE_TOKEN:
        return build_storage_error(401, "InvalidAuthenticationInfo", UNSIGNED)
    allowed = is_allowed(DATA_ACTION_PREFIX + ("read" if request.method == "GET" else "write"))
    return None if allowed else build_storage_error(403, "AuthorizationPermissionMismatch", NO_ROLE)


def handle_blob_request(accounts, request, is_allowed, *, inside):
    """Handle a request to /blob/ACCOUNT/CONTAINER[/FILE]."""
    _, _, name, container, *rest = unquote(request.path).split("/")
    account = accounts.get(name)
    if account is None:
        return build_storage_error(
            404, "ResourceNotFound", "The specified resource does not exist."
        )
    if not account.is_reachable("blob", inside=inside):
        return build_storage_error(403, "AuthorizationFailure", FROM_OUTSIDE)
    error = check_access(request, is_allowed)
    if error is not None:
        return error
    late = container == "$web" and time.monotonic() < account.web_site_at
    if late or container not in account.containers:
        return build_storage_error(
            404, "ContainerNotFound", "The specified container does not exist."
        )
    files = account.containers[container]
    if request.method == "GET" and request.query.get("comp") == "list":
        return Response(
            200, render_blob_list(container, files), {"Content-Type": "application/xml"}
        )
    return handle_file_request(account, files, "/".join(rest), request)


def handle_file_request(account, files, file, request):
    """Handle Put Blob and Get Blob."""
    if request.method == "PUT" and request.headers.get("x-ms-blob-type") == "BlockBlob":
        if error := check_preconditions(compute_etag(account, files, file), request):
            return error
        files[file] = request.data
        account.kinds[file] = request.headers["x-ms-blob-content-type"]
        account.writes[file] += 1
        return Response(
            201, b"", {"ETag": str(compute_etag(account, files, file)), "Last-Modified": DATE}
        )
    if request.method == "GET" and file:
        return get_blob(files.get(file), compute_etag(account, files, file), request)
    raise AzureError(400, "UnsupportedOperation", f"{request.method} {request.path}")


def compute_etag(account, files, file):
    """Return the ETag of a blob, or None if the blob does not exist."""
    if file not in files:
        return None
    digest = hashlib.md5(files[file], usedforsecurity=False).hexdigest()[:12].upper()
    return f'"0x{account.writes[file]:X}{digest}"'


def check_preconditions(tag, request):
    """Return the error response if a conditional Put Blob must fail, or else None.

    This follows Azurite's WriteConditionalHeadersValidator. The 409 for `*` is from Azure/azure-cli
    issue 25019, and the 412 from Azure/azure-sdk-for-net issue 33668.
    """
    match, none_match = (request.headers.get(name) for name in ("If-Match", "If-None-Match"))
    if match and none_match:
        return build_storage_error(400, "MultipleConditionHeadersNotSupported", TWO_CONDITIONS)
    if none_match == "*" and tag is not None:
        return build_storage_error(409, "BlobAlreadyExists", "The specified blob already exists.")
    if (none_match and none_match == tag) or (match and match not in {tag, tag and "*"}):
        return build_storage_error(412, "ConditionNotMet", NOT_MET)
    return None


def get_blob(data, tag, request):
    """Return the response with a whole blob or with the requested range."""
    if data is None:
        return build_storage_error(404, "BlobNotFound", "The specified blob does not exist.")
    headers = {"ETag": str(tag), "Last-Modified": DATE, "x-ms-blob-type": "BlockBlob"}
    byte_range = request.headers.get("x-ms-range") or request.headers.get("Range")
    if byte_range is None:
        return Response(200, data, headers)
    first, last = (int(number) for number in byte_range.removeprefix("bytes=").split("-"))
    if first >= len(data):
        return build_storage_error(416, "InvalidRange", "The range specified is invalid.")
    last = min(last, len(data) - 1)
    content_range = {"Content-Range": f"bytes {first}-{last}/{len(data)}"}
    return Response(206, data[first : last + 1], {**headers, **content_range})


def render_blob_list(container, files):
    """Return the XML list of a container's blobs with their MD5 hashes."""
    blobs = "".join(
        f"<Blob><Name>{escape(name)}</Name><Properties><Content-MD5>"
        f"{base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()}"
        f"</Content-MD5><Content-Length>{len(data)}</Content-Length>"
        "<BlobType>BlockBlob</BlobType></Properties></Blob>"
        for name, data in sorted(files.items())
    )
    text = (
        f'<?xml version="1.0"?><EnumerationResults ContainerName="{container}">'
        f"<Blobs>{blobs}</Blobs><NextMarker/></EnumerationResults>"
    )
    return text.encode()


def build_storage_error(status, code, message):
    """Build an error response. As on Azure, each has a new request ID and time."""
    now = datetime.datetime.now(datetime.timezone.utc).isoformat()
    message = f"{message}\nRequestId:{uuid.uuid4()}\nTime:{now}"
    headers = {"x-ms-error-code": code, "Content-Type": "application/xml"}
    return Response(status, ERROR.format(code, message).encode(), headers)


def handle_web_request(accounts, request):
    """Handle an anonymous request to /web/ACCOUNT/FILE."""
    _, _, name, *rest = unquote(request.path).split("/")
    account = accounts.get(name)
    if account is None or not account.web_site.get("enabled") or request.method != "GET":
        return Response(404, b"The requested content does not exist.")
    data = account.containers["$web"].get("/".join(rest))
    if data is None:
        return Response(404, b"not found")
    tag = {"ETag": f'"{hashlib.sha256(data).hexdigest()[:17]}"'}
    is_known = request.headers.get("If-None-Match") == tag["ETag"]
    return Response(304, None, tag) if is_known else Response(200, data, tag)
