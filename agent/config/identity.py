"""Which node this is, by Azure's metadata service."""

import contextlib
import json
import logging
import time
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import requests

from agent import ConfigError
from agent.config.nodes_info import (
    ADDRESS_PATTERN,
    VM_NAME_PATTERN,
    find_node_by_vm_name,
    read_nodes,
)
from agent.config.release import load_current_release
from agent.util.background import BackgroundWorker
from agent.util.files import read_optional_text, try_write_atomic
from agent.util.http_client import http_request
from agent.util.http_types import RequestError
from agent.util.json_codec import read_json, to_json
from agent.util.paths import Paths

METADATA_URL = "http://169.254.169.254/metadata"
INSTANCE_DOCUMENT = "instance?api-version=2021-02-01&format=json"
UNKNOWN_IDENTITY_MESSAGE = "the instance metadata service does not say who this node is"
LOAD_BALANCER_DOCUMENT = "loadbalancer?api-version=2020-10-01&format=json"
SHARED_DISK_NAME = "active"
"""The name of the disk that goes with the role, in the cluster's own resource group."""


PRODUCT_UUID_PATH = "sys/class/dmi/id/product_uuid"
"""Names the machine, also to `join.sh`. A copy of its disk runs on a machine with another one."""


class Identity(NamedTuple):
    """What Azure's metadata service says of this node, or `elsewhere`."""

    name: Annotated[str, "name"]  # the machine's, which may differ from the node's
    private_ip: Annotated[str, "private_ip"]
    public_ip: Annotated[str, "public_ip"] = ""  # "" while the load balancer does not know the node
    zone: Annotated[str, "zone"] = ""
    # where the cluster's disk is attached, "" if it is not
    disk_lun: Annotated[str, "disk_lun"] = ""


def fetch_metadata(
    session: requests.Session, document: str, timeout_seconds: float, content: str | None = None
) -> Any:
    """A document's JSON; None for a 404, or if `content` was sent. Raises `Unanswered`."""
    answer = http_request(
        session,
        f"{METADATA_URL}/{document}",
        timeout_seconds=timeout_seconds,
        max_body_bytes=1 << 20,
        headers={"Metadata": "true"},
        content=content,
    )
    if answer.status == 404 and content is None:
        return None
    if answer.status != 200:
        raise RequestError(f"status {answer.status}")
    if not answer.is_complete:  # the greatest has 87 KB of user data, and 50 tags twice
        raise RequestError("an answer of more than 1 MB")
    try:
        return None if content else json.loads(answer.body)
    except (ValueError, RecursionError) as error:
        raise RequestError("not JSON") from error


def find_shared_disk_lun(compute: Any) -> str:
    """Where the cluster's disk is attached to this node, "" if it is not."""
    with contextlib.suppress(KeyError, TypeError, AttributeError, ValueError):
        group = compute["resourceId"].partition("/providers/")[0]
        own = f"{group}/providers/Microsoft.Compute/disks/{SHARED_DISK_NAME}".lower()
        for disk in compute["storageProfile"]["dataDisks"]:
            if disk["managedDisk"]["id"].lower() == own:
                return str(int(disk["lun"]))
    return ""


def fetch_frontend_ip(session: requests.Session, private_ip: str) -> str:
    """The load balancer's public address of this node, "" if unknown. It is only shown."""
    try:
        document = fetch_metadata(
            session, LOAD_BALANCER_DOCUMENT, 0.3
        )  # the name must not wait for long
        for pair in document["loadbalancer"]["publicIpAddresses"] if document else ():
            if pair["privateIpAddress"] == private_ip:
                return str(pair["frontendIpAddress"])
    except (RequestError, KeyError, TypeError, AttributeError) as error:
        logging.info("Load balancer metadata service: no public IP known: %s", error)
    return ""


def fetch_identity(session: requests.Session) -> Identity:
    """Ask for this node's name and addresses. Raises `Unanswered`."""
    document = fetch_metadata(session, INSTANCE_DOCUMENT, 15)  # after a boot it may take ten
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
        raise RequestError("no name or no private address in it") from error
    if not VM_NAME_PATTERN.fullmatch(identity.name) or not ADDRESS_PATTERN.fullmatch(
        identity.private_ip
    ):
        raise RequestError(f"a name or an address that is none: {identity.name[:80]!r}")
    public_ip = fetch_frontend_ip(session, identity.private_ip)
    return identity._replace(public_ip=public_ip or identity.public_ip)


def find_non_azure_identity(paths: Paths) -> Identity | None:
    """Who this node is, if its entry names the machine by its UUID: it is not on Azure."""
    uuid = (read_optional_text(Path(paths.root, PRODUCT_UUID_PATH)) or "").strip().lower()
    with contextlib.suppress(ConfigError):
        release = load_current_release(paths)
        nodes = release.nodes if release else read_nodes(paths)
        if name := uuid and find_node_by_vm_name(nodes, uuid):
            return Identity(uuid, nodes[name]["private_ip"], nodes[name]["public_ip"])
    return None


def resolve_identity(
    fetcher: BackgroundWorker[Identity], paths: Paths, timeout_seconds: float, until_seconds: float
) -> Identity:
    """Say who this node is, or was in an earlier run of this boot. Raises `BadInput` if unknown.

    A node without a name has nothing else to do. So it waits until there is just time left for a
    short look before `until_seconds` (of `time.monotonic()`).
    """
    logging.info("Reading instance metadata service")
    known: Identity | None = read_json(paths.identity, Identity)
    if known is None:
        timeout_seconds = until_seconds - time.monotonic() - 5 * timeout_seconds
    identity = find_non_azure_identity(paths) or fetcher.result(timeout_seconds)
    if not isinstance(identity, Identity):
        logging.warning("Instance metadata service: %s", identity or "no answer yet")
        if known is None:
            raise ConfigError(UNKNOWN_IDENTITY_MESSAGE)
        logging.info("Using the identity known for this boot")
        identity = known
    elif identity != known:
        try_write_atomic(paths.identity, json.dumps(to_json(identity)))
    logging.info("Local node name: %s", identity.name)
    logging.info("Local node private IP: %s", identity.private_ip)
    logging.info("Reading load balancer metadata service")
    logging.info("Local node public IP: %s", identity.public_ip or "not known, in no pool yet")
    return identity
