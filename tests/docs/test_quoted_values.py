"""Check that the times and messages quoted in the manual are the ones that the agent uses."""

from deploy.cluster.settings import Settings
from tests.agent.support import loader
from tests.docs.support.documents import read_document


def format_failover_time(pause_seconds):
    """Format the worst-case failover time of a default cluster that runs a service."""
    defaults = Settings()
    timing = loader.derive_timing(
        defaults.period_seconds, defaults.look_seconds, pause_seconds, defaults.stop_seconds
    )
    return f"{loader.compute_max_failover_seconds(timing):.1f} s"


def test_documented_failover_time_with_service_matches_computed_time():
    default_time = format_failover_time(Settings().pause_seconds)
    time_without_pause = format_failover_time(0)
    assert f"another node starts it within {default_time}." in read_document("README.md")
    comparison = f"starts your service within {time_without_pause}, not {default_time}."
    assert comparison in read_document("docs/releases.md")


def test_messages_quoted_in_runbook_appear_in_agent_source():
    runbook = read_document("docs/operate.md")
    section = runbook.split("\n## Clients get nothing\n")[1].split("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("| `")]
    messages = [row.split("|")[1].strip(" `") for row in rows]
    assert messages
    assert [message for message in messages if message not in loader.SOURCE] == []
