"""Let the lab's package downloads use this computer's HTTP proxy.

A proxy's URL may hold a password, so it must stay out of command lines, logs and the node image.
"""

import os
from contextlib import suppress
from pathlib import Path

PROXY_VARIABLES = ("http_proxy", "https_proxy", "no_proxy")

COPY_APT_PROXY_HOOK = """\
set -e
chmod 600 "$MMDEBSTRAP_APT_CONFIG"
for key in http::Proxy https::Proxy http::Proxy-Auto-Detect https::Proxy-Auto-Detect; do
    env -u APT_CONFIG apt-config dump "Acquire::$key" >> "$MMDEBSTRAP_APT_CONFIG"
done
"""
"""mmdebstrap ignores the host's apt.conf. It deletes this file, but would keep an `--aptopt`."""


def build_download_environment() -> dict[str, str]:
    """Return the environment, with the proxy variables that sudo has removed from it.

    They are read from sudo's own process, because `--preserve-env` would log their values, and a
    sudo rule without SETENV refuses that option. deploy/setup.sh does the same.
    """
    parent = Path("/proc", str(os.getppid()))
    proxies = {}
    with suppress(OSError):
        if (parent / "comm").read_bytes() == b"sudo\n":
            for entry in os.fsdecode((parent / "environ").read_bytes()).split("\0"):
                name, _, value = entry.partition("=")
                if name in PROXY_VARIABLES:
                    proxies[name] = value
    return proxies | dict(os.environ)
