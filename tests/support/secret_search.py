"""Searches data for anything that would give a secret away."""

from base64 import b64encode
from hashlib import sha256


def list_disguises(secret):
    """Return the secret, its base64 at any offset in a longer text, and its SHA-256."""
    disguises = set()
    for variant in (secret, secret.strip()):
        digest = sha256(variant).digest()
        disguises |= {variant, digest, digest.hex().encode(), b64encode(digest)}
        for offset in range(3):
            # The first and last characters depend on the neighboring bytes.
            disguises.add(b64encode(bytes(offset) + variant)[4:-4])
    return disguises


def find_leaks(secrets, contents):
    """Return the names of those `contents`, given as bytes by name, that give a secret away."""
    disguises = set().union(*map(list_disguises, secrets))
    return [name for name, data in contents.items() if any(text in data for text in disguises)]


def read_tree(directory):
    """Return the content of every file below a directory, by path."""
    return {str(path): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
