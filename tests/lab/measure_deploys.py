"""Measures what deploys in place cost the clients of the shop example, beside a plain restart.

Run it as root, on an idle machine. It exits with 1 if a limit is missed:

    python -m tests.lab.measure_deploys [--large]
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.lab.support.cluster import repeat_in_background, run_lab
from tests.lab.support.switching_shop import ANSWERS_500, CRASHES, SwitchingShop, fetch
from tests.support.builds import write_tree

POLL_SECONDS = 0.05
LARGE_FILES = 40_000
LARGE_FILE_BYTES = 7_500
SOCKET_SERVER = """\
import contextlib, select, signal, socket
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))  # It finishes the request in hand.
listener = socket.socket(fileno=3)
while not stops:
    if select.select([listener], [], [], 0.05)[0]:
        with contextlib.suppress(OSError), listener.accept()[0] as client:
            client.recv(4096)
            client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\nhello")
"""
SOCKET_FILES = {
    "hello.py": SOCKET_SERVER,
    "hello.socket": "[Socket]\nListenStream=8081\n",
    "hello.service": "[Service]\nUser=shop\nExecStart=/usr/bin/python3 -I -S /opt/shop/hello.py\n",
}


class Measurement:
    """Asks the shop and a socket unit through the load balancer, and sums up a period."""

    def __init__(self):
        self.answers = {8080: [], 8081: []}

    def ask(self, port):
        answer = fetch(port, "/latest")
        self.answers[port].append((time.monotonic(), answer))

    def run(self, name, action):
        """Print and return the seconds until the first answer and the end, and the outage."""
        began_at = time.monotonic()
        action()
        total_seconds = time.monotonic() - began_at
        time.sleep(3)
        shop, socket = ([a for a in each if a[0] > began_at - 1] for each in self.answers.values())
        gaps, good_at, is_down = [], began_at, False
        for at, answer in shop:
            if answer:
                gaps += [at - good_at] * is_down
                good_at = at
            is_down = not answer
        first = next((at - began_at for at, answer in shop if answer == name), 0)
        failed = sum(not answer for _, answer in socket)
        print(
            f"RESULT {name}: first answer {first:.1f} s, end {total_seconds:.0f} s, interruptions"
            f" {[round(gap, 1) for gap in gaps]} s, {failed} of {len(socket)} failed on the socket",
            flush=True,
        )
        return first, total_seconds, gaps, failed


def write_large_files(numbers):
    write_tree(Path("large"), {f"{n // 200}/{n}": os.urandom(LARGE_FILE_BYTES) for n in numbers})


def measure(lab, *, is_large):
    """Yield the name of each limit, and whether it is met."""
    measurement = Measurement()

    def deploy(name, fault=("", ""), code=0):
        lab.write_build(name, fault)
        return measurement.run(name, lambda: lab.publish(code))

    with (
        repeat_in_background(lambda: measurement.ask(8080), POLL_SECONDS),
        repeat_in_background(lambda: measurement.ask(8081), POLL_SECONDS),
    ):
        time.sleep(10)
        restart = ("systemctl", "restart", "shop", "worker", "hello")
        _, _, plain_gaps, _ = measurement.run("restart", lambda: lab.shell("node1", *restart))
        if is_large:
            write_large_files(range(10))
        first, total_seconds, gaps, failed = deploy("good")
        yield "one interruption", len(gaps) <= 1 and sum(gaps) <= sum(plain_gaps) + 1
        yield "no failed request on the socket", not failed
        if is_large:
            return
        yield "the first answer", 0 < first <= 15
        yield "the end of `publish`", total_seconds <= 135
        _, _, gaps, failed = deploy("crash", CRASHES, code=1)
        yield "a build that does not start", sum(gaps) <= 6 and not failed
        _, _, gaps, failed = deploy("errors", ANSWERS_500, code=1)
        yield "a build that fails its check", sum(gaps) <= 25 and not failed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--large", action="store_true", help="add 40,000 files, and change ten")
    is_large = parser.parse_args().large
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        lab = SwitchingShop(Path(directory), monkeypatch)
        write_tree(Path.cwd(), SOCKET_FILES)
        entries = '"/opt/shop/hello.py" = "hello.py"\n'
        if is_large:
            write_large_files(range(LARGE_FILES))
            entries += '"/opt/large" = "large"\n'
        lab.edit('ports = ["8080"', 'ports = ["8080", "8081"')
        lab.edit("units = [", 'units = ["hello.socket", ')
        lab.edit("\n[service.files]\n", f"\n[service.files]\n{entries}")
        try:
            with lab.run():
                missed = [name for name, is_met in measure(lab, is_large=is_large) if not is_met]
        finally:
            run_lab("down")
    sys.exit(f"Missed: {', '.join(missed)}" if missed else 0)


if __name__ == "__main__":
    main()
