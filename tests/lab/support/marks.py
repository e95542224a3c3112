"""Decorators that choose the lab on which a test runs."""

import pytest

from tests.lab.support.defaults import CLUSTER_PORT

NO_LAB = None
"""The parameter of the `machine` fixture for tests that start without a lab."""

_LAB_SPECS = {}


def make_lab_spec(
    period_seconds, *, machines=(), demo=False, suite="", commit="", port=CLUSTER_PORT, packages=()
):
    """Return the `machine` parameter for a lab of three nodes: the arguments of `BootedLab`.

    Equal specifications are the same object, which tells pytest that the lab can stay up.
    """
    spec = (3, period_seconds, 2, 5, machines, demo, suite, commit, port, packages)
    return _LAB_SPECS.setdefault(spec, spec)


def parametrize_lab(spec, name):
    """Return a decorator that runs a test on the specified lab."""
    return pytest.mark.parametrize("machine", [spec], indirect=True, ids=[name])


fast_lab = parametrize_lab(make_lab_spec(6), "3 nodes, 6 s period")
port_80_lab = parametrize_lab(make_lab_spec(6, port=80), "3 nodes on port 80")
demo_lab = parametrize_lab(make_lab_spec(20, demo=True), "3 nodes with a service")


def with_running_lab(test):
    """Run a test on a shared lab of three nodes, with node1 active."""
    return pytest.mark.lab(fast_lab(pytest.mark.usefixtures("cluster")(test)))


def with_no_lab(test):
    """Run a test that needs root and brings up its own lab, if any."""
    test = pytest.mark.usefixtures("no_lab")(test)
    return pytest.mark.lab(parametrize_lab(NO_LAB, "no lab")(test))
