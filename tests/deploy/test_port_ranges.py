"""Test ranges in the `ports` setting, and how `plan` shows them."""

import pytest
from click.testing import CliRunner

from deploy import CommandError
from deploy.cli.plan import plan_command
from deploy.cluster.ports import Port, parse_forwarded_ports
from deploy.cluster.settings import Settings


def test_port_range_includes_both_ends():
    ports = parse_forwarded_ports(Settings(ports=("21", "30000-30002", "udp/7-8", "tcp/9-9")))
    assert list(map(str, ports)) == ["21", "30000", "30001", "30002", "udp/7", "udp/8", "9"]


def test_range_of_299_ports_is_accepted():
    assert parse_forwarded_ports(Settings(ports=("1001-1299",)))[-1] == Port("Tcp", 1299)


@pytest.mark.parametrize(
    ("ports", "message"),
    [
        (("30100-30000",), "30100-30000"),
        (("65530-65535",), "'65530-65535'"),
        (("0-5",), "'0-5'"),
        (("5-",), "'5-'"),
        (("1-2-3",), "'1-2-3'"),
        (("10-20", "20-30"), "10-20, 20-30"),
        (("443", "1001-1299"), "300 .* 299"),
        (("8000-8002",), "cluster_port = 8001"),
    ],
)
def test_invalid_port_range_is_rejected(ports, message):
    with pytest.raises(CommandError, match=message):
        parse_forwarded_ports(Settings(ports=ports, cluster_port=8001))


def test_plan_command_shows_port_range_in_one_table_row():
    options = ["--ports=21", "--ports=30000-30100", "--ports=udp/7-8"]
    output = " ".join(CliRunner().invoke(plan_command, options).output.split())
    assert "forwards 21, 30000-30100, udp/7-8;" in output
    assert "│ Tcp │ 30000-30100 │" in output
    assert "30050" not in output
