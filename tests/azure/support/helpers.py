"""Helpers that create a cluster, take snapshots of it, and send requests to the fake."""

import base64
import copy
import json
import pickle
import re
from contextlib import contextmanager

import requests

from deploy.azure.diff import merge_desired
from deploy.azure.immutable_settings import ImmutableSettings
from deploy.azure.resources import ResourceGroupScope, build_custom_data, build_resources
from deploy.cluster.plan import build_plan
from deploy.cluster.settings import Settings
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME, SSH_KEY, Operator, write_private
from tests.azure.support.fake_azure.routes import get_routes
from tests.azure.support.fake_azure.server import TOKEN, open_fake_azure

MUTATING_METHODS = ("PUT", "DELETE", "PATCH", "POST")
SCOPE = ResourceGroupScope(SUBSCRIPTION, NAME)
NETWORK = "network network"
ADDRESS = "public address node1PublicIp"
FIREWALL = "firewall node1-nsg"
BALANCER = "load balancer loadBalancer"
NIC = "network interface node1-nic"
VM = "virtual machine node1"
IMMUTABLE_SETTINGS = ImmutableSettings(
    "cluster0123456789abcdef", "Standard_ZRS", "StandardV2", "true"
)
ACCOUNT = f"storage account {IMMUTABLE_SETTINGS.storage_account}"


@contextmanager
def open_operator(certificate, directory):
    """Yield an operator with a fake of Azure on a port of its own."""
    with open_fake_azure(*certificate) as azure:
        yield Operator(azure, directory, certificate[0])


def run_up(operator, *options):
    """Run `azure up`, expect success, clear the request log, and return the operator."""
    operator.run("up", "--yes", *options).expect_success()
    operator.azure.log.records.clear()
    return operator


CLUSTER_CACHE = {}
"""The Azure resources and state files that the first `up` created, by the fake's URL."""


def create_cluster(operator):
    """Give the operator a cluster with default settings, and return the operator.

    Only the first call for a server runs `azure up`. Later calls restore a copy of its result.
    """
    azure = operator.azure
    if azure.url not in CLUSTER_CACHE:
        run_up(operator)
        azure.snapshot()  # Waits for pending operations.
        pickled = pickle.dumps((azure.groups, azure.resources, azure.accounts))
        files = {file.name: file.read_bytes() for file in operator.state.iterdir()}
        # Give the storage account a fixed name. Pickled strings must keep their length.
        (old,) = (name.encode() for name in azure.accounts)
        new = IMMUTABLE_SETTINGS.storage_account.encode()
        files = {name: content.replace(old, new) for name, content in files.items()}
        CLUSTER_CACHE[azure.url] = pickled.replace(old, new), files, bytes(operator.folder)
    pickled, files, first_folder = CLUSTER_CACHE[azure.url]
    azure.groups, azure.resources, azure.accounts = pickle.loads(pickled)  # noqa: S301 - pickled above
    operator.state.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, content in files.items():
        write_private(operator.state / name, content.replace(first_folder, bytes(operator.folder)))
    return operator


def list_mutations(azure):
    """Return the logged requests that change something, leaving out sign-ins."""
    return [
        item
        for item in azure.log.list_requests(*MUTATING_METHODS)
        if not item.path.endswith("/token")
    ]


def take_snapshot(operator):
    """Return all resources and files, with placeholders for the cluster's random key and names."""
    everything = decode_custom_data(operator.azure.snapshot())
    everything["files"] = {
        account: {name: normalize_release(files) for name, files in containers.items()}
        for account, containers in everything["files"].items()
    }
    text = json.dumps(everything, sort_keys=True, default=bytes.decode)
    key = operator.key
    tag = operator.azure.groups[NAME]["tags"]["key"]
    port = operator.azure.url.rsplit(":", 1)[1]
    text = text.replace(f":{port}", ":PORT")  # Without the colon, the digits could match a name.
    text = re.sub(" cluster=[0-9a-f]{16}", " cluster=IDENTITY", text)
    text = re.sub(r"\bcluster[0-9a-f]{16}\b", "ACCOUNT", text)
    return json.loads(text.replace(key, "KEY").replace(tag, "TAG"))


def normalize_release(files):
    """Return the web site's files without the release's generation, time and signature.

    An interrupted publication uses up a generation, so equal releases can have different numbers.
    """
    normalized = {
        name: data for name, data in files.items() if not re.match(r"bootstrap/releases/\d+/", name)
    }
    if "bootstrap/release.json" in normalized:
        release = json.loads(normalized["bootstrap/release.json"])
        normalized["bootstrap/release.json"] = release | {"generation": "N", "published": "THEN"}
        number = f"bootstrap/releases/{release['generation']}/release.json"
        assert files[number] == files["bootstrap/release.json"]
        assert files[f"{number}.sig"] == normalized.pop("bootstrap/release.json.sig")
    return normalized


def decode_custom_data(value):
    """Return a copy of a JSON value with every `customData` decoded from Base64."""
    if isinstance(value, dict):
        return {
            key: base64.b64decode(inner).decode()
            if key == "customData"
            else decode_custom_data(inner)
            for key, inner in value.items()
        }
    return [decode_custom_data(inner) for inner in value] if isinstance(value, list) else value


# ---------------------------------------------------------------- single requests


def get_planned_resource(key):
    """Return the resource with this key from the default plan."""
    plan = build_plan(Settings(name=NAME, ssh_from=("203.0.113.254/32",)))
    return {item.key: item for item in build_resources(plan, SCOPE, IMMUTABLE_SETTINGS, SSH_KEY)}[
        key
    ]


def build_creation_body(key):
    """Return the body of the PUT request that creates the resource with this key."""
    body = merge_desired(get_planned_resource(key).create_only_body, get_planned_resource(key).body)
    if key == VM:
        body = merge_desired(build_custom_data("#cloud-config"), body)
    return copy.deepcopy(body)


def send_request(operator, method, path, body=None, version=""):
    """Send an authenticated request to the fake, by default with a supported API version."""
    versions = (
        item.api_version for item in get_routes() if item.method == method and item.path.match(path)
    )
    return requests.request(
        method,
        operator.azure.url + path,
        params={"api-version": version or next(versions)},
        json=body,
        headers={"Authorization": f"Bearer {TOKEN}"},
        verify=str(operator.certificate),
        timeout=60,
    )


def get_error_code(response):
    """Assert that a response is an error, and return Azure's error code."""
    assert response.status_code >= 400, response.text
    return str(response.json()["error"]["code"])
