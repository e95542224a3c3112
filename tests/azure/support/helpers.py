"""What the tests of `deploy azure` share: an operator with a fake, its requests, and snapshots."""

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
from tests.azure.support.fake_azure.routes import routes
from tests.azure.support.fake_azure.server import TOKEN, fake_azure

MUTATIONS = ("PUT", "DELETE", "PATCH", "POST")
SCOPE = ResourceGroupScope(SUBSCRIPTION, NAME)
NETWORK, ADDRESS, FIREWALL = "network network", "public address node1PublicIp", "firewall node1-nsg"
BALANCER, NIC, VM = (
    "load balancer loadBalancer",
    "network interface node1-nic",
    "virtual machine node1",
)
KEPT = ImmutableSettings("cluster0123456789abcdef", "Standard_ZRS", "StandardV2", "true")
ACCOUNT = f"storage account {KEPT.storage_account}"


@contextmanager
def an_operator(certificate, folder):
    with fake_azure(*certificate) as azure:
        yield Operator(azure, folder, certificate[0])


def made(operator, *options):
    """The cluster is there, and the log forgets how it came."""
    operator.run("up", "--yes", *options).done()
    operator.azure.log.records.clear()
    return operator


MADE = {}
"""By address: what the first `up` there made at Azure, and in the operator's folder."""


def create_cluster(operator):
    """The cluster is there, with the settings that nobody changed.

    An `up` makes the first one at an address; all later ones are copies of it.
    """
    azure = operator.azure
    if azure.url not in MADE:
        made(operator)
        azure.snapshot()  # nothing is under way any more
        kept = pickle.dumps((azure.groups, azure.resources, azure.accounts))
        files = {file.name: file.read_bytes() for file in operator.state.iterdir()}
        # The account gets a name that tests know, as long as its own.
        (old,), new = ([name.encode() for name in azure.accounts], KEPT.storage_account.encode())
        files = {name: content.replace(old, new) for name, content in files.items()}
        MADE[azure.url] = kept.replace(old, new), files
    kept, files = MADE[azure.url]
    azure.groups, azure.resources, azure.accounts = pickle.loads(kept)  # noqa: S301 - our own
    operator.state.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, content in files.items():
        write_private(operator.state / name, content)
    return operator


def mutations(azure):
    """The requests that changed something; sign-in does not."""
    return [r for r in azure.log.of(*MUTATIONS) if not r.path.endswith("/token")]


def snapshot(operator):
    """What exists, with what is new in every cluster (its key, its names) replaced by a word."""
    everything = decoded(operator.azure.snapshot())
    everything["files"] = {
        account: {name: without_moment(files) for name, files in containers.items()}
        for account, containers in everything["files"].items()
    }
    text = json.dumps(everything, sort_keys=True, default=bytes.decode)
    key = operator.key
    tag = operator.azure.groups[NAME]["tags"]["key"]
    port = operator.azure.url.rsplit(":", 1)[1]
    text = text.replace(f":{port}", ":PORT")  # alone its digits may be a part of any name
    text = re.sub(" cluster=[0-9a-f]{16}", " cluster=IDENTITY", text)
    text = re.sub(r"\bcluster[0-9a-f]{16}\b", "ACCOUNT", text)
    return json.loads(text.replace(key, "KEY").replace(tag, "TAG"))


def without_moment(files):
    """What a web site serves, without what is new in each release that says the same.

    A publication that was cut short leaves its number, and the next one takes another.
    """
    kept = {
        name: data for name, data in files.items() if not re.match(r"bootstrap/releases/\d+/", name)
    }
    if "bootstrap/release.json" in kept:
        release = json.loads(kept["bootstrap/release.json"])
        kept["bootstrap/release.json"] = release | {"generation": "N", "published": "THEN"}
        number = f"bootstrap/releases/{release['generation']}/release.json"
        assert files[number] == files["bootstrap/release.json"]
        assert files[f"{number}.sig"] == kept.pop("bootstrap/release.json.sig")
    return kept


def decoded(value):
    """Custom data in clear."""
    if isinstance(value, dict):
        return {
            key: base64.b64decode(inner).decode() if key == "customData" else decoded(inner)
            for key, inner in value.items()
        }
    return [decoded(inner) for inner in value] if isinstance(value, list) else value


# ---------------------------------------------------------------- single requests


def wanted(key):
    """A resource of the plan, as `up` would create it."""
    plan = build_plan(Settings(name=NAME, ssh_from=("203.0.113.254/32",)))
    return {r.key: r for r in build_resources(plan, SCOPE, KEPT, SSH_KEY)}[key]


def creation(key):
    """The body that creates it."""
    body = merge_desired(wanted(key).create_only_body, wanted(key).body)
    if key == VM:
        body = merge_desired(build_custom_data("#cloud-config"), body)
    return copy.deepcopy(body)


def send(operator, method, path, body=None, version=""):
    """A request with the version that the path's operation has."""
    known = (r.api_version for r in routes() if r.method == method and r.path.match(path))
    return requests.request(
        method,
        operator.azure.url + path,
        params={"api-version": version or next(known)},
        json=body,
        headers={"Authorization": f"Bearer {TOKEN}"},
        verify=str(operator.certificate),
        timeout=60,
    )


def code(answer):
    """Azure's code of a refusal."""
    assert answer.status_code >= 400, answer.text
    return str(answer.json()["error"]["code"])
