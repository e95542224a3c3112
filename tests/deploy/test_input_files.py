"""Test input files with unusual encodings, types and sizes."""

import json
import random

import pytest

from deploy import CommandError
from deploy.__main__ import MAX_LINE_CHARS, truncate_line
from deploy.cloud_init import render_user_data
from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.plan import build_plan
from deploy.cluster.secret_files import add_secret_names, find_secret_encoding_problem
from deploy.cluster.settings import Settings, read_cluster_toml
from deploy.cluster.setup_files import read_setup_files
from deploy.release.service_files import convert_to_unix_text
from deploy.release.signing import read_public_key, sign_data
from deploy.util.files import write_atomically
from tests.conftest import CHECKOUT
from tests.support.messages import raises_naming
from tests.support.ssh_keys import make_ssh_key

NODES = (CHECKOUT / "nodes_info.json").read_text()
ENCODINGS = {
    "with a byte-order mark": "utf-8-sig",
    "by PowerShell": "utf-16",
    "as UTF-16 without a mark": "utf-16-le",
}


@pytest.mark.parametrize("encoding", ENCODINGS.values(), ids=ENCODINGS)
def test_input_files_from_windows_are_decoded(tmp_path, encoding):
    config = tmp_path / "cluster.toml"
    nodes = tmp_path / "nodes_info.json"
    config.write_text('name = "café"\r\nnodes = 5\r\n', encoding=encoding)
    nodes.write_text(NODES, encoding=encoding)
    key = make_ssh_key(tmp_path / "id", "me").with_suffix(".pub")
    text = key.read_text()
    key.write_text(text, encoding=encoding)
    assert read_cluster_toml(config) == {"name": "café", "nodes": 5}
    assert read_nodes_info(nodes) == json.loads(NODES)
    assert read_public_key(key) == text.strip()


@pytest.mark.parametrize("target", ["/dev/null", "/proc/self/fd/{}"])
def test_atomic_write_does_not_replace_special_file(tmp_path, target):
    link = tmp_path / "link"  # The link protects the real device if this test fails.
    with (tmp_path / "out").open("w") as out:
        link.symlink_to(target.format(out.fileno()))
        write_atomically(link, b"a page")
    assert link.is_symlink()
    assert (tmp_path / "out").read_text() == ("a page" if "fd" in target else "")


def test_azure_tag_may_have_same_name_as_a_setting(tmp_path):
    config = tmp_path / "cluster.toml"
    config.write_text('tags = { name = "web" }\n')
    assert read_cluster_toml(config) == {"tags": ("name=web",)}


SCRIPT = "#!/bin/sh\necho café\n"


@pytest.mark.parametrize(
    ("encoding", "encoding_on_node"),
    [
        *((name, "utf-8") for name in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be")),
        ("cp1252", "cp1252"),
    ],
)
def test_script_from_windows_editor_equals_one_with_lf(tmp_path, encoding, encoding_on_node):
    script = tmp_path / "setup.sh"
    script.write_text(SCRIPT, encoding=encoding, newline="\r\n")
    assert read_setup_files([str(script)]) == {"setup.sh": SCRIPT.encode(encoding_on_node)}
    for target in ("/opt/app/run", "/etc/app/run"):
        assert convert_to_unix_text(script.read_bytes(), target) == SCRIPT.encode(encoding_on_node)


def test_configuration_in_a_windows_code_page_gets_unix_line_endings():
    content = "# für\r\nPORT=80\r\n".encode("cp1252")
    assert convert_to_unix_text(content, "/etc/default/app") == content.replace(b"\r", b"")


@pytest.mark.parametrize(
    "content",
    [
        b"#!/bin/sh\nprintf 'a lone \r stays'\n",
        "#!/bin/sh\n# für\ncat <<END\nHELO\r\nEND\n".encode("cp1252"),
        b"#!/bin/sh\nexit 0\n\x1f\x8b\0\r\n",
        b"\xff\xfe\x41",
        b"\x91\x03\xa7\r\n\xe2",
    ],
)
def test_file_that_works_on_linux_keeps_its_bytes_in_etc(content):
    assert convert_to_unix_text(content, "/etc/app/file") == content


@pytest.mark.parametrize("start", [b"", b"\0", b"k\0", b"\x90\x01\r\n"])
def test_random_key_is_not_taken_for_text(start):
    for seed in range(2000):
        key = start + random.Random(seed).randbytes(32 - len(start))
        assert convert_to_unix_text(key, "/etc/munge/munge.key") == key
        assert find_secret_encoding_problem(key) == ""


SYNTAX_ERRORS = [
    (r'ssh_key = "C:\Users\anna\id.pub"', "backslash"),
    (r'ssh_key = "D:\keys\id.pub"', "backslash"),
    (r'setup = ["scripts\"]', "backslash"),
    ("name = \u201cshop\u201d", "U+201C"),
    ('name = "shop\u201d', "U+201D"),
    ('name\u00a0= "shop"', "no-break space"),
    ("```toml", "U+0060"),
    ("public_ips = True", "lower case"),
    ('tags = { team = "Büro" owner = "Ann" }', "TOML"),
]


@pytest.mark.parametrize("ending", ["\r\nnodes = 3\r\n", ""])
@pytest.mark.parametrize(("line", "cause"), SYNTAX_ERRORS)
def test_syntax_error_shows_its_line_and_its_cause(tmp_path, line, cause, ending):
    config = tmp_path / "cluster.toml"
    config.write_bytes(f"# A comment\r\n{line}{ending}".encode())
    with pytest.raises(CommandError) as refused:
        read_cluster_toml(config)
    message = str(refused.value)
    assert f"{config}, line 2" in message
    assert f"\n    {line}" in message
    assert cause in message
    assert ("unusual" in message) == cause.startswith(("U+", "no-break"))


def test_syntax_error_hides_the_url_of_the_webhook(tmp_path):
    config = tmp_path / "cluster.toml"
    config.write_text("notify = https://hooks.example.com/made-up-token\n")
    with raises_naming(CommandError, "notify") as refused:
        read_cluster_toml(config)
    assert "made-up-token" not in str(refused.value)


@pytest.mark.parametrize(
    "text", [r'secrets = ["keys\tls.key"]', 'service.files = { "/opt/a" = "keys\\tls.key" }']
)
def test_backslash_that_is_a_valid_escape_is_named_too(tmp_path, text):
    config = tmp_path / "cluster.toml"
    config.write_text(text)
    with raises_naming(CommandError, r"keys\tls.key", "backslash"):
        read_cluster_toml(config)


@pytest.mark.parametrize(
    "content",
    [b"#!/bin/sh\ncat <<END\nHELO\r\nEND\n", b"[Service]\r\n", b"\xef\xbb\xbfname;price\r\n"],
)
def test_setup_file_that_linux_can_use_keeps_its_bytes(tmp_path, content):
    file = tmp_path / "file"
    file.write_bytes(content)
    assert read_setup_files([str(file)], has_script=False) == {"file": content}


def test_converted_setup_script_that_is_also_a_secret_is_rejected(tmp_path):
    script = tmp_path / "setup.sh"
    script.write_text(SCRIPT, encoding="utf-8", newline="\r\n")
    with raises_naming(CommandError, "setup.sh", "secret"):
        add_secret_names(read_setup_files([str(script)]), [str(script)])


WRONG_SCRIPTS = {
    "an archive after CR LF": (b"#!/bin/sh\r\nexit 0\r\n\x1f\x8b\0\r\n", "Windows line endings"),
    "an archive after a mark": (b"\xef\xbb\xbf#!/bin/sh\n\x1f\x8b\0", "a byte-order mark"),
    "CR without LF": (b"#!/bin/sh\rexit 0\r", "line endings"),
    "UTF-16 without #!": ("exit 0\n".encode("utf-16"), "UTF-16"),
    "truncated UTF-16": (SCRIPT.encode("utf-16")[:-1], "UTF-16"),
}


@pytest.mark.parametrize("case", WRONG_SCRIPTS)
def test_setup_script_that_cannot_be_converted_is_rejected(tmp_path, case):
    content, _ = WRONG_SCRIPTS[case]
    script = tmp_path / "setup.sh"
    script.write_bytes(content)
    with raises_naming(CommandError, script, "UTF-8", "LF"):
        read_setup_files([str(script)])


@pytest.mark.wording
@pytest.mark.parametrize(("content", "reason"), WRONG_SCRIPTS.values(), ids=WRONG_SCRIPTS)
def test_error_says_what_is_wrong_with_encoding_of_setup_script(tmp_path, content, reason):
    script = tmp_path / "setup.sh"
    script.write_bytes(content)
    with pytest.raises(CommandError, match=f"cannot run on Linux because .*{reason}.*Save"):
        read_setup_files([str(script)])


def test_unusable_ssh_signing_key_is_rejected(tmp_path):
    key = make_ssh_key(tmp_path / "id", "me")
    certificate = tmp_path / "id-cert.pub"
    certificate.write_text("ssh-ed25519-cert-v01@openssh.com AAAA me\n")
    with raises_naming(CommandError, certificate, " -cert "):
        read_public_key(certificate)
    key.chmod(0o777)
    with pytest.raises(CommandError, match=f"`chmod 600 {key}`"):
        sign_data(key, b"a release")


def test_ssh_keygen_error_is_quoted_for_rejected_key(tmp_path, fake_program):
    key = make_ssh_key(tmp_path / "id", "me")
    fake_program("ssh-keygen", "echo 'ED25519 keys are not allowed in FIPS mode' >&2; exit 1")
    with pytest.raises(CommandError, match="ED25519 keys are not allowed"):
        read_public_key(key)


@pytest.mark.slow
def test_huge_address_and_node_lists_are_processed_quickly():
    """A quadratic algorithm would take minutes and exceed the test timeout."""
    ranges = [f"10.{i >> 8}.{i & 255}.0/25" for i in range(20_000)]
    plan = build_plan(Settings(http_from=(*ranges, "10.0.0.0/16")))
    assert len({rule.source for rule in plan.firewall if "Http" in rule.name}) > 19_000
    entry = json.loads(NODES)["node1"]
    many = {f"node{i}": entry for i in range(100_001)}
    cluster = {"bootstrap_url": "http://w/b", "cluster_key": "0" * 64, "allowed_signers": ""}
    with pytest.raises(CommandError, match="64 KB"):
        render_user_data("node1", many, Settings(), setup={}, **cluster)


def test_long_error_message_is_shortened_in_the_middle():
    line = truncate_line(f"cluster.toml: name = {'x' * 50_000}: use letters.")
    assert len(line) < MAX_LINE_CHARS + 10
    assert line[:20] == "cluster.toml: name ="
    assert line[-12:] == "use letters."
