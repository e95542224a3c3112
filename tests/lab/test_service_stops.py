"""Stops, restarts and slow starts of a `[service]`, with the real systemd and dpkg."""

import pytest

from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.lab.test_package_updates import follow_remedy, run_on_node

pytestmark = pytest.mark.long  # tests/agent/test_service_stops.py has the rules themselves.

SHOP_FILES = {
    "cluster.toml": """\
ports = ["8080"]
disk_gib = 1
start_seconds = 10

[service]
units = ["shop"]
directories = ["/var/lib/shop"]
check = "http://localhost:8080/"
silence_seconds = 60
files = { "/usr/local/bin/shop" = "shop.sh" }
""",
    "shop.service": "[Service]\nExecStart=/usr/local/bin/shop\nRestart=on-failure\n",
    "shop.sh": """\
#!/bin/sh
cd /var/lib/shop
if [ -e damaged ]; then
    hostname >> recoveries
    sleep 45
    rm damaged
fi
trap 'exit 0' USR1
python3 -m http.server 8080 2> /dev/null &
wait
""",
}
# The package has a file that belongs to the unit. Its scripts do what the tests write to /run.
BUILD_PACKAGE = r"""
mkdir -p /opt/shop/DEBIAN /opt/shop/etc/init.d
cd /opt/shop
touch etc/init.d/shop
printf 'Package: shop\nVersion: 1\nArchitecture: all\nMaintainer: -\nDescription: -\n' \
    > DEBIAN/control
for script in prerm postinst; do
    touch /run/$script
    printf '#!/bin/sh\n. /run/%s\n' $script > DEBIAN/$script
    chmod 755 DEBIAN/$script
done
dpkg-deb --build . /opt/shop.deb
dpkg --install /opt/shop.deb
"""
ANSWERS = "systemctl is-active shop && systemctl is-active service-check"


@with_no_lab
def test_service_moves_only_when_it_has_failed(tmp_path):
    for name, text in SHOP_FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path, period_seconds=6).run() as lab:
        run_slow_command("failback", "never")
        term = lab.fetch_status("node1")["term"]

        def assert_node1_still_serves():
            lab.wait_for("the check runs", lambda: succeeds(lab, "node1", ANSWERS), SLOW_SECONDS)
            assert lab.fetch_status("node1")["term"] == term
            assert lab.get_active_nodes() == {"node1"}

        run_script(lab, "node1", "for n in $(seq 12); do systemctl restart shop || exit; done")
        assert_node1_still_serves()

        run_script(
            lab, "node1", "systemctl kill -s STOP shop; sleep 30; systemctl kill -s CONT shop"
        )
        assert_node1_still_serves()

        run_script(lab, "node1", "echo 'systemctl stop shop; sleep 15' > /run/prerm")
        run_script(lab, "node1", f"{BUILD_PACKAGE} dpkg --install /opt/shop.deb")
        assert not succeeds(lab, "node1", "grep shop /etc/bootstrap/stopped")
        assert_node1_still_serves()

        run_script(lab, "node1", "systemctl kill --kill-who=main -s USR1 shop")  # It exits with 0.
        second = lab.wait_until_active("node2", "node3")

        run_script(
            lab, second, "for n in $(seq 6); do systemctl kill -s KILL shop; sleep 1; done; :"
        )
        third = lab.wait_until_active(*set(lab.nodes) - {second})

        run_script(lab, second, "systemctl reset-failed")
        run_script(lab, third, "touch /var/lib/shop/damaged; systemctl kill -s KILL shop")
        lab.wait_for("the recovery is cut off", lambda: not lab.get_active_nodes(), SLOW_SECONDS)
        lab.wait_for("a node has recovered", lab.get_active_nodes, 600)
        (last,) = lab.get_active_nodes()
        assert not succeeds(lab, last, "test -e /var/lib/shop/damaged"), "clients came too early"
        recoveries = run_script(lab, last, "cat /var/lib/shop/recoveries").split()
        print(recoveries)
        # The restart and the first three turns have 10 s each, and the next ones 20, 40 and 80 s.
        assert len(recoveries) <= 7


@with_no_lab
def test_stop_next_to_dpkg_lasts_until_the_operator_starts_the_unit(tmp_path):
    for name, text in SHOP_FILES.items():
        (tmp_path / name).write_text(text.replace("start_seconds = 10", ""))
    with ServiceLab(tmp_path).run() as lab:

        def run(script):
            print(run_on_node("node1", script), flush=True)

        def wait_until(script):
            lab.wait_for(script, lambda: succeeds(lab, "node1", script), SLOW_SECONDS)

        def end_manual_stop():
            wait_until("grep shop /etc/bootstrap/stopped")
            run("! systemctl is-active shop")
            run("systemctl start shop; systemctl is-active shop")
            wait_until(f"{ANSWERS} && test ! -s /etc/bootstrap/stopped")

        run(BUILD_PACKAGE)
        wait_until("grep -x shop /run/bootstrap/service_packages")
        install = "dpkg --install /opt/shop.deb"

        run("systemctl stop shop; ! dpkg --install mistyped.deb")
        end_manual_stop()

        run(f"echo systemctl restart shop > /run/postinst; systemctl stop shop; {install}")
        end_manual_stop()

        run(f"echo false > /run/postinst; ! {install}")
        run("systemctl stop shop; echo > /run/postinst; dpkg --configure -a")
        end_manual_stop()

        # A package's own stop ends with its update, however short that is, or with the repair.
        run(f"echo systemctl stop shop > /run/prerm; {install}")
        wait_until(ANSWERS)
        run(f"echo 'sleep 15; kill -HUP $PPID' > /run/postinst; ! {install}")
        run("echo > /run/postinst")
        follow_remedy(lab, "node1", "package_half_installed")
        wait_until(ANSWERS)
