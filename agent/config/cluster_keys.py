"""Reads and writes the cluster's shared keys.

There are several during a key rotation. Nodes sign with all of them, and accept any.
"""

import re
from pathlib import Path

from agent import ConfigError
from agent.util.files import read_optional_text, read_required_text, write_atomic
from agent.util.paths import Paths

HEX_KEY_PATTERN = re.compile("[0-9a-fA-F]{64}")


def read_key(path: Path) -> bytes:
    """Return the 32-byte key that a file holds as 64 hex digits. Raises `ConfigError`."""
    text = read_required_text(path, "The file must contain the cluster key.").strip()
    if not HEX_KEY_PATTERN.fullmatch(text):
        raise ConfigError(
            f"{path}: the cluster key must be exactly 64 hexadecimal digits.", path=path
        )
    return bytes.fromhex(text)


def read_keys(paths: Paths) -> list[bytes]:
    """Return the cluster's keys without duplicates, oldest first. Raises `ConfigError`.

    The first key has a file of its own. Keys from a rotation are in a second file, one per line,
    each followed by a number that only the oldest agents use.
    """
    newer_keys = re.findall(r"([0-9a-f]{64}) \d+\n", read_optional_text(paths.next_keys) or "")
    keys = [read_key(paths.cluster_key)]
    keys += [bytes.fromhex(key) for key in newer_keys]
    return list(dict.fromkeys(keys))


def write_keys(keys: list[bytes], paths: Paths) -> None:
    """Replace the stored cluster keys, losing none in a power cut. Raises `OSError`.

    The first key goes into the file `cluster_key`. After a key rotation, all keys also go into the
    file `next_keys`. Readers combine the two files.
    """
    write_atomic(paths.cluster_key, f"{keys[0].hex()}\n", sync=True, mode=0o600)
    text = ""
    # cloud-init may overwrite `cluster_key` with the original key. So once `next_keys` exists, it
    # keeps a copy of the keys even if only one is left.
    if len(keys) > 1 or paths.next_keys.exists():
        # The oldest agents expect a number: the release generation from which the key is valid.
        text = "".join(f"{key.hex()} 1\n" for key in keys)
    write_atomic(paths.next_keys, text, sync=True, mode=0o600)
