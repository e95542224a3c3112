"""A client for the shop example. Each order is a request to nginx."""

import re
from http.client import HTTPConnection, HTTPException

from tests.lab.support.applications import FOLDER

PORT = 8080
SHELL_BLOCK = re.compile(r"```sh\n(.*?)```", re.DOTALL)
BAD_MIGRATION = "TRUNCATE orders; CREATE TABLE items (number BIGINT REFERENCES orders)"
DAMAGE_DATABASE = f"su postgres -c \"psql --quiet --command='{BAD_MIGRATION}' shop\""


def request_orders(address, order=None):
    """Place an order or list all orders, and return the lines of the response."""
    connection = HTTPConnection(address, PORT, timeout=2)
    try:
        connection.request("POST" if order else "GET", "/", order)
        response = connection.getresponse()
        text = response.read().decode()
        if response.status != 200:
            raise OSError(f"{response.status}: {text}")
        return text.splitlines()
    except HTTPException as error:
        raise OSError(error) from error
    finally:
        connection.close()


def write(address, number):
    if request_orders(address, str(number)) != [str(number)]:
        raise OSError("not confirmed")


def read(address):
    """Return all order numbers, and assert that the worker keeps up with sending them."""
    orders = [line.split() for line in request_orders(address)]
    new = [number for number, state in orders if state == "new"]
    assert len(new) < 200, f"{len(new)} of {len(orders)} orders are not sent"
    return {int(number) for number, _ in orders}


def check(cluster):
    """Check that all units run on one node, and that the README's restore procedure works."""
    units = ("shop", "service-check", "worker", "nginx", "postgresql", "nightly.timer")
    cluster.shell("node1", "systemctl", "is-active", *units)
    assert "inactive\n" * len(units) == query_unit_states(cluster, "node3", units)
    cluster.shell("node3", "python3", "/etc/bootstrap/loader.py", "check")  # it was never active
    lines = SHELL_BLOCK.findall((FOLDER / "shop/README.md").read_text(encoding="utf-8"))[-1]
    stop, restore = lines.split("\n", 1)
    cluster.shell(
        "node1", "sh", "-euc", f"{stop}\nsystemctl start nightly\n{DAMAGE_DATABASE}\n{restore}"
    )


def query_unit_states(cluster, name, units):
    """Return the output of `systemctl is-active`, ignoring its exit code."""
    return cluster.shell(name, "sh", "-c", f"systemctl is-active {' '.join(units)} || :")
