"""What differs between a resource as it is and as it should be, and the body that mends it.

Only what we state is compared: what Azure or somebody else added stays.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from deploy.cluster.plan import FIREWALL_RULE_NAMES

PLURAL_KEYS = {
    "addressPrefix": "addressPrefixes",
    "backendAddressPool": "backendAddressPools",
    "destinationAddressPrefix": "destinationAddressPrefixes",
    "destinationPortRange": "destinationPortRanges",
    "sourceAddressPrefix": "sourceAddressPrefixes",
    "sourcePortRange": "sourcePortRanges",
}
SYNONYM_KEYS = PLURAL_KEYS | {many: one for one, many in PLURAL_KEYS.items()}
"""Two names of one value, which Azure refuses where they disagree: stating one drops the other."""

ADDRESS_PREFIXES_KEY = "addressPrefixes"
"""Of a network: others may add ranges, with subnets of their own, as for clients that are near."""


def describe_differences(wanted: Any, found: Any, path: str = "") -> Iterator[str]:
    """A line for each value that is not as wanted, as `path: found -> wanted`."""
    if isinstance(wanted, Mapping):
        inside = found if isinstance(found, Mapping) else {}
        for key, value in wanted.items():
            # Azure's `properties` say nothing to the reader.
            inner = path if key == "properties" else f"{path}.{key}" if path else key
            yield from describe_differences(value, inside.get(key), inner)
    elif isinstance(wanted, list) and wanted and isinstance(wanted[0], Mapping):
        for value in find_obsolete_rules(wanted, found):
            yield f"{path}[{format_value(get_item_key(value))}]: there -> nothing"
        for value, same in match_list_items(wanted, found):
            member = f"{path}[{format_value(get_item_key(value))}]"
            if same is None:
                yield f"{member}: nothing -> new"
            else:
                yield from describe_differences(value, same, member)
    elif path.endswith(f".{ADDRESS_PREFIXES_KEY}") and set(wanted) <= set(found or ()):
        return
    elif not is_equivalent(wanted, found):
        yield f"{path}: {format_value(found)} -> {format_value(wanted)}"


def merge_desired(wanted: Any, found: Any) -> Any:
    """`found` with every value that is wanted, and everything else as it was."""
    if isinstance(wanted, Mapping) and isinstance(found, Mapping):
        stale = {SYNONYM_KEYS[name] for name in wanted if name in SYNONYM_KEYS}
        kept = {key: value for key, value in found.items() if key not in stale}
        ours = {key: merge_desired(value, found.get(key)) for key, value in wanted.items()}
        if ADDRESS_PREFIXES_KEY in ours:
            ours[ADDRESS_PREFIXES_KEY] = [
                *dict.fromkeys(
                    [*ours[ADDRESS_PREFIXES_KEY], *(found.get(ADDRESS_PREFIXES_KEY) or [])]
                )
            ]
        return {**kept, **ours}
    if isinstance(wanted, list) and wanted and isinstance(wanted[0], Mapping):
        names = {get_item_key(value) for value in [*wanted, *find_obsolete_rules(wanted, found)]}
        others = [value for value in found or [] if get_item_key(value) not in names]
        return [
            *(merge_desired(value, same) for value, same in match_list_items(wanted, found)),
            *others,
        ]
    return wanted


def find_obsolete_rules(wanted: list[Any], found: list[Any] | None) -> list[Any]:
    """Rules of ours that the plan no longer has; rules of others are not ours to take."""
    names = {get_item_key(value) for value in wanted}
    return [
        value
        for value in found or []
        if is_managed_rule(value) and get_item_key(value) not in names
    ]


def is_managed_rule(member: Mapping[str, Any]) -> bool:
    """Whether it is a rule of the firewall's, or the load balancer's, under a name of ours."""
    if "frontendPort" in member.get("properties", {}):
        return re.fullmatch(r"http|all-ports|(tcp|udp)-\d+", get_item_key(member)) is not None
    return get_item_key(member) in FIREWALL_RULE_NAMES


def match_list_items(wanted: list[Any], found: list[Any] | None) -> Iterator[tuple[Any, Any]]:
    """Each wanted member of a list, with the one that is there under the same name or id."""
    by_label = {get_item_key(value): value for value in found or []}
    for value in wanted:
        yield value, by_label.get(get_item_key(value))


def get_item_key(member: Mapping[str, Any]) -> str:
    """What a member of a list is known by: its name, else its id, which has no letter case."""
    return str(member.get("name") or str(member.get("id", "")).lower())


def is_equivalent(wanted: object, found: object) -> bool:
    """Azure answers ids, regions and enumerations in letter cases of its own."""
    if isinstance(wanted, str) and isinstance(found, str):
        return wanted.lower() == found.lower()
    if isinstance(wanted, list) and isinstance(found, list):
        return sorted(map(str, wanted)) == sorted(map(str, found))
    return wanted == found


def format_value(value: object) -> str:
    """A value within a line: the end of an id is enough."""
    if value is None:
        return "nothing"
    text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
    return text.rsplit("/", 1)[-1] if text.startswith("/subscriptions/") else text
