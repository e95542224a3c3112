"""Find the accounts, files and certificates that somebody has changed on the active node alone."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from deploy.operations.check.merged_output import CheckFinding
from deploy.status.reading.fetch import sanitize_text

MAX_LISTED_NAMES = 10
ALL_NODES_SECONDS = 60  # `shell all` runs a command on one node after the other, within this time.
PUBLISH = "run `active-passive publish --config cluster.toml`"
PASSWORD_REMEDY = (
    "To set a password on all nodes, write the line ACCOUNT:PASSWORD into a file named passwords,"
    " and add that file to `secrets`. Add `chpasswd < /etc/credstore/passwords` to the end of your"
    f" setup script, and {PUBLISH}."
)
ACCOUNT_REMEDY = (
    "To keep a change, add its command to your setup script in a form that can be repeated, such as"
    f" `id NAME || useradd NAME`, and {PUBLISH}. To drop a change, undo it on the active node."
)
FILE_REMEDY = (
    "To keep a change, add its command to your setup script, or copy the file from the active node"
    f" and add it to `files` in [service]. Then {PUBLISH}. If a file holds a password or a key, add"
    " it to `secrets` instead, and copy it from /etc/credstore in your setup script. To drop a"
    " change, undo it on the active node."
)
CERTIFICATE_ADVICE = (
    "After a failover, your service may not start, or may present an old certificate. To give the"
    " files to all nodes, add them to `secrets`, copy them from /etc/credstore in your setup"
    f' script, and {PUBLISH}. See "Install a certificate" in docs/certificates.md.'
)


class EtcSnapshot(NamedTuple):
    """The state of a node's /etc. A setting is a file, an account, a password or a membership."""

    installed_at: float  # This is when the node last finished installing the service.
    versions: Mapping[str, str]  # An update of one of these packages may change the files.
    mount_points: list[str]
    certificates: Mapping[str, tuple[str, list[float]]]  # They are recorded like settings.
    settings: Mapping[str, tuple[str, list[float]]]
    """The fingerprint of each setting, and the known times at which the setting has changed."""

    def get_fingerprint(self, name: str) -> str | None:
        """Return the fingerprint of a setting, or None if the node does not have the setting."""
        return self.settings[name][0] if name in self.settings else None

    def get_certificate(self, name: str) -> str | None:
        """Return the fingerprint of a certificate or key, or None if the node lacks the file."""
        return self.certificates[name][0] if name in self.certificates else None

    def list_changes(self, name: str, since: float) -> list[float]:
        """Return the times after `since` at which a setting or a certificate has changed."""
        _, times = self.settings.get(name) or self.certificates.get(name) or ("", [])
        return [time for time in times if time > since]

    def is_shared(self, name: str) -> bool:
        """Return whether a path is on the shared disk, given that this is the active node."""
        return any(map(PurePosixPath(name).is_relative_to, self.mount_points))

    def has_same_versions(self, other: EtcSnapshot) -> bool:
        """Return whether the packages that both nodes have are at the same versions."""
        common = self.versions.keys() & other.versions.keys()
        return all(self.versions[package] == other.versions[package] for package in common)


def has_extra_change(name: str, active: EtcSnapshot, standby: EtcSnapshot) -> bool:
    """Return whether the active node's last change of a setting has no counterpart on the standby.

    The changes of a setup script do not count, because every node runs that script.
    """
    since = max(active.installed_at, standby.installed_at)
    active_times = active.list_changes(name, since)
    standby_times = standby.list_changes(name, since)
    if not active_times or not standby_times:
        return bool(active_times)
    if max(active_times) <= max(standby_times):
        return False
    # The same command may only have reached the active node last. Then the counts are equal.
    since = max(since, max(standby_times) - ALL_NODES_SECONDS)
    return len(active.list_changes(name, since)) > len(standby.list_changes(name, since))


def list_agreed_settings(active: EtcSnapshot, standbys: Sequence[EtcSnapshot]) -> set[str]:
    """Return the settings that are equal on two or more standbys, or that all of them lack."""
    if len(standbys) < 2:
        return set()
    anywhere = {name for standby in standbys for name in standby.settings}
    everywhere = anywhere.intersection(*(standby.settings for standby in standbys))
    # Some generated files have another name on each node, as OpenSSL's hash links do.
    irregular_dirs = {PurePosixPath(name).parent for name in anywhere - everywhere if is_file(name)}
    lacking = {
        name
        for name in active.settings.keys() - anywhere
        if PurePosixPath(name).parent not in irregular_dirs
    }
    equal = {
        name
        for name in everywhere
        if len({standby.get_fingerprint(name) for standby in standbys}) == 1
    }
    return lacking | equal


def list_missing_certificates(
    active: str, standby: str, snapshots: Mapping[str, EtcSnapshot]
) -> list[str]:
    """Return the active node's certificates and keys that a standby lacks, or has an old copy of.

    Each node may have a certificate of its own, at the same path or at one with the node's name.
    So another content counts only if a second standby has the same one, or if the times show that
    the file was replaced on the active node.
    """
    reference = snapshots[active]
    snapshot = snapshots[standby]
    others = [snapshots[node] for node in snapshots.keys() - {active, standby}]
    missing = []
    for name in sorted(reference.certificates):
        fingerprint = snapshot.get_certificate(name)
        if fingerprint is None:
            if name.replace(active, standby) not in snapshot.certificates:
                missing.append(name)
        elif fingerprint != reference.get_certificate(name):
            is_agreed = any(other.get_certificate(name) == fingerprint for other in others)
            if is_agreed or has_extra_change(name, reference, snapshot):
                missing.append(name)
    return missing


def is_file(name: str) -> bool:
    """Return whether a setting is a file, rather than a part of an account."""
    return name.startswith("/")


def find_local_changes(
    active: str, snapshots: Mapping[str, EtcSnapshot]
) -> Iterator[tuple[str, CheckFinding]]:
    """Yield a standby's name and a finding for each kind of change that the standby has missed.

    A difference alone proves nothing, because each node has its own keys and password salts. So
    either the standbys must agree with each other, or the times must show a change by hand.
    """
    reference = snapshots[active]
    # An update of a package may change its files, and reaches one node at a time.
    standbys = {
        node: snapshot
        for node, snapshot in snapshots.items()
        if node != active and snapshot.has_same_versions(reference)
    }
    agreed = list_agreed_settings(reference, list(standbys.values()))
    for node, snapshot in standbys.items():
        names = [
            name
            for name in sorted({*reference.settings, *snapshot.settings})
            if reference.get_fingerprint(name) != snapshot.get_fingerprint(name)
            and (name in agreed or has_extra_change(name, reference, snapshot))
            # A standby sees its unused local copy of a directory that is on the shared disk.
            and not reference.is_shared(name)
        ]
        for finding in build_advice(active, names):
            yield node, finding
        if certificates := list_missing_certificates(active, node, {active: reference, **standbys}):
            advice = (
                f"Advice: the active node {active} has certificates or keys that are missing or"
                f" different here: {format_listing(certificates)}.\n  {CERTIFICATE_ADVICE}"
            )
            yield node, CheckFinding(advice, is_problem=False)


def format_listing(names: Sequence[str]) -> str:
    """Return the first few names without control characters, and the number of the others."""
    listing = ", ".join(map(sanitize_text, names[:MAX_LISTED_NAMES]))
    if len(names) > MAX_LISTED_NAMES:
        listing += f" and {len(names) - MAX_LISTED_NAMES} more"
    return listing


def build_advice(active: str, names: Sequence[str]) -> Iterator[CheckFinding]:
    """Yield one finding each for the accounts, the passwords and the files among the settings."""
    files = [name for name in names if is_file(name)]
    passwords = [name for name in names if name.startswith("the password of ")]
    accounts = sorted(set(names).difference(files, passwords))
    for kind, changed, remedy in (
        ("accounts", accounts, ACCOUNT_REMEDY),
        ("passwords", passwords, PASSWORD_REMEDY),
        ("configuration", files, FILE_REMEDY),
    ):
        if not changed:
            continue
        advice = (
            f"Advice: the active node {active} has changes to its {kind} that are missing here:"
            f" {format_listing(changed)}.\n  After a failover, your service would run without these"
            f" changes. {remedy}"
        )
        yield CheckFinding(advice, is_problem=False)
