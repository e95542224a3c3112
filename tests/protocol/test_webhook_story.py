"""Check the web hook's story against what clients get. `Webhook` checks its truth throughout."""

import random
from dataclasses import replace
from itertools import groupby

import pytest

from tests.protocol.simulator.faults import Faults
from tests.protocol.simulator.units import CHECK, JOB_TIMER, MAIN, PART
from tests.protocol.support.clusters import AGENT, SHOP, seeds, start_cluster
from tests.protocol.support.failover_promise import FailoverPromise
from tests.protocol.support.rollouts import SERVICE, make_rollout_cluster
from tests.protocol.support.webhook import MAX_OUTDATED_SECONDS, Webhook

__all__ = ["make_rollout_cluster"]


def connect_webhook(simulation):
    """Return a web hook that has had its first message."""
    hook = Webhook(simulation)
    simulation.run_for(60)
    assert [message.serving_node for message in hook.messages] == ["node1"]
    return hook


@pytest.fixture
def cluster():
    simulation = start_cluster(SERVICE)
    return simulation, connect_webhook(simulation)


def summarize(hook):
    """Return the node that each message after the first calls active, or None for an outage."""
    hook.check_outages()
    return [message.serving_node for message in hook.story[1:]]


def test_short_failover_gives_one_message(cluster):
    simulation, hook = cluster
    simulation.crash("node1")
    simulation.run_for(180)
    assert summarize(hook) == ["node2"]
    assert len(hook.messages) == 2


@pytest.mark.parametrize("seconds", [61, 200])
def test_outage_without_a_failover_gives_two_messages_and_its_length(cluster, seconds):
    simulation, hook = cluster
    simulation.stop_service_manually("node1", seconds)
    simulation.run_for(seconds + 120)
    assert summarize(hook) == [None, "node1"]
    ((began_at, ended_at),) = hook.outages
    recovery = hook.messages[-1]
    assert recovery.at - ended_at < 10
    assert recovery.outage_seconds == pytest.approx(ended_at - began_at, rel=0.05, abs=5)


def test_outage_soon_after_a_failover_is_reported_by_itself(cluster):
    simulation, hook = cluster
    simulation.set_service_fault(["node1"], "fails")
    simulation.fail_service("node1")
    simulation.run_for(50)
    simulation.stop_service_manually("node2", 81)
    simulation.run_for(200)
    assert summarize(hook) == ["node2", None, "node2"]
    assert hook.messages[-1].outage_seconds == pytest.approx(81, abs=10)


def test_new_outage_does_not_delay_news_that_is_already_due(cluster):
    """The outage begins while node3 waits for node2, which cannot send, to report its takeover."""
    simulation, hook = cluster
    hook.refused_nodes = {"node2"}
    simulation.crash("node1")
    simulation.run_for(25)
    simulation.stop_service_manually("node2", 100)
    simulation.run_for(35)
    assert summarize(hook) == [None]


def test_outage_is_not_declared_over_because_systemd_stops_answering(cluster):
    simulation, hook = cluster
    simulation.stop_service_manually("node1", 200)
    simulation.run_for(50)
    simulation.slow_down_systemd(["node1"], up_to=6000, seconds=80)
    simulation.run_for(120)
    assert set(summarize(hook)) == {None}


def test_other_nodes_speak_if_the_first_cannot_reach_the_webhook(cluster):
    simulation, hook = cluster
    hook.refused_nodes = {"node1"}
    simulation.stop_service_manually("node1", 100)
    simulation.run_for(200)
    assert [node for node, _ in groupby(summarize(hook))] == [None, "node1"]
    sent_count = len(hook.messages)
    hook.refused_nodes = set()
    simulation.run_for(60)
    assert not any(message.outage_seconds for message in hook.messages[sent_count:])


@pytest.mark.parametrize("nodes", [3, 5])
def test_last_node_alone_keeps_the_webhook_up_to_date_after_a_crash(nodes):
    simulation = start_cluster(replace(SERVICE, nodes=nodes))
    hook = connect_webhook(simulation)
    hook.refused_nodes = set(simulation.order[:-1])
    simulation.set_service_fault(simulation.order, "waits", 100)
    simulation.crash("node1")
    simulation.run_for(300)
    assert [bool(node) for node in summarize(hook)] == [False, True]


@pytest.mark.parametrize("failure", ["refused_nodes", "lost_nodes"])
def test_webhook_that_was_down_during_an_outage_learns_its_length(cluster, failure):
    simulation, hook = cluster
    getattr(hook, failure).update(simulation.order)
    simulation.stop_service_manually("node1", 100)
    simulation.run_for(300)
    getattr(hook, failure).clear()
    simulation.run_for(60)
    lengths = [message.outage_seconds for message in hook.messages if message.outage_seconds]
    assert lengths == [pytest.approx(100, abs=10)]


@pytest.mark.wording
@pytest.mark.parametrize(("second_outage", "alarms"), [("short", 1), ("long", 2), ("crash", 2)])
def test_length_is_a_lower_bound_if_the_webhook_has_missed_a_recovery(
    cluster, second_outage, alarms
):
    """To the web hook's readers, the service is down from the first alarm to the last message."""
    simulation, hook = cluster
    simulation.stop_service_manually("node1", 200)
    simulation.run_for(100)
    hook.refused_nodes = set(simulation.order)
    simulation.run_for(200)
    if second_outage == "crash":
        simulation.crash("node1")
        simulation.set_service_fault(simulation.order, "waits", 80)
    else:
        simulation.stop_service_manually("node1", 25 if second_outage == "short" else 80)
    simulation.run_for(20)
    hook.refused_nodes = set()
    simulation.run_for(200)
    *reports, recovery = hook.story[1:]
    assert [message.reports_outage for message in reports] == [True] * alarms
    assert "outage of at least" in recovery.text


def test_only_sender_reports_recovery_as_soon_as_it_reaches_the_active_node(cluster):
    simulation, hook = cluster
    hook.refused_nodes = {"node1", "node2"}
    simulation.stop_service_manually("node1", 100)
    simulation.run_for(80)
    simulation.cut("node1", "node3")
    simulation.run_for(200)
    assert hook.find_serving_node() == "node1"
    assert summarize(hook) == [None]
    simulation.heal()
    simulation.run_for(30)
    assert summarize(hook) == [None, "node1"]


def test_unconfirmed_alarm_of_isolated_node_is_corrected(cluster):
    simulation, hook = cluster
    hook.unconfirmed_nodes = {"node3"}
    simulation.cut("node3", "node1")
    simulation.cut("node3", "node2")
    simulation.run_for(100)
    assert hook.story[-1].reports_outage
    hook.unconfirmed_nodes = set()
    simulation.heal()
    simulation.run_for(100)
    assert summarize(hook)[-1] == "node1"


@pytest.mark.wording
def test_node_that_missed_the_start_of_an_outage_says_at_least(cluster):
    simulation, hook = cluster
    simulation.set_service_fault(simulation.order, "fails", 100)
    for name in simulation.order:
        simulation.crash(name)
    simulation.run_for(30)
    for name in simulation.order:
        simulation.boot(name)
    simulation.run_for(200)
    ((began_at, ended_at),) = hook.outages
    (recovery,) = (message for message in hook.story if message.outage_seconds)
    assert "at least" in recovery.text
    assert recovery.outage_seconds < ended_at - began_at


def test_predecessor_is_not_named_if_another_node_served_in_between(cluster):
    simulation, hook = cluster
    simulation.set_service_fault(["node1"], "fails")
    while simulation.active() != ["node2"]:
        simulation.run_for(0.5)
    simulation.run_for(3)
    simulation.crash("node2")
    simulation.run_for(90)
    assert hook.story[-1].serving_node == "node3"
    assert "from node1" not in hook.story[-1].text


def test_failed_minor_unit_hides_no_warning_failover_or_total_outage():
    simulation = start_cluster(SHOP)
    hook = connect_webhook(simulation)
    simulation.set_service_fault(simulation.order, "lacks a part")
    simulation.run_for(200)
    count = len(hook.messages)
    warning = hook.raise_warning("node2")
    simulation.run_for(200)
    assert [warning in message.text for message in hook.messages[count:]] == [True]
    simulation.crash(*simulation.active())
    simulation.run_for(60)
    assert [hook.story[-1].impaired_node] == simulation.active()
    simulation.crash(*simulation.active())
    simulation.run_for(60)
    assert hook.story[-1].is_hedged


@pytest.mark.wording
@pytest.mark.parametrize("unit", [PART, CHECK])
def test_stopped_unit_warns_of_no_failover_and_hides_no_crash(unit):
    # An automatic restart of the server would also start the check, and so end its stop.
    simulation = start_cluster(replace(SHOP, restart_seconds=None))
    hook = connect_webhook(simulation)
    simulation.stop_unit("node1", unit)
    simulation.run_for(60)
    simulation.set_service_fault(["node1"], "fails")
    simulation.run_for(150)
    _, stop, crash = hook.messages
    assert "a failure of the service will cause no failover" in stop.text
    assert MAIN not in stop.text
    assert MAIN in crash.text


def test_stopped_timer_is_no_outage():
    simulation = start_cluster(SHOP)
    hook = connect_webhook(simulation)
    simulation.stop_unit("node1", JOB_TIMER)
    simulation.run_for(90)
    assert summarize(hook) == []


def test_moment_of_uptime_does_not_delay_the_alarm_of_another_node(cluster):
    simulation, hook = cluster
    hook.refused_nodes = {"node1"}
    simulation.stop_service_manually("node1", 39)
    while not hook.outages:
        simulation.run_for(0.5)
    simulation.run_for(4)
    simulation.stop_service_manually("node1", 100)
    simulation.run_for(8)
    assert hook.story[-1].reports_outage


@pytest.mark.parametrize("name", ["node1", "node3"])
def test_alarm_of_isolated_node_is_corrected_and_claims_no_outage(cluster, name):
    simulation, hook = cluster
    for peer in {*simulation.order} - {name}:
        simulation.cut(name, peer)
    simulation.run_for(300)
    simulation.heal()
    simulation.run_for(200)
    assert [message.sender for message in hook.story if message.reports_outage] == [name]
    assert summarize(hook)[-1] == "node1"
    assert not any(message.outage_seconds for message in hook.messages)


@pytest.mark.wording
def test_return_of_redundancy_is_reported(cluster):
    simulation, hook = cluster
    simulation.crash("node3")
    simulation.run_for(120)
    simulation.boot("node3")
    simulation.run_for(300)
    _, lost, restored = hook.messages
    assert "might not survive" in lost.text
    assert "can survive" in restored.text


@pytest.mark.parametrize("how", ["fails", "ends", pytest.param("waits", marks=pytest.mark.long)])
def test_failed_rollout_gives_one_message(make_rollout_cluster, how):
    # With a few seeds, the canary serves for 5 s, which rightly gives a message about its takeover.
    simulation = make_rollout_cluster(2)
    hook = connect_webhook(simulation)
    simulation.version_faults["two"] = how
    simulation.publish_all(2, "two")
    simulation.run_for(900 if how == "waits" else 300)
    version = simulation.application("two").version
    assert summarize(hook) == ([None, "node1"] if how == "waits" else ["node1"])
    assert f"version {version} failed on node2" in hook.story[-1].text
    assert "Clients are served again" in hook.story[-1].text


def inject_long_faults(simulation, hook, seed):
    """Every few minutes, cause a fault that outlasts the short ones of `Faults`."""
    chance = random.Random(seed)

    def inject():
        seconds = chance.uniform(30, 150)
        kind = chance.choice(["stop", "fails", "waits", "ends", "lacks a part"])
        hook.raise_warning(chance.choice(simulation.order))
        cut_off = chance.sample(simulation.order, chance.randrange(len(simulation.order)))
        hook.refused_nodes = set(cut_off[::2])
        hook.lost_nodes = set(cut_off[1::2])
        if kind == "stop":
            for active in simulation.active():
                simulation.stop_service_manually(active, seconds)
        else:
            simulation.set_service_fault(simulation.order, kind, seconds)
            for active in simulation.active():
                simulation.fail_service(active)
        simulation.at(simulation.now + chance.uniform(100, 400), inject)

    inject()


@pytest.mark.sample(None)
@seeds(2, 40)
def test_story_is_true_under_random_faults(seed):
    conditions = replace(SHOP if seed % 3 else SERVICE, nodes=5 if seed % 5 == 0 else 3)
    simulation = start_cluster(conditions, seed=seed, agent=AGENT)
    hook = connect_webhook(simulation)
    FailoverPromise(simulation)
    Faults(simulation, every_seconds=60).start()
    inject_long_faults(simulation, hook, seed)
    simulation.run_for(1500)
    hook.check_outages()
    assert any(message.reports_outage for message in hook.messages)
    # After a forgotten stop, the only long outage may last until the end, and so have no length.
    if any(ended_at - began_at > MAX_OUTDATED_SECONDS for began_at, ended_at in hook.outages):
        assert any(message.outage_seconds for message in hook.messages)
