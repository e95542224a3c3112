"""Servers that start on a new Azure VM start in the lab, and the advice about them works."""

import re
import subprocess

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.docs.support.documents import read_document
from tests.lab.prepare import ORDINARY_SERVERS
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command

REDIRECTED_CHECK = 'check = "http://localhost/v2/"'
CONFIG = f"""\
ports = ["80", "443"]
setup = ["setup.sh"]
secrets = ["exim.key"]

[service]
packages = {list(ORDINARY_SERVERS)}
units = ["app", "caddy", "exim4", "haproxy", "proftpd"]
local_directories = ["/"]
{REDIRECTED_CHECK}

[service.files]
"/etc/systemd/system/app.service" = "app.service"
"/etc/caddy/Caddyfile" = "Caddyfile"
"/etc/haproxy/haproxy.cfg" = "haproxy.cfg"
"/etc/exim4/exim4.conf.localmacros" = "macros"
"/etc/exim4/exim.crt" = "exim.crt"
"""
FILES = {
    "cluster.toml": CONFIG,
    "app.service": "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /srv/app 5000\n",
    "Caddyfile": "shop.example {\n tls internal\n reverse_proxy 127.0.0.1:5000\n}\n",
    "haproxy.cfg": "listen peer\n bind :2222\n server peer node3:22\n",
    "macros": "MAIN_TLS_ENABLE = yes\n",
}
SETUP_SCRIPT = "#!/bin/sh -e\nmkdir -p /srv/app/v2\nsystemctl reload ssh\n"
START_TLS_SCRIPT = """
import smtplib, ssl
client = smtplib.SMTP("127.0.0.1", timeout=60)
client.starttls()
print(ssl.DER_cert_to_PEM_cert(client.sock.getpeercert(True)))
"""


def write_certificate(directory):
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a -keyout exim.key -out exim.crt"
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


def assert_exim_serves_certificate(lab, node):
    served = lab.shell(node, "python3", "-c", START_TLS_SCRIPT)
    assert served.strip() == lab.config.with_name("exim.crt").read_text().strip()


# Faster tests are in test_cluster_port.py and tests/agent/test_redirect_advice.py.
@with_no_lab
@pytest.mark.long
def test_servers_start_and_advised_check_detects_hang_behind_proxy(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    install_key = re.search(r"install -m .*\n", read_document("docs/secrets.md"))[0]
    (tmp_path / "setup.sh").write_text(SETUP_SCRIPT + install_key)
    write_certificate(tmp_path)
    with ServiceLab(tmp_path).run() as lab:
        for unit in ("haproxy", "proftpd"):
            lab.shell("node1", "systemctl", "is-active", unit)
        assert_exim_serves_certificate(lab, "node1")

        output = run_slow_command("check", f"--cluster={LAB_STATE_DIR}")
        (advice,) = re.findall("check = .*", output)
        lab.edit(REDIRECTED_CHECK, advice.replace("NAME", "shop.example"))
        write_certificate(tmp_path)
        lab.publish()
        lab.fail_back()
        assert_exim_serves_certificate(lab, "node1")
        assert "check = " not in run_slow_command("check", f"--cluster={LAB_STATE_DIR}")

        lab.shell("node1", "systemctl", "kill", "--signal=STOP", "app")
        lab.wait_until_active("node2", "node3")
