"""Tests of describing and correcting the differences between a resource and the plan."""

import json

import pytest

from deploy.azure.diff import describe_differences, merge_desired
from tests.azure.support.helpers import (
    ACCOUNT,
    BALANCER,
    FIREWALL,
    NETWORK,
    build_creation_body,
    get_planned_resource,
)

EXTRA_PREFIXES = '"addressPrefixes": ["10.0.0.0/24", "10.1.0.0/16"]'
SUBNET_DIFFERENCE = "subnets[nodes].addressPrefix: nothing -> 10.0.0.0/24"

DIFFERENCES = [
    # The resource, its actual JSON, the planned JSON, and the end of the line that `plan` prints.
    (ACCOUNT, '"TLS1_0"', '"TLS1_2"', "minimumTlsVersion: TLS1_0 -> TLS1_2"),
    (BALANCER, "Pools/theirs", "Pools/nodes", "[http].backendAddressPool.id: theirs -> nodes"),
    # Azure has a singular and a plural key for these, and refuses a body with both.
    (
        NETWORK,
        '"addressPrefixes": ["10.0.0.0/25"]',
        '"addressPrefix": "10.0.0.0/24"',
        SUBNET_DIFFERENCE,
    ),
    (FIREWALL, '"sourcePortRanges": ["1", "2"]', '"sourcePortRange": "*"', "Range: nothing -> *"),
    (FIREWALL, '"sourceAddressPrefixes": []', '"sourceAddressPrefix": "Internet"', "-> Internet"),
    (
        FIREWALL,
        '"destinationPortRanges": []',
        '"destinationPortRange": "80"',
        "Range: nothing -> 80",
    ),
    (
        FIREWALL,
        '"destinationAddressPrefixes": []',
        '"destinationAddressPrefix": "*"',
        "nothing -> *",
    ),
    # Additions by others are kept.
    (NETWORK, EXTRA_PREFIXES, '"addressPrefixes": ["10.0.0.0/24"]', ""),
    (FIREWALL, '"*"}}, {"name": "Theirs"}]', '"*"}}]', ""),
]


@pytest.mark.parametrize(("key", "actual", "planned", "line"), DIFFERENCES)
def test_azure_resource_drift_is_corrected(key, actual, planned, line):
    text = json.dumps(build_creation_body(key))
    assert planned in text
    found = json.loads(text.replace(planned, actual, 1))
    assert "\n".join(describe_differences(get_planned_resource(key).body, found)).endswith(line)
    merged = merge_desired(get_planned_resource(key).body, found)
    assert [*describe_differences(get_planned_resource(key).body, merged)] == []
    if line:
        assert merged == build_creation_body(key)
    else:
        assert actual in json.dumps(merged)
