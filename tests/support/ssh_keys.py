"""SSH keys for operators that tests make up."""

import subprocess


def make_ssh_key(path, comment, *, passphrase="", kind="ed25519"):
    """A new key, with its public half beside it."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    words = ["-t", kind, "-N", passphrase, "-C", comment, "-f", str(path)]
    subprocess.run(["ssh-keygen", "-q", *words], check=True)
    return path
