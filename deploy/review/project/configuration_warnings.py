"""Finds configuration files of a service that do not work together with its service check."""

import re
from collections.abc import Iterator, Mapping

from deploy.cluster.secret_files import SecretFiles
from deploy.cluster.service import Service

CONFIGURATION_PREFIXES = ("/etc/", "/lib/systemd/", "/usr/lib/systemd/", "/usr/local/lib/systemd/")
MAX_CONFIGURATION_BYTES = 1 << 20

MARIADB_CHECK_PATTERN = re.compile(r"\b(mariadb-admin|mysqladmin)\b|^(mariadb|mysql)(?=\s)")
"""Matches a client program. Later in a command, `mariadb` and `mysql` may name a unit or a user."""
MARIADB_CERTIFICATE_PATTERN = re.compile(rb"(?m)^[^#;\n]*\bssl[-_]cert[ \t]*=")
NO_VERIFICATION = (
    r"(?:(?:skip|disable)[-_]ssl(?:[-_]verify[-_]server[-_]cert)?"
    r"|ssl(?:[-_]verify[-_]server[-_]cert)?[ \t]*=[ \t]*(?i:0|off|false))(?![\w-])"
)
"""Matches the options with which MariaDB's clients accept an expired certificate."""
CLIENT_SETTING_PATTERN = re.compile(
    rf"(?m)^\[(?:client[\w-]*|mariadb-admin|mysqladmin)\][^\[]*^[ \t]*{NO_VERIFICATION}".encode()
)
"""Matches such an option in a section of an option file that the service check reads."""

ConfigurationFiles = Mapping[str, bytes]
"""The content of each file that may configure the service, by its path on this computer."""


def may_be_configuration(setting: str, destination: str, content: bytes) -> bool:
    """Return whether a file that the named setting ships may be a unit or a configuration file."""
    if len(content) > MAX_CONFIGURATION_BYTES:
        return False
    # A setup script can install its files anywhere, or write the configuration itself.
    return setting == "setup" or destination.startswith(CONFIGURATION_PREFIXES)


def review_configuration(
    service: Service | None, files: ConfigurationFiles, secrets: SecretFiles
) -> Iterator[str]:
    """Yield a warning for each likely mistake, given the secrets whose files exist."""
    if service:
        yield from review_mariadb_check(service, {**files, **secrets})


def review_mariadb_check(service: Service, files: ConfigurationFiles) -> Iterator[str]:
    """Yield a warning if the service check verifies a certificate that the operator has set."""
    program = MARIADB_CHECK_PATTERN.search(service.check)
    if not program or re.search(f"--{NO_VERIFICATION}", service.check):
        return
    # MySQL has a program of the same name, which does not verify certificates by default.
    if not any("mariadb" in name for name in (program[0], *service.packages, *service.units)):
        return
    if any(map(CLIENT_SETTING_PATTERN.search, files.values())):
        return
    paths = [path for path, text in files.items() if MARIADB_CERTIFICATE_PATTERN.search(text)]
    if paths:
        yield (
            f"warning: {service.config.locate('check')}: since MariaDB 11.4, `{program[0]}` refuses"
            f" an expired certificate. When the certificate that {paths[0]} sets expires, `check`"
            " will fail on every node, and no client will be served. Write"
            f" `{program[0]} --skip-ssl` instead, and add that option to `mariadb-dump` in your"
            " backups too."
        )
