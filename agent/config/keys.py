"""The cluster's keys: several during a change. Nodes sign with all, and accept any."""

import re
from pathlib import Path

from agent import ConfigError
from agent.util.files import read_optional_text, read_required_text, write_atomic
from agent.util.paths import Paths

HEX_KEY_PATTERN = re.compile("[0-9a-fA-F]{64}")


def read_key(path: Path) -> bytes:
    """The cluster's key: 32 bytes, written as 64 hexadecimal digits."""
    text = read_required_text(path, "put the cluster's key there, 64 hexadecimal digits").strip()
    if not HEX_KEY_PATTERN.fullmatch(text):
        raise ConfigError(f"{path}: not a key: use 64 hexadecimal digits.")
    return bytes.fromhex(text)


def read_keys(paths: Paths) -> list[bytes]:
    """The cluster's keys, oldest first. Raises `BadInput`."""
    newer = re.findall(r"([0-9a-f]{64}) \d+\n", read_optional_text(paths.next_keys) or "")
    return list(dict.fromkeys([read_key(paths.cluster_key), *map(bytes.fromhex, newer)]))


def write_keys(keys: list[bytes], paths: Paths) -> None:
    """Replace the keys, so that a power cut loses none. Raises `OSError`."""
    write_atomic(paths.cluster_key, f"{keys[0].hex()}\n", sync=True, mode=0o600)
    # The number is for the first agent: the release from which a key counts. Cloud-init may restore
    # the cluster's first key, so the file stays even if it has one key only.
    text = "".join(f"{key.hex()} 1\n" for key in keys if len(keys) > 1 or paths.next_keys.exists())
    write_atomic(paths.next_keys, text, sync=True, mode=0o600)
