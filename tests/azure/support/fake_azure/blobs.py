"""The data plane of storage accounts: the blob API and the anonymous static web site."""

import base64
import binascii
import datetime
import hashlib
import re
import time
import uuid
from collections import Counter
from dataclasses import dataclass, field, replace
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
    # The uncommitted blocks of each blob, by block ID.
    blocks: dict[str, dict[str, bytes]] = field(default_factory=dict)
    # Azure computes no MD5 for a block list. This has its content, and what the client has claimed.
    claimed_md5s: dict[str, tuple[bytes, str]] = field(default_factory=dict)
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
        prefix = request.query.get("prefix", "")
        selected = {name: data for name, data in files.items() if name.startswith(prefix)}
        listing = render_blob_list(account, container, selected)
        return Response(200, listing, {"Content-Type": "application/xml"})
    return handle_file_request(account, files, "/".join(rest).rstrip("."), request)


def handle_file_request(account, files, file, request):
    """Handle Put Blob, Put Blob From URL, Put Block, Put Block List and Get Blob."""
    operation = (request.method, request.query.get("comp"))
    if operation == ("PUT", None) and "x-ms-copy-source" in request.headers:
        return put_blob_from_url(account, files, file, request)
    if operation == ("PUT", "block"):
        return put_block(account.blocks.setdefault(file, {}), request)
    if operation == ("PUT", "blocklist"):
        return put_block_list(account, files, file, request)
    if operation == ("PUT", None) and request.headers.get("x-ms-blob-type") == "BlockBlob":
        return commit_blob(account, files, file, request.data, request)
    if operation == ("GET", None) and file:
        return get_blob(files.get(file), compute_etag(account, files, file), request)
    raise AzureError(400, "UnsupportedOperation", f"{request.method} {request.path}")


def put_blob_from_url(account, files, file, request):
    """Handle https://learn.microsoft.com/rest/api/storageservices/put-blob-from-url.

    The service reads the source as a client would, so it needs a token and a way in.
    """
    source = unquote(request.headers["x-ms-copy-source"]).partition(f"/{account.name}/$web/")[2]
    has_token = request.headers.get("x-ms-copy-source-authorization") == f"Bearer {STORAGE_TOKEN}"
    if not (has_token and account.is_public and source in files):
        return build_storage_error(403, "CannotVerifyCopySource", FROM_OUTSIDE)
    headers = {"x-ms-blob-content-type": account.kinds.get(source, ""), **request.headers}
    return commit_blob(account, files, file, files[source], replace(request, headers=headers))


def commit_blob(account, files, file, data, request):
    """Give a blob new content if the request's conditions hold, and drop its uncommitted blocks."""
    if error := check_preconditions(compute_etag(account, files, file), request):
        return error
    files[file] = data
    account.kinds[file] = request.headers["x-ms-blob-content-type"]
    account.writes[file] += 1
    account.blocks.pop(file, None)
    headers = {"ETag": str(compute_etag(account, files, file)), "Last-Modified": DATE}
    return Response(201, b"", headers)


def put_block(blocks, request):
    """Handle https://learn.microsoft.com/rest/api/storageservices/put-block."""
    block_id = request.query.get("blockid", "")
    try:
        id_bytes = len(base64.b64decode(block_id, validate=True))
    except binascii.Error:
        id_bytes = 0
    if not 0 < id_bytes <= 64:
        return build_storage_error(400, "InvalidQueryParameterValue", "The block ID is invalid.")
    if not request.data:
        return build_storage_error(400, "InvalidHeaderValue", "A block cannot be empty.")
    if any(len(other) != len(block_id) for other in blocks):
        return build_storage_error(400, "InvalidBlobOrBlock", "The IDs differ in length.")
    blocks[block_id] = request.data
    return Response(201)


def put_block_list(account, files, file, request):
    """Handle https://learn.microsoft.com/rest/api/storageservices/put-block-list."""
    blocks = account.blocks.get(file, {})
    entries = re.findall(r"<(Latest|Uncommitted|Committed)>(.*?)</", request.data.decode())
    # The fake forgets which blocks a blob was made of, so none can be used again.
    if any(kind == "Committed" or block_id not in blocks for kind, block_id in entries):
        return build_storage_error(400, "InvalidBlockList", "The specified block list is invalid.")
    data = b"".join(blocks[block_id] for _, block_id in entries)
    response = commit_blob(account, files, file, data, request)
    if response.status == 201:
        account.claimed_md5s[file] = (data, request.headers.get("x-ms-blob-content-md5", ""))
    return response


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


def get_md5(account, name, data):
    """Return the Content-MD5 property of a blob."""
    committed, claimed = account.claimed_md5s.get(name, (None, ""))
    if committed is data:
        return claimed
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def render_blob_list(account, container, files):
    """Return the XML list of a container's blobs with their MD5 hashes."""
    blobs = "".join(
        f"<Blob><Name>{escape(name)}</Name><Properties><Content-MD5>"
        f"{get_md5(account, name, data)}"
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
    now = datetime.datetime.now(datetime.UTC).isoformat()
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
