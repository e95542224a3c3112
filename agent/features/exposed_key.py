"""Warns if the VM was given its first-boot document as user data instead of custom data.

cloud-init accepts both, but Azure's metadata service shows user data to every process on the VM.
"""

import base64
import contextlib
import zlib
from collections.abc import Iterator

from agent.config.identity import INSTANCE_DOCUMENT, fetch_metadata, find_non_azure_identity
from agent.features.periodic_check import PeriodicCheck
from agent.util.http_client import create_session
from agent.util.http_types import RequestError
from agent.util.node_warning import NodeWarning

KEY_ENTRY = b"first-boot/cluster.key"
"""Every first-boot document writes this file. Its key counts even after it has been rotated."""

MAX_UNPACKED_BYTES = 1 << 20


def has_cluster_key(user_data: str) -> bool:
    """Return whether base64 user data has a first-boot document, which Terraform may compress."""
    document = b""
    with contextlib.suppress(ValueError, zlib.error):
        document = base64.b64decode(user_data)
        document = zlib.decompressobj(16 + zlib.MAX_WBITS).decompress(document, MAX_UNPACKED_BYTES)
    return KEY_ENTRY in document


class ExposedKeyFeature(PeriodicCheck):
    """Looks for the cluster key in the VM's user data."""

    interval_seconds = 3600.0

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning if the metadata service reveals the key, or last did so."""
        if find_non_azure_identity(self.paths):
            return
        try:
            with create_session() as session:
                document = fetch_metadata(session, INSTANCE_DOCUMENT, timeout_seconds=5)
            user_data = str(document["compute"].get("userData", ""))
        except (RequestError, KeyError, TypeError, AttributeError):
            yield from self.saved.value.warnings
            return
        if has_cluster_key(user_data):
            yield NodeWarning(
                "cluster_key_exposed",
                "every process on the VM can read the cluster key from Azure's user data",
                "clear the VM's user data in the Azure portal, run `active-passive keys replace`,"
                " and use custom data for new VMs",
            )
