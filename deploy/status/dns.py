"""Where a name leads the clients of a cluster: `frontend = "dns"`."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Thread
from urllib.parse import urlsplit

from deploy.cluster.ports import HTTP_PORT
from deploy.status.fetch import FETCH_TIMEOUT_SECONDS, ClusterEndpoints, FetchResult, fetch_url


def resolve_hostname(name: str, timeout_seconds: float) -> list[str]:
    """The IPv4 addresses that a name has now; none if no answer comes in time."""
    answers: SimpleQueue[list[str]] = SimpleQueue()

    def ask() -> None:
        found = []
        with suppress(OSError, UnicodeError):
            found = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
        answers.put([str(address[0]) for *_, address in found])

    Thread(target=ask, daemon=True).start()  # `getaddrinfo` has no timeout
    with suppress(Empty):
        return answers.get(timeout=timeout_seconds)
    return []


def probe_dns_frontend(
    cluster: ClusterEndpoints, timeout_seconds: float = FETCH_TIMEOUT_SECONDS
) -> FetchResult:
    """Ask all nodes to which the name leads, as clients do that try one address after the other.

    The answer names the first node that serves there, as `status.json` does behind a load balancer.
    """
    parts = urlsplit(cluster.load_balancer)
    addresses = resolve_hostname(parts.hostname or "", timeout_seconds)
    names = {node.public_ip: node.name for node in cluster.nodes}
    if not addresses:
        return FetchResult(error="can't be found: DNS knows no address of it")
    if not names.keys() & {*addresses}:
        return FetchResult(error=f"leads to {', '.join(addresses)}, and no node is there")
    reached = [address for address in addresses if address in names]
    port = parts.port or HTTP_PORT
    urls = [f"{parts.scheme}://{address}:{port}/probe.html" for address in reached]
    with ThreadPoolExecutor(len(urls)) as pool:
        answers = [*pool.map(lambda url: fetch_url(url, timeout_seconds=timeout_seconds), urls)]
    for address, answer in zip(reached, answers, strict=True):
        if not answer.error and answer.status_code in (None, 200):
            return FetchResult(200, body=json.dumps({"node": names[address]}).encode())
    leads = " and ".join(names[address] for address in reached)
    late = f"after a failover, that may take {cluster.frontend_delay_seconds} s"
    return FetchResult(
        error=f"leads to {leads}: port {port} there: {answers[0].description}; {late}"
    )
