"""The first-boot document (cloud-init) that makes a machine a node, on Azure and in the lab.

The machine needs Debian or Ubuntu, the web site and the metadata service. install.service asks the
network for the rest. systemd starts it again until it has succeeded.
"""

import sys
from collections.abc import Iterable
from typing import Any

from agent.config.timing import BASE_TIMING_SETTINGS
from agent.update.manifest import INSTALLER_FILES
from agent.update.render_files import render_node_files
from deploy import CommandError
from deploy.cluster.nodes_info import NodesInfo
from deploy.cluster.settings import (
    LOADER_CONF_SETTINGS,
    SETTING_FIELDS,
    Settings,
    format_setting_value,
)
from deploy.cluster.setup_files import (
    CHECKSUM_FILE_NAME,
    SETUP_DIR,
    SetupFiles,
    build_write_files_entries,
    format_checksums,
    map_setup_files_to_site_paths,
)
from deploy.util.files import format_json

MAX_USER_DATA_BYTES = 65_535
"""The longest that Azure takes, https://learn.microsoft.com/azure/virtual-machines/custom-data."""

FIRST_BOOT_DIR = "/etc/bootstrap/first-boot"
"""The files of one node. `install.sh` copies them from here, so that a node in service keeps its
newer ones if cloud-init writes these again, for example after an image was captured.
"""

PRIVATE_FILE_MODES = {f"{FIRST_BOOT_DIR}/cluster.key": "0600"}
"""The modes of files that not everybody may read."""

# Until the node is installed, each boot is its first one for cloud-init. Else a node would lack
# files for ever if the power fails while cloud-init writes them.
EVERY_BOOT_COMMANDS = [
    [
        *("sh", "-c"),
        "cd /var/lib/cloud/instance/sem && [ ! -e /etc/bootstrap/installed ]"
        " && rm -f config_write_files config_runcmd config_scripts_user || true",
    ]
]


LEAVE_OTHER_CLUSTER_SCRIPT = r"""
cd /etc/bootstrap || exit 0
of() { echo "$(cat "$1/cluster") $(sed -n 's/.* cluster=//p' "$1/allowed_signers" | head -n 1)"; }
if [ -e installed ]; then
    here=$(of .) new=$(of first-boot)
    case "$here" in "$new"*) exit 0 ;; esac
    case "$new" in "$here"*) exit 0 ;; esac
    rm -rf before && mkdir -m 700 before && touch leaving && rm installed
fi
[ -e leaving ] || exit 0
systemctl stop loader.timer loader.service rollback.timer undo.timer bootup.service
if [ -d /etc/apache2-bootstrap ]; then
    systemctl disable --now apache2@bootstrap.service guard.timer port.service
    mv /etc/apache2-bootstrap before/
fi
for path in * /var/log/bootstrap/history.jsonl; do
    case "$path" in
        before | download.py | first-boot | health.d | install.sh | leaving | manifest | setup) ;;
        *) mv "$path" before/ ;;
    esac
done
rm -rf /run/bootstrap/* leaving
"""
"""Makes a new node of a machine whose image was taken from a node of another cluster. A cluster is
known by its name and its identity, if both sides have one. `leaving`: it was interrupted.
"""

FIRST_BOOT_COMMANDS = [
    ["sh", "-c", LEAVE_OTHER_CLUSTER_SCRIPT],
    ["systemctl", "daemon-reload"],
    ["systemctl", "--root=/", "enable", "install.service"],
    ["systemctl", "start", "--no-block", "install.service"],
]
"""What cloud-init runs at first boot."""

ACTIVE_TARGET_WANTS_DIR = "/etc/systemd/system/active.target.wants"
ENABLE_DISK_COMMANDS = [
    ["mkdir", "-p", ACTIVE_TARGET_WANTS_DIR],
    ["ln", "-sf", "../active-disk.service", f"{ACTIVE_TARGET_WANTS_DIR}/active-disk.service"],
]
"""And before that, where a disk goes with the role. The unit comes with the agent."""


def render_user_data(
    node: str,
    nodes_info: NodesInfo,
    settings: Settings,
    *,
    setup: SetupFiles,
    bootstrap_url: str,
    cluster_key: str,
    allowed_signers: str,
) -> str:
    """The first-boot document of `node`. Raises `Refusal`.

    It lacks the application's files if they are too large for it.
    """
    files = render_first_boot_files(
        node,
        nodes_info,
        settings,
        bootstrap_url=bootstrap_url,
        cluster_key=cluster_key,
        allowed_signers=allowed_signers,
    )
    if setup:
        files[f"{FIRST_BOOT_DIR}/{CHECKSUM_FILE_NAME}"] = format_checksums(setup)
    commands = ENABLE_DISK_COMMANDS * (settings.disk_gib > 0) + FIRST_BOOT_COMMANDS
    if sum(map(len, files.values())) < MAX_USER_DATA_BYTES:  # YAML takes minutes for a large one
        for application in (build_write_files_entries(setup), []):
            document = render_cloud_config(node, files, application, commands)
            if len(document.encode()) <= MAX_USER_DATA_BYTES:
                return document
    raise CommandError(
        f"first-boot document of {node}: more than the {MAX_USER_DATA_BYTES + 1 >> 10} KB that Azure"
        " takes: use fewer nodes."
    )


def render_first_boot_files(
    node: str,
    nodes_info: NodesInfo,
    settings: Settings,
    *,
    bootstrap_url: str,
    cluster_key: str,
    allowed_signers: str,
) -> dict[str, str]:
    """What makes a machine `node`, by its path: install.sh does the rest. Raises `Refusal`.

    `cluster_key` has 64 hexadecimal digits, `allowed_signers` is a text of `signing.signers_text`.
    """
    if node not in nodes_info:
        raise CommandError(f"{node!r} is not in nodes_info.json: it names {', '.join(nodes_info)}.")
    own = {
        "nodes_info.json": format_json(nodes_info),
        "loader.conf": render_loader_conf(settings, bootstrap_url),
        "cluster.key": cluster_key + "\n",
        "cluster": settings.name + "\n",
        "allowed_signers": allowed_signers,
    }
    every = render_node_files(
        settings.period_seconds, settings.cluster_port, bootstrap_url, nodes_info
    )
    files = {f"{FIRST_BOOT_DIR}/{name}": text for name, text in own.items()}
    return files | {path: every[path] for path in INSTALLER_FILES}


def render_loader_conf(settings: Settings, bootstrap_url: str) -> str:
    """The text of `loader.conf`.

    An older agent refuses settings that it does not know. So it has only those that every agent
    knows, and those that differ from their default.
    """
    values = {name: getattr(settings, name) for name in LOADER_CONF_SETTINGS}
    known = {name: values[name] for name in (*BASE_TIMING_SETTINGS, "peer_address")}
    known |= {"bootstrap_url": bootstrap_url, "scheduled_events": settings.scheduled_events}
    changed = {
        name: value for name, value in values.items() if value != SETTING_FIELDS[name].default
    }
    lines = (
        f"{name} = {format_setting_value(value)}\n" for name, value in (known | changed).items()
    )
    return "[loader]\n" + "".join(lines)


def find_omitted_setup_files(documents: Iterable[str], setup: SetupFiles) -> dict[str, bytes]:
    """The application's files by their names on the web site, if a document lacks them."""
    if all(f"- path: {SETUP_DIR}/" in document for document in documents):
        return {}
    return map_setup_files_to_site_paths(setup)


def render_cloud_config(
    hostname: str, files: dict[str, str], more: list[dict[str, Any]], commands: list[list[str]]
) -> str:
    """The document that writes these files and starts the installation."""
    import yaml  # noqa: PLC0415 - most verbs do without

    document = {
        "hostname": hostname,
        "bootcmd": EVERY_BOOT_COMMANDS,
        "write_files": [
            {"path": path, "content": text, "permissions": PRIVATE_FILE_MODES.get(path, "0644")}
            for path, text in files.items()
        ]
        + more,
        "runcmd": commands,
    }
    return "#cloud-config\n" + yaml.safe_dump(document, sort_keys=False, width=sys.maxsize)
