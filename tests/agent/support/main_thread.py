"""Fail every run in which the agent's main thread waits for a program that it should not.

That thread votes. If it waits for systemd on the last voter, the active node can lose its lease.
"""

import sys
import threading
import traceback

SAFETY_FUNCTIONS = {"demote_node", "ensure_keeper", "replace_agent"}
"""Safety depends on the answers that these get."""

ACTIVE_NODE_FUNCTIONS = {
    "start_service",
    "start_early_sentinels",
    "release_inhibited_units",
    "retry_units",
    "change_triggers",
}


def report_blocking_call(argv):
    """Print a traceback, which fails the test, if the caller must not wait for a program."""
    if threading.current_thread() is not threading.main_thread():
        return
    callers = {frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe())}
    if "run_main_loop" in callers and callers.isdisjoint(SAFETY_FUNCTIONS | ACTIVE_NODE_FUNCTIONS):
        print(f"The main thread waits for {argv}. Use SYSTEMD_QUEUE. Traceback:", file=sys.stderr)
        traceback.print_stack()


def watch_programs():
    """Check each program that this process starts. This can't be undone."""

    def check_event(event, arguments):
        if event in ("subprocess.Popen", "os.system", "os.posix_spawn"):
            report_blocking_call(arguments[:2])

    sys.addaudithook(check_event)
