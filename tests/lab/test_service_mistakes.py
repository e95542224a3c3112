"""Packages with the settings that Debian ships or suggests, which need help in a cluster.

The quick tests are test_takeover.py, test_local_data.py and scripts/test_service_installer.py in
tests/agent, and tests/deploy/test_service_table.py.
"""

import pytest

from tests.lab.support.cluster import boot_lock
from tests.lab.support.disk_lab import run_script, switch_over
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import copy_service, run_slow_command
from tests.support.messages import assert_names

pytestmark = pytest.mark.long


def bring_up(lab, code=0):
    with boot_lock():
        return run_slow_command("lab", "up", f"--config={lab.config}", code=code)


@with_no_lab
def test_stock_mosquitto_is_told_that_it_listens_on_loopback(tmp_path):
    lab = copy_service("mosquitto", tmp_path)
    lab.edit("\ncheck =", "\n# check =")
    lab.edit("\nfiles =", "\n# files =")
    assert_names(bring_up(lab, code=1), "1883/tcp", "0.0.0.0")


@with_no_lab
def test_loopback_port_and_binary_log_of_mariadb_are_named(tmp_path):
    lab = copy_service("mariadb", tmp_path)
    settings = lab.config.with_name("cluster.cnf")
    correct_settings = settings.read_text()
    settings.write_text("[mysqld]\n")
    assert_names(bring_up(lab, code=1), "3306/tcp", "0.0.0.0")
    settings.write_text(f"{correct_settings}log_bin = /var/log/mysql/mysql-bin.log\n")
    lab.config.with_name("setup.sh").write_text("#!/bin/sh\ninstall -d -o mysql /var/log/mysql\n")
    lab.edit("\n[service]", '\nsetup = ["setup.sh"]\n[service]')
    assert 'directories = ["/var/lib/mysql", "/var/log/mysql"]' in bring_up(lab)


@with_no_lab
def test_nginx_serves_the_default_document_root_after_home_was_refused(tmp_path):
    lab = copy_service("nginx", tmp_path)
    lab.config.with_name("page").write_text("hello\n")
    lab.edit(
        '"/etc/nginx/sites-available/default" = "site.conf"', '"/var/www/html/index.html" = "page"'
    )
    lab.edit('"/var/www/files"', '"/var/www/files", "/home"')
    assert_names(bring_up(lab, code=1), "/home/azureuser/.ssh")
    lab.edit(', "/home"', "")
    with lab.run():
        switch_over(lab, "node3")
        response = run_script(lab, "node3", "curl --silent --include http://localhost/")
        assert_names(response, "nginx", "hello")
