"""A real node's first boot from its cloud-init document."""

import time

import pytest

from tests.lab.support.marks import fast_lab

pytestmark = pytest.mark.lab


@fast_lab
def test_failed_agent_installation_at_first_boot_is_retried(cluster):
    cluster.power_off("node3")
    root = cluster.get_root("node3")
    for path in ("installed", "install.sh", "loader.py", "loader.conf"):
        (root / "etc/bootstrap" / path).unlink(missing_ok=True)
    (root / "etc/systemd/system/install.service").write_text("")
    module = root / "usr/lib/apache2/modules/mod_dir.so"
    hidden_module = module.rename(module.with_suffix(".hidden"))
    cluster.power_on("node3")
    journal = ("journalctl", "--no-pager", "--boot", "-u", "install.service")
    cause = module.name
    cluster.wait_for("the cause in the journal", lambda: cause in cluster.shell("node3", *journal))
    hidden_module.rename(module)
    cluster.shell("node3", "systemctl", "restart", "apache2")  # The clients' Apache needs it too.
    cluster.wait_for("healed", (root / "etc/bootstrap/installed").exists)
    since = time.time()
    cluster.wait_for("running", lambda: cluster.has_cycled_since(since, ["node3"]))


FIND_READABLE_KEY_SCRIPT = """
key=$(cat /etc/bootstrap/cluster.key)
find / -xdev -type f -perm /o+r -size -4M -exec grep -lF "$key" {} +
find /run /tmp /dev/shm -type f -perm /o+r -exec grep -lF "$key" {} +
true
"""


@fast_lab
def test_cluster_key_on_booted_node_is_readable_only_by_root(cluster):
    document = "var/lib/cloud/seed/nocloud/user-data"
    output = cluster.shell("node2", "cloud-init", "schema", "--config-file", f"/{document}")
    assert output.startswith("Valid")
    assert "status: done" in cluster.shell("node2", "cloud-init", "status")
    assert cluster.shell("node1", "sh", "-c", FIND_READABLE_KEY_SCRIPT) == ""
    assert all(
        (cluster.get_root(n) / document).stat().st_mode & 0o777 == 0o600 for n in cluster.nodes
    )
