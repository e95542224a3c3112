"""Read and write the files of a storage account's static website, where releases are published."""

import mimetypes
from dataclasses import dataclass
from typing import Any

from azure.core import MatchConditions
from azure.core.exceptions import (
    HttpResponseError,
    ResourceExistsError,
    ResourceModifiedError,
    ResourceNotFoundError,
)
from azure.storage.blob import ContainerClient, ContentSettings, ExponentialRetry

from deploy import CommandError
from deploy.azure.client import retry_transient_errors
from deploy.release.site_releases import SiteFile, UploadReporter, compute_md5, ignore_progress
from deploy.release.version_encryption import EarlierCopy

WEB_CONTAINER_NAME = "$web"
"""The container that a static website serves.

See https://learn.microsoft.com/azure/storage/blobs/storage-blob-static-website.
"""

STORAGE_SCOPE = "https://storage.azure.com/.default"
"""The scope of a token for storage accounts, which is the same in all of Azure's clouds."""

BLOB_API_VERSION = "2025-11-05"
"""The SDK defaults to its newest version, which storage accounts may not accept yet."""

NOT_FOUND_CODES = ("BlobNotFound", "ContainerNotFound")
"""The error codes for a missing file. Any other 404 means that the account is missing."""

BLOCK_BYTES = 1 << 20
"""`connection_timeout` also limits the time to send a request, so this size needs 1 Mbit/s."""

MAX_RETRIES = 6
UPLOAD_RETRIES = dict.fromkeys(("retry_connect", "retry_read", "retry_status"), MAX_RETRIES)
"""The SDK allows three retries of each kind. That stays for reads, which begin every command."""


def create_container_client(endpoint: str, credential: Any) -> ContainerClient:
    """Return a client for the blob container that holds the static website's files.

    It authenticates with a token, because many organizations forbid storage account keys.
    """
    return ContainerClient(
        endpoint,
        WEB_CONTAINER_NAME,
        credential=credential,
        api_version=BLOB_API_VERSION,
        retry_policy=ExponentialRetry(initial_backoff=1, increment_base=2, retry_total=MAX_RETRIES),
        connection_timeout=10,
        read_timeout=60,
        max_single_put_size=BLOCK_BYTES,
        max_block_size=BLOCK_BYTES,
        max_single_get_size=1 << 20,  # At most 1 MiB is downloaded before the size is checked.
    )


@dataclass(frozen=True)
class BlobSite:
    """A static website in Azure Storage that hosts releases. Its methods raise `AzureError`."""

    container: ContainerClient
    location: str  # This names the website in messages.

    def read(self, name: str, limit_bytes: int) -> SiteFile | None:
        """Download a file with its ETag, or return None if the file or the website is missing."""
        blob = self.container.get_blob_client(name)
        try:
            # A byte range cannot enforce the limit, because Azure rejects it for an empty file.
            download = blob.download_blob()
        except ResourceNotFoundError as error:
            if getattr(error, "error_code", None) not in NOT_FOUND_CODES:
                raise
            return None
        if download.size > limit_bytes:
            raise CommandError(
                f"{self.location}/{name} is larger than {limit_bytes} bytes, so it cannot be a"
                " file that active-passive published. Check who else has write access to the"
                " storage account."
            )
        return SiteFile(download.readall(), str(download.properties.etag))

    def compare_and_swap(self, name: str, data: bytes, tag: str | None) -> bool:
        """Upload a file only if its ETag is still `tag`, and return whether it holds the data.

        If `tag` is None, the file must not exist. Azure answers a failed `If-Match` with 412, and a
        failed `If-None-Match: *` with 409. See
        https://learn.microsoft.com/rest/api/storageservices/specifying-conditional-headers-for-blob-service-operations.
        """
        condition = {"etag": tag, "match_condition": MatchConditions.IfNotModified} if tag else {}
        try:
            upload_file(self.container, name, data, overwrite=tag is not None, **condition)
        except ResourceExistsError, ResourceModifiedError:
            # The SDK repeats a request whose response was lost, so the conflict may be with our
            # own first attempt.
            current = self.read(name, len(data))
            return current is not None and current.data == data
        return True

    def write(self, name: str, data: bytes, report: UploadReporter = ignore_progress) -> None:
        """Upload a file, overwriting any existing version."""
        if name.endswith("."):
            raise CommandError(
                f"Azure Storage cannot hold the setup file {name.rpartition('/')[2]}, because it"
                " drops the dot at the end of a name. Rename the file."
            )
        upload_file(self.container, name, data, overwrite=True, progress_hook=report)

    def copy(self, source: EarlierCopy, name: str) -> bool:
        """Let Azure copy a file if it has the expected header and size, and return whether it did.

        A storage account's firewall may refuse that, so no error is final. See
        https://learn.microsoft.com/rest/api/storageservices/put-blob-from-url.
        """
        blob = self.container.get_blob_client(source.path)
        try:
            head = blob.download_blob(offset=0, length=len(source.header))
            size = str(head.properties.content_range).rpartition("/")[2]
            if (head.readall(), size) != (source.header, str(source.size_bytes)):
                return False
            token = self.container.credential.get_token(STORAGE_SCOPE).token
            self.container.get_blob_client(name).upload_blob_from_url(
                blob.url, overwrite=True, source_authorization=f"Bearer {token}", retry_total=0
            )
        except HttpResponseError:
            return False
        return True

    def list_checksums(self, prefix: str = "bootstrap/") -> dict[str, bytes]:
        """Return the MD5 digest of each file by name, or nothing if the website is not enabled."""
        try:
            # The SDK's default format needs a newer API version than `BLOB_API_VERSION`.
            blobs = list(self.container.list_blobs(prefix, response_format="xml"))
        except ResourceNotFoundError:
            return {}
        return {blob.name: bytes(blob.content_settings.content_md5 or b"") for blob in blobs}


def upload_file(container: ContainerClient, name: str, data: bytes, **options: Any) -> None:
    """Upload a file to a blob container atomically, retrying transient errors."""
    content_type = mimetypes.guess_type(name)[0] or "application/octet-stream"
    settings = ContentSettings(
        content_type=content_type,
        cache_control="no-cache",
        content_md5=bytearray(compute_md5(data)),
    )
    options |= {"content_settings": settings, **UPLOAD_RETRIES}
    retry_transient_errors(lambda: container.upload_blob(name, data, **options))
