"""A client for the shop example. Each order is a request to nginx."""

from http.client import HTTPConnection, HTTPException

PORT = 8080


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
    """Check that all units run on one node."""
    units = ("shop", "service-check", "worker", "nginx", "postgresql", "nightly.timer")
    cluster.shell("node1", "systemctl", "is-active", *units)
    assert "inactive\n" * len(units) == query_unit_states(cluster, "node3", units)
    cluster.shell("node3", "python3", "/etc/bootstrap/loader.py", "check")  # it was never active


def query_unit_states(cluster, name, units):
    """Return the output of `systemctl is-active`, ignoring its exit code."""
    return cluster.shell(name, "sh", "-c", f"systemctl is-active {' '.join(units)} || :")
