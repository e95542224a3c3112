"""No confirmed write stays behind on one node, even if the operator has listed no directory.

tests/agent/test_local_data.py and tests/agent/scripts/test_unlisted_places.py have the quick tests.
"""

import re

import pytest

from tests.lab.support.cluster import boot_lock, run_cli
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, switch_over, wait_until_active
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, copy_service, run_slow_command
from tests.support.builds import write_tree
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

SHOP_PROJECT = {
    "cluster.toml": """\
disk_gib = 1

[service]
units = ["shop"]
directories = []
local_directories = []
""",
    "shop.service": "[Service]\nUser=shop\nExecStart=/bin/sleep infinity\n",
}
REPORT_SECONDS = 180


def paste_printed_lines(lab, output):
    """Put the two lines from a command's output into cluster.toml, as the operator would."""
    text = re.sub(r"(?m)^(local_)?directories = .*\n", "", lab.config.read_text())
    lines = re.findall(r"(?m)^ +((?:local_)?directories = .*\n)", output)
    assert len(lines) == 2, output
    lab.config.write_text(text.replace("[service]\n", f"[service]\n{''.join(lines)}"))


def bring_up_refused(lab):
    with boot_lock():
        return run_slow_command("lab", "up", f"--config={lab.config}", code=1)


@with_no_lab
def test_database_keeps_its_rows_although_directories_was_left_empty(tmp_path):
    lab = copy_service("postgresql", tmp_path)
    lab.edit('["/var/lib/postgresql"]', "[]")
    output = bring_up_refused(lab)
    assert '  directories = ["/var/lib/postgresql"]\n' in output
    assert '  directories = ["/var/lib/postgresql"]\n' in run_cli("status", code=3)

    paste_printed_lines(lab, output)
    with lab.run():
        lab.store("node1", "invoice")
        switch_over(lab, "node2")
        assert lab.load("node2") == {"invoice"}
        assert "data_not_shared" not in lab.list_warning_codes(*lab.nodes)


@with_no_lab
def test_new_state_directory_is_refused_and_late_data_stays_reported(tmp_path):
    write_tree(tmp_path, SHOP_PROJECT)
    lab = ServiceLab(tmp_path, period_seconds=6)
    unit = tmp_path / "shop.service"

    def wait_for_report(*, is_expected):
        def is_as_expected():
            return ("data_not_shared" in lab.list_warning_codes("node1")) == is_expected

        lab.wait_for(f"a report: {is_expected}", is_as_expected, REPORT_SECONDS)

    with lab.run():
        unit.write_text(f"{unit.read_text()}StateDirectory=shop\n")
        output = lab.publish(code=2)
        assert lab.get_active_nodes() == {"node1"}
        paste_printed_lines(lab, output)
        lab.publish()
        lab.fail_back()
        run_script(lab, "node1", "echo order > /var/lib/shop/orders")

        run_script(lab, "node1", "install -d -o shop /opt/late; echo note > /opt/late/notes")
        wait_for_report(is_expected=True)
        lines = '  directories = ["/var/lib/shop", "/opt/late"]\n'
        assert lines in run_cli("status")
        assert lines in run_cli("check", "node1")

        run_cli("switchover", "--to=node2", "--leave-data")
        wait_until_active(lab, "node2")
        assert_names(run_script(lab, "node2", "cat /var/lib/shop/orders"), "order")
        lab.power_off("node1")
        lab.power_on("node1")
        lab.wait_for("node1 back", lambda: lab.fetch_status("node1"), SLOW_SECONDS)
        wait_for_report(is_expected=True)
        run_script(lab, "node1", "rm -r /opt/late")
        wait_for_report(is_expected=False)


PACKAGED_SERVER_PROJECT = {
    "cluster.toml": """\
setup = ["setup.sh"]

[service]
units = ["shop"]
local_directories = []
""",
    "setup.sh": """\
#!/bin/sh
# The unit of a package is not confined.
echo /usr/lib/systemd/system/shop.service > /var/lib/dpkg/info/shop.list
cat > /usr/lib/systemd/system/shop.service <<END
[Service]
User=daemon
EnvironmentFile=-/etc/default/shop
ExecStart=+/usr/bin/env \\$DROP /bin/sleep infinity
ExecStartPost=+/bin/sh -c 'sleep infinity &'
END
echo 'DROP=setpriv --reuid=daemon' > /etc/default/shop
""",
}


@with_no_lab
def test_file_of_root_is_a_guess_until_the_server_has_it_open(tmp_path):
    """Like MariaDB's, the server has a helper that runs as root."""
    write_tree(tmp_path, PACKAGED_SERVER_PROJECT)
    with ServiceLab(tmp_path, period_seconds=6).run() as lab:
        run_script(lab, "node1", "mkdir /srv/dumps; echo a > /srv/dumps/a")
        assert "/srv/dumps" not in run_cli("check")
        run_script(lab, "node1", "rm /etc/default/shop; systemctl restart shop")
        lab.wait_for(
            "a report", lambda: "data_not_shared" in lab.list_warning_codes("node1"), REPORT_SECONDS
        )
        assert not lab.fetch_status("node1").get("unlisted_data")

        opener = "'exec sleep infinity 3>> /srv/dumps/a'"
        run_script(lab, "node1", f"echo {opener} > /root/server.sh")
        run_script(lab, "node1", "echo DROP=sh /root/server.sh > /etc/default/shop")
        run_script(lab, "node1", "systemctl restart shop")

        def has_certain_data():
            return bool(lab.fetch_status("node1").get("unlisted_data"))

        lab.wait_for("certain data", has_certain_data, REPORT_SECONDS)
        run_script(lab, "node1", "rm -r /srv/dumps")
        lab.wait_for("the end of the report", lambda: not has_certain_data(), 60)
