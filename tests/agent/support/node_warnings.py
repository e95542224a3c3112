"""Helpers for tests of a node's warnings, which compare codes instead of wording."""


def list_codes(service_status):
    """Return the codes of the warnings in a `ServiceStatus`."""
    return [warning.code for warning in service_status.warnings]


def read_warnings(world):
    """Return the warnings in the node's status.json, by code."""
    return {warning["code"]: warning for warning in world.read_status()["warnings"]}
