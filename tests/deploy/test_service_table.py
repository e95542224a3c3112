"""Test how the `[service]` table of cluster.toml becomes the files of an application."""

import codecs
import io
import json
import zipfile

import pytest
import yaml

from agent.version.install.description import DESCRIPTION_NAME, INSTALLER_NAME
from deploy.cluster.settings import load_settings
from deploy.cluster.setup_files import FILE_NAME_PATTERN, format_checksums
from deploy.release.version_content import build_version_files
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.deploy.support.user_data import make_user_data
from tests.deploy.test_secrets import publish_and_expect_error
from tests.support.messages import assert_names

cluster = fake_cluster.cluster
app = test_application.app

MARIADB = """\
ports = ["3306"]
disk_gib = 64

[service]
packages = ["mariadb-server"]
units = ["mariadb"]
directories = ["/var/lib/mysql"]
check = "mariadb-admin ping"
files = { "/etc/mysql/90-cluster.cnf" = "cluster.cnf" }
"""
SETTINGS_FILE = "[mysqld]\nbind-address = 0.0.0.0\n"


@pytest.fixture
def config(tmp_path):
    (tmp_path / "cluster.cnf").write_text(SETTINGS_FILE)
    (tmp_path / "cluster.toml").write_text(MARIADB)
    return tmp_path / "cluster.toml"


def build(config, text=None):
    if text is not None:
        config.write_text(text)
    return build_version_files(load_settings(config, {}))


def describe(config, text=None):
    return json.loads(build(config, text)[DESCRIPTION_NAME])


def test_table_becomes_stub_with_description_and_files(config):
    files = build(config)
    assert next(iter(files)) == INSTALLER_NAME
    description = describe(config)
    assert description["units"] == ["mariadb.service"]
    assert files[description["files"]["/etc/mysql/90-cluster.cnf"]] == SETTINGS_FILE.encode()
    assert sum(map(len, files.values())) < 10_000, "the version has a program of the project"


def test_user_data_lists_the_files_that_a_new_vm_downloads(config):
    files = build(config)
    entries = yaml.safe_load(make_user_data(setup=files))["write_files"]
    entry = next(entry for entry in entries if entry["path"].endswith("setup.sha256"))
    assert entry["content"] == format_checksums(files)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_from_windows_editor_give_the_same_application(config, encoding):
    config.with_name("mariadb.service").write_text("[Service]\nExecStart=/bin/true\n")
    expected = build(config)
    for path in config.parent.glob("*.*"):
        path.write_bytes(path.read_text().replace("\n", "\r\n").encode(encoding))
    assert build(config) == expected


def test_data_outside_etc_is_delivered_byte_for_byte(config):
    content = codecs.BOM_UTF8 + b"name;price\r\n"
    config.with_name("cluster.cnf").write_bytes(content)
    assert build(config, MARIADB.replace("/etc/mysql", "/opt"))["cluster.cnf"] == content


@pytest.mark.parametrize(
    ("old", "new", "line", "remedy"),
    [
        ("packages =", "package =", 5, "packages"),
        ("check =", "user =", 8, "setup"),
        ("check =", 'name = "db"\ncheck =', 8, "[service]"),
        ("files = {", '[service.files]\nname = "db"\n"/a" = {', 10, "[service]"),
        (
            'check = "mariadb-admin ping"\nfiles =',
            '[service.files]\ncheck = "a"\na =',
            9,
            "[service.files]",
        ),
        ("[service]\n", "\n", 8, "[service]"),
        ("[service]", "[[service]]", 4, "[service]"),
        ("disk_gib = 64", "", 7, "disk_gib"),
        ('"cluster.cnf"', '"clusterr.cnf"', 9, "clusterr.cnf"),
        ("/etc/mysql/", "/var/lib/mysql/", 9, "/var/lib/mysql"),
        ("/etc/mysql/", "/srv/active/", 9, "/srv/active"),
        ("/etc/mysql/", "/run/", 9, "/run/"),
        ("/etc/mysql/90-cluster.cnf", "/var/www/html/probe.html", 9, "probe.html"),
        ("/etc/mysql/90-cluster.cnf", "/etc/systemd/system/loader.timer", 9, "loader.timer"),
        ("/etc/mysql/90-cluster.cnf", "/etc/mysql/", 9, "/etc/mysql/"),
        (
            '"/etc/mysql/90-cluster.cnf" = "cluster.cnf"',
            '"cluster.cnf" = "/etc/a"',
            9,
            '"/etc/billing.conf" = ',
        ),
        ('["mariadb-server"]', '[\n"curl",\n"mariadb-server curl",\n]', 7, "mariadb-server curl"),
        ('"mariadb-server"', '"apache2-"', 5, "apache2-"),
        ('units = ["mariadb"]', "", 4, '["mariadb"]'),
        ('["mariadb"]', "7", 6, '["mariadb"]'),
        ('["mariadb"]', '["units/db.service"]', 6, "units/db.service"),
        ('["mariadb"]', '["db@"]', 6, "worker@1"),
        ('["mariadb"]', '["db.target"]', 6, "db.target"),
        ('["mariadb"]', '["apache2"]', 1, "cluster_port = "),
        ('"/var/lib/mysql"', '"/var/lib"', 7, "/var/lib/dpkg"),
        ('"/var/lib/mysql"', '"data"', 7, "`..`"),
        ('"/var/lib/mysql"', '"/.local"', 7, "`/.`"),
        ('"/var/lib/mysql"', '"/data", "/data/db"', 7, "/data/db"),
        ('"mariadb-admin ping"', '["mariadb-admin", "ping"]', 8, 'like "mariadb-admin'),
        ("mariadb-admin ping", "localhost:3306", 8, "http://"),
        ("mariadb-admin ping", "http://localhost:port/", 8, "http://"),
        ("mariadb-admin ping", "http://localhost/", 1, "cluster_port = "),
        ('"3306"', '"80", "443"', 1, "cluster_port = "),
    ],
)
def test_mistake_is_refused_with_file_line_and_remedy(
    config, expect_error, *, old, new, line, remedy
):
    assert old in MARIADB
    config.write_text(MARIADB.replace(old, new))
    error = expect_error("plan", "--config", config, "--cluster-port=80")
    assert_names(error, config, f" {line}: ", remedy)


@pytest.mark.parametrize(
    ("settings", "check", "needs_port_80"),
    [
        ("", "", False),
        (
            'ports = ["udp/53", "2000-2010", "80", "53"]\ncluster_port = 80',
            "listen:53",
            False,
        ),
        ('ports = ["udp/53"]', "", False),
        ('ports = ["80", "25"]\ncluster_port = 8001', "listen:80", True),
        ("cluster_port = 8001", "", False),
    ],
)
def test_ports_decide_the_default_check_and_who_has_port_80(config, settings, check, needs_port_80):
    description = describe(config, f'{settings}\n[service]\nunits = "shop"')
    assert (description["check"], description["needs_port_80"]) == (check, needs_port_80)


def test_pages_in_the_nodes_apache_need_neither_units_nor_cluster_port(config):
    description = describe(config, 'ports = "80"\n[service]\npackages = ["libapache2-mod-php"]')
    assert description["uses_apache"]
    assert not description["needs_port_80"]


@pytest.mark.parametrize(
    ("ports", "unit", "package", "target", "needs_port_80"),
    [
        ('ports = "80"', "nginx", "nginx", "/var/www/html/index.html", True),
        ("", "nginx", "nginx", "/var/www/html/index.html", True),
        ('ports = "80"', "shop", "apache2-utils", "/var/www/html2/index.html", True),
        ('ports = "80"', "worker", "curl", "/var/www/html/index.html", False),
        ('ports = "80"', "nginx", "apache2", "/var/www/html/index.html", False),
    ],
)
def test_apache_keeps_port_80_only_if_it_serves_the_pages(
    config, *, ports, unit, package, target, needs_port_80
):
    table = f'units = "{unit}"\npackages = "{package}"\nfiles = {{ "{target}" = "cluster.cnf" }}'
    description = describe(config, f"{ports}\ncluster_port = 8001\n[service]\n{table}")
    assert description["needs_port_80"] == needs_port_80
    assert description["uses_apache"] != needs_port_80


def test_hand_written_service_may_list_only_directories_and_health_checks(config):
    config.with_name("a.sh").write_text("#!/bin/sh\n")
    table = 'directories = "/var/lib/a"\nfiles = { "/etc/bootstrap/health.d/a.sh" = "a.sh" }'
    description = describe(config, f'setup = "a.sh"\ndisk_gib = 1\n[service]\n{table}')
    assert description["directories"] == ["/var/lib/a"]
    assert description["files"] == {"/etc/bootstrap/health.d/a.sh": "2-a.sh"}


def test_unit_files_of_templates_and_jobs_are_found_by_name(config):
    names = ["backup.service", "backup.timer", "worker@.service"]
    for name in (*names, "unlisted.service"):
        config.with_name(name).write_text("[Unit]\n")
    files = describe(config, '[service]\nunits = ["backup.timer", "worker@1", "nginx"]')["files"]
    assert files == {f"/etc/systemd/system/{name}": name for name in names}


def test_job_that_is_listed_in_place_of_its_timer_is_refused(config, expect_error):
    config.with_name("backup.timer").write_text("[Timer]\n")
    config.write_text('[service]\nunits = ["shop", "backup"]')
    assert "backup.timer" in expect_error("plan", "--config", config)


def test_directory_becomes_archive_and_odd_names_do_not_collide(config):
    for name in ("site/a b/ü.html", "site/.git/HEAD", "a/ö 1", "b/ö 1", "service.json"):
        (config.parent / name).parent.mkdir(parents=True, exist_ok=True)
        (config.parent / name).write_text(name)
    entries = '"/opt/site/" = "site"\n"/a" = "a/ö 1"\n"/b" = "b/ö 1"\n"/c" = "service.json"'
    files = build(config, f'[service]\nunits = "shop"\n[service.files]\n{entries}')
    description = describe(config)
    assert all(map(FILE_NAME_PATTERN.fullmatch, files))
    contents = [files[name].decode() for name in description["files"].values()]
    assert contents == ["a/ö 1", "b/ö 1", "service.json"]
    archive = zipfile.ZipFile(io.BytesIO(files[description["archives"]["/opt/site"]]))
    assert archive.namelist() == ["a b/ü.html"]


def test_secret_inside_a_directory_of_files_is_refused(config, expect_error):
    config.with_name("password").write_text("of nobody\r\n")
    config.write_text('secrets = "password"\n[service]\nunits = "a"\nfiles = { "/opt/a" = "." }')
    assert "password" in expect_error("plan", "--config", config)


@pytest.mark.parametrize(("setup", "script"), [(["VERSION"], ""), (["VERSION", "a.sh"], "a.sh")])
def test_setup_files_accompany_the_service(config, setup, script):
    config.with_name("VERSION").write_text("1.4\n")
    config.with_name("a.sh").write_text("#!/bin/sh\n")
    assert build(config, f"setup = {json.dumps(setup)}\n{MARIADB}")["VERSION"] == b"1.4\n"
    assert describe(config)["script"] == script


@pytest.mark.slow
def test_publish_refuses_the_installed_option(app):
    (app.folder / "cluster.toml").write_text('\n[service]\nunits = "shop"')
    assert "--installed" in publish_and_expect_error(app, "--installed")
    app.publish()
    assert f"{app.application.version}/{INSTALLER_NAME}" in app.decrypt_published_files()


@pytest.mark.slow
def test_file_without_the_service_is_refused_until_it_says_so(app):
    config = app.folder / "cluster.toml"
    config.write_text('[service]\nunits = "shop"')
    app.publish()
    version = app.application.version
    config.write_text("pause_seconds = 6")
    assert "setup = []" in publish_and_expect_error(app)
    assert app.application.version == version
    config.write_text("pause_seconds = 6\nsetup = []")
    assert "uninstall nothing" in app.publish()
    assert app.application is None
