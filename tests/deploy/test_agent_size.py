"""Check the size of the bundled agent."""

from deploy.release.edit import build_agent


def test_bundled_agent_stays_below_size_limit():
    """Agents up to 0.9.0 refuse a loader.py above 1 MiB, so they could never upgrade to one."""
    assert len(build_agent()) < 1_000_000
