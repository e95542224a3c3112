"""A setup script can install a package from its maker's APT source, and set a network sysctl."""

import hashlib
import re
import socket
import subprocess
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from deploy.lab import OPERATOR_IP
from tests.docs.support.documents import read_document
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab

REPOSITORY_PORT = 9000
IP_FREEBIND = 15
SYSCTL_PATH = Path("/proc/sys/net/ipv4/tcp_keepalive_time")
PACKAGE_FILES = {
    "DEBIAN/control": (
        "Package: billing\nVersion: 7.1\nArchitecture: all\nMaintainer: Maker\nDescription: Echo\n"
    ),
    # Debian packages start their servers, which the cluster must prevent.
    "DEBIAN/postinst": """#!/bin/sh -e
deb-systemd-helper enable billing.service
systemctl daemon-reload
deb-systemd-invoke start billing.service
! systemctl is-active billing.service
""",
    "usr/lib/systemd/system/billing.service": """[Service]
ExecStart=/usr/bin/billing
[Install]
WantedBy=multi-user.target
""",
    "usr/bin/billing": """#!/usr/bin/python3
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 5060))
while True:
    server.sendto(socket.gethostname().encode(), server.recvfrom(100)[1])
""",
}
SIGN_SCRIPT = """
export GNUPGHOME=$(mktemp -d)
gpg --batch --passphrase '' --quick-generate-key Maker ed25519 sign never
gpg --armor --export > ../maker.asc
gpg --clearsign --output InRelease Release
gpgconf --kill all
rm -r "$GNUPGHOME"
"""
SERVICE = """
[service]
units = ["billing"]
files = { "/etc/apt/apt.conf.d/99source-parts" = "apt.conf" }
"""
SYSCTL_SCRIPT = """
echo 'net.ipv4.ip_forward = 1' > /etc/sysctl.d/billing.conf
echo 'net.ipv4.tcp_keepalive_time = 123' >> /etc/sysctl.d/billing.conf
sysctl -p /etc/sysctl.d/billing.conf
"""


def build_repository(directory):
    """Write a signed APT repository with the package `billing`, and its key beside it."""
    for name, text in PACKAGE_FILES.items():
        path = directory / "package" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o644 if name.endswith((".service", "control")) else 0o755)
    subprocess.run(["dpkg-deb", "--build", "package", "billing.deb"], cwd=directory, check=True)
    package = (directory / "billing.deb").read_bytes()
    index = PACKAGE_FILES["DEBIAN/control"] + f"Filename: ./billing.deb\nSize: {len(package)}\n"
    index += f"SHA256: {hashlib.sha256(package).hexdigest()}\n"
    (directory / "Packages").write_text(index)
    entry = f"{hashlib.sha256(index.encode()).hexdigest()} {len(index)} Packages"
    (directory / "Release").write_text(f"Date: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n {entry}\n")
    subprocess.run(["sh", "-ec", SIGN_SCRIPT], cwd=directory, check=True)


class RepositoryServer(ThreadingHTTPServer):
    def server_bind(self):
        """Bind to this computer's address in the lab, which exists only after `lab up`."""
        self.socket.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        super().server_bind()


@contextmanager
def serve_repository(directory):
    handler = partial(SimpleHTTPRequestHandler, directory=directory)
    with RepositoryServer((OPERATOR_IP, REPOSITORY_PORT), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def write_recipe(directory):
    """Write the files of the manual's recipe, for a service that has only a UDP port."""
    section = read_document("docs/servers.md").partition("## Packages from another APT source")[2]
    setting, script = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)[:2]
    option = re.search(r"\[signed-by=.*?\]", section)[0]
    files = {
        "cluster.toml": f'ports = ["udp/5060"]\n{setting}{SERVICE}',
        "setup.sh": script + SYSCTL_SCRIPT,
        "maker.list": f"deb {option} http://{OPERATOR_IP}:{REPOSITORY_PORT}/ ./\n",
        # The lab makes APT ignore this directory, because no source in it is reachable.
        "apt.conf": 'Dir::Etc::SourceParts "/etc/apt/sources.list.d";\nAcquire::Retries "0";\n',
    }
    for name, text in files.items():
        (directory / name).write_text(text)


# Faster tests of the warning about such a source are in tests/deploy/test_service_warnings.py.
@with_no_lab
@pytest.mark.long
def test_script_installs_package_of_maker_and_sets_sysctl_of_node(tmp_path, capfd):
    build_repository(tmp_path / "repository")
    write_recipe(tmp_path)
    host_value = SYSCTL_PATH.read_text()
    with serve_repository(tmp_path / "repository"), ServiceLab(tmp_path).run() as lab:
        output = capfd.readouterr().out
        print(output)
        assert "warning" not in output
        active = re.search(r"served by (node\d)", output)[1]
        assert f"{lab.nodes[active]}:5060" in output
        for node in lab.nodes:
            assert lab.shell(node, "dpkg-query", "--show", "billing").split() == ["billing", "7.1"]
            assert lab.shell(node, "cat", str(SYSCTL_PATH)).strip() == "123"
            lab.shell(node, "test", "!", "-w", "/proc/sys/vm/swappiness")
        assert SYSCTL_PATH.read_text() == host_value

        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(10)
            client.sendto(b"?", (lab.nodes["node1"], 5060))
            assert client.recv(100) == b"node1"
        for node in ("node2", "node3"):
            lab.shell(node, "sh", "-c", "! systemctl is-active billing")
