"""Determines this node's name and addresses from the Azure Instance Metadata Service."""

import contextlib
import json
import logging
import time
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import requests

from agent import ConfigError, UnknownIdentityError
from agent.config.nodes_info import (
    ADDRESS_PATTERN,
    VM_NAME_PATTERN,
    find_node_by_vm_name,
    read_nodes,
)
from agent.config.release import load_current_release
from agent.util.background import BackgroundWorker
from agent.util.containment import contain
from agent.util.files import read_optional_text, try_write_atomic
from agent.util.http_client import http_request
from agent.util.http_types import RequestError
from agent.util.json_codec import OMIT_IF_DEFAULT, read_json, to_json
from agent.util.paths import Paths

METADATA_URL = "http://169.254.169.254/metadata"
INSTANCE_DOCUMENT = "instance?api-version=2021-02-01&format=json"
UNKNOWN_IDENTITY_MESSAGE = "could not get the VM's name from the Azure instance metadata service"
LOAD_BALANCER_DOCUMENT = "loadbalancer?api-version=2020-10-01&format=json"
SHARED_DISK_NAME = "active"
"""The name of the shared disk that the active node mounts, in the cluster's resource group."""


PRODUCT_UUID_PATH = "sys/class/dmi/id/product_uuid"
"""This identifies the machine, here and in `join.sh`. A clone of its disk gets another UUID."""


class Identity(NamedTuple):
    """The name, addresses and placement of the machine that this node runs on."""

    # The VM's name (its UUID outside Azure), which may differ from the node's name.
    name: Annotated[str, "name"]
    private_ip: Annotated[str, "private_ip"]
    # This is "" until the load balancer knows the node.
    public_ip: Annotated[str, "public_ip"] = ""
    zone: Annotated[str, "zone"] = ""
    # The LUN of the shared disk, or "" if that is not attached.
    disk_lun: Annotated[str, "disk_lun"] = ""
    # The ports that the load balancer forwards to this node, such as "443/tcp", if they are known.
    forwarded_ports: Annotated[tuple[str, ...], "forwarded_ports", OMIT_IF_DEFAULT] = ()


def fetch_metadata(
    session: requests.Session, document: str, timeout_seconds: float, content: str | None = None
) -> Any:
    """Return a parsed JSON document from Azure's metadata service, or None for a 404.

    If `content` is given, it is POSTed and None is returned. Raises `RequestError`.
    """
    response = http_request(
        session,
        f"{METADATA_URL}/{document}",
        timeout_seconds=timeout_seconds,
        max_body_bytes=1 << 20,
        headers={"Metadata": "true"},
        content=content,
    )
    if response.status == 404 and content is None:
        return None
    if response.status != 200:
        raise RequestError(f"HTTP status {response.status}")
    if not response.is_complete:  # The largest real one has 87 KB of user data and 50 tags, twice.
        raise RequestError("the response of the Azure metadata service is larger than 1 MB")
    try:
        return None if content else json.loads(response.body)
    except (ValueError, RecursionError) as error:
        raise RequestError(
            "the response of the Azure metadata service is not valid JSON"
        ) from error


def find_shared_disk_lun(compute: Any) -> str:
    """Return the shared disk's LUN from Azure's `compute` metadata, or "" if not attached."""
    with contextlib.suppress(KeyError, TypeError, AttributeError, ValueError):
        resource_group_id = compute["resourceId"].partition("/providers/")[0]
        shared_disk_id = (
            f"{resource_group_id}/providers/Microsoft.Compute/disks/{SHARED_DISK_NAME}".lower()
        )
        for disk in compute["storageProfile"]["dataDisks"]:
            if disk["managedDisk"]["id"].lower() == shared_disk_id:
                return str(int(disk["lun"]))
    return ""


def find_frontend_ip(document: Any, private_ip: str) -> str:
    """Return this node's public IP from the load balancer's metadata, or "" if it has none."""
    with contextlib.suppress(KeyError, TypeError):
        for pair in document["loadbalancer"]["publicIpAddresses"]:
            if pair["privateIpAddress"] == private_ip:
                return str(pair["frontendIpAddress"])
    return ""


def list_forwarded_ports(document: Any, private_ip: str) -> tuple[str, ...]:
    """Return the ports of this node that the load balancer's metadata has rules for."""
    with contextlib.suppress(KeyError, TypeError, AttributeError):
        ports = {
            f"{rule['backendPort']}/{rule['protocol'].lower()}"
            for rule in document["loadbalancer"]["inboundRules"]
            if rule["privateIpAddress"] == private_ip
        }
        return tuple(sorted(ports))
    return ()


def add_load_balancer_metadata(session: requests.Session, identity: Identity) -> Identity:
    """Return the identity with the node's public IP and forwarded ports, if Azure tells them."""
    try:
        # These are only reported, so they must not delay the rest of the identity.
        document = fetch_metadata(session, LOAD_BALANCER_DOCUMENT, timeout_seconds=0.3)
    except RequestError as error:
        logging.info(
            "Could not get the public IP from the load balancer metadata service: %s", error
        )
        return identity
    return identity._replace(
        public_ip=find_frontend_ip(document, identity.private_ip) or identity.public_ip,
        forwarded_ports=list_forwarded_ports(document, identity.private_ip),
    )


def fetch_identity(session: requests.Session) -> Identity:
    """Fetch this VM's name and addresses from Azure's metadata service. Raises `RequestError`."""
    # Just after boot, the service may take ten seconds to answer.
    document = fetch_metadata(session, INSTANCE_DOCUMENT, timeout_seconds=15)
    try:
        compute = document["compute"]
        address = document["network"]["interface"][0]["ipv4"]["ipAddress"][0]
        identity = Identity(
            name=str(compute["name"]),
            private_ip=str(address["privateIpAddress"]),
            public_ip=str(address.get("publicIpAddress", "")),
            zone=str(compute.get("zone", "")),
            disk_lun=find_shared_disk_lun(compute),
        )
    except (KeyError, IndexError, TypeError, AttributeError) as error:
        raise RequestError(
            "the Azure metadata service did not return the VM's name and private IP address"
        ) from error
    if not VM_NAME_PATTERN.fullmatch(identity.name):
        raise RequestError(
            f"the Azure metadata service returned an invalid VM name: {identity.name[:80]!r}"
        )
    if not ADDRESS_PATTERN.fullmatch(identity.private_ip):
        raise RequestError(
            "the Azure metadata service returned an invalid IP address:"
            f" {identity.private_ip[:80]!r}"
        )
    with contain("public_address"):
        return add_load_balancer_metadata(session, identity)
    return identity


def find_non_azure_identity(paths: Paths) -> Identity | None:
    """Return the identity of a machine outside Azure, or None if this is not one.

    The cluster's node list identifies such a machine by its hardware UUID instead of a VM name.
    """
    uuid = (read_optional_text(Path(paths.root, PRODUCT_UUID_PATH)) or "").strip().lower()
    with contextlib.suppress(ConfigError):
        release = load_current_release(paths)
        nodes = release.nodes if release else read_nodes(paths)
        name = find_node_by_vm_name(nodes, uuid)
        if uuid and name:
            return Identity(uuid, nodes[name]["private_ip"], nodes[name]["public_ip"])
    return None


def resolve_identity(
    fetcher: BackgroundWorker[Identity], paths: Paths, timeout_seconds: float, until_seconds: float
) -> Identity:
    """Return this VM's name and addresses, as Azure's metadata service reports them.

    `fetcher` has already sent the request. If no answer arrives within `timeout_seconds`, the
    identity cached since the last boot is returned.

    Without a cached identity the node can do nothing else. It then waits until shortly before
    `until_seconds` (by `time.monotonic()`), and raises `ConfigError` if there is still no answer.
    """
    logging.info("Reading instance metadata service")
    cached: Identity | None = read_json(paths.identity, Identity)
    if cached is None:
        # Wait as long as possible, but leave time (0.5 s by default) for the election afterwards.
        election_reserve_seconds = 5 * timeout_seconds
        timeout_seconds = until_seconds - time.monotonic() - election_reserve_seconds
    # A machine outside Azure has no metadata service. The node list identifies it instead.
    response = find_non_azure_identity(paths) or fetcher.result(timeout_seconds)
    if isinstance(response, Identity):
        identity = response
        if cached and not identity.forwarded_ports:  # Their request has a short timeout.
            identity = identity._replace(forwarded_ports=cached.forwarded_ports)
        if identity != cached:
            try_write_atomic(paths.identity, json.dumps(to_json(identity)))
    else:
        error = response or "no response yet"
        logging.warning("Could not read the instance metadata service: %s", error)
        if cached is None:
            raise UnknownIdentityError(UNKNOWN_IDENTITY_MESSAGE)
        logging.info("Using the cached VM name and IP addresses")
        identity = cached
    logging.info("Local node name: %s", identity.name)
    logging.info("Local node private IP: %s", identity.private_ip)
    # `fetcher` has already read that service too. It is the source of the public IP.
    logging.info("Reading load balancer metadata service")
    logging.info(
        "Local node public IP: %s",
        identity.public_ip or "unknown (the VM is not in a load balancer backend pool yet)",
    )
    return identity
