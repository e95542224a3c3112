"""Download a file from the release web site, as a node does."""

lazy import requests

from agent.version.download.parts import PART_BYTES
from deploy.release.signing import ENCRYPTION_OVERHEAD_BYTES


def download(url: str, timeout_seconds: float) -> bytes | None:
    """Return a file of the release web site, or None if it is unavailable or too large."""
    content = b""
    try:
        with requests.get(url, timeout=timeout_seconds, stream=True) as response:
            response.raise_for_status()
            for chunk in response.iter_content(1 << 20):
                content += chunk
                if len(content) > PART_BYTES + ENCRYPTION_OVERHEAD_BYTES:
                    return None
    except requests.RequestException:
        return None
    return content
