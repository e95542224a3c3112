"""Helpers for running single checks of `azure prove`."""

from deploy.prove.checks import CLUSTER_CHECKS


def find_row(word):
    """Return the only check whose question contains `word`."""
    (found,) = (check for check in CLUSTER_CHECKS if word in check.question)
    return found


def verdict(record, check):
    """Run one check and return its verdict."""
    record.run_check(check)
    return record.results[-1].verdict
