"""Simulate an operator who stops and starts units, and the node's record of those stops."""

import math

from tests.protocol.simulator.safety import WrongUnits
from tests.protocol.simulator.services import Services
from tests.protocol.simulator.units import CHECK, DISK, JOB_TIMER, MAIN, PART


def has_stopped_server(node):
    """Return whether an operator has stopped more than a timer on the node.

    The agent's record does not count, or a false entry would excuse the outage that it causes.
    """
    return any(unit != JOB_TIMER for unit in node.stopped_units)


class ManualStops(Services):
    """Applies `systemctl stop` and `systemctl start`, and checks that a stopped unit stays down."""

    def list_units(self):
        """Return the units that an operator may stop."""
        return (MAIN, *self.conditions.extra_units)

    def _list_bound_units(self, unit):
        """Return a unit and those that stop with it. The check also starts with any server."""
        bound = {MAIN: (MAIN, CHECK), PART: (PART, CHECK), DISK: self.list_units()}
        return [name for name in bound.get(unit, (unit,)) if name in self.list_units()]

    def stop_service_manually(self, name, seconds):
        """Stop an active node's server, and start it again after `seconds`."""
        self.stop_unit(name, MAIN, seconds)

    def stop_unit(self, name, unit, seconds=math.inf):
        """Stop a unit on a node that serves. The operator comes back to it after `seconds`."""
        node = self.nodes[name]
        if node.service != "running" or not self.answers_probe(node):
            return
        node.stopped_units = dict.fromkeys(self._list_bound_units(unit), 0) | node.stopped_units
        if MAIN in node.stopped_units:
            self._set_service_state(node, "stopped")
        self._update_check(node)

        # This event must survive a reboot, so it is not bound to the node.
        self.at(self.now + seconds, lambda: self.end_manual_stop(name, unit))

    def end_manual_stop(self, name, unit):
        """Let the operator come back to a stopped unit, whatever the node's role is now."""
        node = self.nodes[name]
        if node.frozen:
            self.at(self.now + 1, lambda: self.end_manual_stop(name, unit))
        elif node.up and node.target_reached:
            self.start_unit(name, unit)
        else:
            self._forget_stops(node, unit)  # `status` advises a switchover, which does this.

    def start_unit(self, name, unit):
        """Start a unit on the active node, and the units that had stopped with it."""
        node = self.nodes[name]
        self._forget_stops(node, unit)
        if MAIN in self._list_bound_units(unit) and node.service != "running":
            self._start_service(node)
        if unit == PART:
            node.part_failed = self.get_service_fault(node) == "lacks a part"
        self._update_check(node)

    def _forget_stops(self, node, unit):
        """End the stop of a unit, as forget-stop@.service does."""
        for name in self._list_bound_units(unit):
            node.stopped_units.pop(name, None)
            recorded = node.recorded_manual_stops
            node.recorded_manual_stops = tuple(other for other in recorded if other != name)

    def _start_target(self, node):
        """Start all units of a promoted node, except those that are recorded as stopped."""
        for unit, cycles in node.stopped_units.items():
            if cycles > 1 and unit not in node.recorded_manual_stops:
                raise WrongUnits(f"{node.name} starts the stopped {unit} at {self.now:.0f} s")
        for unit in node.recorded_manual_stops:
            if unit not in node.stopped_units:
                raise WrongUnits(f"{node.name} wrongly keeps {unit} stopped at {self.now:.0f} s")
        node.stopped_units = dict.fromkeys(node.recorded_manual_stops, 2)
        node.target_reached = True
        node.target_waits = bool(self.conditions.extra_units)
        node.service_starts.clear()
        node.part_failed = False  # The agent resets failed units.
        if MAIN not in node.stopped_units:
            self._start_service(node)
        self._update_check(node)

    def _record_manual_stops(self, node, service, state):
        """Save the stopped units after a cycle."""
        names = service.select_stops_to_record(node.recorded_manual_stops, has_role=state.has_role)
        node.recorded_manual_stops = tuple(names)
        _, busy_until = node.systemd_busy
        is_status_current = self.now > busy_until + self.agent.SYSTEMD_QUERY_TIMEOUT_SECONDS
        if state.role == "serving" and is_status_current:
            node.stopped_units = {unit: cycles + 1 for unit, cycles in node.stopped_units.items()}
