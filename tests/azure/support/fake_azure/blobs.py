"""Storage accounts' data: uploads and lists, and the anonymous web site."""

import base64
import datetime
import hashlib
import time
import uuid
from collections import Counter
from dataclasses import dataclass, field
from urllib.parse import unquote
from xml.sax.saxutils import escape

from tests.azure.support.fake_azure.model import Answer, Refused

STORAGE_TOKEN = "a-token-for-storage"  # noqa: S105 - it opens nothing
ERROR = '<?xml version="1.0"?><Error><Code>{}</Code><Message>{}</Message></Error>'


@dataclass
class Account:
    """One storage account: its files by container."""

    name: str
    containers: dict[str, dict[str, bytes]] = field(default_factory=dict)
    kinds: dict[str, str] = field(default_factory=dict)  # a file's content type
    writes: Counter[str] = field(default_factory=Counter)  # of each file: a new ETag each time
    web_site: dict[str, object] = field(default_factory=lambda: {"enabled": False})
    web_site_at: float = 0.0  # when $web is there, on the monotonic clock
    is_public: bool = True  # whether the Internet reaches it
    endpoints: set[str] = field(default_factory=set)  # parts with a private address

    def is_reached(self, part, *, inside):
        """Whether a client in the network, or elsewhere, gets an answer."""
        return self.is_public or (inside and part in self.endpoints)


DATA = "Microsoft.Storage/storageAccounts/blobServices/containers/blobs/"
UNSIGNED = "Server failed to authenticate the request."
NO_KEYS = "Key based authentication is not permitted on this storage account."
NOT_MET = "The condition specified using HTTP conditional header(s) is not met."
TWO_CONDITIONS = "Multiple condition headers are not supported."
DATE = "Mon, 01 Jan 2024 00:00:00 GMT"
NO_ROLE = "This request is not authorized to perform this operation using this permission."

FROM_OUTSIDE = "This request is not authorized to perform this operation."


def unauthorized(request, may):
    """What storage says to who may not, by the operator's role; the codes as in public reports.

    hashicorp/terraform-provider-azurerm issue 17341, Azure/azure-sdk-for-js issue 7009.
    """
    scheme, _, rest = request.headers.get("Authorization", "").partition(" ")
    if scheme == "SharedKey":
        return failure(403, "KeyBasedAuthenticationNotPermitted", NO_KEYS)
    if scheme != "Bearer" or rest != STORAGE_TOKEN:
        return failure(401, "InvalidAuthenticationInfo", UNSIGNED)
    allowed = may(DATA + ("read" if request.method == "GET" else "write"))
    return None if allowed else failure(403, "AuthorizationPermissionMismatch", NO_ROLE)


def answer_blob(accounts, request, may, *, inside):
    """The blob endpoint: /blob/ACCOUNT/CONTAINER[/FILE]."""
    _, _, name, container, *rest = unquote(request.path).split("/")
    account = accounts.get(name)
    if account is None:
        return failure(404, "ResourceNotFound", "The specified resource does not exist.")
    if not account.is_reached("blob", inside=inside):
        return failure(403, "AuthorizationFailure", FROM_OUTSIDE)
    refusal = unauthorized(request, may)
    if refusal is not None:
        return refusal
    late = container == "$web" and time.monotonic() < account.web_site_at
    if late or container not in account.containers:
        return failure(404, "ContainerNotFound", "The specified container does not exist.")
    files = account.containers[container]
    if request.method == "GET" and request.query.get("comp") == "list":
        return Answer(200, listing(container, files), {"Content-Type": "application/xml"})
    return answer_file(account, files, "/".join(rest), request)


def answer_file(account, files, file, request):
    """Put Blob and Get Blob."""
    if request.method == "PUT" and request.headers.get("x-ms-blob-type") == "BlockBlob":
        if refusal := unmet(etag(account, files, file), request):
            return refusal
        files[file] = request.data
        account.kinds[file] = request.headers["x-ms-blob-content-type"]
        account.writes[file] += 1
        return Answer(201, b"", {"ETag": str(etag(account, files, file)), "Last-Modified": DATE})
    if request.method == "GET" and file:
        return part_of(files.get(file), etag(account, files, file), request)
    raise Refused(400, "UnsupportedOperation", f"{request.method} {request.path}")


def etag(account, files, file):
    """What tells this version of a file from any other; None where there is none."""
    if file not in files:
        return None
    digest = hashlib.md5(files[file], usedforsecurity=False).hexdigest()[:12].upper()
    return f'"0x{account.writes[file]:X}{digest}"'


def unmet(tag, request):
    """How Put Blob refuses where the file is not as the request's condition says.

    Azurite's WriteConditionalHeadersValidator; 409 for `*` as in Azure/azure-cli issue 25019, 412
    as in Azure/azure-sdk-for-net issue 33668.
    """
    match, none_match = (request.headers.get(name) for name in ("If-Match", "If-None-Match"))
    if match and none_match:
        return failure(400, "MultipleConditionHeadersNotSupported", TWO_CONDITIONS)
    if none_match == "*" and tag is not None:
        return failure(409, "BlobAlreadyExists", "The specified blob already exists.")
    if (none_match and none_match == tag) or (match and match not in {tag, tag and "*"}):
        return failure(412, "ConditionNotMet", NOT_MET)
    return None


def part_of(data, tag, request):
    """Get Blob: the whole file, or the part that the request asks for."""
    if data is None:
        return failure(404, "BlobNotFound", "The specified blob does not exist.")
    headers = {"ETag": str(tag), "Last-Modified": DATE, "x-ms-blob-type": "BlockBlob"}
    wanted = request.headers.get("x-ms-range") or request.headers.get("Range")
    if wanted is None:
        return Answer(200, data, headers)
    first, last = (int(number) for number in wanted.removeprefix("bytes=").split("-"))
    if first >= len(data):
        return failure(416, "InvalidRange", "The range specified is invalid.")
    last = min(last, len(data) - 1)
    content_range = {"Content-Range": f"bytes {first}-{last}/{len(data)}"}
    return Answer(206, data[first : last + 1], {**headers, **content_range})


def listing(container, files):
    """A container's files with their MD5."""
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


def failure(status, code, message):
    """An error as storage tells it: no two answers are the same."""
    now = datetime.datetime.now(datetime.timezone.utc).isoformat()
    message = f"{message}\nRequestId:{uuid.uuid4()}\nTime:{now}"
    headers = {"x-ms-error-code": code, "Content-Type": "application/xml"}
    return Answer(status, ERROR.format(code, message).encode(), headers)


def answer_web(accounts, request):
    """The web site: /web/ACCOUNT/FILE, for everybody, to read."""
    _, _, name, *rest = unquote(request.path).split("/")
    account = accounts.get(name)
    if account is None or not account.web_site.get("enabled") or request.method != "GET":
        return Answer(404, b"The requested content does not exist.")
    data = account.containers["$web"].get("/".join(rest))
    if data is None:
        return Answer(404, b"not found")
    tag = {"ETag": f'"{hashlib.sha256(data).hexdigest()[:17]}"'}
    is_known = request.headers.get("If-None-Match") == tag["ETag"]
    return Answer(304, None, tag) if is_known else Answer(200, data, tag)
