"""Helpers for running single checks of `azure prove`."""

from deploy.prove.checks import CLUSTER_CHECKS


def find_row(function):
    """Return the check that runs this function."""
    (found,) = (check for check in CLUSTER_CHECKS if check.run is function)
    return found


def verdict(runner, check):
    """Run one check and return its verdict."""
    runner.run_check(check)
    return runner.results[-1].verdict
