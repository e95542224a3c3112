"""Check that the times quoted in the manual are the ones that the agent uses."""

from agent.config.timing import compute_max_failover_seconds, derive_timing
from deploy.cluster.settings import Settings
from tests.docs.support.documents import read_document


def format_failover_time(pause_seconds):
    """Format the worst-case failover time of a default cluster that runs a service."""
    defaults = Settings()
    timing = derive_timing(
        defaults.period_seconds, defaults.look_seconds, pause_seconds, defaults.failure_stop_seconds
    )
    return f"{compute_max_failover_seconds(timing):.1f} s"


def test_documented_failover_time_with_service_matches_computed_time():
    default_time = format_failover_time(Settings().pause_seconds)
    time_without_pause = format_failover_time(0)
    assert f"another node starts it within {default_time}." in read_document("README.md")
    assert f"| by {default_time} |" in read_document("docs/how-it-works.md")
    assert f"starts your service within {time_without_pause}," in read_document("docs/operate.md")
