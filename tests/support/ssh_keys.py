"""Generate SSH keys for tests."""

import subprocess


def make_ssh_key(path, comment, *, passphrase="", kind="ed25519"):
    """Create a key pair, and return the path of the private key."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    words = ["-t", kind, "-N", passphrase, "-C", comment, "-f", str(path)]
    if kind == "rsa":
        words += ["-b", "2048"]  # The default size takes seconds to generate.
    subprocess.run(["ssh-keygen", "-q", *words], check=True)
    return path
