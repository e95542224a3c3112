"""Signs and verifies releases with `ssh-keygen`, and encrypts secrets with `openssl`.

`ssh-keygen -Y` needs OpenSSH 8.1 (see its PROTOCOL.sshsig), and also works with keys in ssh-agent
or on a security key. The signer list has the format described under ALLOWED SIGNERS in
ssh-keygen(1). To verify a release by hand against a node's `allowed_signers`:

    ssh-keygen -Y verify -f allowed_signers -I operator -n azure-active-passive-cluster \
        -s release.json.sig < release.json
"""

import base64
import binascii
import functools
import hmac
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path

from deploy import PROJECT_NAME, CommandError
from deploy.util.environment import can_run_lab, quote_path
from deploy.util.files import expand_user_path, read_text_file, write_atomically
from deploy.util.missing_programs import describe_missing_program, format_program_hint

SIGNER_PRINCIPAL = "operator"
SIGNING_TIMEOUT_SECONDS = 120.0
"""This leaves time to type a passphrase or touch a security key."""

TOOL_TIMEOUT_SECONDS = 30.0
ENCRYPTION_OVERHEAD_BYTES = 32
"""Encryption adds at most this much: the salt header and one block of padding."""

DEFAULT_SIGNING_KEYS = ("~/.ssh/id_ed25519.pub", "~/.ssh/id_ecdsa.pub", "~/.ssh/id_rsa.pub")
DEFAULT_LOGIN_KEYS = ("~/.ssh/id_ed25519.pub", "~/.ssh/id_rsa.pub")
MIN_RSA_BITS = 2048
"""Azure accepts only Ed25519 keys and RSA keys of at least this size:
https://learn.microsoft.com/azure/virtual-machines/linux/create-ssh-keys-detailed.
"""

GENERATED_KEY_NAME = "operator_key"
"""The signing key that is generated in a lab's state directory, so that its user needs none."""

MAX_KEY_COMMENT_CHARS = 100
MAX_OUTPUT_LINE_CHARS = 300
OPENSSL_SALT_BYTES = 8
MAX_REMEMBERED_BYTES = 1 << 16

RECOVER_HINT = (
    "To rebuild the state directory of a running cluster, run `active-passive recover ADDRESS`"
    " with the address of one of its nodes."
)
PUBLIC_KEY_HINT = "Use the key's .pub file, which has one line such as `ssh-ed25519 AAAA...`."
PUBLIC_KEY_PATTERN = re.compile(r"(?P<key>[a-z0-9@.-]+ [A-Za-z0-9+/]+={0,2})(?: (?P<comment>.*))?")
SIGNER_LINE_PATTERN = re.compile(
    rf'{SIGNER_PRINCIPAL} namespaces="{PROJECT_NAME}" '
    r"(?P<key>[a-z0-9@.-]+ [A-Za-z0-9+/]+=*)( [\x20-\x7e]*)?"
)


# ---- Keys


def find_signing_key(configured_path: str, folder: Path | None = None) -> Path:
    """Return the path of the SSH key that signs releases, or raise `CommandError` if none exists.

    Use the configured path if set, else a key generated in `folder`, else a default key in ~/.ssh.
    """
    generated_key = folder / GENERATED_KEY_NAME if folder else None
    if not configured_path and generated_key and generated_key.is_file():
        return generated_key
    setting_name = "signing_key in cluster.toml (or --key, if the command has that option)"
    return find_key_file("SSH signing key", configured_path, DEFAULT_SIGNING_KEYS, setting_name)


def read_login_key(configured_path: str) -> str:
    """Return the SSH public key for VM logins, or raise `CommandError` if Azure would reject it."""
    path = find_key_file(
        "SSH public key", configured_path, DEFAULT_LOGIN_KEYS, "ssh_key in cluster.toml"
    )
    key = parse_public_key_file(path)
    bits, *_, key_type = compute_fingerprint(key, path).split()
    if key_type != "(ED25519)" and (key_type != "(RSA)" or int(bits) < MIN_RSA_BITS):
        raise CommandError(
            f"Azure does not accept the SSH public key {path} ({key_type[1:-1]}, {bits} bits). Use"
            f" an Ed25519 key, or an RSA key with at least {MIN_RSA_BITS} bits."
        )
    return key


def find_key_file(
    key_kind: str, configured_path: str, default_paths: tuple[str, ...], setting_name: str
) -> Path:
    """Return the configured key file, or the first existing default if none is configured.

    Raise `CommandError` if the file does not exist.
    """
    candidates = [configured_path] if configured_path else default_paths
    paths = [expand_user_path(candidate) for candidate in candidates]
    for path in paths:
        if path.is_file():
            return path
    raise CommandError(
        f"No {key_kind} was found at {' or '.join(map(str, paths))}. Create a key with `ssh-keygen"
        f" -t ed25519`, or give the path of your key with {setting_name}."
    )


def read_public_key(path: Path) -> str:
    """Return an SSH public key as "TYPE BASE64 COMMENT", given the path of either half of the pair.

    Raise `CommandError` if the `.pub` file is missing or invalid.
    """
    public_file = path if path.suffix == ".pub" else path.with_name(f"{path.name}.pub")
    if public_file.is_file():
        return parse_public_key_file(public_file)
    private_file = public_file.with_suffix("")
    if private_file.is_file():
        # In Windows PowerShell, `>` writes UTF-16, which ssh-keygen cannot read.
        redirection = "| Set-Content -Encoding ascii" if sys.platform == "win32" else ">"
        raise CommandError(
            f"The public key file {public_file} does not exist. Create it from the private key with"
            f" `ssh-keygen -y -f {quote_path(private_file)} {redirection}"
            f" {quote_path(public_file)}`."
        )
    raise CommandError(f"The public key file {public_file} does not exist. Check the path.")


def parse_public_key_file(path: Path) -> str:
    """Read and validate an SSH `.pub` file, and return the key with an ASCII-only comment."""
    match = PUBLIC_KEY_PATTERN.fullmatch(read_text_file(path).strip())
    if match and "-cert-v" in match["key"]:
        raise CommandError(
            f"{path} is an SSH certificate, not a public key. Use the key's .pub file, which has no"
            " -cert in its name."
        )
    if not match:
        raise CommandError(f"{path} is not an SSH public key. {PUBLIC_KEY_HINT}")
    compute_fingerprint(match["key"], path)
    comment = re.sub(r"[^\x21-\x7e]+", " ", match["comment"] or "").strip()
    return f"{match['key']} {comment[:MAX_KEY_COMMENT_CHARS]}".strip()


def compute_fingerprint(key: str, path: Path) -> str:
    """Return the `ssh-keygen -l` output for a public key, or raise `CommandError` if invalid.

    The output begins with the key's size in bits and ends with its type in parentheses.
    """
    result = run_ssh_keygen("-l", "-f", "-", data=f"{key}\n".encode())
    if result.returncode:
        raise CommandError(
            f"{path} is not an SSH public key (ssh-keygen: {get_last_output_line(result)})."
            f" {PUBLIC_KEY_HINT}"
        )
    return result.stdout.decode(errors="replace")


def ensure_generated_key(folder: Path) -> None:
    """Generate an Ed25519 signing key without a passphrase in the directory, unless one exists."""
    key = folder / GENERATED_KEY_NAME
    if not key.exists():
        comment = f"operator of {folder}"
        result = run_ssh_keygen("-q", "-t", "ed25519", "-N", "", "-C", comment, "-f", str(key))
        if result.returncode:
            raise CommandError(
                f"Could not generate the signing key {key}: {get_last_output_line(result)}."
            )


# ---- Allowed signers


def format_allowed_signers(keys: Iterable[str], identity: str = "") -> str:
    """Format an OpenSSH `allowed_signers` file that lets the keys sign releases and nothing else.

    The cluster ID, `identity`, is appended to each line, because older versions of this command
    preserve it there when they publish.
    """
    suffix = f" cluster={identity}" if identity else ""
    return "".join(
        f'{SIGNER_PRINCIPAL} namespaces="{PROJECT_NAME}" {key}{suffix}\n' for key in keys
    )


def parse_allowed_signers(text: str) -> list[str]:
    """Return the public keys in an `allowed_signers` text, or raise `ValueError` if malformed."""
    lines = text.splitlines()
    if not lines or any(SIGNER_LINE_PATTERN.fullmatch(line) is None for line in lines):
        raise ValueError("allowed_signers is empty or contains an invalid signing key entry")
    return [re.sub(" cluster=[0-9a-f]{16}$", "", line.split(" ", 2)[2]) for line in lines]


def is_same_key(key: str, other: str) -> bool:
    """Return whether two SSH public key lines hold the same key, ignoring their comments."""
    return key.split(" ")[:2] == other.split(" ")[:2]


# ---- Signing and verifying


def sign_data(key: Path, data: bytes) -> bytes:
    """Sign data with an SSH key and return the signature, or raise `CommandError` on failure.

    ssh-keygen prompts on the terminal if the key needs a passphrase.
    """
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as directory:
        message_file = Path(directory) / "release.json"
        write_atomically(message_file, data)
        args = ("-Y", "sign", "-f", str(key), "-n", PROJECT_NAME, str(message_file))
        result = run_ssh_keygen(*args, timeout_seconds=SIGNING_TIMEOUT_SECONDS)
        if result.returncode:
            raise CommandError(explain_signing_failure(key, result))
        return message_file.with_name("release.json.sig").read_bytes()


def explain_signing_failure(key: Path, result: subprocess.CompletedProcess[bytes]) -> str:
    """Explain why `ssh-keygen -Y sign` failed, with a suggested fix for the known causes."""
    error = get_last_output_line(result)
    private_key = key.with_suffix("") if key.suffix == ".pub" else key
    if b"too open" in result.stderr:
        problem = f"Could not sign with {private_key} because other users can read the file."
        if sys.platform == "win32":
            return f"{problem} Remove their access in the file's properties, under Security."
        return (
            f"{problem} Run `chmod 600 {quote_path(private_key)}`. If the key is on a Windows"
            " drive, copy it to the Linux file system first."
        )
    if "passphrase" in error:
        return (
            f"Could not sign with {key}: {error}. Run the command in a terminal to enter the"
            f" passphrase, or load the key into ssh-agent with `ssh-add {quote_path(private_key)}`."
        )
    if "No private key found" in error and key.is_file() and not os.access(key, os.R_OK):
        alternative = ", or with sudo for the lab" if can_run_lab() else ""
        return (
            f"Could not sign with {key} because you do not have permission to read the file. Run"
            f" the command as the file's owner{alternative}."
        )
    if "No private key found" in error:
        return (
            f"Could not sign with {key} because the private key is neither in the same directory"
            f" nor in ssh-agent ({error}). Load the private key with `ssh-add`."
        )
    return f"Could not sign with {key}: {error}."


def find_signature_error(data: bytes, signature: bytes, signers: str) -> str:
    """Verify an SSH signature against the allowed `signers`, and return "" or an error message."""
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as directory:
        signers_file = Path(directory) / "allowed_signers"
        signature_file = Path(directory) / "release.json.sig"
        write_atomically(signers_file, signers.encode())
        write_atomically(signature_file, signature)
        args = ("-I", SIGNER_PRINCIPAL, "-n", PROJECT_NAME, "-s", str(signature_file))
        result = run_ssh_keygen("-Y", "verify", "-f", str(signers_file), *args, data=data)
    return "" if result.returncode == 0 else "the signature does not match any allowed signing key"


def validate_ssh_keygen() -> None:
    """Raise `CommandError` if ssh-keygen is missing or too old to sign. This needs no key."""
    find_signature_error(b"", b"", "")


def run_ssh_keygen(
    *args: str, data: bytes | None = None, timeout_seconds: float = TOOL_TIMEOUT_SECONDS
) -> subprocess.CompletedProcess[bytes]:
    """Run ssh-keygen, and raise `CommandError` if it is missing, is too old or times out.

    Without `data` it inherits standard input, so that it can prompt the user.
    """
    try:
        result = subprocess.run(
            ["ssh-keygen", *args],
            input=data,
            capture_output=True,
            timeout=timeout_seconds,
            check=False,
        )
    except FileNotFoundError as error:
        raise CommandError(describe_missing_program("ssh-keygen")) from error
    except subprocess.TimeoutExpired as error:
        raise CommandError(
            f"ssh-keygen timed out after {timeout_seconds:g} s. It may have been waiting for a"
            " passphrase, for ssh-agent, or for you to touch your security key. Try again."
        ) from error
    if result.returncode and re.search(b"(unknown|illegal|invalid) option", result.stderr):
        raise CommandError(
            "The installed ssh-keygen is too old to sign releases (it has no -Y option)."
            f" {format_program_hint('ssh-keygen')}"
        )
    return result


def get_last_output_line(result: subprocess.CompletedProcess[bytes]) -> str:
    """Return the last line of a process's stderr, or else stdout, for use in an error message."""
    lines = (result.stderr or result.stdout).decode("utf-8", "replace").strip().splitlines()
    if not lines:
        return "the program printed no error message"
    printable = "".join(char if char.isprintable() else " " for char in lines[-1])
    return printable.strip().rstrip(".")[:MAX_OUTPUT_LINE_CHARS]


# ---- Encryption with the cluster key


def compute_key_fingerprint(key: str) -> str:
    """Return a short hash that identifies a cluster key without revealing it."""
    # Releases and Azure tags store the result, so the prefix must not change.
    return sha256(f"fingerprint of {key}".encode()).hexdigest()[:16]


def write_key_file(path: Path, key: str) -> None:
    """Save a cluster key in a file that only its owner can read."""
    write_atomically(path, f"{key}\n".encode(), mode=0o600, directory_mode=0o700)


def validate_openssl() -> None:
    """Raise `CommandError` if openssl is missing or cannot encrypt. This needs no cluster key."""
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as directory:
        key_file = Path(directory) / "trial.key"
        write_key_file(key_file, "trial")
        encrypt_text("trial", key_file)


def encrypt_text(line: str, key_file: Path) -> str:
    """Encrypt text with the cluster key and return it as base64.

    This provides only secrecy. Authenticity comes from the signature of the release that contains
    it.
    """
    return base64.b64encode(encrypt_bytes(f"{line}\n".encode(), key_file)).decode()


def derive_header(data: bytes, key_file: Path) -> bytes:
    """Return how the encrypted data begins: with a salt that depends on the key and the data."""
    try:
        key = key_file.read_bytes().strip()
    except OSError as error:
        raise CommandError(
            f"Could not read the cluster key from {key_file}: {error.strerror}."
        ) from error
    return b"Salted__" + hmac.digest(key, b"salt of " + data, "sha256")[:OPENSSL_SALT_BYTES]


def compute_encrypted_size(size_bytes: int) -> int:
    """Return the size of data after its encryption, which pads it to whole blocks of 16 bytes."""
    return size_bytes - size_bytes % 16 + ENCRYPTION_OVERHEAD_BYTES


def encrypt_bytes(data: bytes, key_file: Path) -> bytes:
    """Encrypt data with the cluster key, deterministically, in the format of `openssl enc`."""
    header = derive_header(data, key_file)
    result = run_openssl_enc("-e", key_file, data, "-S", header[-OPENSSL_SALT_BYTES:].hex())
    if result.returncode:
        raise CommandError(
            f"openssl could not encrypt with the cluster key in {key_file}:"
            f" {get_last_output_line(result)}."
        )
    # OpenSSL 3 omits the header when it is given the salt.
    encrypted = result.stdout if result.stdout.startswith(header) else header + result.stdout
    find_memo(key_file, encrypted, "-d").result = subprocess.CompletedProcess((), 0, data, b"")
    return encrypted


def decrypt_text(
    text: str, key_file: Path, expected_pattern: bytes = b"[0-9a-f]{64}"
) -> str | None:
    """Decrypt base64 text with the cluster key, or return None if the key or the text is wrong.

    The cipher is not authenticated, so the result must also match `expected_pattern`. The default
    pattern matches a cluster key.
    """
    try:
        result = run_openssl_enc("-d", key_file, base64.b64decode(text, validate=True))
    except binascii.Error:
        return None
    match = re.fullmatch(rb"(" + expected_pattern + rb")\n", result.stdout)
    return match[1].decode() if match and not result.returncode else None


def reencrypt_text(
    text: str, old_key_files: Iterable[Path], new_key_file: Path, expected_pattern: bytes
) -> str | None:
    """Return encrypted text as encrypted with a new key, or None if no old key decrypts it."""
    for key_file in old_key_files:
        if plaintext := decrypt_text(text, key_file, expected_pattern):
            return encrypt_text(plaintext, new_key_file)
    return None


@contextmanager
def feed_pipe(data: bytes) -> Iterator[int]:
    """Yield a descriptor that gives a program the data. `subprocess` writes only 4 KB at a time."""
    read_end, write_end = os.pipe()

    def write_data() -> None:
        with suppress(OSError), os.fdopen(write_end, "wb") as pipe:  # The program may end early.
            pipe.write(data)

    threading.Thread(target=write_data, daemon=True).start()
    try:
        yield read_end
    finally:
        os.close(read_end)


def run_openssl_enc(
    direction: str, key_file: Path, data: bytes, *extra_args: str
) -> subprocess.CompletedProcess[bytes]:
    """Run `openssl enc` on the data to encrypt it (direction "-e") or decrypt it ("-d").

    Each run spends a tenth of a second on deriving its key, so small results are remembered. Raise
    `CommandError` if openssl is missing or too old.
    """
    memo = find_memo(key_file, data, direction, *extra_args)
    with memo.lock:
        memo.result = memo.result or call_openssl(direction, key_file, data, *extra_args)
        return memo.result


class Memo:
    """The result of one run of openssl, for which another thread may have to wait."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.result: subprocess.CompletedProcess[bytes] | None = None


@functools.lru_cache(maxsize=256)
def get_shared_memo(*_inputs: object) -> Memo:
    """Return the same memo for the same inputs."""
    return Memo()


def find_memo(key_file: Path, data: bytes, *args: str) -> Memo:
    """Return the place for a result of openssl. It is not kept if the data is large."""
    if len(data) <= MAX_REMEMBERED_BYTES:
        with suppress(OSError):  # openssl reports an unreadable key.
            return get_shared_memo(key_file.read_bytes(), shutil.which("openssl"), data, args)
    return Memo()


def call_openssl(
    direction: str, key_file: Path, data: bytes, *extra_args: str
) -> subprocess.CompletedProcess[bytes]:
    """Start `openssl enc`, and wait for its result."""
    cipher_args = (
        "-aes-256-cbc",
        "-pbkdf2",
        "-iter",
        "100000",
        "-salt",
        "-pass",
        f"file:{key_file}",
    )
    try:
        with feed_pipe(data) as stdin:
            result = subprocess.run(
                ["openssl", "enc", direction, *cipher_args, *extra_args],
                stdin=stdin,
                # On Windows, openssl could otherwise open only paths in the system's code page.
                env=os.environ | {"OPENSSL_WIN32_UTF8": "1"},
                capture_output=True,
                timeout=TOOL_TIMEOUT_SECONDS,
                check=False,
            )
    except FileNotFoundError as error:
        raise CommandError(describe_missing_program("openssl")) from error
    if result.returncode and b"-pbkdf2" in result.stderr:
        raise CommandError(
            "The installed openssl is too old (it has no -pbkdf2 option)."
            f" {format_program_hint('openssl')}"
        )
    return result
