"""Add, change and delete every setting of a cluster on Azure, with `publish` and then `azure up`.

Each command ends with the cluster equal to the file, with a refusal that has changed nothing, or
with a notice about what only the operator can apply.
"""

import pytest

from deploy.cluster.settings import SETTING_FIELDS
from deploy.release.edit import deserialize_release
from tests.azure.support.fake_azure.identities import list_user_identities
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import list_mutations
from tests.support.setting_table import (
    LOCAL_SETTINGS,
    PUBLISHED,
    VALUES,
    read_published_value,
    write_scripts,
)
from tests.support.ssh_keys import make_ssh_key

APPLIED, NOTICE, REFUSED = "applied", "notice", "refused"
FIXED = (REFUSED, REFUSED, APPLIED)
FOR_NEW_VMS = (NOTICE, NOTICE, APPLIED)
OUTCOMES = {
    # What `azure up` does about the added, the changed and the deleted line. It applies the rest.
    **dict.fromkeys(("region", "nodes", "frontend", "public_ips", "subnet"), FIXED),
    **dict.fromkeys(("cluster_port", "web_site"), FIXED),
    **dict.fromkeys(("size", "witness_size", "image", "ssh_key"), FOR_NEW_VMS),
    "tags": (APPLIED, APPLIED, NOTICE),
    "managed_identity": (APPLIED, NOTICE, NOTICE),
    "disk_gib": (APPLIED, NOTICE, REFUSED),
    "setup": (APPLIED, APPLIED, REFUSED),
}
OTHER_LINES = {
    "setup": {"cluster_port": 80, "http_from": "Internet"},
    "secrets": {"cluster_port": 80, "setup": ["script"]},
    "ports": {"http_from": "Internet"},
}
NOTICE_WORDS = {"size": "vmSize", "witness_size": "vmSize", "disk_gib": "diskSizeGB"}


def list_sources(operator, priority):
    (rule,) = (
        rule
        for rule in operator.azure.get_firewall_rules("node2").values()
        if rule["priority"] == priority
    )
    return rule.get("sourceAddressPrefixes") or [rule["sourceAddressPrefix"]]


def read_balancer_rule(operator):
    balancer = operator.azure.get_resource("loadBalancers", "loadBalancer")
    (rule,) = balancer["properties"]["loadBalancingRules"]
    return rule["properties"]


def read_disk_size(operator):
    disks = (body for body in operator.azure.resources.values() if body["name"] == "active")
    return sum(disk["properties"]["diskSizeGB"] for disk in disks)


def is_in_effect(operator, name, value):
    """Return whether the cluster has a value, by what Azure and the release show."""
    if name in (*PUBLISHED, "setup"):
        release = deserialize_release(operator.azure.web_files["bootstrap/release.json"], "site")
        return read_published_value(release, name, operator.state / "cluster.key") == value
    if name == "managed_identity":
        vm = operator.azure.get_resource("virtualMachines", "node2")
        return list_user_identities(vm) == ([value.lower()] if value else [])
    readers = {
        "http_from": lambda: list_sources(operator, 100),
        "ssh_from": lambda: list_sources(operator, 110),
        "ports": lambda: [str(read_balancer_rule(operator)["frontendPort"])],
        "idle_minutes": lambda: read_balancer_rule(operator)["idleTimeoutInMinutes"],
        "tcp_reset": lambda: read_balancer_rule(operator)["enableTcpReset"],
        "tags": lambda: {
            k: v for k, v in operator.azure.groups[NAME]["tags"].items() if k == "team"
        },
        "disk_gib": lambda: read_disk_size(operator),
    }
    # The cluster keeps every other setting as it was created.
    return readers.get(name, lambda: VALUES[name][-1])() == value


def run_and_classify(operator, name, value, arguments):
    operator.azure.log.records.clear()
    outcome = operator.deploy(*arguments)
    if outcome.code:
        outcome.expect_error()
        assert list_mutations(operator.azure) == []
        return REFUSED
    if is_in_effect(operator, name, value):
        return APPLIED
    assert name in outcome.output or NOTICE_WORDS.get(name, name) in outcome.output, outcome.output
    return NOTICE


def test_table_has_every_setting():
    assert VALUES.keys() | LOCAL_SETTINGS == SETTING_FIELDS.keys()


@pytest.mark.rotating
@pytest.mark.parametrize("name", VALUES)
def test_setting_is_added_changed_and_deleted(standing, name):
    values = VALUES[name]
    write_scripts(standing.folder)
    if name == "ssh_key":
        for key in values[:2]:
            path = standing.folder / key.removesuffix(".pub")
            path.unlink()
            make_ssh_key(path, key)
    standing.azure.identities = {value.lower() for value in VALUES["managed_identity"]}
    publish = ("publish", "--config", "cluster.toml")
    up = standing.build_arguments("up", "--yes")
    expected = OUTCOMES.get(name, (APPLIED,) * 3)
    for step, (value, outcome) in enumerate(zip(values, expected, strict=True)):
        if step == 1 and value == values[0]:
            continue  # The setting has only two values.
        line = {name: value} if step < 2 else {}
        standing.write_settings(**OTHER_LINES.get(name, {}), **line)
        published = run_and_classify(standing, name, value, publish)
        if name in (*PUBLISHED, "setup"):
            assert published == outcome, step
        elif name in ("ssh_from", "disk_gib") and step == 2:
            # Only `azure up` looks up the default address, and no command removes a disk.
            assert published == NOTICE
        else:
            assert published in (outcome, REFUSED), step
        # One change shows that `azure up` agrees with `publish`, whose work it would only repeat.
        if name not in PUBLISHED or step == 2:
            assert run_and_classify(standing, name, value, up) == outcome, step
