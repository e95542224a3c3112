"""Keep one operator's `azure up` from closing the firewall to the other operators.

A URL in `ssh_from` stands for a different address on each operator's computer. The description of
the firewall's SSH rule notes whose signing key each such address belongs to, so that an operator
replaces only their own.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import sha256
from ipaddress import ip_network
from typing import NamedTuple

from deploy import CommandError
from deploy.azure.inventory import AzureCluster
from deploy.azure.resources import Body
from deploy.azure.ssh_rule import find_ssh_rule
from deploy.cluster.plan import Plan, build_firewall_rules, is_url
from deploy.cluster.settings import Settings
from deploy.release.signing import parse_allowed_signers, read_public_key

MAX_DESCRIPTION_CHARS = 140
"""Azure's limit for the description of a security rule."""

UNKNOWN_OWNER = "?"
SIGNER_PREFIX = "s"
"""Marks a key that could sign releases when its address was noted, to notice its removal."""

NOTE_PATTERN = re.compile(r"(\?|s?[0-9a-f]{4})=((?:\d{1,3}\.){3}\d{1,3})\b")


class Note(NamedTuple):
    """A looked-up address, and the abbreviated signing key of the operator who has it."""

    owner: str
    address: str


def list_looked_up_addresses(settings: Settings, resolved: Plan) -> tuple[str, ...]:
    """Return the addresses that the URLs in `ssh_from` have yielded on this computer."""
    pairs = zip(dict.fromkeys(settings.ssh_from), resolved.settings.ssh_from, strict=True)
    return tuple(address.removesuffix("/32") for source, address in pairs if is_url(source))


def abbreviate_key(public_key: str) -> str:
    """Return four digits that identify an SSH public key, whatever its comment is."""
    return sha256(public_key.split()[1].encode()).hexdigest()[:4]


def list_signers(allowed_signers: str) -> list[str]:
    """Return the owner under which the address of each of the cluster's operators is noted."""
    return [SIGNER_PREFIX + abbreviate_key(key) for key in parse_allowed_signers(allowed_signers)]


def make_own_notes(addresses: Iterable[str], public_key: str, signers: Sequence[str]) -> set[Note]:
    """Return the notes for the addresses of this computer."""
    owner = abbreviate_key(public_key)
    if SIGNER_PREFIX + owner in signers:
        owner = SIGNER_PREFIX + owner
    return {Note(owner, address) for address in addresses}


def format_notes(notes: Iterable[Note]) -> str:
    """Return the description of the SSH rule, or raise `CommandError` if it gets too long."""
    description = " ".join(f"{owner}={address}" for owner, address in sorted(notes))
    if len(description) > MAX_DESCRIPTION_CHARS:
        raise CommandError(
            "The firewall cannot keep track of more looked-up addresses. In the setting `ssh_from`,"
            " list the address ranges of your operators in place of a URL."
        )
    return description


def list_sources(rule: Body) -> list[str]:
    """Return the address ranges that a security rule admits."""
    sources = rule.get("sourceAddressPrefixes") or [rule.get("sourceAddressPrefix")]
    return [source for source in sources if source and source[0].isdigit()]


def read_notes(rule: Body, signers: Sequence[str], listed: Iterable[str]) -> set[Note]:
    """Return the looked-up addresses that a deployed rule admits.

    In a rule without notes, any single address counts that is not `listed` in the settings.
    """
    ranges = [ip_network(source, strict=False) for source in list_sources(rule)]
    if found := NOTE_PATTERN.findall(rule.get("description") or ""):
        return {
            Note(owner, address)
            for owner, address in found
            if any(ip_network(address).overlaps(admitted) for admitted in ranges)
        }
    owner = signers[0] if len(signers) == 1 else UNKNOWN_OWNER
    singles = {str(admitted[0]) for admitted in ranges if admitted.num_addresses == 1}
    singles -= {source.removesuffix("/32") for source in listed}
    return {Note(owner, address) for address in singles}


def is_from_colleague(note: Note, own: set[Note], signers: Sequence[str]) -> bool:
    """Return whether an address belongs to somebody else who still operates the cluster."""
    if note.owner == UNKNOWN_OWNER:
        return all(note.address != address for _, address in own)
    if note.owner.startswith(SIGNER_PREFIX) and note.owner not in signers:
        return False
    return not any(owner.endswith(note.owner) for owner, _ in own)


def keep_colleagues_addresses(cluster: AzureCluster, looked_up: Sequence[str]) -> None:
    """Add the other operators' looked-up addresses to the cluster's plan."""
    rules = [rule for body in cluster.existing.values() if (rule := find_ssh_rule(body))]
    has_notes = any(NOTE_PATTERN.search(rule.get("description") or "") for rule in rules)
    if not looked_up:
        cluster.ssh_rule_description = "" if has_notes else None
        return
    plan = cluster.plan
    signers = list_signers(cluster.get_allowed_signers())
    own = make_own_notes(looked_up, read_public_key(cluster.signing_key), signers)
    listed = {*plan.settings.ssh_from} - {f"{address}/32" for address in looked_up}
    listed.update(cluster.state_dir.read_settings().get("ssh_from", ()))
    deployed = {note for rule in rules for note in read_notes(rule, signers, listed)}
    kept = {note for note in deployed if is_from_colleague(note, own, signers)}

    addresses = sorted({f"{address}/32" for _, address in kept})
    settings = replace(plan.settings, ssh_from=(*plan.settings.ssh_from, *addresses))
    firewall = build_firewall_rules(settings, plan.ports, plan.network)
    cluster.plan = replace(plan, settings=settings, firewall=firewall)
    # A firewall without notes is not updated only to get them.
    admitted = [ip_network(source, strict=False) for rule in rules for source in list_sources(rule)]
    is_admitted = all(any(map(ip_network(address).overlaps, admitted)) for address in looked_up)
    # Nor is that of a sole operator, who has only changed the signing key.
    is_alone = set(signers) == {owner for owner, _ in own}
    has_same_addresses = {address for _, address in deployed} == set(looked_up)
    has_all_firewalls = len(rules) == len(plan.nodes)  # A new one must get the notes too.
    is_unchanged = is_alone and has_same_addresses and has_all_firewalls
    if not is_admitted or (has_notes and not is_unchanged):
        cluster.ssh_rule_description = format_notes(own | kept)
    cluster.node_messages += [
        f"The firewall keeps admitting {address}, which may be a colleague's address. To remove"
        " it, run `azure up` once with address ranges in place of the URL in `ssh_from`."
        for owner, address in sorted(kept)
        if owner == UNKNOWN_OWNER
    ]
