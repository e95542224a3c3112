"""Test how the installer of `[service]` keeps a slip in the table from costing data."""

import pytest

from agent.version.install.boot_links import keep_new_servers_disabled, list_boot_links
from agent.version.install.nginx import find_nginx_file_with_port_80

WANTS = "etc/systemd/system/multi-user.target.wants"


def add_links(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).symlink_to("/nowhere")


def test_only_servers_that_packages_have_just_enabled_are_disabled(tmp_path):
    add_links(tmp_path, f"{WANTS}/ssh.service")
    kept = ["etc/systemd/system/redis.service", "etc/systemd/system/timers.target.wants/a.timer"]
    with keep_new_servers_disabled(tmp_path):
        add_links(tmp_path, f"{WANTS}/redis-server.service", "etc/rc2.d/S01slapd", *kept)
        add_links(tmp_path, "etc/systemd/system/sockets.target.wants/beanstalkd.socket")
    assert list_boot_links(tmp_path) == {f"{WANTS}/ssh.service"}
    assert all((tmp_path / name).is_symlink() for name in (*kept, "etc/rc2.d/K01slapd"))


def test_server_that_was_enabled_between_two_installations_stays_enabled(tmp_path):
    with keep_new_servers_disabled(tmp_path):
        pass
    add_links(tmp_path, f"{WANTS}/exporter.service")
    with keep_new_servers_disabled(tmp_path):
        pass
    assert list_boot_links(tmp_path) == {f"{WANTS}/exporter.service"}


def test_server_is_disabled_after_power_cut_during_its_installation(tmp_path):
    interrupted = keep_new_servers_disabled(tmp_path)
    interrupted.__enter__()
    add_links(tmp_path, f"{WANTS}/redis-server.service")
    with keep_new_servers_disabled(tmp_path):
        pass
    assert list_boot_links(tmp_path) == set()


@pytest.mark.parametrize(
    ("line", "wants_port_80"),
    [
        ("listen 80 default_server;", True),
        ("listen 443 ssl; listen [::]:80;", True),
        ("listen 8080; # listen 80;", False),
        ("listen 80 udp;", False),
        ("proxy_pass http://localhost:80; include nginx.conf;", False),
    ],
)
def test_only_an_enabled_nginx_site_on_port_80_conflicts_with_apache(tmp_path, line, wants_port_80):
    directory = tmp_path / "etc/nginx"
    (directory / "enabled").mkdir(parents=True)
    (directory / "nginx.conf").write_text("http { include a; include /etc/nginx/enabled/*; }")
    (directory / "unused").write_text("server { listen 80; }")
    site = directory / "site"
    site.write_text(f"server {{\n{line}\n}}")
    (directory / "enabled/link").symlink_to(site)
    assert find_nginx_file_with_port_80(tmp_path) == (site if wants_port_80 else None)
