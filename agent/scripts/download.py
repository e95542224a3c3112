"""Downloads for a machine that has no agent yet: it needs the standard library alone.

download.py file URL PATH              a file
download.py agent SITE NAMESPACE PATH  the agent of the newest release, if an operator has signed it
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

MAX_DOWNLOAD_BYTES = (
    16 << 20
) + 32  # `active-passive` refuses larger ones, and openssl adds to them
MAX_RELEASE_DOWNLOAD_BYTES, MAX_SIGNATURE_DOWNLOAD_BYTES, MAX_AGENT_DOWNLOAD_BYTES = (
    1 << 16,
    1 << 14,
    1 << 20,
)  # as for the agent


class BodylessRedirectHandler(urllib.request.HTTPRedirectHandler):
    """Follows a redirect without its body, which may have no end."""

    def redirect_request(
        self, req: urllib.request.Request, fp: IO[bytes], *more: Any
    ) -> urllib.request.Request | None:
        """As it was, with the connection closed before."""
        fp.close()
        return super().redirect_request(req, fp, *more)


def download_file(url: str, most_bytes: int) -> bytes:
    """A whole file. Raises `ValueError`."""
    try:
        with urllib.request.build_opener(BodylessRedirectHandler).open(url, timeout=10) as answer:
            content: bytes = answer.read(most_bytes)
            promised_bytes = int(answer.headers.get("Content-Length") or len(content))
    except (OSError, ValueError, HTTPException) as error:
        raise ValueError(f"{url}: {error}") from error
    if len(content) != promised_bytes:
        raise ValueError(f"{url}: not whole, {len(content)} bytes of {promised_bytes}")
    return content


def write_and_sync(path: str, content: bytes) -> None:
    """Write a file that a power cut does not take."""
    with Path(path).open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def find_verification_error(release: Any, data: bytes, signature: bytes, namespace: str) -> str:
    """Why this release is not for this machine, or ""."""
    write_and_sync("release.tmp.sig", signature)
    words = ["ssh-keygen", "-Y", "verify", "-f", "allowed_signers", "-I", "operator"]
    words += ["-n", namespace, "-s", "release.tmp.sig"]
    ran = subprocess.run(words, input=data, stdout=2, timeout=10, check=False)
    Path("release.tmp.sig").unlink()
    if ran.returncode:
        return "its signature is no operator's"
    own = Path("cluster").read_text(encoding="utf-8").strip()
    if release["cluster"] != own:
        return f"a release of {release['cluster']}, and this is a node of {own}"
    identity = re.findall(" cluster=[0-9a-f]+", Path("allowed_signers").read_text(encoding="utf-8"))
    if identity and identity[0] not in release["allowed_signers"]:
        return f"a release of another cluster that was named {own}, too"
    return ""


def download_verified_agent(site: str, namespace: str) -> bytes:
    """The agent of the newest release. Raises `ValueError`, `OSError` and others."""
    data = download_file(f"{site}/release.json", MAX_RELEASE_DOWNLOAD_BYTES)
    try:
        release = json.loads(data)
        signature_url = f"{site}/releases/{int(release['generation'])}/release.json.sig"
        digest = release["files"]["loader.py"]["sha256"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"{site}/release.json: no release: {error}") from error
    if why := find_verification_error(
        release, data, download_file(signature_url, MAX_SIGNATURE_DOWNLOAD_BYTES), namespace
    ):
        raise ValueError(f"{signature_url}: {why}")
    url = f"{site}/releases/{digest}/loader.py"
    content = download_file(url, MAX_AGENT_DOWNLOAD_BYTES)
    if hashlib.sha256(content).hexdigest() != digest:
        raise ValueError(f"{url}: not what the release says it is")
    return content


def main() -> None:
    """Do what the words say."""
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
