"""Test which addresses guard.sh closes to ordinary users, with fakes for `ip` and `systemctl`."""

import json
import subprocess

import pytest

from agent.update.embedded_files import EMBEDDED_FILES

NODES = {
    "node1": {"private_ip": "10.0.0.4", "public_ip": "10.0.0.4"},
    "nodes": {"private_ip": "10.0.0.5", "public_ip": "node2.example"},
}
MOVED_NODES = {"node1": {"public_ip": "192.0.2.4", "private_ip": "10.0.0.9"}}


@pytest.mark.parametrize(
    ("releases", "expected"),
    [({}, ["10.0.0.4", "10.0.0.5"]), ({9: NODES, 10: MOVED_NODES}, ["10.0.0.9", "192.0.2.4"])],
)
def test_guard_blocks_each_current_node_address_once(tmp_path, fake_program, releases, expected):
    (tmp_path / "nodes_info.json").write_text(json.dumps(NODES))
    for generation, nodes in releases.items():
        release = tmp_path / f"releases/{generation}/release.json"
        release.parent.mkdir(parents=True)
        release.write_text(json.dumps({"nodes": nodes}, separators=(",", ":")))
    fake_program("systemctl", "echo 1")
    fake_program("ip", f'[ "$1" != -batch ] || cat > {tmp_path}/routes')
    script = EMBEDDED_FILES["guard.sh"].replace("/etc/bootstrap", str(tmp_path))
    subprocess.run(["sh", "-c", script], check=True)
    assert [line.split()[3] for line in (tmp_path / "routes").read_text().splitlines()] == expected
