"""A release as operators change it. Its form and its rules are the agent's: they exist once."""

import functools
import json
import re
import tempfile
from collections.abc import Callable, Iterable
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from agent import ConfigError, __version__
from agent.config.nodes_info import VM_NAME_KEY
from agent.config.release import (
    MAX_RELEASE_BYTES,
    PATCH_WINDOW_SECONDS,
    SERVICE_SETTING_NAMES,
    AgentFile,
    NodeSettings,
    PreferredNode,
    Release,
    parse_cluster_id,
    parse_release,
    parse_unverified_generation,
)
from agent.config.timing import derive_timing
from agent.util.clocks import format_utc
from agent.util.json_codec import json_fields, keys_to_attributes, to_json, values_by_key
from deploy import PROJECT_NAME, CommandError
from deploy.cluster.nodes_info import NodesInfo
from deploy.cluster.settings import CLUSTER_NAME_PATTERN, SETTING_FIELDS, Settings
from deploy.cluster.setup_files import SetupFiles
from deploy.release.application_files import (
    CHECKSUM_LIST_PATTERN,
    build_application,
    encrypt_application_files,
)
from deploy.release.bundle import bundle_modules
from deploy.release.signing import (
    SIGNER_LINE_PATTERN,
    decrypt_text,
    encrypt_text,
    format_allowed_signers,
    is_same_key,
    parse_allowed_signers,
)
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.files import write_atomically

MAX_DIRECTIVE_SECONDS = 7 * 24 * 3600
"""The longest preference or maintenance. To make it permanent, change the order or drain a node."""

MAX_FAILBACK_SECONDS = 24 * 3600
AGENT_FILE_NAME, UNSET_LABEL = "loader.py", "none"
RELEASE_CLUSTER_SETTINGS = tuple(
    name
    for name in json_fields(NodeSettings)
    if name in {*SETTING_FIELDS} - {*SERVICE_SETTING_NAMES}
)
"""The settings of a release that `cluster.toml` has, too."""
APPLICATION_SETTINGS = ("setup", *SERVICE_SETTING_NAMES)

AGENT_UPDATE_FIRST_HINT = f"comes after their new agent: run this again once all have {__version__}"
WEBHOOK_URL_PATTERN = rb"https?://\S+"

# ---- Its text


def serialize_release(release: Release) -> bytes:
    """The text of `release.json`. Keys are sorted, but the nodes stay in order of preference.

    Default values are omitted, because 0.5.0 and older reject a release with unknown fields.
    """
    return (json.dumps(to_json(release, sparse=True), indent=1) + "\n").encode()


def is_same_release(one: Release, other: Release | None) -> bool:
    """Whether two releases are the same. `==` would ignore the order of the nodes."""
    return other is not None and serialize_release(one) == serialize_release(other)


def deserialize_release(data: bytes, where: str) -> Release:
    """Read a release. Raises `Refusal` if the text is no release, or breaks a rule."""
    try:
        return parse_release_strictly(data, where)
    except ConfigError as error:
        why = str(error).removeprefix(f"{where}: ").rstrip(".")
        raise CommandError(
            f"{where}: no release that this checkout reads ({why}): one of another version?"
        ) from error


def validate_and_serialize_release(release: Release) -> bytes:
    """The text of a release. Raises `Refusal` if nodes would not take it."""
    data = serialize_release(release)
    if len(data) > MAX_RELEASE_BYTES:
        raise CommandError(
            f"release: more than {MAX_RELEASE_BYTES // 1024} KB: nodes take no larger one."
        )
    try:
        parse_release_strictly(data, "release")
    except ConfigError as error:
        raise CommandError(str(error)) from error
    return data


def parse_release_strictly(data: bytes, where: str) -> Release:
    """Read a release by the agent's rules, and by some for operators. Raises `BadInput`."""
    release = parse_release(data, where)
    parse_unverified_generation(data)
    rules = {
        f"cluster {release.cluster!r}: use the name of a resource group, or lab": (
            CLUSTER_NAME_PATTERN.fullmatch(release.cluster)
        ),
        f"a release has {AGENT_FILE_NAME}, and no other file": [*release.files]
        == [AGENT_FILE_NAME],
        "a node is drained twice: name each node once": (
            len({*release.drained}) == len(release.drained)
        ),
        "each line of its allowed_signers is one operator's key": all(
            map(SIGNER_LINE_PATTERN.fullmatch, release.allowed_signers.splitlines())
        ),
    }
    if wrong := next((sentence for sentence, kept in rules.items() if not kept), ""):
        raise ConfigError(f"{where}: {wrong}.")
    return release


def redact_subscription_ids(nodes: NodesInfo) -> dict[str, dict[str, str]]:
    """The nodes without their subscription's id: anybody may read the web site, nobody needs it."""
    key = "network_interface_id"
    return {
        name: {**entry, key: re.sub("(?i)^/subscriptions/[^/]*", "", entry[key])}
        for name, entry in nodes.items()
    }


@functools.cache
def build_agent() -> bytes:
    """The agent of this checkout, as nodes run it."""
    return bundle_modules(CHECKOUT_DIR).encode()


def describe_agent_files(code: bytes) -> dict[str, AgentFile]:
    """What a release says of its files."""
    return {AGENT_FILE_NAME: AgentFile(sha256(code).hexdigest(), len(code))}


# ---- What can't change


def validate_next_release(before: Release, after: Release) -> None:
    """Raise `Refusal` for a change that is not possible while the nodes run."""
    if after.cluster != before.cluster:
        raise CommandError(
            f"cluster {after.cluster}: the web site has releases of {before.cluster}, and its"
            " nodes take no others."
        )
    validate_same_members([*before.nodes], [*after.nodes])


def validate_same_members(before: list[str], after: list[str]) -> None:
    """Refuse another number of nodes, or other names."""
    if len(after) != len(before):
        raise CommandError(
            f"{len(after)} nodes instead of {len(before)}: the number can't change while they run,"
            " because majorities of two sizes need not overlap. Make a second cluster of"
            f" {len(after)} under another name, lead your clients to it, and remove this one."
        )
    if others := sorted(set(after) - set(before)):
        raise CommandError(
            f"{others[0]} is no node of this cluster ({', '.join(before)}): a new machine gets the"
            f" old one's name, and its own as {VM_NAME_KEY!r}."
        )


def validate_expiry_times(release: Release, now: float) -> None:
    """Refuse a preference or a maintenance that is over already, or too long."""
    preferred = release.preferred.until if release.preferred else None
    ends = {"a preference": preferred, "maintenance": release.maintenance_until}
    for what, until in ends.items():
        if until is not None and not 0 < until - now <= MAX_DIRECTIVE_SECONDS + 1:
            raise CommandError(
                f"{what} until {format_utc(until)}: use an end within"
                f" {MAX_DIRECTIVE_SECONDS // 86_400} days; for longer change the order, or drain a node."
            )


# ---- The first one, and its changes

ReleaseEdit = Callable[[Release], Release]
"""What an operator changes in a release. Raises `Refusal` if that is impossible."""


def build_first_release(
    of: Settings, nodes: NodesInfo, code: bytes, signers: str, *, cluster: str
) -> Release:
    """The first release of a cluster. `publish` sets its generation and its time."""
    settings = {name: getattr(of, name) for name in RELEASE_CLUSTER_SETTINGS}
    return Release(
        cluster=cluster,
        generation=1,
        files=describe_agent_files(code),
        nodes=redact_subscription_ids(nodes),
        settings=NodeSettings(**keys_to_attributes(NodeSettings, settings), failback="auto"),
        drained=[],
        preferred=None,
        maintenance_until=None,
        allowed_signers=signers,
        cluster_key=None,
    )


def drop_expired_directives(release: Release, now: float) -> Release:
    """The release without what has expired. The next release is made from this."""
    prefer, until = release.preferred, release.maintenance_until
    if now >= release.patch_requested_at + PATCH_WINDOW_SECONDS:
        release = release._replace(
            patch_requested_at=0, patch_list_only=False, patch_skipped_node=""
        )
    return release._replace(
        preferred=prefer if prefer and prefer.until > now else None,
        maintenance_until=until if until and until > now else None,
        cluster_key=None,
    )


def set_agent_and_addresses(before: Release, nodes: NodesInfo, now: float) -> Release:
    """With this checkout's agent, and these addresses. The order of preference stays."""
    entries = redact_subscription_ids(nodes)
    validate_same_members([*before.nodes], [*entries])
    in_order = {name: entries[name] for name in before.nodes}
    return drop_expired_directives(before, now)._replace(
        files=describe_agent_files(build_agent()), nodes=in_order
    )


class ReleaseDraft(NamedTuple):
    """The next release, and what belongs to it."""

    release: Release
    files: dict[str, bytes]  # of its application, by their names on the web site
    deferred_changes: str  # what was left as it is, in words


def build_next_release(
    before: Release,
    of: Settings,
    setup: SetupFiles,
    key_file: Path,
    deferred_settings: Iterable[str] = (),
) -> ReleaseDraft:
    """A release with what `cluster.toml` and options name: the one way to running nodes.

    All else stays as it is, and so do the settings in `later`. Raises `BadInput` for times that
    don't fit each other.
    """
    names = list_settings_to_apply(before, of)
    release = apply_settings(before, of, names.difference(deferred_settings), key_file, setup)
    wanted = apply_settings(release, of, names.intersection(deferred_settings), key_file, setup)
    derive_timing(*wanted.settings.base_timing)
    has_files = "setup" in names and release.application == wanted.application
    files = encrypt_application_files(setup, release.application, key_file) if has_files else {}
    return ReleaseDraft(release, files, "; ".join(describe_release_changes(release, wanted)))


def list_settings_to_apply(release: Release, of: Settings) -> set[str]:
    """The settings that an operator names. The usual look depends on the period."""
    is_new = (
        "period_seconds" in of.explicit_names
        and of.period_seconds != release.settings.period_seconds
    )
    return {*of.explicit_names, "look_seconds"} if is_new else {*of.explicit_names}


def apply_settings(
    release: Release, of: Settings, names: set[str], key_file: Path, setup: SetupFiles
) -> Release:
    """With these settings of a cluster, as far as running nodes take them; `setup`: its files."""
    changes = {
        name: getattr(of, name)
        for name in (*RELEASE_CLUSTER_SETTINGS, *SERVICE_SETTING_NAMES)
        if name in names
    }
    if "setup" in names and not setup:
        changes |= dict.fromkeys(SERVICE_SETTING_NAMES)
        release = release._replace(application=None)
    elif "setup" in names:
        application = build_application(setup, release.application, key_file)
        release = release._replace(application=application)
    settings = release.settings._replace(**keys_to_attributes(NodeSettings, changes))
    release = release._replace(settings=settings)
    return set_webhook(release, of.notify, key_file) if "notify" in names else release


def has_service_config(release: Release) -> bool:
    """Whether the nodes get their application, its times or its health checks by releases."""
    settings = values_by_key(release.settings)
    return bool(release.application) or any(settings[key] for key in SERVICE_SETTING_NAMES)


def format_old_tool_warning(before: Release | None, after: Release) -> str:
    """A warning before the first release that copies of 0.5.0 can't read, or ""."""
    if before is None or has_service_config(before) or not has_service_config(after):
        return ""
    return (
        "warning: update every copy of the command first, also in pipelines: those of 0.5.0 can't"
        " read this release, and give no more orders"
    )


def set_node_order(release: Release, names: tuple[str, ...]) -> Release:
    """With another order of preference."""
    if sorted(names) != sorted(release.nodes):
        raise CommandError(
            f"order {' '.join(names)}: name each node once, the most preferred first:"
            f" {', '.join(release.nodes)}."
        )
    return release._replace(nodes={name: release.nodes[name] for name in names})


def drain_node(release: Release, name: str) -> Release:
    """With a node that gives up being active, and still votes."""
    names = {*release.drained, require_node(release, name)}
    if names == release.nodes.keys():
        raise CommandError("all nodes are drained: nobody could be active; leave one out.")
    prefer = release.preferred if release.preferred and release.preferred.node != name else None
    return release._replace(drained=[n for n in release.nodes if n in names], preferred=prefer)


def undrain_node(release: Release, name: str) -> Release:
    """With a node that may be active again."""
    require_node(release, name)
    return release._replace(drained=[n for n in release.drained if n != name])


def set_preferred_node(release: Release, name: str, until: int) -> Release:
    """With a node that is preferred to all others until then."""
    if release.maintenance_until:
        raise CommandError(
            f"maintenance is on until {format_utc(release.maintenance_until)}, and the role stays"
            " where it is: `maintenance off` first."
        )
    if require_node(release, name) in release.drained:
        raise CommandError(f"{name} is drained: `undrain {name}` first.")
    return release._replace(preferred=PreferredNode(name, until))


def set_failback(release: Release, failback: str | int) -> Release:
    """With another rule for when a more preferred node takes the role back."""
    if isinstance(failback, int) and not 0 < failback <= MAX_FAILBACK_SECONDS:
        raise CommandError(
            f"failback {failback}: use auto, never, or 1 to {MAX_FAILBACK_SECONDS} seconds."
        )
    return release._replace(settings=release.settings._replace(failback=failback))


def set_webhook(release: Release, address: str, key_file: Path) -> Release:
    """With a web hook that gets messages, or none; its address is for those with the key."""
    if release.encrypted_webhook_url and address == decrypt_text(
        release.encrypted_webhook_url, key_file, WEBHOOK_URL_PATTERN
    ):
        return release  # earlier versions encrypted it to another text each time
    return release._replace(
        encrypted_webhook_url=encrypt_text(address, key_file) if address else ""
    )


def rotate_cluster_key(release: Release, new_key: str, key_file: Path) -> Release:
    """With a new key of the cluster, which also hides the web hook and the application's files."""
    hook = (
        decrypt_text(release.encrypted_webhook_url, key_file, WEBHOOK_URL_PATTERN)
        if release.encrypted_webhook_url
        else None
    )
    application = release.application
    files = (
        decrypt_text(application.encrypted_checksums, key_file, CHECKSUM_LIST_PATTERN)
        if application
        else None
    )
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as folder:
        new_file = Path(folder) / "cluster.key"
        write_atomically(new_file, f"{new_key}\n".encode(), mode=0o600)
        notify = encrypt_text(hook, new_file) if hook else ""
        if application and files:
            application = application._replace(encrypted_checksums=encrypt_text(files, new_file))
    wrapped_key = encrypt_text(new_key, key_file)
    return release._replace(
        cluster_key=wrapped_key, encrypted_webhook_url=notify, application=application
    )


def require_node(release: Release, name: str) -> str:
    """The name of a node; raises `Refusal` with the names there are."""
    if name not in release.nodes:
        raise CommandError(f"no node {name!r}: the cluster has {', '.join(release.nodes)}.")
    return name


def add_signer(release: Release, key: str) -> Release:
    """With one more operator; `key`: a public key, as `signing.public_key` reads it."""
    keys = parse_allowed_signers(release.allowed_signers)
    if any(is_same_key(one, key) for one in keys):
        return release
    return set_signers(release, [*keys, key])


def remove_signer(release: Release, key: str) -> Release:
    """With one operator less; raises `Refusal` for who is none, or the last one."""
    keys = parse_allowed_signers(release.allowed_signers)
    rest = [one for one in keys if not is_same_key(one, key)]
    if rest == keys:
        raise CommandError(
            f"{format_key_label(key)} is no operator: they are {', '.join(map(format_key_label, keys))}."
        )
    if not rest:
        raise CommandError("that is the last operator's key: nobody could sign a release any more.")
    return set_signers(release, rest)


def set_signers(release: Release, keys: list[str], identity: str = "") -> Release:
    """With these operators; of the same cluster, unless it has no identity yet."""
    identity = parse_cluster_id(release.allowed_signers) or identity
    return release._replace(allowed_signers=format_allowed_signers(keys, identity))


# ---- In words


def describe_release_changes(before: Release | None, after: Release) -> list[str]:
    """What is new, a line for each part, for people; of a first release all that is not usual."""
    previous, current = (
        describe_release(release) if release else {} for release in (before, after)
    )
    return [
        f"{name}: {previous[name]} -> {value}" if name in previous else f"{name}: {value}"
        for name, value in current.items()
        if value != previous.get(name, UNSET_LABEL)
    ]


def describe_release(release: Release) -> dict[str, str]:
    """The parts of a release that operators change, in words."""
    prefer, until = release.preferred, release.maintenance_until
    settings = to_json(release.settings)
    places = {
        name: f"{entry['private_ip']} {entry['public_ip']}" for name, entry in release.nodes.items()
    }
    return {
        "agent": release.build,
        "application": release.application.version if release.application else UNSET_LABEL,
        "order": " ".join(release.nodes),
        **dict(sorted(places.items())),
        **{n: UNSET_LABEL if v in (None, "") else str(v) for n, v in settings.items()},
        "drained": " ".join(release.drained) or UNSET_LABEL,
        "preferred": f"{prefer.node} until {format_utc(prefer.until)}" if prefer else UNSET_LABEL,
        "maintenance": f"until {format_utc(until)}" if until else UNSET_LABEL,
        "updates": (
            f"{'only listed, ' * release.patch_list_only}from {format_utc(release.patch_requested_at)} on"
            + f", without {release.patch_skipped_node}" * bool(release.patch_skipped_node)
            if release.patch_requested_at
            else UNSET_LABEL
        ),
        "operators": ", ".join(
            map(format_key_label, parse_allowed_signers(release.allowed_signers))
        ),
        **({"cluster's key": "a new one"} if release.cluster_key else {}),
        "notify": f"a web hook, {release.encrypted_webhook_url[-8:]}"
        if release.encrypted_webhook_url
        else UNSET_LABEL,
    }


def format_key_label(key: str) -> str:
    """A public key, for people: its comment, or the end of it."""
    kind, data, *comment = key.split(" ", 2)
    return comment[0] if comment else f"{kind} ...{data[-8:]}"
