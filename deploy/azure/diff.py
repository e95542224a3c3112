"""Compare a desired resource body with the actual one, and merge the two for an update.

Only the fields of the desired body are compared. Anything that Azure or a user added is preserved.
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
SYNONYM_KEYS = PLURAL_KEYS | {plural: singular for singular, plural in PLURAL_KEYS.items()}
"""Pairs of keys for the same value. Azure rejects a body in which the two disagree."""

ADDRESS_PREFIXES_KEY = "addressPrefixes"
"""The address ranges of a virtual network, to which users may add ranges for their own subnets."""


def describe_differences(desired: Any, actual: Any, path: str = "") -> Iterator[str]:
    """Yield a line `path: actual -> desired` for each desired JSON value that differs."""
    if isinstance(desired, Mapping):
        actual_fields = actual if isinstance(actual, Mapping) else {}
        for key, value in desired.items():
            yield from describe_differences(value, actual_fields.get(key), extend_path(path, key))
    elif is_object_list(desired):
        for rule in find_obsolete_rules(desired, actual):
            yield f"{path}[{format_value(get_item_key(rule))}]: will be removed"
        for desired_item, actual_item in match_list_items(desired, actual):
            item_path = f"{path}[{format_value(get_item_key(desired_item))}]"
            if actual_item is None:
                yield f"{item_path}: will be added"
            else:
                yield from describe_differences(desired_item, actual_item, item_path)
    elif path.endswith(f".{ADDRESS_PREFIXES_KEY}") and set(desired) <= set(actual or ()):
        return  # Additional address ranges are not a difference.
    elif not is_equivalent(desired, actual):
        yield f"{path}: {format_value(actual)} -> {format_value(desired)}"


def extend_path(path: str, key: str) -> str:
    """Append a key to a dotted path for display, skipping Azure's uninformative `properties`."""
    if key == "properties":
        return path
    return f"{path}.{key}" if path else key


def is_object_list(value: object) -> bool:
    """Return whether a JSON value is a non-empty list of objects."""
    return isinstance(value, list) and bool(value) and isinstance(value[0], Mapping)


def merge_objects(desired: Mapping[str, Any], actual: Mapping[str, Any]) -> dict[str, Any]:
    """Return the actual JSON object overlaid with the desired one, as `merge_desired` describes."""
    superseded_keys = {SYNONYM_KEYS[key] for key in desired if key in SYNONYM_KEYS}
    preserved = {key: value for key, value in actual.items() if key not in superseded_keys}
    merged = {key: merge_desired(value, actual.get(key)) for key, value in desired.items()}
    if ADDRESS_PREFIXES_KEY in merged:
        actual_prefixes = actual.get(ADDRESS_PREFIXES_KEY) or []
        prefixes = [*merged[ADDRESS_PREFIXES_KEY], *actual_prefixes]
        merged[ADDRESS_PREFIXES_KEY] = list(dict.fromkeys(prefixes))
    return {**preserved, **merged}


def merge_desired(desired: Any, actual: Any) -> Any:
    """Return the actual JSON value overlaid recursively with the desired one.

    Extra fields and list items are preserved, except for obsolete rules that this tool created.
    """
    if isinstance(desired, Mapping) and isinstance(actual, Mapping):
        return merge_objects(desired, actual)
    if is_object_list(desired):
        managed_items = [*desired, *find_obsolete_rules(desired, actual)]
        managed_keys = {get_item_key(item) for item in managed_items}
        foreign_items = [item for item in actual or [] if get_item_key(item) not in managed_keys]
        merged_items = [
            merge_desired(desired_item, actual_item)
            for desired_item, actual_item in match_list_items(desired, actual)
        ]
        return merged_items + foreign_items
    return desired


def find_obsolete_rules(desired: list[Any], actual: list[Any] | None) -> list[Any]:
    """Return the existing network rules that this tool created and that are no longer desired."""
    desired_keys = {get_item_key(item) for item in desired}
    return [
        item
        for item in actual or []
        if is_managed_rule(item) and get_item_key(item) not in desired_keys
    ]


def is_managed_rule(item: Mapping[str, Any]) -> bool:
    """Return whether a load-balancing or firewall rule has a name that this tool assigns."""
    is_load_balancing_rule = "frontendPort" in item.get("properties", {})
    if is_load_balancing_rule:
        return re.fullmatch(r"http|all-ports|(tcp|udp)-\d+", get_item_key(item)) is not None
    return get_item_key(item) in FIREWALL_RULE_NAMES


def match_list_items(desired: list[Any], actual: list[Any] | None) -> Iterator[tuple[Any, Any]]:
    """Pair each desired list item with the actual item of the same name or ID, or with None."""
    actual_by_key = {get_item_key(item): item for item in actual or []}
    for item in desired:
        yield item, actual_by_key.get(get_item_key(item))


def get_item_key(item: Mapping[str, Any]) -> str:
    """Return the name of a sub-resource, or its lowercase ID if it has no name."""
    if item.get("name"):
        return str(item["name"])
    return str(item.get("id", "")).lower()


def is_equivalent(desired: object, actual: object) -> bool:
    """Return whether two values are equal, ignoring the case of strings and the order of lists.

    Azure changes the case of IDs, regions and enum values in its responses.
    """
    if isinstance(desired, str) and isinstance(actual, str):
        return desired.lower() == actual.lower()
    if isinstance(desired, list) and isinstance(actual, list):
        return sorted(map(str, desired)) == sorted(map(str, actual))
    return desired == actual


def format_value(value: object) -> str:
    """Format a JSON value for a line of a diff, shortening a resource ID to its last segment."""
    if value is None:
        return "nothing"
    text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
    if text.startswith("/subscriptions/"):
        return text.rsplit("/", 1)[-1]
    return text
