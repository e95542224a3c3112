"""`publish` applies ./cluster.toml and no other cluster's file, and `--dry-run` only shows that."""

import json
import shutil

import pytest

from tests.support.messages import assert_names
from tests.support.routes import CLUSTER, make_nodes, open_network

pytestmark = pytest.mark.slow

ADDRESSES = {f"node{number}": f"127.40.0.{number}" for number in (1, 2, 3)}
SERVICE = """\
cluster_port = 8001
http_from = ["Internet"]
secrets = ["db-password"]
[service]
units = ["web"]
check = "false"
files = { "/opt/notes" = "src", "/etc/web.conf" = "my settings.conf" }
"""


def write(computer, name, text):
    file = computer.project / name
    file.parent.mkdir(exist_ok=True)
    file.write_text(text)


def read_files(*directories):
    files = (file for directory in directories for file in directory.rglob("*") if file.is_file())
    return {file: (file.read_bytes(), file.stat().st_mtime_ns) for file in files}


@pytest.fixture
def network(tmp_path):
    with open_network(tmp_path) as network:
        yield network


@pytest.fixture
def ann(network):
    """Return the operator of a running cluster whose releases are on her own web server."""
    ann = network.add_computer("ann")
    write(ann, "cluster.toml", SERVICE)
    write(ann, "web.service", "[Service]\nExecStart=/opt/notes/run\n")
    for name in ("src/run", "src/old.html", "my settings.conf", "db-password"):
        write(ann, name, f"first {name}\n")
    ann.set(name=CLUSTER, web_site=network.web_site, **network.settings)
    ann.write_nodes(make_nodes(ADDRESSES))
    texts = {name: ann.type(f"active-passive user-data {name} 2>/dev/null") for name in ADDRESSES}
    ann.type(f"active-passive publish --to {network.served.path}")
    for name, address in ADDRESSES.items():
        network.boot(name, address, texts[name])
    ann.type("active-passive recover 127.40.0.1 --load-balancer 127.40.0.80")
    return ann


def test_dry_run_names_the_operators_files_and_changes_nothing(network, ann):
    assert "no change" in ann.type("active-passive publish --dry-run")
    (ann.project / "src/old.html").unlink()
    for name in ("src/run", "my settings.conf", "db-password"):
        write(ann, name, f"second {name}\n")
    edited = '"true"\nlocal_directories = ["/opt/cache"]'
    write(ann, "cluster.toml", ann.read("cluster.toml").replace('"false"', edited))
    expected = [
        '[service] local_directories: [] -> ["/opt/cache"]',
        '[service] check: "false" -> "true"',
        "file my settings.conf: changed",
        "file src/old.html: removed",
        "file src/run: changed",
        "secret db-password: changed",
    ]
    before = read_files(ann.state, network.served.path)
    for options in ("", f"--to {network.served.path}", f"--to preview --cluster {CLUSTER}"):
        output = ann.type(f"active-passive publish --dry-run --json {options} 2>/dev/null")
        assert json.loads(output)["changes"][1:] == expected
    assert read_files(ann.state, network.served.path) == before
    assert not (ann.project / "preview").exists()

    output = ann.type("active-passive publish --json 2>/dev/null")
    assert json.loads(output)["changes"][1:] == expected
    assert network.read_password() == "second db-password\n"


def test_dry_run_does_not_save_a_colleagues_release(network, ann):
    shutil.copytree(ann.state, ann.project / "colleague")
    ann.type("active-passive drain node3 --cluster ./colleague")
    before = read_files(ann.state, network.served.path)
    assert "no change" in ann.type("active-passive publish --dry-run")
    assert read_files(ann.state, network.served.path) == before


def test_file_that_may_be_another_clusters_is_refused(network, ann):
    write(ann, "db-password", "second\n")
    before = network.read_release()
    shutil.copytree(ann.state, ann.state.with_name("active-passive-cluster"))
    for name, hint in (("shop", "shop"), (None, f'name = "{CLUSTER}"')):
        ann.set(name=name)
        for options in ("", f"--to {network.served.path}"):
            assert_names(ann.change(f"active-passive publish {options}", code=2), hint)
    assert network.read_release() == before
    ann.set(name=CLUSTER)
    ann.type("active-passive publish")
    assert network.read_password() == "second\n"
