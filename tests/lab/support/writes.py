"""Check the collector's log for times when two nodes ran the demo service at once.

Refused writes count too: a node must not send them, whether or not the storage accepts them.
"""

from collections import defaultdict

from tests.lab.support.sampler import measure_longest_gap


def describe_overlaps(writes):
    """Return a message for each term that has two writers or overlaps an older term.

    Both arrival times and send times are checked, since all nodes of a lab share one clock.
    """
    by_term = defaultdict(list)
    messages = []
    last_arrival = last_sent = 0.0
    for write in writes:
        by_term[write.term].append(write)
    for term, term_writes in sorted(by_term.items()):
        nodes = sorted({write.node for write in term_writes})
        if len(nodes) > 1 or term < 1:
            messages.append(f"term {term} is written by {' and '.join(nodes)}")
        arrived_early = last_arrival - min(write.received_at for write in term_writes)
        sent_early = last_sent - min(write.sent_at for write in term_writes)
        if max(arrived_early, sent_early) >= 0:
            messages.append(
                f"{nodes[0]} wrote with term {term} for {max(arrived_early, sent_early):.2f} s"
                f" before the last write of an older term, at {last_arrival:.2f}"
            )
        last_arrival = max(last_arrival, *(write.received_at for write in term_writes))
        last_sent = max(last_sent, *(write.sent_at for write in term_writes))
    return messages


def measure_write_gap(writes, since, until):
    """Return the longest time between `since` and `until` without an accepted write, in seconds."""
    return measure_longest_gap(
        (write.received_at for write in writes if write.accepted), since, until
    )


def list_active_terms(writes):
    """Return the distinct (node, term) pairs of the accepted writes, in order."""
    return list(dict.fromkeys((write.node, write.term) for write in writes if write.accepted))
