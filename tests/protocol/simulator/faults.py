"""Inject random faults into a simulation."""

import functools

SERVICE_FAULTS = ("fails", "waits", "ends", "hangs", "lacks a part", "a part hangs", "is skipped")
"""The ways in which a service can fail. `Services.set_service_fault` describes them."""


class Faults:
    """Injects faults that are drawn from the simulation's seed, and repairs each after a while.

    Each fault is a method that takes a node's name. The order of `kinds` is part of what a seed
    means, so changing it changes every simulation.
    """

    def __init__(self, simulation, every_seconds):
        self.simulation = simulation
        self.every_seconds = every_seconds
        self.random = simulation.random
        self.enabled = False
        self.kinds = [
            self.cut,
            self.cut_one_way,
            self.isolate,
            self.crash,
            self.reboot,
            self.hang,
            self.kill,
            self.stop_apache,
            self.step_clock,
            self.lose_state,
            self.form_ring,
            self.fail_health_under_load,
            self.refuse_probe,
        ]
        if simulation.conditions.apache_refuses:
            self.kinds.append(self.freeze)
        self.kinds += [self.pause, self.pause_several, self.slew]
        if simulation.conditions.stop_seconds:
            self.kinds += [simulation.fail_service, self.stop_service_manually]
            self.kinds += [
                simulation.restart_helper_externally,
                simulation.begin_job,
                self.slow_down_systemd,
            ]
            # In every cluster, these would leave too little time with an active node.
            if self.random.random() < 0.5:
                self.kinds += [self.break_service, self.break_service_everywhere]
        if simulation.conditions.extra_units:
            # These matter only on the active node, and mostly in combination.
            self.kinds += 4 * [self.stop_any_unit, simulation.fail_service, self.break_service]
            self.kinds += 2 * [self.break_service_everywhere]
        if simulation.conditions.paces:
            self.kinds += [self.change_pace, self.change_pace, self.restart_as_planned]
        if simulation.timing.look_seconds < simulation.timing.period_seconds:
            self.kinds += [self.die_at_exit, self.die_in_start_up, self.start_late]
            self.kinds += [self.start_twice, self.kill_for_a_period, self.stall]

    def start(self):
        """Inject a fault about every `every_seconds`, until `stop` is called."""
        self.enabled = True
        self._schedule_next()

    def _schedule_next(self):
        wait = self.random.expovariate(1 / self.every_seconds)
        self.simulation.at(self.simulation.now + wait, self._inject)

    def _inject(self):
        if self.enabled:
            self.random.choice(self.kinds)(self.random.choice(self.simulation.order))
            self._schedule_next()

    def _schedule_repair(self, action):
        timing = self.simulation.timing
        longest = self.random.choice([0.1, 1, 3])
        unit = self.random.choice([timing.period_seconds, timing.look_seconds])
        wait = self.random.uniform(0, longest * 2 * unit)
        self.simulation.at(self.simulation.now + wait, action)

    def stop(self):
        """Stop injecting faults and repair everything except broken services and stopped units."""
        self.enabled = False
        simulation = self.simulation
        simulation.refuse_probe(simulation.order, 0)
        simulation.slow_down_systemd(simulation.order, 0, 0)
        simulation.heal()
        simulation.failing_under_load.clear()
        simulation.unhealthy.clear()
        for name, node in simulation.nodes.items():
            node.apache_up = True
            node.dies_at = ""
            node.late_seconds = 0.0
            if node.paused:
                simulation.resume(node)
            if node.paused or node.slew:
                node.set_rates(simulation.now)
            if not node.up or name in simulation.stopped_timers:
                simulation.boot(name)
            simulation.thaw(name)
            if abs(node.wall_clock_error(simulation.now)) > 0.001:
                right = functools.partial(simulation.correct_clock, node)
                simulation.at(simulation.now + 1, right, node)

    def pause(self, name):
        """Pause the VM with all its clocks. The wall clock may be corrected afterwards."""
        longest = self.random.choice([1.0, 5.0, 30.0])
        self._pause(name, self.random.uniform(0, longest))

    def pause_several(self, _):
        """Pause two VMs at once, for different durations."""
        for name in self.random.sample(self.simulation.order, 2):
            self._pause(name, self.random.uniform(0, 10))

    def _pause(self, name, seconds):
        step_after = self.random.choice([0.0, 1.0, 5.0, None])
        self.simulation.pause(name, seconds, step_after)

    def slew(self, name):
        """Slew the clocks of one or two nodes at a time daemon's maximum rate."""
        for slewed in sorted({name, self.random.choice(self.simulation.order)}):
            rate = self.random.choice([-1, 1]) * self.random.choice([0.0834, 0.1])
            self.simulation.slew(slewed, rate, self.random.uniform(0, 30))

    def restart_as_planned(self, name):
        """Reboot gracefully at the next full minute, as `shutdown -r 02:00` does."""
        simulation = self.simulation
        minute = (simulation.now // 60 + 1) * 60 + self.random.uniform(0, 1)
        seconds = 1.5 * simulation.slowest_timing.look_seconds + simulation.conditions.stop_seconds

        def leave():
            node = simulation.nodes[name]
            if node.up and not node.frozen:
                simulation.leave(name)
                simulation.at(simulation.now + seconds, lambda: self.reboot(name), node)

        simulation.at(minute, leave)

    def fail_health_under_load(self, name):
        """Make the node's health check fail whenever the node is active."""
        if name not in self.simulation.failing_under_load:
            self.simulation.fail_health_under_load(name)
            self._schedule_repair(lambda: self.simulation.failing_under_load.discard(name))

    def change_pace(self, name):
        """Give one node another pace, as if it were the first to accept new settings."""
        self.simulation.set_pace(name, *self.random.choice(self.simulation.conditions.paces))

    def cut(self, name):
        """Cut the link to one peer in both directions."""
        other = self.random.choice([peer for peer in self.simulation.order if peer != name])
        self.simulation.cut(name, other)
        self._schedule_repair(lambda: self._restore_links({(name, other), (other, name)}))

    def cut_one_way(self, name):
        """Cut the link to one peer in one direction."""
        other = self.random.choice([peer for peer in self.simulation.order if peer != name])
        self.simulation.cut(name, other, one_way=True)
        self._schedule_repair(lambda: self._restore_links({(name, other)}))

    def isolate(self, name):
        """Cut the links to all peers."""
        pairs = {
            pair
            for peer in self.simulation.order
            if peer != name
            for pair in ((name, peer), (peer, name))
        }
        self.simulation.cuts |= pairs
        self._schedule_repair(lambda: self._restore_links(pairs))

    def form_ring(self, _):
        """Connect each node to its two neighbours only. With three nodes, cut one link."""
        order = list(self.simulation.order)
        self.random.shuffle(order)
        count = len(order)
        pairs = {
            (order[i], order[j])
            for i in range(count)
            for j in range(count)
            if i != j and (abs(i - j) not in (1, count - 1) or (count == 3 and {i, j} == {0, 1}))
        }
        self.simulation.cuts |= pairs
        self._schedule_repair(lambda: self._restore_links(pairs))

    def _restore_links(self, pairs):
        self.simulation.cuts -= pairs

    def crash(self, name):
        """Power the node off, and on again later."""
        if self.simulation.nodes[name].up:
            self.simulation.crash(name)
            self._schedule_repair(lambda: self._boot(name))

    def _boot(self, name):
        if not self.simulation.nodes[name].up:
            self.simulation.boot(name)

    def reboot(self, name):
        """Power the node off and on within seconds, so that it forgets a promise that binds."""
        if self.simulation.nodes[name].up:
            self.simulation.crash(name)
            self.simulation.at(
                self.simulation.now + self.random.uniform(0.5, 5), lambda: self._boot(name)
            )

    def hang(self, name):
        """Hang the agent while the rest of the VM keeps running."""
        self.simulation.hang(name)
        self._schedule_repair(lambda: self._thaw(name))

    def freeze(self, name):
        """Freeze the VM, unless its clock was just stepped. That combination is a known limit."""
        moved = self.simulation.nodes[name].clock_stepped_at
        node = self.simulation.nodes[name]
        period = self.simulation.conditions.period_seconds
        if node.up and not node.frozen and self.simulation.now - moved > 2 * period:
            self.simulation.freeze(name)
            self._schedule_repair(lambda: self._thaw(name))

    def _thaw(self, name):
        if self.simulation.nodes[name].up:
            self.simulation.thaw(name)

    def kill(self, name):
        """Kill the agent, which systemd restarts at once."""
        self.simulation.kill_agent(name)

    def kill_for_a_period(self, name):
        """Kill the agent, and leave it down until the next period boundary."""
        self.simulation.kill_agent(name, restarted=False)

    def die_at_exit(self, name):
        """Kill the agent after the last cycle of its run."""
        self.simulation.nodes[name].dies_at = "exit"

    def die_in_start_up(self, name):
        """Kill the next agent process before its first cycle."""
        self.simulation.nodes[name].dies_at = "start-up"

    def start_late(self, name):
        """Delay the start of the next agent process."""
        longest = self.random.choice([1, 3])
        late_seconds = self.random.uniform(0, longest * self.simulation.timing.look_seconds)
        self.simulation.nodes[name].late_seconds = late_seconds

    def start_twice(self, name):
        """Start a second agent manually, either now or around the next period boundary."""
        period = self.simulation.timing.period_seconds
        to_boundary = period - self.simulation.now % period + self.random.uniform(-0.7, 0.7)
        wait = self.random.choice([0.0, max(0.0, to_boundary)])
        self.simulation.at(self.simulation.now + wait, lambda: self.simulation.start(name))

    def stall(self, name):
        """Stop the current agent process until it is resumed or its watchdog expires."""
        self.simulation.stall(name)
        self._schedule_repair(lambda: self._thaw(name))

    def break_service(self, name):
        """Break one node's service, temporarily or permanently."""
        simulation = self.simulation
        seconds = self.random.choice([0.5, 3, float("inf")]) * simulation.timing.period_seconds
        others = (simulation.nodes[other] for other in simulation.order if other != name)
        if any(node.service_fault_until == float("inf") for node in others):
            seconds = 10  # At least one node must be able to serve in the end.
        simulation.set_service_fault([name], self.random.choice(SERVICE_FAULTS), seconds)

    def stop_service_manually(self, name):
        """Stop the service manually for a while."""
        longest = 3 * self.simulation.timing.period_seconds
        self.simulation.stop_service_manually(name, self.random.uniform(1, longest))

    def stop_any_unit(self, _):
        """Stop one unit on the active node. The operator forgets the first such stop."""
        simulation = self.simulation
        has_stop = any(node.stopped_units for node in simulation.nodes.values())
        seconds = self.random.uniform(1, 60) if has_stop else float("inf")
        for name in simulation.active():
            simulation.stop_unit(name, self.random.choice(simulation.list_units()), seconds)

    def slow_down_systemd(self, name):
        """Slow down systemd on one node or on all, as a package upgrade does."""
        names = self.random.choice([[name], self.simulation.order])
        seconds = self.random.uniform(0, 3 * self.simulation.timing.period_seconds)
        self.simulation.slow_down_systemd(names, self.random.choice([0.5, 1.5, 4.0, 60.0]), seconds)

    def break_service_everywhere(self, _):
        """Break the service on all nodes for a while, as an outage of its database does."""
        simulation = self.simulation
        seconds = self.random.choice([0.5, 1, 3]) * simulation.timing.period_seconds
        repairable = [
            n for n in simulation.order if simulation.nodes[n].service_fault_until < float("inf")
        ]
        simulation.set_service_fault(repairable, self.random.choice(SERVICE_FAULTS), seconds)

    def refuse_probe(self, name):
        """Make Apache refuse the probe on one node or on all, as a bad configuration does."""
        names = self.random.choice([[name], self.simulation.order])
        longest = 3 * self.simulation.timing.period_seconds
        self.simulation.refuse_probe(names, self.random.uniform(0, longest))

    def stop_apache(self, name):
        """Stop Apache for a while. The agent keeps running."""
        node = self.simulation.nodes[name]
        node.apache_up = False

        def start():
            node.apache_up = True
            self.simulation.check_single_active(node)

        self._schedule_repair(start)

    def step_clock(self, name):
        """Step the wall clock by a minute in either direction. The boot clock is unaffected."""
        if self.simulation.nodes[name].frozen:
            return  # Stepping the clock of a frozen VM is a known limit.
        self.simulation.nodes[name].wall_offset += self.random.choice([-60, 60])
        self.simulation.nodes[name].clock_stepped_at = self.simulation.now

    def lose_state(self, name):
        """Delete the election state without a reboot, in one call out of five."""
        if self.random.random() < 0.2:
            self.simulation.lose_state(name)
