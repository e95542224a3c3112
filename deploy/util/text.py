"""Decodes the operator's files, which editors save with various encodings and line endings."""

import re
from json import detect_encoding

MARKED_WIDE_ENCODINGS = ("utf-16", "utf-32")
"""`detect_encoding` appends the byte order to these names if a file has no byte-order mark."""

FOREIGN_BYTE_PATTERN = re.compile("[\udc80-\udcff]")
"""Matches a decoded byte that is not UTF-8, such as a letter in one of Windows' code pages."""

CONTROL_PATTERN = re.compile(r"[\x00-\x08\x0e-\x1f\x7f]")
SCRIPT_HEAD_BYTES = 12  # This holds a byte-order mark and `#!` in every encoding.


def decode_text(content: bytes) -> str | None:
    """Return a file's text without a byte-order mark, or None if the file is binary.

    The result keeps the bytes that are not UTF-8, and `encode_text` restores them.
    """
    encoding = detect_encoding(content)
    is_narrow = encoding.startswith("utf-8")
    if is_narrow and b"\0" in content:
        return None  # Decoding a large program would take several times its size in memory.
    try:
        text = content.decode(encoding, "surrogateescape" if is_narrow else "strict")
    except UnicodeDecodeError:
        return None
    # A zero byte at its start is all that makes a random key look like UTF-16 without a mark.
    is_guess = not is_narrow and encoding not in MARKED_WIDE_ENCODINGS
    if "\0" in text or (is_guess and max(text) > "\xff"):
        return None
    return text


def encode_text(text: str) -> bytes:
    """Return decoded text as UTF-8, with any foreign bytes as they were."""
    return text.encode(errors="surrogateescape")


def describe_encoding(encoding: str) -> str:
    """Return what sets a file in a detected encoding apart from plain UTF-8, as a predicate."""
    if encoding == "utf-8-sig":
        return "begins with a byte-order mark"
    return f"is encoded as {encoding[: len('utf-16')].upper()}"


def convert_line_endings(text: str) -> str:
    """Return text with LF in place of CR LF. A lone CR stays, because a script may print it."""
    return text.replace("\r\n", "\n")


def is_script(content: bytes) -> bool:
    """Return whether a file begins with `#!` in any encoding."""
    return (decode_text(content[:SCRIPT_HEAD_BYTES]) or "").startswith("#!")


def convert_windows_text(content: bytes) -> bytes:
    """Return a text file without UTF-16, a byte-order mark and CR LF. Other files stay as they are.

    A file that is not UTF-8 may be binary, unless its first line shows the work of Windows.
    """
    text = decode_text(content)
    if text is None:
        return content
    if FOREIGN_BYTE_PATTERN.search(text):
        is_from_windows = content.partition(b"\n")[0].endswith(b"\r")
        is_from_windows |= detect_encoding(content) != "utf-8"
        if not is_from_windows or (CONTROL_PATTERN.search(text) and not is_script(content)):
            return content
    return encode_text(convert_line_endings(text))
