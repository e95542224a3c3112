"""The size of the bundled agent."""

from deploy.release.edit import build_agent


def test_the_bundled_agent_stays_well_below_the_limit_of_released_agents():
    """Released agents refuse a loader.py above 1 MiB, so they could never upgrade to one."""
    assert len(build_agent()) < 900_000
