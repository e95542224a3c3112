"""Check that the operator has said who may connect, before a firewall is made from the settings."""

from collections.abc import Collection

from deploy import CommandError
from deploy.cluster.ports import HTTP_PORT, Port, format_ports, parse_ports
from deploy.cluster.settings import INTERNET, SETTINGS_FILE, Settings

PLACEHOLDER_RANGE = "192.0.2.0/24"
"""The `http_from` of `init` and the examples. RFC 5737 reserves it, so no client is in it."""


def needs_http_from(settings: Settings) -> bool:
    """Return whether an omitted `http_from` would open more than the status pages to everybody."""
    is_plain = not settings.has_service and parse_ports(settings) == (Port("Tcp", HTTP_PORT),)
    is_omitted = "http_from" not in settings.explicit_names
    return is_omitted and settings.frontend == "public" and not is_plain


def is_placeholder(sources: Collection[str]) -> bool:
    """Return whether `http_from` has nothing but the example that `init` writes."""
    return set(sources) == {PLACEHOLDER_RANGE}


def validate_http_from(settings: Settings, deployed: Collection[str]) -> None:
    """Raise `CommandError` unless `http_from` names real clients or equals the `deployed` value."""
    file = settings.file or SETTINGS_FILE
    ports = format_ports(parse_ports(settings))
    advice = "List your own and your clients' address ranges in http_from."
    if settings.frontend == "public":
        advice += f' To admit everybody, write http_from = ["{INTERNET}"].'
    if needs_http_from(settings):
        raise CommandError(f"{file} does not say who may connect to port {ports}. {advice}")
    if is_placeholder(settings.http_from) and not is_placeholder(deployed):
        raise CommandError(
            f"No client could connect to port {ports}, because {PLACEHOLDER_RANGE} in {file} is"
            f" only an example. {advice}"
        )
