"""Decrypts what the operator's tool has encrypted with the cluster key."""

import os
import subprocess
import time
from collections.abc import Callable

from agent.util.http_types import CommandTimeoutError, RequestError

DECRYPT_COMMAND = ("openssl", "enc", "-d", "-aes-256-cbc", "-pbkdf2", "-iter", "100000")


def decrypt_bytes(
    ciphertext: bytes,
    keys: list[bytes],
    is_expected: Callable[[bytes], object],
    timeout_seconds: float,
) -> bytes | None:
    """Return the plaintext from the newest key that yields an expected one, or None if none does.

    The exit code of openssl is not enough, because one wrong key in 256 yields valid padding. The
    timeout applies to all keys together. Raises `RequestError` if openssl cannot be started, and
    its subclass `CommandTimeoutError` if the time is up.
    """
    deadline = time.monotonic() + timeout_seconds
    for key in reversed(keys):
        try:
            result = subprocess.run(
                [*DECRYPT_COMMAND, "-pass", "env:KEY"],
                input=ciphertext,
                env=os.environ | {"KEY": key.hex()},
                capture_output=True,
                timeout=deadline - time.monotonic(),
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise CommandTimeoutError(f"openssl timed out after {timeout_seconds:g} s") from None
        except OSError as error:
            raise RequestError(f"could not run openssl ({type(error).__name__})") from error
        if result.returncode == 0 and is_expected(result.stdout):
            return result.stdout
    return None
