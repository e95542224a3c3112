"""Nothing starts a job whose time came while no node served. So `status` names it."""

import time

import pytest

from tests.agent.support import loader

TIMER, JOB = "invoices.timer", "invoices.service"
HOUR = 3600


def is_due(world, at, state="waiting"):
    """What this node's systemd says of the timer."""
    text = time.strftime("%a %Y-%m-%d %H:%M:%S %Z", time.localtime(at))
    told = {"LastTriggerUSec" if state == "running" else "NextElapseUSecRealtime": text}
    daily = {"Triggers": JOB, "TimersCalendar": "{ OnCalendar=daily }", "SubState": state}
    world.systemd.properties = {TIMER: daily | told, JOB: {"Type": "oneshot", "TriggeredBy": TIMER}}


@pytest.fixture
def world(world):
    world.joins(TIMER)
    world.systemd.units[JOB] = "inactive"
    return world


def takes_over(world, due):
    """node1 serves after node2, which last said that the timer is due then."""
    world.leads(
        "node2", term=7, job_due_times={TIMER: due}, rank=loader.Rank(loader.Tier.PREFERRED, 0, 1)
    )
    world.run()
    assert not world.active
    world.is_off("node2")
    world.passes(60)
    world.run()
    assert world.active
    return world.status()["warning"]


def test_a_job_that_was_due_between_two_tenures_is_told_until_its_next_time(world):
    now = int(loader.time.time())
    is_due(world, now + 2 * HOUR)
    said = takes_over(world, now + 30)
    assert said.startswith(
        f"the job of {TIMER} was due at {loader.format_utc(now + 30)}, and no node"
    )
    assert JOB not in world.systemd.started
    world.passes(HOUR)
    world.run()
    assert world.status()["warning"] == said
    world.passes(2 * HOUR)
    world.leads("node2", term=8, rank=loader.Rank(loader.Tier.PREFERRED, 0, 1))
    world.run()
    assert world.status()["warning"] == ""


def test_a_job_that_is_still_to_come_was_not_missed(world):
    later = int(loader.time.time()) + HOUR
    is_due(world, later)
    assert takes_over(world, later) == ""


@pytest.mark.parametrize(("state", "seconds"), [("waiting", HOUR), ("running", -60)])
def test_the_active_node_tells_the_others_of_a_job_until_it_has_ended(world, state, seconds):
    at = int(loader.time.time()) + seconds
    is_due(world, at, state)
    world.run()
    world.run()
    assert world.shown_to("node2").job_due_times == {TIMER: at}
    assert world.status()["warning"] == ""
