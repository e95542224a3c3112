"""Find out which node the cluster's DNS name points to, for `frontend = "dns"`."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Thread
from urllib.parse import urlsplit

from deploy.cluster.ports import HTTP_PORT
from deploy.status.reading.fetch import (
    FETCH_TIMEOUT_SECONDS,
    ClusterEndpoints,
    FetchResult,
    fetch_url,
)
from deploy.status.reading.port_probe import PortProbe


def resolve_hostname(name: str, timeout_seconds: float) -> list[str]:
    """Return the IPv4 addresses of a host name, or an empty list on failure or timeout."""
    results: SimpleQueue[list[str]] = SimpleQueue()

    def resolve() -> None:
        records = []
        with suppress(OSError, UnicodeError):
            records = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
        results.put([str(socket_address[0]) for *_, socket_address in records])

    # `getaddrinfo` has no timeout, so it runs in a thread that can be abandoned.
    Thread(target=resolve, daemon=True).start()
    try:
        return results.get(timeout=timeout_seconds)
    except Empty:
        return []


def probe_dns_frontend(
    cluster: ClusterEndpoints,
    port_probe: PortProbe | None = None,
    timeout_seconds: float = FETCH_TIMEOUT_SECONDS,
) -> FetchResult:
    """Resolve the cluster's DNS name, and probe each node that it points to, as a client would.

    On success, the body names the first node that serves, in the format of `status.json`, so that
    callers can treat it like a response from a load balancer. A caller that polls must pass the
    same `port_probe` each time, to spare the service.
    """
    frontend = urlsplit(cluster.load_balancer)
    addresses = resolve_hostname(frontend.hostname or "", timeout_seconds)
    if not addresses:
        return FetchResult(error="the DNS name cannot be resolved")
    name_by_address = {node.public_ip: node.name for node in cluster.nodes}
    node_addresses = [address for address in addresses if address in name_by_address]
    if not node_addresses:
        return FetchResult(
            error=f"the DNS name resolves to {', '.join(addresses)}, which is not a node's address"
        )

    is_http = frontend.scheme == "http"
    port = (frontend.port or HTTP_PORT) if is_http else cluster.cluster_port
    urls = [f"http://{address}:{port}/probe.html" for address in node_addresses]
    with ThreadPoolExecutor(len(urls)) as pool:
        responses = list(
            pool.map(lambda url: fetch_url(url, timeout_seconds=timeout_seconds), urls)
        )
    names = [name_by_address[address] for address in node_addresses]
    for name, address, response in zip(names, node_addresses, responses, strict=True):
        if not response.is_success:
            continue
        if not is_http:
            port_probe = port_probe or PortProbe(cluster.load_balancer, timeout_seconds)
            if error := port_probe.check(name, address).error:
                return FetchResult(
                    error=f"connecting to port {frontend.port} of {name} failed: {error}"
                )
        return FetchResult(200, body=json.dumps({"node": name}).encode())
    return FetchResult(
        error=f"the DNS name points to {' and '.join(names)}, where the health probe on port {port}"
        f" fails ({responses[0].description}). After a failover, DNS can take"
        f" {cluster.frontend_delay_seconds} s to point to the new active node"
    )
