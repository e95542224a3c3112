"""Fixtures for the tests of the scripts and units that run on a node."""

from tests.support.fake_program import fake_program  # noqa: F401 - a fixture
