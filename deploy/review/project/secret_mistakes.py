"""Refuses a secret that would not arrive as it was typed, or that systemd would log."""

import re
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase

from deploy import CommandError
from deploy.cluster.secret_files import find_secret_encoding_problem, read_present_secrets
from deploy.cluster.settings import Settings
from deploy.release.version_content import read_configuration_files
from deploy.review.project.unit_syntax import list_setting_values

CREDENTIAL_DIR = "/etc/credstore"
EXPORT_PATTERN = re.compile(rb"[ \t]*export[ \t]+[A-Za-z_]\w*[ \t]*=")


def review_secret_files(
    settings: Settings, is_published: Callable[[str, bytes], bool]
) -> Iterator[str]:
    """Raise `CommandError` for a faulty secret, or yield a warning if it is published already.

    A published secret may stay as it is, because correcting it would change a working password.
    """
    for name, content in read_present_secrets(settings.secrets).items():
        problem = find_secret_encoding_problem(content)
        if problem and not is_published(name, content):
            raise CommandError(
                f"The secret {name} {problem}, so your service would get more bytes than you have"
                " typed. Save the file as UTF-8 without a byte-order mark, and with Unix line"
                " endings (LF)."
            )
        if problem := describe_logged_values(settings, name, content):
            if not is_published(name, content):
                raise CommandError(f"The {problem}")
            yield f"warning: the {problem}"


def describe_logged_values(settings: Settings, name: str, content: bytes) -> str:
    """Return a message if a secret has `export` lines and a unit reads it, or else ""."""
    lines = enumerate(content.splitlines(), start=1)
    number = next((number for number, line in lines if EXPORT_PATTERN.match(line)), None)
    if number is None:
        return ""
    for path, unit in read_configuration_files(settings).items():
        if reads_environment_file(unit, name):
            return (
                f"secret {name} uses `export`, first in line {number}, but {path} reads it with"
                " EnvironmentFile=. systemd ignores such lines, and writes them to the journal with"
                " their values. Remove `export` from each line. If the unit has already run with"
                " this file, also change those values."
            )
    return ""


def reads_environment_file(unit: bytes, secret_name: str) -> bool:
    """Return whether a unit names a secret in `EnvironmentFile=`."""
    for path in list_setting_values(unit, "EnvironmentFile"):
        # The path may have wildcards, and specifiers such as the %i of a template.
        pattern = re.sub("%[A-Za-z]", "*", path.strip().removeprefix("-"))
        is_in_store = pattern.startswith(f"{CREDENTIAL_DIR}/")
        if is_in_store and fnmatchcase(f"{CREDENTIAL_DIR}/{secret_name}", pattern):
            return True
    return False
