"""A release, which an operator has signed, and its rules."""

import contextlib
import re
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from agent import ConfigError
from agent.config.nodes_info import Nodes, validate_nodes
from agent.config.timing import derive_timing
from agent.util.clocks import format_utc
from agent.util.json_codec import UNKNOWN_KEYS, from_json, json_fields, parse_json
from agent.util.paths import Paths

SIGNATURE_NAMESPACE = "azure-active-passive-cluster"
MAX_RELEASE_BYTES, MAX_AGENT_BYTES = 1 << 16, 1 << 20
MAX_SIGNATURE_BYTES = 1 << 14  # one of RSA with 16,384 bits is 5 KB
ALLOWED_SIGNERS_PATTERN = re.compile(
    rf'(operator namespaces="{SIGNATURE_NAMESPACE}" [a-z0-9@.-]+ [\x20-\x7e]+\n)+'
)
PATCH_WINDOW_PATTERN = re.compile("(Mon|Tue|Wed|Thu|Fri|Sat|Sun) ([01][0-9]|2[0-3]):([0-5][0-9])")
WEEKDAYS_FROM_EPOCH = (
    "Thu",
    "Fri",
    "Sat",
    "Sun",
    "Mon",
    "Tue",
    "Wed",
)  # the wall clock began on a Thursday
PATCH_WINDOW_SECONDS = 6 * 3600  # a node that could not begin by then waits for the next time
APPLICATION_VERSION_PATTERN = re.compile("([ -~]{1,40} )?[0-9a-f]{8}")
BASE64_PATTERN = re.compile(r"([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?")


def parse_cluster_id(signers: str) -> str:
    """The cluster's own number, which each line of `allowed_signers` ends with; "" in old ones."""
    number = re.search(r" cluster=([0-9a-f]{16})$", signers, re.MULTILINE)
    return number[1] if number else ""


class AgentFile(NamedTuple):
    """The loader.py of a release.

    Here and below, `unknown` has the fields of newer versions: an operator's older copy keeps them.
    """

    sha256: Annotated[str, "sha256"]  # in hexadecimal digits
    size: Annotated[int, "size"]  # bytes
    unknown: Annotated[Mapping[str, Any], UNKNOWN_KEYS] = {}


class NodeSettings(NamedTuple):
    """The settings that must be the same on all nodes.

    A new one needs a default, since older agents ignore it, and a check in `broken_rule`.
    """

    period_seconds: Annotated[float, "period_seconds"]
    look_seconds: Annotated[float, "look_seconds"]
    pause_seconds: Annotated[float, "pause_seconds"]
    peer_address: Annotated[str, "peer_address"]
    scheduled_events: Annotated[bool, "scheduled_events"]
    failback: Annotated[str | int, "failback"]  # "auto", "never", or a number of seconds
    # "Sun 02:00", UTC: updates of the operating system, each week
    patch_window: Annotated[str, "patch_window"] = ""
    # Of the service; None: as `loader.conf` of each node has it.
    start_seconds: Annotated[int | None, "start_seconds"] = None
    stop_seconds: Annotated[int | None, "stop_seconds"] = None
    health_seconds: Annotated[int | None, "health_seconds"] = None
    unhealthy_after: Annotated[int | None, "unhealthy_after"] = None
    healthy_after: Annotated[int | None, "healthy_after"] = None
    unhealthy: Annotated[str | None, "unhealthy"] = None
    unknown: Annotated[Mapping[str, Any], UNKNOWN_KEYS] = {}

    @property
    def base_timing(self) -> tuple[float, float, float]:
        """Period, look and pause, from which all other times follow."""
        return self.period_seconds, self.look_seconds, self.pause_seconds

    @property
    def failback_seconds(self) -> int:
        """How long a node that comes back leaves the role to a healthy active one."""
        return self.failback if isinstance(self.failback, int) else 0


SERVICE_SETTING_NAMES = tuple(
    key for key, row in json_fields(NodeSettings).items() if row.default is None
)


class Application(NamedTuple):
    """The files of the setting `setup`."""

    # eight digits that other files have not, after the name that people give it
    version: Annotated[str, "version"]
    # the text of `setup.sha256`, encrypted with the cluster's key, as base64
    encrypted_checksums: Annotated[str, "files"]
    # somebody has installed it on all nodes, by hand
    is_preinstalled: Annotated[bool, "installed"] = False
    # grows if a version that has failed is published again
    publication: Annotated[int, "publication"] = 0
    unknown: Annotated[Mapping[str, Any], UNKNOWN_KEYS] = {}


class PreferredNode(NamedTuple):
    """The node that an operator prefers for a while."""

    node: Annotated[str, "node"]
    until: Annotated[int, "until"]  # seconds of the wall clock
    unknown: Annotated[Mapping[str, Any], UNKNOWN_KEYS] = {}


class Release(NamedTuple):
    """The content of `release.json`."""

    cluster: Annotated[str, "cluster"]
    generation: Annotated[int, "generation"]  # only grows
    files: Annotated[dict[str, AgentFile], "files"]
    nodes: Annotated[Nodes, "nodes"]  # in order of preference
    settings: Annotated[NodeSettings, "settings"]
    drained: Annotated[list[str], "drained"]
    preferred: Annotated[PreferredNode | None, "prefer"]
    maintenance_until: Annotated[int | None, "maintenance_until"]  # seconds of the wall clock
    allowed_signers: Annotated[str, "allowed_signers"]  # may sign the next release
    # a new key, encrypted with the previous one, as base64
    cluster_key: Annotated[str | None, "cluster_key"]
    published: Annotated[Any, "published"] = ""  # a time, for people only
    # updates of the operating system once, since then; seconds of the wall clock
    patch_requested_at: Annotated[int, "patch"] = 0
    # the nodes only say which ones they would get
    patch_list_only: Annotated[bool, "patch_lists"] = False
    # a node that is off: the others don't wait for it this once
    patch_skipped_node: Annotated[str, "patch_without"] = ""
    # address of a web hook, encrypted with the cluster's key, as base64
    encrypted_webhook_url: Annotated[str, "notify"] = ""
    # None: each machine keeps the one that it has
    application: Annotated[Application | None, "application"] = None
    unknown: Annotated[Mapping[str, Any], UNKNOWN_KEYS] = {}

    @property
    def agent_file(self) -> AgentFile:
        """Its agent."""
        return self.files["loader.py"]

    @property
    def build(self) -> str:
        """The build of its agent."""
        return self.agent_file.sha256[:12]

    def is_in_maintenance(self, wall_seconds: float) -> bool:
        """Whether maintenance keeps the role and all agents as they are."""
        return self.maintenance_until is not None and wall_seconds < self.maintenance_until

    def find_no_failback_reason(self, wall_seconds: float) -> str:
        """Why a healthy active node keeps the role now, whatever the order, or ""."""
        reasons = {
            f"maintenance until {format_utc(self.maintenance_until or 0)}": self.is_in_maintenance(
                wall_seconds
            ),
            "failback never": self.settings.failback == "never",
        }
        return " and ".join(why for why, holds in reasons.items() if holds)

    def find_patch_due_time(self, wall_seconds: float) -> int:
        """Since when all nodes are to have the operating system's updates, 0 for no such time."""
        moments = [self.patch_requested_at]
        if window := PATCH_WINDOW_PATTERN.fullmatch(self.settings.patch_window):
            begins = (
                WEEKDAYS_FROM_EPOCH.index(window[1]) * 86_400
                + int(window[2]) * 3600
                + int(window[3]) * 60
            )
            moments.append(int(wall_seconds - (wall_seconds - begins) % (7 * 86_400)))
        due = max(moment for moment in (0, *moments) if moment <= wall_seconds)
        return due if wall_seconds < due + PATCH_WINDOW_SECONDS else 0

    def find_patch_install_time(self, wall_seconds: float) -> int:
        """The same without an order that only lists them, which calls off what was due before."""
        due = self.find_patch_due_time(wall_seconds)
        return 0 if self.patch_list_only and due == self.patch_requested_at else due


def parse_unverified_generation(data: bytes) -> int:
    """The generation of a release that nobody has checked yet. Raises `BadInput`."""
    release = parse_json(data, "release.json")
    number = release.get("generation") if isinstance(release, dict) else None
    if type(number) is not int or not 0 < number < 1e9:
        raise ConfigError("release.json: its generation is no number: use 1 or more.")
    return number


def find_release_error(release: Release) -> str | None:
    """The first rule that a release breaks, or None."""
    settings, nodes, drained = release.settings, set(release.nodes), set(release.drained)
    prefer = {release.preferred.node} if release.preferred else set()
    application = release.application or Application("0" * 8, "")
    rules = {
        "it asks something of a node that it does not have": drained | prefer <= nodes,
        "all nodes are drained: leave one out": drained < nodes or not nodes,
        "a node is drained and preferred at once": not drained & prefer,
        "it installs updates without a node that it does not have": (
            release.patch_skipped_node in ("", *nodes)
        ),
        "its peer_address is no public or private": settings.peer_address in ("public", "private"),
        "its failback is no auto, never, or 1 to 86400 seconds": (
            settings.failback in ("auto", "never") or 1 <= settings.failback_seconds <= 86_400
        ),
        "its patch_window is no day and time like Sun 02:00": (
            PATCH_WINDOW_PATTERN.fullmatch(release.settings.patch_window or "Sun 02:00")
        ),
        "a SHA-256 of it is none": re.fullmatch("[0-9a-f]{64}", release.agent_file.sha256),
        "its loader.py is empty, or more than 1 MB": 0 < release.agent_file.size <= MAX_AGENT_BYTES,
        "a line of its allowed_signers is none": ALLOWED_SIGNERS_PATTERN.fullmatch(
            release.allowed_signers
        ),
        "its cluster_key is no base64": BASE64_PATTERN.fullmatch(release.cluster_key or ""),
        "its notify is no base64": BASE64_PATTERN.fullmatch(release.encrypted_webhook_url),
        "its application has no version": APPLICATION_VERSION_PATTERN.fullmatch(
            application.version
        ),
        "its application has no list of files": BASE64_PATTERN.fullmatch(
            application.encrypted_checksums
        ),
    }
    return next((sentence for sentence, kept in rules.items() if not kept), None)


def parse_release(data: bytes, source: str = "release.json") -> Release:
    """The release in a text. Raises `BadInput` if it breaks a rule."""
    try:
        release: Release = from_json(Release, parse_json(data, source))
        wrong = find_release_error(release)
    except KeyError as missing:
        raise ConfigError(f"{source}: it has no {missing.args[0]}.") from missing
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{source}: {error}: not of the type it should be.") from error
    if wrong:
        raise ConfigError(f"{source}: {wrong}.")
    validate_nodes(release.nodes, source, release.settings.peer_address)
    derive_timing(*release.settings.base_timing)
    return release


def load_current_release(paths: Paths) -> Release | None:
    """The newest release on this node, which is in effect here. Incomplete ones don't count."""
    releases = []
    for path in paths.releases_dir.glob("*/release.json"):
        with contextlib.suppress(ConfigError, OSError):
            releases.append(parse_release(path.read_bytes()))
    return max(releases, key=lambda release: release.generation, default=None)
