"""The base of a version changes whenever a deploy in place would not give the right node."""

import json

import pytest

from agent.version.install.description import BASE_NAME, DESCRIPTION_NAME
from agent.version.install.setup_state import SetupPaths
from agent.version.switch.staging import NeedsInstallerError, require_secrets_of_base
from deploy import CommandError
from deploy.cluster.service_warnings import review_service
from deploy.cluster.settings import load_settings
from deploy.release.version_content import build_version_files
from tests.support.builds import write_tree
from tests.support.messages import assert_names

KEY = 'keep_running = ["postgresql", "nginx", "search"]\n'
WEB = "/etc/systemd/system/web.service"
CONFINEMENT = "the confinement of web.service"
PROJECT = {
    "cluster.toml": f"""\
disk_gib = 4
cluster_port = 8001
setup = ["setup.sh", "VERSION"]
secrets = ["api-token", "tls.key", "admin-password", "search-key"]
[service]
packages = ["nginx"]
units = ["postgresql", "nginx", "web", "search", "mail"]
{KEY}directories = ["/opt/web/uploads"]
local_directories = ["/var/cache/web", "/opt/web/cache"]
[service.files]
"/opt/web" = "web"
"/opt/search/server.py" = "server.py"
"/opt/search/words.txt" = "words.txt"
"/usr/local" = "local"
"/etc/nginx/conf.d/web.conf" = "nginx.conf"
"/etc/systemd/system/postgresql@.service.d/own.conf" = "postgresql.conf"
""",
    "VERSION": "1\n",
    "setup.sh": "#!/bin/sh\n. /etc/os-release\nadduser $VERSION < /etc/credstore/admin-password\n",
    "nginx.conf": "ssl_certificate_key /etc/credstore/tls.key;\n",
    "postgresql.conf": "[Service]\nExecStartPost=prepare-db\n",
    "web.service": "[Service]\nUser=web\nLoadCredential=api-token\nExecStart=/opt/web/now/run\n",
    "mail.service": "[Service]\nLoadCredential=api-token\nExecStart=/bin/a\nExecStop=/bin/b\n",
    "search.service": "[Service]\nLoadCredential=search-key\nExecStart=py /opt/search/server.py\n",
    "server.py": "serve()\n",
    "words.txt": "apple\n",
    "web/1/run": "#!/bin/sh\n. /opt/web/more.sh\nexec app\n",
    "web/now": "-> 1",
    "web/more.sh": "true\n",
    "web/app.py": "one\n",
    "web/uploads/.keep": "",
    "local/bin/tool": "one\n",
    "local/bin/prepare-db": "#!/bin/sh\nls /opt/web/uploads\n",
    "local/share/notes": "one\n",
    "api-token": "first secret\n",
}


@pytest.fixture
def project(tmp_path):
    write_tree(tmp_path, PROJECT)
    return tmp_path


def edit(project, name, old, new):
    """Replace a text in a file. Without an `old` text, append to the file, or create it."""
    path = project / name
    text = path.read_text() if path.exists() else ""
    assert old in text
    write_tree(project, {name: text.replace(old, new) if old else text + new})


def build(project):
    return build_version_files(load_settings(project / "cluster.toml", {}))


@pytest.mark.parametrize(
    "change",
    [
        ("web/app.py", "one", "two"),
        ("web/new/module.py", "", "new"),
        ("web/more.sh", "", "# mount /dev/sdb /mnt\n"),
        ("local/bin/tool", "one", "two"),
        ("VERSION", "1", "2"),
        ("api-token", "first", "second"),
        ("cluster.toml", "", '"/srv/other.txt" = "words.txt"\n'),
        ("web.service", "now/run", "now/run \\\n# Why:\n  --fast"),
        ("web.service", "", "\n# A comment.\nEnvironment=A=1\nWorkingDirectory=/opt/web/1\n"),
        ("web.service", "", "ExecReload=kill -HUP $MAINPID\n"),
        ("mail.service", "/bin/b", "/bin/c"),
    ],
)
def test_change_of_the_build_keeps_the_base(project, change):
    before = build(project)[BASE_NAME]
    edit(project, *change)
    assert build(project)[BASE_NAME] == before


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (("cluster.toml", '["nginx"]', '["nginx", "curl"]'), "`packages`"),
        (("cluster.toml", '"nginx", "search"]', '"search"]'), "`keep_running`"),
        (("cluster.toml", '"api-token", ', ""), "`secrets`"),
        (("setup.sh", "", "true\n"), "setup.sh"),
        (("nginx.conf", "", "gzip on;\n"), "/etc/nginx/conf.d/web.conf"),
        (("local/share/notes", "one", "two"), "/usr/local"),
        (("web/uploads/images/.keep", "", ""), "/opt/web"),
        (("web/cache/README", "", "text"), "the files in `local_directories`"),
        (("web.service", "User=web", "User=other"), WEB),
        (("web.service", "", "ExecStartPre=/bin/true\n"), CONFINEMENT),
        (("web.service", "", "ExecStop=/opt/web/stop\n"), CONFINEMENT),
        (("web.service", "", "WorkingDirectory=/var/cache/web/\n"), CONFINEMENT),
        (("web.service", "/opt/web/now/run", "sshfs -f host: /mnt"), CONFINEMENT),
        (("web/more.sh", "", "mount /dev/sdb /mnt\n"), CONFINEMENT),
        (("mail.service", "/bin/a", "/bin/a %d/api-token"), "the confinement of mail.service"),
        (("web/app.py", "", "/run/credentials/mail.service/x"), "the confinement of mail.service"),
        (("search.service", "", "Environment=A=1\n"), "/etc/systemd/system/search.service"),
        (("words.txt", "", "pear\n"), "/opt/search/words.txt (which search.service runs)"),
        (("local/bin/prepare-db", "", "true\n"), "/usr/local (which postgresql@.service runs)"),
    ],
)
def test_other_change_alters_one_part_of_the_base(project, change, cause):
    before = json.loads(build(project)[BASE_NAME])["digests"]
    edit(project, *change)
    after = json.loads(build(project)[BASE_NAME])["digests"]
    assert {label for label, _ in before.items() ^ after.items()} == {cause}


@pytest.mark.parametrize(
    ("use", "changed"),
    [
        (("search.service", "", "WorkingDirectory=/opt/web/1\n"), "web/app.py"),
        (("search.service", "", "ExecStartPre=/opt/%p/prepare\n"), "web/app.py"),
        (("local/bin/prepare-db", "", "exec /opt/web/app.py\n"), "web/app.py"),
        (("search.service", "", "Environment=PYTHONPATH=/opt/web\n"), "web/app.py"),
        (("setup.sh", "", "cp VERSION /etc/web-version\n"), "VERSION"),
    ],
)
def test_file_that_no_restarted_unit_would_renew_is_part_of_the_base(project, use, changed):
    edit(project, *use)
    before = build(project)[BASE_NAME]
    edit(project, changed, "", "more\n")
    assert build(project)[BASE_NAME] != before


def test_base_names_the_secrets_that_more_than_restarted_units_use(project):
    named = ["admin-password", "search-key", "tls.key"]
    assert json.loads(build(project)[BASE_NAME])["secrets"] == named
    edit(project, "setup.sh", "", "cp /etc/credstore/* /etc/copies\n")
    assert "api-token" in json.loads(build(project)[BASE_NAME])["secrets"]


def test_secret_in_the_drop_in_of_a_possible_alias_is_part_of_the_base(project):
    edit(project, "cluster.toml", "", '"/etc/systemd/system/other.service.d/a.conf" = "a.conf"\n')
    edit(project, "a.conf", "", "[Service]\nLoadCredential=api-token\n")
    assert "api-token" in json.loads(build(project)[BASE_NAME])["secrets"]


def test_node_needs_the_installer_only_for_a_new_value_of_such_a_secret(project):
    paths = SetupPaths(str(project / "node"))
    secrets = dict.fromkeys(["admin-password", "api-token", "search-key", "tls.key"], b"old")
    write_tree(paths.files_dir, {BASE_NAME: build(project)[BASE_NAME]})
    write_tree(paths.credential_dir, secrets)
    require_secrets_of_base(paths, secrets | {"api-token": b"new"})
    with pytest.raises(NeedsInstallerError):
        require_secrets_of_base(paths, secrets | {"tls.key": b"new"})


def test_base_is_the_same_after_a_checkout_on_windows(project):
    before = build(project)[BASE_NAME]
    for name in ("web.service", "search.service", "nginx.conf", "local/bin/prepare-db"):
        edit(project, name, "\n", "\r\n")
    assert build(project)[BASE_NAME] == before


def test_version_without_the_key_has_no_trace_of_it(project):
    edit(project, "cluster.toml", KEY, "")
    files = build(project)
    assert BASE_NAME not in files
    assert "keep_running" not in json.loads(files[DESCRIPTION_NAME])


@pytest.mark.parametrize("value", ["true", '["/etc/nginx"]', '["db.target"]', '["service-check"]'])
def test_invalid_entry_is_refused_with_its_line(project, value):
    edit(project, "cluster.toml", KEY, f"keep_running = {value}\n")
    with pytest.raises(CommandError, match="line 8"):
        build(project)


def test_misspelled_entry_gets_a_warning_but_an_unlisted_one_does_not(project):
    edit(project, "cluster.toml", KEY, 'keep_running = ["postgres", "redis", "nginx"]\n')
    [warning] = review_service(load_settings(project / "cluster.toml", {}).service, [])
    assert_names(warning, "line 8", "postgres", "postgresql")
