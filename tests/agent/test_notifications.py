"""Tests for webhook notifications: their content, frequency and failure handling."""

import json
import socket
from itertools import cycle

import pytest

from agent.config.release import load_current_release
from agent.features.notifications.availability import FALLBACK_DELAY_CYCLES
from agent.features.notifications.due_messages import ALERT_DELAY_SECONDS, create_notification_state
from agent.features.notifications.messages import describe_takeover
from agent.features.notifications.webhook import (
    WebhookRefusedError,
    add_confirmation_parameter,
    format_webhook_payload,
    post_to_webhook,
)
from agent.protocol.rank import Rank, Tier
from agent.reporting.outages import LONG_OUTAGE_SECONDS
from agent.update.agent_trial import MAX_TRIAL_ATTEMPTS
from agent.util.http_client import create_session
from agent.util.http_types import RequestError
from tests.agent.support.fake_clock import LONG
from tests.agent.support.notifications import (
    OK,
    WEBHOOK_HOST,
    configure_webhook,
    list_messages,
    run_periods,
)
from tests.support.http_server import CLOSES, NOT_FOUND, SILENT, Page, open_web_servers
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.rotating]

NODE1_ACTIVE = f"lab: {describe_takeover('node1', '')}"


def test_new_webhook_is_told_which_node_is_active(world):
    configure_webhook(world)
    run_periods(world, 2)
    configure_webhook(world, address="/secret#new")  # A new URL for the same endpoint.
    run_periods(world, 3)
    assert list_messages(world) == [NODE1_ACTIVE] * 2


def test_failover_notification_names_previously_active_node(open_node):
    node = open_node(me="node2")
    configure_webhook(node)
    url = load_current_release(node.paths).encrypted_webhook_url
    told = create_notification_state(url).availability.last_sent
    told = told._replace(sequence_number=1, active_node="node1", term=1)
    node.set_peer_active("node1", last_notification=told)
    run_periods(node)
    node.serve_marker("node1", CLOSES)
    node.advance_clock(node.timing.promise_seconds)
    run_periods(node, 4)
    takeover = describe_takeover("node2", "node1")
    assert "node1" in takeover
    assert list_messages(node) == [f"lab: {takeover} {node.read_status()['no_failover']}."]


def lose_node3(world):
    """Make node3 unreachable for longer than the alert delay."""
    world.serve_marker("node3", CLOSES)
    run_periods(world)
    assert len(list_messages(world)) == 1
    news = json.loads((world.paths.runtime_dir / "news.json").read_text())
    news["since"]["weak"] -= ALERT_DELAY_SECONDS
    (world.paths.runtime_dir / "news.json").write_text(json.dumps(news))
    run_periods(world, 2)


def test_unreachable_node_is_reported_after_alert_delay(world):
    configure_webhook(world)
    run_periods(world, 2)
    lose_node3(world)
    risk = world.read_status()["no_failover"]
    assert "node3" in risk
    assert list_messages(world)[1:] == [f"lab: {risk}."]


def test_rejected_notification_is_retried_with_current_state(world):
    configure_webhook(world)
    run_periods(world, 2)
    world.cloud.site(WEBHOOK_HOST).pages["/secret"] = NOT_FOUND  # The webhook was revoked.
    lose_node3(world)
    world.set_peer_voting("node3")
    run_periods(world, 2)
    assert "messages" in json.loads((world.paths.runtime_dir / "overdue.json").read_text())[1]
    world.cloud.site(WEBHOOK_HOST).pages["/secret"] = OK
    run_periods(world, 3)
    assert list_messages(world)[-1] == NODE1_ACTIVE
    assert "messages" not in json.loads((world.paths.runtime_dir / "overdue.json").read_text())[1]


def test_failed_os_updates_are_reported_once(world):
    configure_webhook(world)
    run_periods(world, 2)
    for peer in world.peers:
        world.set_peer_voting(peer, patch_failed=peer == "node3")
    run_periods(world, 3)
    (message,) = list_messages(world)[1:]
    assert_names(message, "OS", "node3", "`active-passive status`")


@pytest.mark.parametrize("alerted", [False, True], ids=["nobody else did", "another did"])
def test_least_preferred_node_sends_outage_alert_only_if_no_peer_did(open_node, alerted):
    node = open_node(me="node3")
    configure_webhook(node)
    node.adopt_release(
        node.make_release(
            drained=["node3"], notify=load_current_release(node.paths).encrypted_webhook_url
        )
    )
    url = load_current_release(node.paths).encrypted_webhook_url
    told = create_notification_state(url).availability.last_sent
    if alerted:
        told = told._replace(sequence_number=1, outage_began_at=1)
    fields = {"last_notification": told, "rank": Rank(Tier.UNFIT, 0, 0)}
    for peer in node.peers:
        node.serve_marker(
            peer, lambda _, peer=peer: Page(node.sign_marker(node.make_marker(peer, **fields)))
        )
    run_periods(node)
    node.advance_clock(LONG_OUTAGE_SECONDS)
    run_periods(node)
    assert list_messages(node) == []  # node1 is first in line to send the alert.
    node.advance_clock(FALLBACK_DELAY_CYCLES * node.timing.look_seconds)
    run_periods(node, 2)
    assert node.read_codes("outage") == ["nobody_active", "leaves_role", "drained"]
    assert list_messages(node) == [f"lab: {node.read_status()['outage']}."] * (not alerted)


def test_hanging_webhook_does_not_delay_next_run(world):
    configure_webhook(world, SILENT)
    for _ in range(3):
        world.advance_to_phase(0)
        assert world.run().seconds < world.period
    assert list_messages(world)


def test_notification_is_resent_after_hanging_webhook_recovers(world):
    configure_webhook(world, SILENT)
    run_periods(world, 3)
    assert world.is_active
    unconfirmed_count = len(list_messages(world))
    assert 1 <= unconfirmed_count <= 2
    world.serve(WEBHOOK_HOST, "/secret", OK)
    run_periods(world, 8)
    assert list_messages(world) == [NODE1_ACTIVE] * (unconfirmed_count + 1)


@pytest.mark.parametrize(
    ("scheme", "is_proxy"),
    [("https", False), ("https", True), ("http", True)],
    ids=["TLS handshake stalls", "proxy ignores CONNECT", "proxy swallows POST"],
)
def test_webhook_request_times_out_if_server_or_proxy_never_answers(scheme, is_proxy):
    with socket.create_server(("127.0.0.1", 0)) as server, create_session() as session:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        if is_proxy:
            session.proxies = {scheme: f"http://{address}"}
        with pytest.raises(RequestError, match=r"0\.2 s"):
            post_to_webhook(session, f"{scheme}://{address}/secret", "{}", 0.2)


def test_notification_counts_as_sent_if_webhook_hangs_after_accepting_it():
    with open_web_servers() as web:
        site = web.site(WEBHOOK_HOST)
        site.pages["/secret"] = Page("ok", pause_seconds=LONG)
        post_to_webhook(create_session(), f"{site.url}/secret", "{}", 5)
    assert len(site.asked) == 1


def test_webhook_that_never_confirms_gets_few_duplicate_notifications(world):
    answers = cycle([Page("done", 302), Page("done", 502)])
    configure_webhook(world, lambda _: next(answers))
    copies = [run_periods(world) or len(list_messages(world)) for _ in range(24)]
    assert copies[1] == 2
    assert copies[-1] == 4


def test_webhook_that_has_worked_gets_the_message_at_once_after_many_gateway_errors(world):
    configure_webhook(world)
    run_periods(world, 2)
    world.serve(WEBHOOK_HOST, "/secret", Page("down", 504))
    world.set_peer_voting("node3", patch_failed=True)
    run_periods(world, 7)
    unconfirmed_count = len(list_messages(world))
    world.serve(WEBHOOK_HOST, "/secret", OK)
    run_periods(world, 3)
    (message,) = list_messages(world)[unconfirmed_count:]
    assert_names(message, "OS", "node3")


def test_agent_that_was_rolled_back_for_good_is_reported_once(world):
    configure_webhook(world)
    run_periods(world, 2)
    build = load_current_release(world.paths).build
    world.paths.rolled_back_builds.write_text(f"{build}\n" * (MAX_TRIAL_ATTEMPTS - 1))
    run_periods(world)
    assert list_messages(world) == [NODE1_ACTIVE]
    world.paths.rolled_back_builds.write_text(f"{build}\n" * MAX_TRIAL_ATTEMPTS)
    run_periods(world, 3)
    (message,) = list_messages(world)[1:]
    assert_names(message, "node1", "rolled back")


@pytest.mark.parametrize("status", [404, 503])
def test_webhook_that_refused_for_a_long_time_gets_the_message_at_once(world, status):
    configure_webhook(world, Page("down", status))
    run_periods(world, 6)
    refused_count = len(list_messages(world))
    world.serve(WEBHOOK_HOST, "/secret", OK)
    run_periods(world, 3)
    assert list_messages(world)[refused_count:] == [NODE1_ACTIVE]


def test_only_message_that_cannot_have_arrived_counts_as_refused():
    with socket.create_server(("127.0.0.1", 0)) as server, create_session() as session:
        url = f"http://127.0.0.1:{server.getsockname()[1]}/secret"
        with pytest.raises(RequestError) as unanswered:
            post_to_webhook(session, url, "{}", 0.1)
        assert not isinstance(unanswered.value, WebhookRefusedError)
        server.close()
        with pytest.raises(WebhookRefusedError):
            post_to_webhook(session, url, "{}", 0.1)


def test_webhook_is_contacted_directly_if_proxy_fails(world, monkeypatch):
    configure_webhook(world)
    proxy = world.cloud.site("127.0.4.2")  # This proxy responds with 404.
    monkeypatch.setenv("http_proxy", proxy.url)
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    run_periods(world, 2)
    assert [one.path for one in proxy.asked if one.content] == [
        f"{world.cloud.site(WEBHOOK_HOST).url}/secret"
    ]
    assert list_messages(world) == [NODE1_ACTIVE]


@pytest.mark.parametrize(
    "address",
    [
        "https://prod-03.westeurope.logic.azure.com:443/workflows/1/triggers/manual/paths/invoke",
        "https://9.4a.environment.api.powerplatform.com:443/powerautomate/workflows/1",
    ],
)
def test_teams_webhook_payload_is_a_card(address):
    message = json.loads(format_webhook_payload(address, "node1 is active."))
    assert message["attachments"][0]["content"]["body"][0]["text"] == "node1 is active."


DISCORD = "https://discord.com/api/webhooks/12/a-B_c"
DISCORD_BODY = '{"content": "up", "allowed_mentions": {"parse": []}}'


@pytest.mark.parametrize(
    ("address", "body"),
    [
        (DISCORD, DISCORD_BODY),
        (f"{DISCORD}?thread_id=7", DISCORD_BODY),
        ("https://ptb.discordapp.com/api/v10/webhooks/12/abc", DISCORD_BODY),
        (f"{DISCORD}/slack", '{"text": "up"}'),
        ("https://ntfy.sh/alerts", "up"),
        ("https://ntfy.example.com/alerts?priority=5", "up"),
        ("https://ntfy.sh/alerts?tpl=1&m={{.text}}", '{"text": "up"}'),
        ("https://hooks.slack.com/services/a/b/c", '{"text": "up"}'),
    ],
)
def test_webhook_payload_format_is_chosen_by_webhook_url(address, body):
    assert format_webhook_payload(address, "up") == body


MENTIONS = "worker@everyone.service writes to /srv/<!channel> & /srv/@here"


def test_slack_shows_a_mention_as_text():
    body = format_webhook_payload("https://hooks.slack.com/services/a/b/c", MENTIONS)
    expected = "worker@everyone.service writes to /srv/&lt;!channel&gt; &amp; /srv/@here"
    assert json.loads(body) == {"text": expected}


def test_discord_shows_a_mention_as_text():
    body = json.loads(format_webhook_payload(DISCORD, MENTIONS))
    assert body == {"content": MENTIONS, "allowed_mentions": {"parse": []}}


@pytest.mark.parametrize("address", [f"{DISCORD}/slack", "https://chat.example.com/hooks/a"])
def test_other_chat_shows_a_mention_as_text(address):
    text = json.loads(format_webhook_payload(address, MENTIONS))["text"]
    assert not [mention for mention in ("@everyone", "<!channel>", "@here") if mention in text]
    assert text.replace("\u200b", "") == MENTIONS
    plain = "worker@1.service: a -> b & c"
    assert json.loads(format_webhook_payload(address, plain))["text"] == plain


def test_discord_message_is_truncated_to_its_limit():
    assert len(json.loads(format_webhook_payload(DISCORD, "x" * 3000))["content"]) == 2000


@pytest.mark.parametrize(
    ("address", "suffix"),
    [
        (DISCORD, "?wait=true"),
        (f"{DISCORD}?thread_id=7", "&wait=true"),
        (f"{DISCORD}?wait=false", ""),
        ("https://ntfy.sh/alerts", ""),
    ],
)
def test_only_discord_webhook_url_gets_confirmation_parameter(address, suffix):
    assert add_confirmation_parameter(address) == address + suffix
