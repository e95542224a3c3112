"""Downloads files on a machine that has no agent yet, using only the standard library.

Usage:
    download.py file URL PATH              Download a file to PATH.
    download.py agent SITE NAMESPACE PATH  Download and verify the agent of the newest release.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import urllib.request
from http.client import HTTPException
from pathlib import Path
from typing import IO, Any

MAX_DOWNLOAD_BYTES = (16 << 20) + 32  # Encryption adds to the largest allowed file.
# The agent has the same limits.
MAX_RELEASE_DOWNLOAD_BYTES = 1 << 16
MAX_SIGNATURE_DOWNLOAD_BYTES = 1 << 14
MAX_AGENT_DOWNLOAD_BYTES = 4 << 20
# OpenSSL's codes for the flawed extensions that Python refuses from version 3.13 on.
STRICT_X509_CODES = (85, 86, 89, 92)
STRICT_X509_REMEDY = (
    "Reissue the certificates of the site or proxy with key identifiers, and that of its CA also"
    " with keyUsage=keyCertSign and basicConstraints=critical,CA:TRUE"
)


class BodylessRedirectHandler(urllib.request.HTTPRedirectHandler):
    """Follows a redirect without its body, which may have no end."""

    def redirect_request(
        self, req: urllib.request.Request, fp: IO[bytes], *more: Any
    ) -> urllib.request.Request | None:
        """Close the response, and return the redirected request."""
        fp.close()
        return super().redirect_request(req, fp, *more)


def download_file(url: str, max_bytes: int) -> bytes:
    """Return the body at a URL. Raise `ValueError` if it fails or is truncated."""
    try:
        with urllib.request.build_opener(BodylessRedirectHandler).open(url, timeout=10) as response:
            content: bytes = response.read(max_bytes)
            expected_bytes = int(response.headers.get("Content-Length") or len(content))
    except (OSError, ValueError, HTTPException) as error:
        message = f"Could not download {url}: {error}"
        cause = getattr(error, "reason", None)
        if getattr(cause, "verify_code", None) in STRICT_X509_CODES:
            message += f". {STRICT_X509_REMEDY}"
        raise ValueError(message) from error
    if len(content) != expected_bytes:
        raise ValueError(
            f"The download of {url} is incomplete: got {len(content)} of {expected_bytes} bytes"
        )
    return content


def write_and_sync(path: str, content: bytes) -> None:
    """Write a file and flush it to disk."""
    with Path(path).open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def verify_release(release: Any, data: bytes, signature: bytes, namespace: str, site: str) -> None:
    """Raise `ValueError` unless an operator has signed the release for this node's cluster."""
    write_and_sync("release.tmp.sig", signature)
    argv = ["ssh-keygen", "-Y", "verify", "-f", "allowed_signers", "-I", "operator"]
    argv += ["-n", namespace, "-s", "release.tmp.sig"]
    result = subprocess.run(argv, input=data, stdout=2, timeout=10, check=False)
    Path("release.tmp.sig").unlink()
    if result.returncode:
        raise ValueError(f"The release at {site} is not signed with a trusted signing key")
    cluster = Path("cluster").read_text(encoding="utf-8").strip()
    if release["cluster"] != cluster:
        raise ValueError(
            f"The release at {site} is for cluster {release['cluster']}, but this node belongs to"
            f" cluster {cluster}"
        )
    # Two clusters may have the same name. A comment in `allowed_signers` holds this cluster's
    # unique ID. If the file has no ID, only the name is checked.
    identity = re.findall(" cluster=[0-9a-f]+", Path("allowed_signers").read_text(encoding="utf-8"))
    if identity and identity[0] not in release["allowed_signers"]:
        raise ValueError(
            f"The release at {site} is for another cluster that is also named {cluster}"
        )


def download_verified_agent(site: str, namespace: str) -> bytes:
    """Return the newest release's agent after checking the signature and checksum."""
    data = download_file(f"{site}/release.json", MAX_RELEASE_DOWNLOAD_BYTES)
    try:
        release = json.loads(data)
        signature_url = f"{site}/releases/{int(release['generation'])}/release.json.sig"
        digest = release["files"]["loader.py"]["sha256"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"{site}/release.json is not a valid release file: {error}") from error
    signature = download_file(signature_url, MAX_SIGNATURE_DOWNLOAD_BYTES)
    verify_release(release, data, signature, namespace, site)
    url = f"{site}/releases/{digest}/loader.py"
    content = download_file(url, MAX_AGENT_DOWNLOAD_BYTES)
    if hashlib.sha256(content).hexdigest() != digest:
        raise ValueError(f"The SHA-256 checksum of {url} does not match the signed release")
    return content


def main() -> None:
    """Run the download that the command line names."""
    try:
        match sys.argv[1:]:
            case ["file", url, path]:
                write_and_sync(path, download_file(url, MAX_DOWNLOAD_BYTES))
            case ["agent", site, namespace, path]:
                write_and_sync(path, download_verified_agent(site, namespace))
            case _:
                sys.exit(__doc__)
    except (OSError, ValueError, KeyError, TypeError, subprocess.SubprocessError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
