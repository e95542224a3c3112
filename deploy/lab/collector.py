"""The storage of the lab's demonstration: takes lines of `writer`, and refuses an older term.

    python -m deploy.lab.collector FILE

Each line goes into FILE, behind the moment of its arrival (wall clock, seconds) and whether it was
"taken" or "refused". What is refused is answered and hung up on: a storage that compares the term
stops a writer from before, even one that slept through everything. A GET at the same port tells in
JSON who writes.
"""

import json
import socketserver
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from deploy.lab import COLLECTOR_IP

COLLECTOR_PORT = 7001
READ_TIMEOUT_SECONDS = 5.0
MAX_LOG_BYTES = 4 << 20
"""Of the file, an hour and a half of ten lines a second; the one before it is kept, too."""
MAX_LINE_BYTES = 200


class WriteRecord(NamedTuple):
    """A line, and when it arrived; times in seconds of the wall clock."""

    received_at: float
    accepted: bool
    node: str
    sequence: int
    sent_at: float  # the node's own
    term: int

    def __str__(self) -> str:
        verdict = "taken" if self.accepted else "refused"
        sent = f"{self.node} {self.sequence} {self.sent_at:.3f} {self.term}"
        return f"{self.received_at:.3f} {verdict} {sent}\n"


def parse_write(line: str, arrival: float, *, accepted: bool = True) -> WriteRecord:
    """A line of `writer`; raises `ValueError` for any other."""
    node, sequence, sent, term = line.split()
    if not node.isprintable():
        raise ValueError(f"{node!r} is no name")
    return WriteRecord(arrival, accepted, node, int(sequence), float(sent), int(term))


def get_rotated_path(file: Path) -> Path:
    """The file that was full."""
    return file.with_name(f"{file.name}.1")


def read_writes(file: Path) -> Iterator[WriteRecord]:
    """All that the collector has noted, as it arrived."""
    for path in (get_rotated_path(file), file):
        text = path.read_text(encoding="utf-8") if path.exists() else ""
        for line in text.splitlines(keepends=True):
            if line.endswith("\n"):  # else it is being written
                arrival, verdict, words = line.split(" ", 2)
                yield parse_write(words, float(arrival), accepted=verdict == "taken")


class Collector:
    """What was taken and refused so far, in a file of bounded size."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.highest_term = 0  # the greatest seen
        self.term_started_at = 0.0  # the first line taken of it
        self.last_writes: dict[bool, WriteRecord] = {}  # taken or not -> the newest
        self._lock = Lock()
        for write in read_writes(file):
            self._track_write(write)
        self._log = file.open("a", encoding="utf-8")

    def record_line(self, line: str) -> WriteRecord:
        """Note a line; raises `ValueError` for what is none of `writer`."""
        with self._lock:
            write = parse_write(line, time.time())
            write = write._replace(accepted=write.term >= self.highest_term)
            self._track_write(write)
            self._log.write(str(write))
            self._log.flush()
            if self._log.tell() > MAX_LOG_BYTES:
                self._log.close()
                self.file.replace(get_rotated_path(self.file))
                self._log = self.file.open("a", encoding="utf-8")
        return write

    def _track_write(self, write: WriteRecord) -> None:
        if write.accepted and write.term > self.highest_term:
            self.highest_term, self.term_started_at = write.term, write.received_at
        self.last_writes[write.accepted] = write

    def build_summary(self) -> dict[str, object]:
        """Who writes, since when, how old the last line is; and whom it refused last, in words."""
        with self._lock:
            now, taken, refused = (
                time.time(),
                self.last_writes.get(True),
                self.last_writes.get(False),
            )
        summary: dict[str, object] = {}
        if taken:
            summary = {"node": taken.node, "term": taken.term, "since": self.term_started_at}
            summary["age_seconds"] = round(now - taken.received_at, 3)
        if refused:
            ago = f"{now - refused.received_at:.0f} s ago"
            summary["refused"] = f"{refused.node} with term {refused.term}, {ago}"
        return summary


class CollectorServer(socketserver.ThreadingTCPServer):
    """A thread for each connection."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address: tuple[str, int], collector: Collector) -> None:
        self.collector = collector
        super().__init__(address, CollectorHandler)


class CollectorHandler(socketserver.StreamRequestHandler):
    """Lines of one writer, or one question."""

    server: CollectorServer
    timeout = READ_TIMEOUT_SECONDS
    disable_nagle_algorithm = True

    def handle(self) -> None:
        """Answer each line, until one is refused or none comes."""
        try:
            while line := self.rfile.readline(MAX_LINE_BYTES).decode("utf-8", "replace"):
                if line.startswith("GET "):
                    return self._send_summary()
                write = self.server.collector.record_line(line)
                term = self.server.collector.highest_term
                answer = (
                    "taken" if write.accepted else f"refused: term {write.term} is before {term}"
                )
                self.wfile.write(f"{answer}\n".encode())
                if not write.accepted:
                    return None
        except ValueError:
            self.wfile.write(b"refused: use node, sequence, seconds, term\n")
        except OSError:
            pass  # the writer is gone, or silent for too long
        return None

    def _send_summary(self) -> None:
        while self.rfile.readline(MAX_LINE_BYTES).strip():
            pass
        body = json.dumps(self.server.collector.build_summary())
        head = "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\nConnection: close"
        self.wfile.write(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


if __name__ == "__main__":
    CollectorServer((COLLECTOR_IP, COLLECTOR_PORT), Collector(Path(sys.argv[1]))).serve_forever()
