"""A later setup script changes a shared directory on booted nodes.

tests/agent/scripts/test_setup_hidden_changes.py has the quick tests.
"""

import sys

import pytest

from tests.lab.support.cluster import run_and_check, run_cli
from tests.lab.support.disk_lab import (
    DISK,
    SLOW_SECONDS,
    boot_with_setup,
    run_script,
    wait_until_covered,
)
from tests.lab.support.marks import with_no_lab
from tests.lab.support.upgrades import CLUSTER_OPTION

PAGE = "/var/lib/shop/version.txt"
SETUP = f"""#!/bin/sh
set -eu
version=1
mkdir -p package/DEBIAN package/var/lib/shop
printf 'Package: shop\\nVersion: %s\\nArchitecture: all\\n' $version > package/DEBIAN/control
echo $version > package/var/lib/shop/from-package
dpkg-deb --build package shop.deb
apt-get install -y ./shop.deb
{DISK} bind /var/lib/shop
echo same > /var/lib/shop/repeated
echo $version > {PAGE}
cat > /etc/systemd/system/shop.service <<'END'
[Unit]
PartOf=active.target
[Service]
ExecStart=/usr/bin/python3 -m http.server --directory /var/lib/shop 8080
[Install]
WantedBy=active.target
END
systemctl daemon-reload
systemctl enable shop.service
"""


@pytest.mark.long
@with_no_lab
def test_publish_and_status_name_a_change_that_the_disk_hides(tmp_path):
    with boot_with_setup(tmp_path, SETUP, "--ports=8080") as cluster:
        wait_until_covered(cluster, "/var/lib/shop", "node2", "node3")
        assert cluster.list_warnings() == []
        (tmp_path / "setup.sh").write_text(SETUP.replace("version=1", "version=2"))
        config = tmp_path / "cluster.toml"
        config.write_text(
            'name = "lab"\nsetup = ["setup.sh"]\nperiod_seconds = 6\nlook_seconds = 2\n'
        )
        command = [sys.executable, "-m", "deploy", "publish", *CLUSTER_OPTION, f"--config={config}"]
        published = run_and_check(command, code=1, timeout_seconds=900)

        def has_warning():
            return "setup_changes_hidden" in cluster.list_warning_codes()

        cluster.wait_for("node1 active", cluster.try_fail_back, SLOW_SECONDS)
        cluster.wait_for("node1 warns", lambda: PAGE in cluster.fetch_status("node1")["warning"])
        status = run_cli("status")
        print(published, status)
        for output in (published, status):
            assert PAGE in output
            assert "from-package" not in output
            assert "repeated" not in output
        assert run_script(cluster, "node1", f"cat {PAGE}") == "1"
        run_script(cluster, "node1", f"echo 2 > {PAGE}")
        cluster.wait_for("the warning has ended", lambda: not has_warning())
