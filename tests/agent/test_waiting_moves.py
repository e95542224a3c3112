"""The agent keeps the role while the flag for unlisted data exists, and says so."""

import json

import pytest

from agent.features.notifications.due_messages import ALERT_DELAY_SECONDS
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import configure_webhook, list_messages, run_periods

pytestmark = pytest.mark.slow


def test_failback_waits_and_the_webhook_hears_why(open_node):
    node = open_node(me="node2")
    configure_webhook(node)
    node.set_peer_voting("node1", unfit=True)
    run_periods(node)
    node.paths.unlisted_data_flag.write_text("/opt/uploads\n")
    node.set_peer_voting("node1", is_candidate=True)
    run_periods(node, 2)
    # The webhook hears only of a warning that has lasted. A jump of the clock would end the lease.
    news_file = node.paths.runtime_dir / "news.json"
    news = json.loads(news_file.read_text())
    news["since"] = {topic: at - ALERT_DELAY_SECONDS for topic, at in news["since"].items()}
    news_file.write_text(json.dumps(news))
    run_periods(node, 2)
    assert node.is_active
    assert "--to node1 --leave-data" in read_warnings(node)["move_waits_for_data"]["remedy"]
    messages = list_messages(node)
    assert sum("failback to node1" in message for message in messages) == 1, messages

    node.paths.unlisted_data_flag.unlink()
    run_periods(node, 2)
    assert not node.is_active
