"""The files of a storage account's static web site."""

import mimetypes
from dataclasses import dataclass
from typing import Any

from azure.core import MatchConditions
from azure.core.exceptions import ResourceExistsError, ResourceModifiedError, ResourceNotFoundError
from azure.storage.blob import ContainerClient, ContentSettings, ExponentialRetry

from deploy import CommandError
from deploy.azure.client import retry_transient_errors
from deploy.release.publish import SiteFile, compute_md5

WEB_CONTAINER_NAME = "$web"
"""What a static web site serves, https://learn.microsoft.com/azure/storage/blobs/storage-blob-static-website."""

NOT_FOUND_CODES = ("BlobNotFound", "ContainerNotFound")
"""What storage says of a file that is not there; another 404 is an account that is not."""


def create_container_client(endpoint: str, credential: Any) -> ContainerClient:
    """The web site's files, as whom the credential is: many forbid the account's own keys."""
    return ContainerClient(
        endpoint,
        WEB_CONTAINER_NAME,
        credential=credential,
        retry_policy=ExponentialRetry(initial_backoff=1, increment_base=2, retry_total=6),
        connection_timeout=10,
        read_timeout=60,
        max_single_get_size=1 << 20,  # of a file that is too large no more is read
    )


@dataclass(frozen=True)
class BlobSite:
    """A storage account as a place for releases; its methods raise `AzureError`.

    A condition is one header of Put Blob, see
    https://learn.microsoft.com/rest/api/storageservices/specifying-conditional-headers-for-blob-service-operations.
    The SDK sends a request again whose answer got lost: what is there counts, not who was refused.
    """

    container: ContainerClient
    location: str

    def read(self, name: str, limit_bytes: int) -> SiteFile | None:
        """A file and its ETag; None also where there is no web site yet."""
        blob = self.container.get_blob_client(name)
        try:
            answer = blob.download_blob()  # not a range: an empty file has none, and is refused
        except ResourceNotFoundError as error:
            if getattr(error, "error_code", None) not in NOT_FOUND_CODES:
                raise
            return None
        if answer.size > limit_bytes:
            raise CommandError(
                f"{self.location}/{name}: more than {limit_bytes} bytes: not what we write."
            )
        return SiteFile(answer.readall(), str(answer.properties.etag))

    def compare_and_swap(self, name: str, data: bytes, tag: str | None) -> bool:
        """Put a file in the place of that version: `If-Match`, answered 412 where it is another.

        In the place of none: `If-None-Match: *`, answered 409 where there is one.
        """
        condition = {"etag": tag, "match_condition": MatchConditions.IfNotModified} if tag else {}
        try:
            upload_file(self.container, name, data, overwrite=tag is not None, **condition)
        except (ResourceExistsError, ResourceModifiedError):
            found = self.read(name, len(data))
            return found is not None and found.data == data
        return True

    def write(self, name: str, data: bytes) -> None:
        """Put a file there, whatever was there."""
        upload_file(self.container, name, data, overwrite=True)

    def list_checksums(self) -> dict[str, bytes]:
        """The MD5 of every file that the web site serves."""
        try:
            blobs = list(self.container.list_blobs())
        except ResourceNotFoundError:  # the web site is not switched on yet
            return {}
        return {blob.name: bytes(blob.content_settings.content_md5 or b"") for blob in blobs}


def upload_file(site: ContainerClient, name: str, data: bytes, **how: Any) -> None:
    """Put one file on the web site; visitors see the old bytes or the new ones."""
    kind = mimetypes.guess_type(name)[0] or "application/octet-stream"
    settings = ContentSettings(
        content_type=kind, cache_control="no-cache", content_md5=bytearray(compute_md5(data))
    )
    retry_transient_errors(lambda: site.upload_blob(name, data, content_settings=settings, **how))
