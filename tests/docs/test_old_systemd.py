"""Check that the manual's units use only what systemd 249 has, as Ubuntu 22.04 does.

No test boots that version, so the units are compared with the settings that it is known to have.
"""

import re
import tomllib
from pathlib import Path

import pytest

from tests.docs.support.documents import DOCS_DIR, read_document

# Look a setting up in the manual pages of systemd 249 before you add it.
KNOWN_SETTINGS = set(
    """
    After Before CacheDirectory Description DynamicUser Environment EnvironmentFile ExecStart
    ExecStartPost ExecStartPre ExecStop ExecStopPost KillMode LoadCredential NotifyAccess OnCalendar
    PartOf ReadWritePaths RemainAfterExit Restart RestartSec RuntimeDirectory
    RuntimeDirectoryPreserve StartLimitIntervalSec TimeoutStopSec Type User WantedBy
    WorkingDirectory
    """.split()  # noqa: SIM905
)
KNOWN_SPECIFIERS = "aAbBCEfgGhHiIjJlLmMnNopPsStTuUvVwW%"
KNOWN_TYPES = ("simple", "exec", "forking", "oneshot", "dbus", "notify", "idle")
CREDENTIAL_USE = re.compile("CREDENTIALS_DIRECTORY|/run/credentials")
UNIT_SECTION = re.compile(r"^\[(Unit|Service|Timer)\]$", re.MULTILINE)
UNIT_BLOCK = re.compile(r"^(?:```ini|cat > \S+\.service <<'EOF')\n(.*?)^(?:```|EOF)", re.M | re.S)
PAGES = (
    "tutorial.md",
    "service.md",
    "recipes.md",
    "servers.md",
    "secrets.md",
    "disk.md",
    "setup-scripts.md",
)


def read_installed_files(directory):
    """Return the text of the files that an example installs, by their paths on the node."""
    texts = {
        f"/etc/bootstrap/setup/{path.name}": path.read_text() for path in list_files(directory)
    }
    if (directory / "cluster.toml").exists():
        service = tomllib.loads((directory / "cluster.toml").read_text()).get("service", {})
        for target, source in service.get("files", {}).items():
            texts[target] = (directory / source).read_text()
    return texts


def list_files(directory):
    return sorted(filter(Path.is_file, directory.iterdir()))


def collect_units():
    """Yield each unit or drop-in of the manual, with the files that it may run."""
    for page in PAGES:
        for number, text in enumerate(UNIT_BLOCK.findall(read_document(f"docs/{page}"))):
            yield pytest.param(text, {}, id=f"{page}-{number}")
    for directory in sorted((DOCS_DIR / "applications").iterdir()):
        for path in list_files(directory):
            if UNIT_SECTION.search(text := path.read_text()):
                name = f"{directory.name}/{path.name}"
                yield pytest.param(text, read_installed_files(directory), id=name)


def find_newer_features(unit, installed_files):
    """Yield the settings of a unit that would not work with systemd 249."""
    for key, value in re.findall(r"^(\w+)=(.*)", unit.replace("\\\n", " "), re.MULTILINE):
        scripts = [text for path, text in installed_files.items() if path in value]
        if (
            key not in KNOWN_SETTINGS
            or set(re.findall("%(.)", value)) - set(KNOWN_SPECIFIERS)
            or (key == "Type" and value not in KNOWN_TYPES)
            or (key == "LoadCredential" and ":/" not in value)
            or (key == "ExecStartPost" and any(map(CREDENTIAL_USE.search, (value, *scripts))))
        ):
            yield f"{key}={value}"


@pytest.mark.parametrize(("unit", "installed_files"), list(collect_units()))
def test_unit_works_with_systemd_249(unit, installed_files):
    assert list(find_newer_features(unit, installed_files)) == []


def test_units_of_tutorial_and_drop_ins_of_examples_are_found():
    assert {"tutorial.md-0", "mariadb/mariadb.conf"} <= {unit.id for unit in collect_units()}


@pytest.mark.parametrize(
    "line",
    [
        "ExecStart=/bin/cat %d/token",
        "ImportCredential=token",
        "LoadCredential=token",
        "Type=notify-reload",
        "ExecStartPost=/bin/cat ${CREDENTIALS_DIRECTORY}/token",
        "ExecStartPost=+/usr/local/sbin/account",
    ],
)
def test_newer_feature_is_detected(line):
    installed_files = {"/usr/local/sbin/account": 'cat "$CREDENTIALS_DIRECTORY/token"'}
    assert list(find_newer_features(f"[Service]\n{line}\n", installed_files)) == [line]
