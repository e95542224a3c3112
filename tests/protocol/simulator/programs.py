"""Run ordinary blocking code as a process of a simulated node."""

import threading


class Killed(BaseException):
    """Unwinds the code of a process that has been killed."""


class Program:
    """A function in its own thread. That runs only while the simulation waits for it.

    So the order of events still follows from the seed alone.
    """

    def __init__(self, simulation, node, function, on_exit):
        self.simulation = simulation
        self.node = node
        self.on_exit = on_exit
        self.is_running = self.is_killed = self.has_ended = False
        self.error = None
        self.own_turn = threading.Semaphore(0)
        self.simulation_turn = threading.Semaphore(0)
        threading.Thread(target=self._run, args=(function,), daemon=True).start()

    def _run(self, function):
        try:
            self._wait_for_turn()
            function()
        except BaseException as error:  # noqa: BLE001 - `on_exit` gets it in the main thread.
            self.error = error
        self.has_ended = True
        self.simulation_turn.release()

    def _wait_for_turn(self):
        self.own_turn.acquire()
        if self.is_killed:
            raise Killed

    def _give_turn(self):
        self.simulation.current = self.node
        self.is_running = True
        self.own_turn.release()
        self.simulation_turn.acquire()
        self.is_running = False

    def resume(self):
        """Let the program begin or go on, until it sleeps or ends."""
        if not self.has_ended:
            self._give_turn()
            if self.has_ended:
                self.on_exit(self.error)

    def sleep(self, seconds):
        """Let the simulation go on for a while. Only the program itself may call this."""
        if self.is_killed:
            raise Killed
        self.simulation.at(self.simulation.now + seconds, self.resume, self.node)
        self.simulation_turn.release()
        self._wait_for_turn()

    def kill(self):
        """End the program where it is, without calling `on_exit`."""
        self.is_killed = True
        if not self.has_ended:
            self._give_turn()
