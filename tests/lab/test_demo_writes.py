"""The demo's writer and collector, and the checks of their log. These tests need no lab."""

import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager

import pytest

from deploy.lab import collector, demo
from deploy.lab.collector import Collector, CollectorServer, WriteRecord, read_writes
from deploy.lab.writer import TIMEOUT_SECONDS
from deploy.status.judging.cluster_view import parse_demo_writes
from deploy.status.reading.fetch import fetch_url
from tests.lab.experiments.roles import FAULTS, choose_fault
from tests.lab.support.host import wait_for
from tests.lab.support.writes import describe_overlaps, list_active_terms, measure_write_gap
from tests.support.messages import assert_names


def make_write(arrival, node, term, *, late=0.0, accepted=True):
    return WriteRecord(arrival, accepted, node, 1, arrival - late, term)


SEEDS_AND_ROUNDS = [(1, 0), (1, 1), (2, 0)]
CLEAN_HANDOVER = [
    make_write(1, "node1", 5),
    make_write(2, "node1", 5),
    make_write(9, "node2", 7),
    make_write(10, "node2", 7),
]


def test_clean_handover_is_not_reported_as_concurrent_writes():
    assert describe_overlaps(CLEAN_HANDOVER) == []
    assert measure_write_gap(CLEAN_HANDOVER, 0.5, 10.5) == 7
    assert list_active_terms(CLEAN_HANDOVER) == [("node1", 5), ("node2", 7)]


@pytest.mark.parametrize(
    ("late", "message"),
    [
        (make_write(9.5, "node1", 5), "node2 wrote with term 7 for 0.50 s"),
        (make_write(9.5, "node1", 5, accepted=False), "node2 wrote with term 7 for 0.50 s"),
        (make_write(11, "node1", 7), "term 7 is written by node1 and node2"),
        (make_write(11, "node1", 6), "node2 wrote with term 7 for 2.00 s"),
        (make_write(12, "node1", 8, late=2.5), "node1 wrote with term 8 for 0.50 s"),
        (make_write(12, "node1", 0), "term 0 is written by node1"),
    ],
    ids=["late", "late and refused", "the same term", "a smaller term", "by its clock", "no term"],
)
def test_write_from_older_term_is_reported_as_two_active_nodes(late, message):
    assert message in "\n".join(describe_overlaps([*CLEAN_HANDOVER, late]))


@contextmanager
def run_collector(file):
    """Run a collector on loopback, and yield its port."""
    with CollectorServer(("127.0.0.1", 0), Collector(file)) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.server_address[1]
        finally:  # Otherwise pytest would wait for the thread forever.
            server.shutdown()
            thread.join()


@contextmanager
def run_writer(port, term):
    """Run the demo's writer, and yield its process."""
    command = [sys.executable, str(demo.WRITER_PATH), "127.0.0.1", str(port)]
    env = os.environ | {"CLUSTER_TERM": str(term)}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_write_collector_rejects_writes_from_older_election_term(tmp_path):
    file = tmp_path / "writes.log"

    def read_terms(*, accepted):
        return {write.term for write in read_writes(file) if write.accepted == accepted}

    with run_collector(file) as port, run_writer(port, 5) as old:
        wait_for("taken", lambda: read_terms(accepted=True) == {5}, 20)
        with run_writer(port, 6):
            assert_names(old.stdout.readline().partition(": ")[2], 5, 6)  # The two terms.
            wait_for("refused", lambda: read_terms(accepted=False) == {5}, 20)
            writes = parse_demo_writes(fetch_url(f"http://127.0.0.1:{port}/"))
    assert writes.term == 6
    assert writes.error == ""
    assert_names(writes.refused, os.uname().nodename, 5, 0)
    assert len(describe_overlaps(read_writes(file))) == 1
    with run_collector(file) as port, run_writer(port, 5):  # The term survives a restart.
        before = len([*read_writes(file)])
        wait_for("more", lambda: len([*read_writes(file)]) > before, 20)
        assert not [*read_writes(file)][-1].accepted


def test_example_service_reconnects_without_resending_lost_writes():
    sequences = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        with run_writer(listener.getsockname()[1], 5) as process:
            for answer in (b"taken\n", b"", b"taken\n"):
                link, _ = listener.accept()
                with link:
                    _, sequence, sent, term = link.recv(200).split()
                    link.sendall(answer)
                sequences.append(int(sequence))
                assert time.time() - float(sent) < TIMEOUT_SECONDS
                assert term == b"5"
            assert process.stdout.readline()  # The writer prints only its failures.
    assert sequences == sorted(set(sequences))


def test_random_fault_schedule_contains_each_fault_once_per_round():
    count = len(FAULTS)
    rounds = [
        [choose_fault(seed, round_number * count + n) for n in range(count)]
        for seed, round_number in SEEDS_AND_ROUNDS
    ]
    assert all(sorted(kinds) == sorted(FAULTS) for kinds in rounds)
    assert len({tuple(kinds) for kinds in rounds}) == len(SEEDS_AND_ROUNDS)


def test_write_collector_rejects_malformed_lines(tmp_path):
    recorder = Collector(tmp_path / "writes.log")
    for text in ("", "node1 1 2.0", "node1 1 soon 3", "node1 one 2.0 3", "a b c d e"):
        with pytest.raises(ValueError, match=r".+"):
            recorder.record_line(text)
    assert [*read_writes(recorder.file)] == []


def test_write_collector_rotates_its_log_at_size_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(collector, "MAX_LOG_BYTES", 1000)
    recorder = Collector(tmp_path / "writes.log")
    for sequence in range(100):
        recorder.record_line(f"node1 {sequence} 2.0 3")
    sizes = [path.stat().st_size for path in tmp_path.iterdir()]
    assert len(sizes) == 2
    assert max(sizes) < 1100
    kept = [write.sequence for write in read_writes(recorder.file)]
    assert kept == [*range(kept[0], 100)]
