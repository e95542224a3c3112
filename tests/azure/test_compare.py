"""What differs from the plan: `plan` tells it in a line, and `up` sends the body that mends it."""

import json

import pytest

from deploy.azure.diff import describe_differences, merge_desired
from tests.azure.support.helpers import ACCOUNT, BALANCER, FIREWALL, NETWORK, creation, wanted

OTHERS = '"addressPrefixes": ["10.0.0.0/24", "10.1.0.0/16"]'
SUBNET = "subnets[nodes].addressPrefix: nothing -> 10.0.0.0/24"

ROWS = [
    # Of which resource, what is there in place of what, and what `plan` says of it
    (ACCOUNT, '"TLS1_0"', '"TLS1_2"', "minimumTlsVersion: TLS1_0 -> TLS1_2"),
    (BALANCER, "Pools/theirs", "Pools/nodes", "[http].backendAddressPool.id: theirs -> nodes"),
    # Azure has two names for one value and for several, and refuses a body with both
    (NETWORK, '"addressPrefixes": ["10.0.0.0/25"]', '"addressPrefix": "10.0.0.0/24"', SUBNET),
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
    # What others added stays
    (NETWORK, OTHERS, '"addressPrefixes": ["10.0.0.0/24"]', ""),
    (FIREWALL, '"*"}}, {"name": "Theirs"}]', '"*"}}]', ""),
]


@pytest.mark.parametrize(("key", "there", "planned", "line"), ROWS)
def test_a_difference_is_told_in_a_line_and_mended(key, there, planned, line):
    text = json.dumps(creation(key))
    assert planned in text
    found = json.loads(text.replace(planned, there, 1))
    assert "\n".join(describe_differences(wanted(key).body, found)).endswith(line)
    mended = merge_desired(wanted(key).body, found)
    assert [*describe_differences(wanted(key).body, mended)] == []
    if line:
        assert mended == creation(key)
    else:
        assert there in json.dumps(mended)
