"""The comparison with recorded files accepts a new key, and nothing that breaks an older reader."""

import pytest

from tests.support.recordings import find_changes, parse_file

RECORDED = {"term": 1, "reason": "drained", "nodes": [{"name": "node1"}]}


@pytest.mark.parametrize(
    ("changes", "is_compatible"),
    [
        ({"added": 2}, True),
        ({"nodes": [{"added": 2, "name": "node1"}]}, True),
        ({"reason": "other words"}, True),
        ({"reason": ""}, False),
        ({"term": 2}, False),
        ({"term": True}, False),
        ({"nodes": []}, False),
        ({"nodes": [{"renamed": "node1"}]}, False),
    ],
)
def test_only_new_keys_and_new_wording_are_compatible(changes, is_compatible):
    found = list(find_changes(RECORDED | changes, RECORDED, free_keys=["reason"]))
    assert (found == []) == is_compatible


def test_metric_is_compared_by_its_type_and_value_but_not_its_description():
    page = '# TYPE up gauge\n# HELP up Some words.\nup{task="a b"} 1\n'
    assert parse_file("metrics", page) == {"# TYPE up": "gauge", 'up{task="a b"}': "1"}
