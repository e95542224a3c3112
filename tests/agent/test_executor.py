"""Test the steps by which the real executor promotes a node, renews its lease and demotes it.

The simulator replaces this code with a model. So each check here also runs against the mutations
that it names, and must fail for them.
"""

import time
from dataclasses import replace

import pytest

from agent.config.identity import Identity
from agent.config.settings import read_agent_settings
from agent.protocol.state import RolePhase
from agent.rules.effects import Demote, ExtendLease, RenewLease, SaveState
from agent.runtime import keeper
from agent.runtime.executor import create_executor
from agent.runtime.keeper import is_lease_revoked, is_lease_valid
from agent.util import clocks
from agent.util.clocks import read_boot_clock
from tests.agent.support.patch_agent import AGENT_GLOBALS, IMPORTED_AGENT, agent_clock, patch_agent
from tests.protocol.simulator.agents import (
    compile_statements,
    find_missing_globals,
    mutate_modules,
    parse_agent,
)
from tests.protocol.support.mutations import EXECUTOR

TERM = 7
LEASE_SECONDS = 1000  # The clock is a fake, and advances only when a check says so.
CHECKS = []
CHECK_BY_MUTATION = {}


class Node:
    """The executor of a node that has just won an election."""

    def __init__(self, world, monkeypatch):
        self.world = world
        self.paths = world.paths
        self.monkeypatch = monkeypatch
        settings = read_agent_settings(self.paths.loader_conf)
        identity = Identity("node1", "")
        self.executor, self.state = create_executor(identity, settings, None, self.paths)
        self.set_role(RolePhase.STARTING)

    def set_role(self, role):
        self.executor.execute(SaveState(replace(self.state, role=role, term=TERM)))

    def renew(self, *, create_probe=False, seconds=LEASE_SECONDS):
        """Ask for a lease that ends in `seconds`, and return whether the node has it."""
        fence_at = clocks.read_raw_clock() + seconds
        effect = RenewLease(fence_at, agent_clock().time() + seconds, create_probe)
        return self.executor.execute(effect).succeeded

    def promote(self):
        assert self.renew(create_probe=True)
        self.set_role(RolePhase.SERVING)

    def fence(self):
        """Do to the files what the keeper does when the lease ends."""
        self.paths.lease_until.write_text("0\n")
        for path in (self.paths.probe, self.paths.staged_probe, self.paths.lease):
            path.unlink(missing_ok=True)

    def after_lease_is_written(self, event):
        """Make something happen between the writing of the lease and the executor's next step."""
        write = keeper.write_probe_expiry
        patch_agent(
            self.monkeypatch, write_probe_expiry=lambda *arguments: (write(*arguments), event())
        )

    def assert_lease_ends_in(self, seconds):
        assert self.paths.lease.exists()
        assert self.paths.lease_until.exists()
        remaining_seconds = self.world.read_lease_end() - read_boot_clock()
        assert remaining_seconds == pytest.approx(seconds, abs=0.02)
        expiry = time.gmtime(agent_clock().time() + seconds)
        assert self.paths.lease_until.read_text() == time.strftime("%Y%m%d%H%M%S", expiry)

    def is_served(self):
        """Return whether Apache would pass the load balancer's probe."""
        return self.paths.probe.exists() and is_lease_valid(self.paths)


def catches(*mutations):
    """Register a check, and the mutations for which it must fail."""

    def register(check):
        CHECKS.append(check)
        CHECK_BY_MUTATION.update(dict.fromkeys(mutations, check))
        return check

    return register


@catches("the keeper is not started", "the keeper gets no deadline")
def promotion_arms_keeper_and_apache(node):
    node.promote()
    assert node.is_served()
    assert node.world.systemd.keepers == [TERM]
    node.assert_lease_ends_in(LEASE_SECONDS)


@catches("Apache passes the probe before the keeper runs")
def promotion_without_keeper_serves_nothing(node):
    node.paths.probe.touch()  # A demotion could not delete this file.
    node.world.systemd.is_responding = False
    with pytest.raises(OSError, match="systemd"):
        node.promote()
    assert not node.is_served()


@catches("a lease that has run out is written", "a promotion does not check the lease")
def promotion_with_expired_lease_writes_nothing(node):
    assert not node.renew(create_probe=True, seconds=-1)
    assert not node.paths.lease.exists()
    assert not node.paths.staged_probe.exists()


@catches("the probe is created after a pause", "a promotion succeeds without its probe")
def pause_during_promotion_prevents_the_probe(node):
    node.after_lease_is_written(lambda: node.world.advance_clock(LEASE_SECONDS + 1))
    assert not node.renew(create_probe=True)
    assert not node.paths.probe.exists()


@catches("the probe is written instead of renamed")
def fencing_during_promotion_prevents_the_probe(node):
    node.after_lease_is_written(node.fence)
    with pytest.raises(FileNotFoundError):
        node.promote()
    assert not node.paths.probe.exists()


@catches("every renewal creates the probe")
def starting_node_has_lease_but_no_probe(node):
    assert node.renew()
    assert not node.paths.probe.exists()


@catches("a renewal leaves the old deadlines", "Apache gets no new deadline")
def renewal_moves_both_deadlines(node):
    node.promote()
    assert node.renew(seconds=2 * LEASE_SECONDS)
    node.assert_lease_ends_in(2 * LEASE_SECONDS)


@catches("a fenced node renews its lease", "a renewal does not check the lease")
def fenced_node_does_not_renew(node):
    assert node.renew()
    node.fence()
    assert not node.renew()
    assert not node.paths.lease.exists()


@catches("a renewal overlooks a simultaneous fencing")
def fencing_during_renewal_is_noticed(node):
    node.promote()
    node.after_lease_is_written(node.fence)
    assert not node.renew()


@catches("a dead keeper goes unnoticed")
def renewal_without_keeper_demotes_the_node(node):
    node.promote()
    node.world.systemd.kill_keeper()
    with pytest.raises(OSError) as raised:
        node.renew()
    assert raised.value.errno is None  # The agent has raised it, and no system call has failed.
    assert not node.is_served()


@catches("a deleted probe is not restored")
def deleted_probe_is_restored_during_the_lease(node):
    node.promote()
    node.paths.probe.unlink()
    assert node.renew()
    assert node.is_served()


@catches("a deleted probe is restored after the lease")
def deleted_probe_is_not_restored_after_the_lease(node):
    node.promote()
    node.paths.probe.unlink()
    node.world.advance_clock(LEASE_SECONDS + 1)
    assert not node.renew()
    assert not node.paths.probe.exists()


@catches("the rules do not learn of a fencing")
def rules_observe_that_node_was_fenced(node):
    node.promote()
    assert node.executor.observe().probe_exists
    node.fence()
    assert not node.executor.observe().probe_exists


@catches("a stop revives a lease that has ended")
def lease_is_not_extended_after_fencing(node):
    node.promote()
    node.fence()
    node.executor.execute(ExtendLease(clocks.read_raw_clock() + LEASE_SECONDS))
    assert not node.paths.lease.exists()


@catches("a demotion leaves Apache's deadline", "a demotion leaves the staged probe")
def demotion_revokes_lease_and_both_probe_files(node):
    node.promote()
    node.paths.staged_probe.touch()
    assert node.executor.execute(Demote(None)).succeeded
    assert is_lease_revoked(node.paths)
    assert not node.paths.probe.exists()
    assert not node.paths.staged_probe.exists()


def apply_mutation(mutation, monkeypatch):
    """Replace the one definition in the imported agent that the mutation changes."""
    name = mutation.scope.partition(".")[0]
    ((path, statements),) = mutate_modules(mutation).items()
    changed = [statement for statement in statements if statement not in parse_agent()]
    namespace = AGENT_GLOBALS[path]
    for missing, value in find_missing_globals([mutation], namespace, IMPORTED_AGENT).items():
        monkeypatch.setitem(namespace, missing, value)
    defined = {}
    exec(compile_statements(changed, path), namespace, defined)  # noqa: S102 - our own file
    patch_agent(monkeypatch, **{name: defined[name]})


@pytest.mark.parametrize("check", CHECKS)
def test_executor(world, monkeypatch, check):
    check(Node(world, monkeypatch))


@pytest.mark.slow
@pytest.mark.parametrize("name", EXECUTOR)
def test_mutation_of_executor_is_caught(world, monkeypatch, name):
    check = CHECK_BY_MUTATION[name]
    apply_mutation(EXECUTOR[name], monkeypatch)
    node = Node(world, monkeypatch)
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        check(node)
