"""Files as people and Windows save them: read right, or refused in a sentence with the cause."""

import json

import pytest

from deploy import CommandError
from deploy.__main__ import MAX_LINE_CHARS, truncate_line
from deploy.cloud_init import render_user_data
from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.plan import build_plan
from deploy.cluster.settings import Settings, read_cluster_toml
from deploy.cluster.setup_files import read_setup_files
from deploy.release.signing import read_public_key, sign_data
from deploy.util.files import write_atomically
from tests.conftest import CHECKOUT
from tests.support.ssh_keys import make_ssh_key

NODES = (CHECKOUT / "nodes_info.json").read_text()
SAVED = {
    "with a byte-order mark": "utf-8-sig",
    "by PowerShell": "utf-16",
}


@pytest.mark.parametrize("encoding", SAVED.values(), ids=SAVED)
def test_text_is_read_in_the_encoding_that_it_names(tmp_path, encoding):
    config, nodes = tmp_path / "cluster.toml", tmp_path / "nodes_info.json"
    config.write_text('name = "café"\r\nnodes = 5\r\n', encoding=encoding)
    nodes.write_text(NODES, encoding=encoding)
    key = make_ssh_key(tmp_path / "id", "me").with_suffix(".pub")
    text = key.read_text()
    key.write_text(text, encoding=encoding)
    assert read_cluster_toml(config) == {"name": "café", "nodes": 5}
    assert read_nodes_info(nodes) == json.loads(NODES)
    assert read_public_key(key) == text.strip()


@pytest.mark.parametrize("target", ["/dev/null", "/proc/self/fd/{}"])
def test_what_is_no_plain_file_keeps_its_place_and_gets_what_is_written(tmp_path, target):
    link = tmp_path / "link"  # the device itself would be lost if this failed
    with (tmp_path / "out").open("w") as out:
        link.symlink_to(target.format(out.fileno()))
        write_atomically(link, b"a page")
    assert link.is_symlink()
    assert (tmp_path / "out").read_text() == "a page" * ("fd" in target)


def test_a_tag_may_have_the_name_of_a_setting_where_nothing_else_can_be_meant(tmp_path):
    config = tmp_path / "cluster.toml"
    config.write_text('tags = { name = "web" }\n')
    assert read_cluster_toml(config) == {"tags": ("name=web",)}


WRONG_SCRIPTS = {
    "Windows line ends": (b"#!/bin/sh\r\nexit 0\r\n", "Windows line ends"),
    "a byte-order mark": (b"\xef\xbb\xbf#!/bin/sh\n", "a byte-order mark"),
    "UTF-16": ("#!/bin/sh\n".encode("utf-16"), "UTF-16"),
}


@pytest.mark.parametrize(("content", "why"), WRONG_SCRIPTS.values(), ids=WRONG_SCRIPTS)
def test_a_script_that_no_node_could_run_is_refused(tmp_path, content, why):
    script = tmp_path / "setup.sh"
    script.write_bytes(content)
    with pytest.raises(CommandError, match=f"{why}.*, and no node could run it: save it as UTF-8"):
        read_setup_files([str(script)])


def test_a_certificate_is_no_key_and_a_key_that_all_may_read_signs_nothing(tmp_path):
    key = make_ssh_key(tmp_path / "id", "me")
    certificate = tmp_path / "id-cert.pub"
    certificate.write_text("ssh-ed25519-cert-v01@openssh.com AAAA me\n")
    with pytest.raises(CommandError, match="a certificate: name the key's own"):
        read_public_key(certificate)
    key.chmod(0o777)
    with pytest.raises(CommandError, match=f"others may read it: `chmod 600 {key}`"):
        sign_data(key, b"a release")


def test_an_ssh_keygen_that_takes_no_such_key_is_quoted(tmp_path, stand_in):
    key = make_ssh_key(tmp_path / "id", "me")
    stand_in("ssh-keygen", "echo 'ED25519 keys are not allowed in FIPS mode' >&2; exit 1")
    with pytest.raises(CommandError, match=r"not a public SSH key.*ED25519 keys are not allowed"):
        read_public_key(key)


def test_thousands_of_ranges_and_nodes_are_answered_at_once():
    """Each took minutes: the test run's own limit would be over."""
    ranges = [f"10.{i >> 8}.{i & 255}.0/25" for i in range(20_000)]
    plan = build_plan(Settings(http_from=(*ranges, "10.0.0.0/16")))
    assert len({rule.source for rule in plan.firewall if "Http" in rule.name}) > 19_000
    entry = json.loads(NODES)["node1"]
    many = {f"node{i}": entry for i in range(100_001)}
    cluster = {"bootstrap_url": "http://w/b", "cluster_key": "0" * 64, "allowed_signers": ""}
    with pytest.raises(CommandError, match="more than the 64 KB that Azure takes: use fewer nodes"):
        render_user_data("node1", many, Settings(), setup={}, **cluster)


def test_what_is_quoted_of_a_large_value_leaves_the_file_and_the_remedy():
    line = truncate_line(f"cluster.toml: name = {'x' * 50_000}: use letters.")
    assert len(line) < MAX_LINE_CHARS + 10
    assert (line[:20], line[-12:]) == ("cluster.toml: name =", "use letters.")
