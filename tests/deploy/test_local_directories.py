"""Check how the key `local_directories` of `[service]` is read."""

from pathlib import Path

import pytest

from deploy import CommandError
from deploy.cluster.service import ConfigText, parse_service


def parse(**table):
    return parse_service(ConfigText(Path("cluster.toml"), ""), table, ())


def test_missing_key_means_that_nothing_may_stay_behind():
    assert parse().local_directories == parse(local_directories=[]).local_directories == ()


def test_local_directory_may_contain_a_shared_one():
    service = parse(directories=["/opt/shop/data"], local_directories=["/", "/opt/shop/"])
    assert service.local_directories == ("/", "/opt/shop")


@pytest.mark.parametrize("path", ["", "cache", "/opt/../etc", "/opt/a\nb", "/srv/a", "/srv/a/tmp"])
def test_malformed_or_shared_path_is_refused(path):
    with pytest.raises(CommandError, match=r"cluster\.toml.*local_directories|not an absolute"):
        parse(directories=["/srv/a"], local_directories=[path])
