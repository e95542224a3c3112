"""Signatures by OpenSSH: who may sign a release, signing, verifying. No cryptography of ours.

`ssh-keygen -Y` is in OpenSSH since 8.1 (its PROTOCOL.sshsig); the key may be in an agent or on a
security key. The file of allowed signers is that of ssh-keygen(1), section ALLOWED SIGNERS. To
check a release by hand, with the `allowed_signers` of a node:

    ssh-keygen -Y verify -f allowed_signers -I operator -n azure-active-passive-cluster \
        -s release.json.sig < release.json
"""

import base64
import binascii
import hmac
import os
import re
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from deploy import PROJECT_NAME, CommandError
from deploy.util.files import expand_user_path, read_text_file, write_atomically

SIGNER_PRINCIPAL = "operator"
SIGNING_TIMEOUT_SECONDS = 120.0
"""Somebody types a passphrase, or touches a security key."""

TOOL_TIMEOUT_SECONDS = 30.0
ENCRYPTION_OVERHEAD_BYTES = 32
"""How much longer data gets if it is encrypted, at most: by the salt and a whole block."""

DEFAULT_SIGNING_KEYS = ("~/.ssh/id_ed25519.pub", "~/.ssh/id_ecdsa.pub", "~/.ssh/id_rsa.pub")
DEFAULT_LOGIN_KEYS = ("~/.ssh/id_ed25519.pub", "~/.ssh/id_rsa.pub")
MIN_RSA_BITS = 2048
"""Azure takes no shorter ones, and Ed25519 beside them:
https://learn.microsoft.com/azure/virtual-machines/linux/create-ssh-keys-detailed."""

GENERATED_KEY_NAME = "operator_key"
"""In the state folder of a lab: its own key, so that nobody has to make one."""

INVALID_PUBLIC_KEY_MESSAGE = (
    "not a public SSH key: use one line like `ssh-ed25519 AAAA...`, the whole .pub beside a"
    " private key"
)
PUBLIC_KEY_PATTERN = re.compile(r"(?P<key>[a-z0-9@.-]+ [A-Za-z0-9+/]+={0,2})(?: (?P<comment>.*))?")
SIGNER_LINE_PATTERN = re.compile(
    rf'{SIGNER_PRINCIPAL} namespaces="{PROJECT_NAME}" (?P<key>[a-z0-9@.-]+ [A-Za-z0-9+/]+=*)( [\x20-\x7e]*)?'
)


# ---- Keys


def find_signing_key(given: str, folder: Path | None = None) -> Path:
    """The file of the operator's key: the one given, a lab's own, or the first of `USUAL_KEYS`."""
    own = folder / GENERATED_KEY_NAME if folder else None
    if not given and own and own.is_file():
        return own
    option = "signing_key in cluster.toml, for an order also with --key"
    return find_key_file("operator's key", given, DEFAULT_SIGNING_KEYS, option)


def read_login_key(given: str) -> str:
    """The public key that logs in to machines; raises `Refusal` for one that Azure would refuse."""
    path = find_key_file("SSH public key", given, DEFAULT_LOGIN_KEYS, "ssh_key in cluster.toml")
    key = parse_public_key_file(path)
    bits, *_, kind = compute_fingerprint(key, path).split()
    if kind != "(ED25519)" and (kind != "(RSA)" or int(bits) < MIN_RSA_BITS):
        raise CommandError(
            f"SSH public key {path}: Azure would refuse {kind[1:-1]} of {bits} bits: use one line"
            f" of ssh-ed25519 or ssh-rsa, that of {MIN_RSA_BITS} bits or more."
        )
    return key


def find_key_file(what: str, given: str, usual: tuple[str, ...], option: str) -> Path:
    """The file that was named, or the first usual one that is there; raises `Refusal`."""
    paths = [expand_user_path(name) for name in ([given] if given else usual)]
    if path := next((path for path in paths if path.is_file()), None):
        return path
    raise CommandError(
        f"{what}: no file {' or '.join(map(str, paths))}: make one with `ssh-keygen -t ed25519`,"
        f" or name yours with {option}."
    )


def read_public_key(path: Path) -> str:
    """The public key: its type, its base64, and a comment of plain characters.

    `path`: of either half; the public one stands beside a private one. Raises `Refusal`.
    """
    public = path if path.suffix == ".pub" else path.with_name(f"{path.name}.pub")
    if not public.is_file():
        private = public.with_suffix("")
        makes_it = f"`ssh-keygen -y -f {private} > {public}` makes it"
        remedy = makes_it if private.is_file() else "name a key that is there"
        raise CommandError(f"{public}: not there: {remedy}.")
    return parse_public_key_file(public)


def parse_public_key_file(public: Path) -> str:
    """The key in the file of a public half."""
    found = PUBLIC_KEY_PATTERN.fullmatch(read_text_file(public).strip())
    if found and "-cert-v" in found["key"]:
        raise CommandError(f"{public}: a certificate: name the key's own .pub, which has no -cert.")
    if not found:
        raise CommandError(f"{public}: {INVALID_PUBLIC_KEY_MESSAGE}.")
    compute_fingerprint(found["key"], public)
    comment = re.sub(r"[^\x21-\x7e]+", " ", found["comment"] or "").strip()
    return f"{found['key']} {comment[:100]}".strip()


def compute_fingerprint(key: str, path: Path) -> str:
    """What ssh-keygen says of a public key: its bits, its kind at the end. Raises `Refusal`."""
    ran = run_ssh_keygen("-l", "-f", "-", data=f"{key}\n".encode())
    if ran.returncode:
        raise CommandError(
            f"{path}: {INVALID_PUBLIC_KEY_MESSAGE} (ssh-keygen: {get_last_output_line(ran)})."
        )
    return ran.stdout.decode(errors="replace")


def ensure_generated_key(folder: Path) -> None:
    """Make the key of a lab, mode 0600, unless it is there."""
    key = folder / GENERATED_KEY_NAME
    if not key.exists():
        comment = f"operator of {folder}"
        ran = run_ssh_keygen("-q", "-t", "ed25519", "-N", "", "-C", comment, "-f", str(key))
        if ran.returncode:
            raise CommandError(f"{key}: can't be made: {get_last_output_line(ran)}.")


# ---- Who may sign


def format_allowed_signers(keys: Iterable[str], identity: str = "") -> str:
    """A file of allowed signers: each public key as one who may sign releases, and nothing else.

    `identity`: the cluster's. It is here because publishing from any older checkout keeps it.
    """
    end = f" cluster={identity}" if identity else ""
    return "".join(f'{SIGNER_PRINCIPAL} namespaces="{PROJECT_NAME}" {key}{end}\n' for key in keys)


def parse_allowed_signers(text: str) -> list[str]:
    """The public keys of such a file. Raises `ValueError` if a line is not in our format."""
    lines = text.splitlines()
    if not lines or any(SIGNER_LINE_PATTERN.fullmatch(line) is None for line in lines):
        raise ValueError("a line of the allowed signers is none of ours")
    return [re.sub(" cluster=[0-9a-f]{16}$", "", line.split(" ", 2)[2]) for line in lines]


def is_same_key(one: str, other: str) -> bool:
    """Whether two lines hold one key; their comments do not count."""
    return one.split(" ")[:2] == other.split(" ")[:2]


# ---- Signing and verifying


def sign_data(key: Path, data: bytes) -> bytes:
    """The signature of `data`; ssh-keygen asks for a passphrase on the terminal, if need be.

    Raises `Refusal` in one sentence: no ssh-keygen, an old one, a key that can't be used here.
    """
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as folder:
        message = Path(folder) / "release.json"
        write_atomically(message, data)
        words = ("-Y", "sign", "-f", str(key), "-n", PROJECT_NAME, str(message))
        ran = run_ssh_keygen(*words, timeout_seconds=SIGNING_TIMEOUT_SECONDS)
        if ran.returncode:
            raise CommandError(f"signing with {key}: {explain_signing_failure(key, ran)}.")
        return message.with_name("release.json.sig").read_bytes()


def explain_signing_failure(key: Path, ran: "subprocess.CompletedProcess[bytes]") -> str:
    """What ssh-keygen did not like, and what to do about it."""
    said = get_last_output_line(ran)
    if b"too open" in ran.stderr:
        return f"others may read it: `chmod 600 {key}`, of a Windows drive's on a copy in ~/.ssh"
    if "passphrase" in said:
        return f"{said}: type it on a terminal, or give the key to an agent before: `ssh-add {key}`"
    if "No private key found" in said and key.is_file() and not os.access(key, os.R_OK):
        return "only its owner may read it: run this as that user, or with sudo for the lab"
    if "No private key found" in said:
        return f"its private half is neither beside it nor in an agent: `ssh-add` that ({said})"
    return said


def find_signature_error(data: bytes, signature: bytes, signers: str) -> str:
    """Why nobody of `signers` has signed `data`, in words; "" where somebody has."""
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as folder:
        files = Path(folder) / "allowed_signers", Path(folder) / "release.json.sig"
        for path, content in zip(files, (signers.encode(), signature), strict=True):
            write_atomically(path, content)
        words = ("-I", SIGNER_PRINCIPAL, "-n", PROJECT_NAME, "-s", str(files[1]))
        ran = run_ssh_keygen("-Y", "verify", "-f", str(files[0]), *words, data=data)
    return "" if ran.returncode == 0 else "its signature is no operator's"


def run_ssh_keygen(
    *words: str, data: bytes | None = None, timeout_seconds: float = TOOL_TIMEOUT_SECONDS
) -> "subprocess.CompletedProcess[bytes]":
    """Run ssh-keygen to its end; raises `Refusal` without it, with an old one, or after `seconds`.

    Its standard input is `data` or the operator's own: it may ask there.
    """
    try:
        ran = subprocess.run(
            ["ssh-keygen", *words],
            input=data,
            capture_output=True,
            timeout=timeout_seconds,
            check=False,
        )
    except FileNotFoundError as error:
        raise CommandError(
            "ssh-keygen is not installed, and releases are signed with it: install OpenSSH's"
            " client, 8.1 or newer (on Debian and Ubuntu: apt-get install openssh-client)."
        ) from error
    except subprocess.TimeoutExpired as error:
        raise CommandError(
            f"ssh-keygen did not end within {timeout_seconds:g} s: it waits for a passphrase, an agent"
            " or a touch; try again."
        ) from error
    if ran.returncode and re.search(b"(unknown|illegal|invalid) option", ran.stderr):
        raise CommandError("this ssh-keygen can't sign (no -Y): use OpenSSH 8.1 or newer.")
    return ran


def get_last_output_line(ran: "subprocess.CompletedProcess[bytes]") -> str:
    """The last line that a program printed, for a sentence."""
    said = (ran.stderr or ran.stdout).decode("utf-8", "replace").strip().splitlines() or ["nothing"]
    return "".join(c if c.isprintable() else " " for c in said[-1]).strip().rstrip(".")[:300]


# ---- The cluster's key, from one to the next


def encrypt_text(line: str, key_file: Path) -> str:
    """A line for whoever has the cluster's key, as base64: a new key, or a web hook's address.

    The release around it is signed: this hides, it does not prove.
    """
    return base64.b64encode(encrypt_bytes(f"{line}\n".encode(), key_file)).decode()


def encrypt_bytes(data: bytes, key_file: Path) -> bytes:
    """Data for whoever has the cluster's key. The same data gives the same bytes each time."""
    try:
        key = key_file.read_bytes().strip()
    except OSError as error:
        raise CommandError(
            f"{key_file}: {error.strerror}: it should hold the cluster's key."
        ) from error
    salt = hmac.digest(key, b"salt of " + data, "sha256")[:8]
    ran = run_openssl_enc("-e", key_file, data, "-S", salt.hex())
    if ran.returncode:
        raise CommandError(f"{key_file}: openssl can't use it: {get_last_output_line(ran)}.")
    head = b"Salted__" + salt  # OpenSSL 3 leaves it out if it was told the salt
    return ran.stdout if ran.stdout.startswith(head) else head + ran.stdout


def decrypt_text(
    text: str, key_file: Path, expected_pattern: bytes = b"[0-9a-f]{64}"
) -> str | None:
    """The line, or None if it was encrypted with another key."""
    try:
        ran = run_openssl_enc("-d", key_file, base64.b64decode(text, validate=True))
    except binascii.Error:
        return None
    found = re.fullmatch(rb"(" + expected_pattern + rb")\n", ran.stdout)
    return found[1].decode() if found and not ran.returncode else None


def run_openssl_enc(
    direction: str, key_file: Path, data: bytes, *more: str
) -> "subprocess.CompletedProcess[bytes]":
    """Run `openssl enc` with the key of a file; raises `Refusal` without it, or with an old one."""
    words = ("-aes-256-cbc", "-pbkdf2", "-iter", "100000", "-salt", "-pass", f"file:{key_file}")
    try:
        ran = subprocess.run(
            ["openssl", "enc", direction, *words, *more],
            input=data,
            capture_output=True,
            timeout=TOOL_TIMEOUT_SECONDS,
            check=False,
        )
    except FileNotFoundError as error:
        raise CommandError(
            "openssl is not installed, and the cluster's key is handed on with it."
        ) from error
    if ran.returncode and b"-pbkdf2" in ran.stderr:
        raise CommandError(
            "this openssl has no -pbkdf2, as macOS's old LibreSSL: install OpenSSL 1.1.1 or newer"
            ' (`brew install openssl`), and `export PATH="$(brew --prefix openssl)/bin:$PATH"`.'
        )
    return ran
