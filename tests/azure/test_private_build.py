"""The public web site has a service's files only in encrypted form, and with the current key."""

import os
import random
import subprocess

import pytest

from tests.azure.support.fake_azure.model import Fault
from tests.azure.test_template_route import boot_vm, network, prepare_operator
from tests.support.builds import assert_node_installs, describe_tree, write_tree

__all__ = ["network"]

CODE = b"the team's own price formula"
PUBLISH = "active-passive publish --config cluster.toml"


def write_build(project, seed):
    """Write a build that is too large for a VM's custom data."""
    write_tree(project, {"dist/app.jar": CODE + random.Random(seed).randbytes(200_000)})


@pytest.fixture
def ann(network, operator):
    computer = prepare_operator(network, operator)
    write_build(computer.project, seed=1)
    with (computer.project / "cluster.toml").open("a") as config:
        config.write('"/opt/ledger" = "dist"\n')
    computer.type("active-passive azure up --yes")
    for name in ("node1", "node2", "node3"):
        boot_vm(network, operator, name)
    return computer


def assert_new_vm_installs_build(ann, network, operator):
    operator.azure.remove_vm("node2")
    ann.type("active-passive azure up --yes")
    boot_vm(network, operator, "node2")
    tree = describe_tree(ann.project / "dist")
    assert_node_installs(network.nodes["node2"], tree, is_first_boot=True)


def test_no_blob_has_the_text_of_the_build(ann, network, operator):
    (account,) = operator.azure.accounts.values()
    older_copy = f"bootstrap/setup/{'0' * 64}/ledger.zip"
    account.containers["$web"][older_copy] = CODE  # Earlier versions have uploaded such copies.
    account.kinds[older_copy] = "application/zip"
    write_build(ann.project, seed=2)
    ann.change(PUBLISH)
    ann.type("active-passive azure plan", code=0)
    assert_new_vm_installs_build(ann, network, operator)

    blobs = [blob for container in account.containers.values() for blob in container.items()]
    assert [name for name, content in blobs if CODE in content] == []


def test_new_vm_gets_a_large_setup_script_from_the_encrypted_release(network, operator):
    ann = prepare_operator(network, operator)
    script = b"#!/bin/sh\n# " + CODE + b"\n" + b"# A line of this script\n" * 3000
    (ann.project / "setup.sh").write_bytes(script)
    config = ann.project / "cluster.toml"
    config.write_text(config.read_text().partition("\n[service]\n")[0])
    ann.set(setup=["setup.sh"])
    ann.type("active-passive azure up --yes")
    boot_vm(network, operator, "node1")
    assert [name for name, content in operator.azure.web_files.items() if CODE in content] == []

    node = network.nodes["node1"]
    node.prepare_setup(is_first_boot=True)
    environment = os.environ | {"no_proxy": "*", "SSL_CERT_FILE": node.session.verify}
    subprocess.run(node.build_setup_command("download"), env=environment, timeout=60, check=True)
    assert (node.paths.config_dir / "setup/setup.sh").read_bytes() == script


@pytest.mark.parametrize("upload", ["release.json.sig", "ledger.zip"])
def test_interrupted_replacement_of_the_key_is_finished_as_advised(ann, network, operator, upload):
    def is_upload(request):
        return request.method == "PUT" and upload in request.path

    command = "active-passive keys replace"
    old_key = ann.read_cluster_key()
    version = network.read_release().application.version
    operator.azure.faults.append(Fault(is_upload, "refused", status=400))
    assert f"`{command}`" in ann.change(command, code=2)
    ann.change(command)
    assert ann.read_cluster_key() != old_key
    assert network.read_release().application.version == version
    ann.type("active-passive azure plan", code=0)
    assert_new_vm_installs_build(ann, network, operator)
