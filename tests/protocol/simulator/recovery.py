"""Simulate a database that has to recover its data after it was killed."""

from tests.protocol.simulator.stops import ManualStops
from tests.protocol.simulator.units import DISK, MAIN


class Recoveries(ManualStops):
    """Starts the database with the service. A recovery starts over if it is interrupted."""

    def __init__(self, *args):
        super().__init__(*args)
        self.unclean_data = set()  # The shared disk, or the nodes whose own data needs a recovery.

    def _locate_data(self, node):
        return DISK if DISK in self.conditions.extra_units else node.name

    def get_recovery_seconds(self, node):
        """Return for how long the database would recover if it started on this node now."""
        is_unclean = self._locate_data(node) in self.unclean_data
        database = self.conditions.database
        return database.recovery_seconds if database and is_unclean else 0

    def _kill_service(self, node):
        if node.service != "stopped":
            self.unclean_data.add(self._locate_data(node))
        node.recovery_began_at = None
        super()._kill_service(node)

    def _stop_service(self, node):
        node.recovery_began_at = None
        super()._stop_service(node)

    def _start_target(self, node):
        self.start_database(node)
        super()._start_target(node)

    def start_database(self, node):
        """Start the database, which first recovers its data if that is unclean."""
        node.database_started_at = began_at = self.now

        def finish_recovery():
            if node.recovery_began_at != began_at:
                return
            node.recovery_began_at = None
            self.unclean_data.discard(self._locate_data(node))
            if node.service == "waiting" and MAIN not in node.stopped_units:
                self._start_service(node)
            elif node.check == "queued":
                self._update_check(node)

        if seconds := self.get_recovery_seconds(node):
            node.recovery_began_at = began_at
            self._at_clock(node, node.boot_clock(self.now) + seconds, finish_recovery)
