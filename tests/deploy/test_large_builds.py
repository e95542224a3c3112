"""Test how the command packs what a build tool has written, and what it says about it."""

import errno
import io
import json
import os
import random
import re
import sqlite3
import stat
import subprocess
import tempfile
import tracemalloc
import zipfile
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from rich.console import Console

from deploy import cloud_init
from deploy.cluster.settings import load_settings
from deploy.display.status import create_progress_display
from deploy.display.upload import draw_upload_bar
from deploy.release import service_files
from deploy.release.version_content import build_version_files
from deploy.util.checkout import DEFAULT_NODES_FILE
from tests.deploy.support.user_data import make_user_data
from tests.support.builds import LARGE_BYTES, write_tree
from tests.support.messages import assert_names

pytestmark = pytest.mark.usefixtures("home")

MB = 1 << 20
README_OF_DOTENV = """\
PRIVATE_KEY="-----BEGIN RSA PRIVATE KEY-----
...
Kh9NV...
...
-----END RSA PRIVATE KEY-----"

PRIVATE_KEY="-----BEGIN RSA PRIVATE KEY-----\\nKh9NV...\\n-----END RSA PRIVATE KEY-----\\n"
"""


@pytest.fixture(autouse=True)
def enter_project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def write_project(tree, files=None, settings=""):
    write_tree(Path(), tree)
    entries = "".join(f'"{a}" = "{b}"\n' for a, b in (files or {"/opt/app": "dist"}).items())
    text = f'{settings}\n[service]\nunits = "app"\n[service.files]\n{entries}'
    Path("cluster.toml").write_text(text)


def build():
    return build_version_files(load_settings(Path("cluster.toml"), {}))


def read_archive(name="app.zip"):
    """Return the content of each file in an archive, and the target of each link after "-> "."""
    archive = zipfile.ZipFile(io.BytesIO(build()[name]))
    return {
        entry.filename: ("-> " if stat.S_ISLNK(entry.external_attr >> 16) else "")
        + archive.read(entry).decode()
        for entry in archive.infolist()
    }


def create_sparse_file(name, size_bytes):
    Path(name).parent.mkdir(exist_ok=True)
    with Path(name).open("wb") as file:
        file.truncate(size_bytes)


# ---- Size


def test_size_limit_covers_files_and_setup_and_names_the_largest(expect_error, monkeypatch):
    create_sparse_file("dist/app.jar", 600 * MB)
    create_sparse_file("maker.deb", 425 * MB)
    tree = {"setup.sh": "#!/bin/sh\n", "a": "a", "b": "b", "c": ""}
    files = {"/opt/app": "dist", "/a": "a", "/b": "b", "/c": "c"}
    write_project(tree, files, 'setup = ["setup.sh", "maker.deb"]')
    monkeypatch.setattr(service_files.ServiceFiles, "read_sources", None)
    error = expect_error("plan")
    assert_names(error, "cluster.toml", "1024 MB", "dist (600.0 MB)", "maker.deb (425.0 MB)")


@pytest.mark.parametrize(("count", "code"), [(10, 0), (11, 2), (30, 2)])
def test_file_limit_covers_all_sources(run_cli, monkeypatch, count, code):
    monkeypatch.setattr(service_files, "MAX_SOURCE_FILES", 10)
    tree = {f"dist/lib/{number}": "" for number in range(count - 2)}
    write_project(tree | {"dist/link": "-> lib", "a": ""}, {"/opt/app": "dist", "/a": "a"})
    exit_code, _, errors = run_cli("plan")
    assert exit_code == code
    assert ("10 files" in errors and "dist (" in errors) == bool(code)


def test_large_setup_file_needs_a_service_table(expect_error, run_cli):
    create_sparse_file("maker.deb", LARGE_BYTES)
    settings = 'setup = ["setup.sh", "maker.deb"]\n'
    write_tree(Path(), {"setup.sh": "#!/bin/sh\n", "cluster.toml": settings})
    assert_names(expect_error("plan"), "maker.deb", "16 MB", "[service]")
    Path("cluster.toml").write_text(f"{settings}[service]\n")
    assert run_cli("plan")[0] == 0


@pytest.mark.parametrize("size_bytes", [16 * MB, 16 * MB + 1])
def test_no_file_of_a_version_is_larger_than_older_agents_accept(size_bytes):
    content = random.Random(1).randbytes(size_bytes)
    write_project({"app.jar": content}, {"/opt/app.jar": "app.jar"})
    files = build()
    assert max(map(len, files.values())) == 16 * MB
    names = json.loads(files["service.json"])["parts"].get("app.jar", ["app.jar"])
    assert b"".join(files[name] for name in names) == content


@pytest.mark.slow
@pytest.mark.parametrize("source", ["dist", "dist/app.jar"])
def test_publish_needs_far_less_memory_than_the_build(run_cli, monkeypatch, tmp_path, source):
    """The parts have 1 MB here, so that the build can be small."""
    monkeypatch.setattr("deploy.release.parts.PART_BYTES", MB)
    monkeypatch.setattr(service_files, "PART_BYTES", MB)
    monkeypatch.setattr("deploy.util.spooled_files.MAX_MEMORY_BYTES", MB)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    launcher = b"#!/bin/sh\n"  # An executable JAR file begins with a script.
    write_project(
        {"dist/app.jar": launcher + bytes(40 * MB)}, {"/opt/app": source}, 'name = "shop"'
    )
    assert run_cli("user-data", "node1", "--nodes-info", DEFAULT_NODES_FILE)[0] == 0
    words = ("publish", "--to", "site")
    code, _, errors = run_cli(*words)  # This also loads all code.
    assert code == 0, errors
    write_tree(Path(), {"dist/app.jar": launcher + bytes(41 * MB)})
    tracemalloc.start()
    try:
        assert run_cli(*words)[0] == 0
        assert tracemalloc.get_traced_memory()[1] < 25 * MB
    finally:
        tracemalloc.stop()


def test_large_script_gets_unix_line_endings_to_its_end(monkeypatch):
    monkeypatch.setattr(service_files, "PART_BYTES", 100)
    write_project({"run": b"#!/bin/sh\r\n" + b"true\r\n" * 100}, {"/opt/run": "run"})
    assert build()["run"] == b"#!/bin/sh\n" + b"true\n" * 100


def test_full_temporary_directory_is_named(expect_error, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(tempfile.SpooledTemporaryFile, "rollover", fail)
    create_sparse_file("dist/app.jar", LARGE_BYTES)
    write_project({})
    assert_names(expect_error("plan"), tempfile.gettempdir(), "TMPDIR")


def test_name_of_a_source_may_end_with_a_dot():
    write_project({"notes.": "text"}, {"/opt/notes.": "notes."})
    assert not [name for name in build() if name.endswith(".")]  # Azure Storage would drop it.


@pytest.mark.parametrize(
    ("content", "fits"),
    [(b"a" * 40_000, True), (bytes(15 * MB), False)],
    ids=["small", "large"],
)
def test_user_data_embeds_all_that_fits_and_renders_nothing_else(monkeypatch, content, fits):
    lengths = []
    dump = yaml.safe_dump
    monkeypatch.setattr(
        yaml, "safe_dump", lambda data, **more: lengths.append(len(str(data))) or dump(data, **more)
    )
    user_data = make_user_data(setup={"setup.sh": b"#!", "data": content})
    assert ("/etc/bootstrap/setup/data" in user_data) == fits
    assert max(lengths) < 2 * cloud_init.MAX_USER_DATA_BYTES


# ---- Links


def test_link_stays_only_if_the_same_directory_ships_its_target():
    tree = {
        "dist/store/knex/cli.js": "cli",
        "dist/.git/HEAD": "1234",
        "outside": "outside",
        "dist/knex": "-> store/knex",
        "dist/bin/knex": "-> ../knex/cli.js",
        "dist/bin/absolute": f"-> {Path.cwd()}/dist/store/knex/cli.js",
        "dist/bin/top": "-> ..",
        "dist/REVISION": "-> .git/HEAD",
        "dist/copy": "-> ../outside",
    }
    write_project(tree)
    assert read_archive() == {
        "store/knex/cli.js": "cli",
        "knex": "-> store/knex",
        "bin/knex": "-> ../store/knex/cli.js",
        "bin/absolute": "-> ../store/knex/cli.js",
        "bin/top": "-> ..",
        "REVISION": "1234",
        "copy": "outside",
    }


def test_link_below_etc_becomes_a_copy():
    write_project({"dist/a.conf": "a", "dist/b.conf": "-> a.conf"}, {"/etc/app": "dist"})
    assert read_archive() == {"a.conf": "a", "b.conf": "a"}


@pytest.mark.parametrize("target", ["empty", "../outside", "missing", "link"])
def test_link_that_can_be_neither_kept_nor_copied_is_refused(expect_error, target):
    write_project({"dist/a": "", "dist/empty": None, "outside/a": "", "dist/link": f"-> {target}"})
    assert_names(expect_error("plan"), "cluster.toml", "dist/link")


@pytest.mark.parametrize("source", ["prod/app.yml", "prod"])
def test_entry_of_its_own_wins_over_a_link(source):
    tree = {"dist/dev.yml": "dev", "dist/config": "-> dev.yml", "prod/app.yml": "prod"}
    write_project(tree, {"/opt/app/config": source, "/opt/app": "dist"})
    assert read_archive() == {"dev.yml": "dev"}


@pytest.mark.parametrize(
    ("entry", "path"),
    [('"/opt/app/current/prod.yml" = "prod.yml"', "prod.yml"), ("", "uploads")],
    ids=["file", "shared directory"],
)
def test_path_below_a_link_is_refused(expect_error, entry, path):
    write_project({"dist/1/main": "", "dist/current": "-> 1", "prod.yml": ""}, None, "disk_gib = 1")
    text = Path("cluster.toml").read_text() + entry
    if not entry:
        text = text.replace("units =", 'directories = "/opt/app/current/uploads"\nunits =')
    Path("cluster.toml").write_text(text)
    assert_names(expect_error("plan"), f"/opt/app/current/{path}", "dist/current")


@pytest.mark.parametrize("name", ["a\tb", "a\x85b", "a\u2028b", "a\u202eb", "a\udcffb"], ids=ascii)
def test_name_with_a_control_character_or_invalid_text_is_refused(expect_error, name):
    write_project({f"dist/{name}": ""})
    assert ascii(name) in expect_error("plan")


# ---- Shared directories


def write_project_with_storage(tree, files=None):
    write_project({"dist/main": ""} | tree, files, "disk_gib = 1")
    text = Path("cluster.toml").read_text()
    text = text.replace("units =", 'directories = "/opt/app/storage"\nunits =')
    Path("cluster.toml").write_text(text)


def test_advice_for_a_file_and_a_link_leads_to_an_accepted_project(expect_error, run_cli):
    write_project_with_storage({"dist/storage/up/a.keep": "", "dist/public": "-> storage/up"})
    assert_names(expect_error("plan"), "/opt/app/storage/up/a.keep")
    Path("dist/storage/up/a.keep").unlink()
    assert_names(expect_error("plan"), "dist/public", ".keep")
    Path("dist/storage/up/.keep").touch(mode=0o600)
    assert list_warnings(run_cli) == []
    assert read_archive()["public"] == "-> storage/up"


def test_refusal_counts_the_other_files_that_the_disk_would_hide(expect_error):
    names = ["storage/a/first", "storage/b/second", "storage/third", "storage/.keep", "storage.py"]
    write_project_with_storage({f"dist/{name}": "" for name in names})
    assert_names(expect_error("plan"), "/opt/app/storage/a/first", "2 more")


def test_entry_for_a_single_placeholder_is_refused(expect_error):
    write_project_with_storage({"rules": "*.key"}, {"/opt/app/storage/.gitignore": "rules"})
    assert_names(expect_error("plan"), "/opt/app/storage/.gitignore")


# ---- Warnings


def list_warnings(run_cli):
    code, _, errors = run_cli("plan")
    assert code == 0
    return errors.splitlines()


def follow_acceptance(refusal):
    """Add the entry and run the command with which a refusal says that a file may stay."""
    with Path("cluster.toml").open("a") as config:
        config.writelines(f"{entry}\n" for entry in re.findall(r'add (".*") to `files`', refusal))
    for command in re.findall("`(chmod .*?)`", refusal):
        subprocess.run(["sh", "-c", command], check=True)


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o600], ids=oct)
@pytest.mark.parametrize("name", [".env", "my config/.env.production"])
def test_env_file_is_refused_until_it_is_declared_public(run_cli, expect_error, name, mode):
    write_project({f"dist/{name}": "PASSWORD=of nobody"})
    Path("dist", name).chmod(mode)
    refusal = expect_error("plan")
    assert_names(refusal, f"dist/{name}", "`secrets`")
    assert "of nobody" not in refusal
    follow_acceptance(refusal)
    assert list_warnings(run_cli) == []


def test_printed_entry_is_relative_to_the_settings_file(run_cli, expect_error, monkeypatch):
    write_project({"dist/.env": "MODE=production"})
    with monkeypatch.context() as elsewhere:
        elsewhere.chdir("..")
        refusal = expect_error("plan", "--config=project/cluster.toml")
    follow_acceptance(refusal)
    assert list_warnings(run_cli) == []


@pytest.mark.parametrize(
    ("files", "settings"),
    [({"/etc/app.conf": ".env"}, ""), ({"/etc/a": "setup.sh"}, 'setup = ["setup.sh", ".env"]')],
)
def test_own_entry_for_a_private_env_file_is_refused(run_cli, expect_error, files, settings):
    write_project({".env": "PASSWORD=of nobody", "setup.sh": "#!/bin/sh\n"}, files, settings)
    Path(".env").chmod(0o600)
    follow_acceptance(expect_error("plan"))
    assert list_warnings(run_cli) == []


def test_entry_for_another_file_does_not_excuse_the_env_file_of_a_directory(expect_error):
    """The directory's archive stays on each node, where every user can read it."""
    files = {"/opt/app": "dist", "/opt/app/.env": "public.conf"}
    write_project({"dist/.env": "PASSWORD=of nobody", "public.conf": "A=1"}, files)
    assert_names(expect_error("plan"), "dist/.env")


def test_project_that_only_its_owner_may_read_gets_one_warning(run_cli):
    tree = {f"dist/{number}.yml": "" for number in range(50)} | {"setup.sh": "#!/bin/sh\n"}
    write_project(tree, settings='setup = "setup.sh"')
    for name in (*tree, "cluster.toml"):
        Path(name).chmod(0o600)
    (warning,) = list_warnings(run_cli)
    assert_names(warning, "setup.sh", "dist/0.yml", "`secrets`")
    assert len(warning) < 600


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("dist/my settings.py", None),
        ("dist/tests/settings.py", None),
        ("dist/a.py", {"/opt/app": "dist", "/opt/app/a.py": "dist/a.py"}),
        ("app.conf", {"/etc/app.conf": "app.conf"}),
    ],
)
def test_file_that_only_its_owner_may_read_is_refused(run_cli, expect_error, name, files):
    write_project({name: "PASSWORD = 'of nobody'"}, files)
    Path(name).chmod(0o600)
    refusal = expect_error("plan")
    assert_names(refusal, name, "`secrets`")
    follow_acceptance(refusal)
    assert list_warnings(run_cli) == []


def test_warning_for_a_key_does_not_hide_a_private_mode(expect_error):
    write_project({"dist/server": b"\x7fELF\0" + make_key()})
    Path("dist/server").chmod(0o700)
    assert_names(expect_error("plan"), "chmod a+r dist/server")


def test_private_mode_in_a_library_is_accepted(run_cli):
    write_project({"dist/node_modules/a/index.js": ""})
    Path("dist/node_modules/a/index.js").chmod(0o600)
    assert list_warnings(run_cli) == []


def make_key():
    return subprocess.check_output(["openssl", "genpkey", "-algorithm", "ed25519"])


def test_samples_of_a_test_suite_cause_one_warning(run_cli):
    samples = {"key.pem": make_key(), ".env": b"A=1", "a.db": b"SQLite format 3\0"}
    directories = ["lib/test/certdata", "Tests", "src/__tests__", "spec", "a/fixtures", "testdata"]
    write_project({f"dist/{d}/{name}": samples[name] for d in directories for name in samples})
    (warning,) = list_warnings(run_cli)
    assert_names(warning, "key.pem", "`secrets`")


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("dist/.env", {"/srv/test": "dist"}),
        ("dist/latest/.env", None),
        ("envs/test/.env", {"/etc/app": "envs/test"}),
        ("tests/dist/.env", {"/opt/app": "tests/dist"}),
    ],
)
def test_name_that_only_resembles_a_test_suite_excuses_nothing(expect_error, name, files):
    write_project({name: "PASSWORD=of nobody"}, files)
    assert_names(expect_error("plan"), name, "`secrets`")


@pytest.mark.parametrize("mode", [0o644, 0o600], ids=oct)
def test_sample_key_in_a_bundle_is_accepted_by_the_printed_entry(run_cli, expect_error, mode):
    write_project({"dist/server.js": b"const SAMPLE = `" + make_key() + b"`;"})
    Path("dist/server.js").chmod(mode)
    refusal = expect_error("plan")
    assert refusal.index("`secrets`") < refusal.index('"/opt/app/server.js" = "dist/server.js"')
    follow_acceptance(refusal)
    assert list_warnings(run_cli) == []


def test_sqlite_databases_outside_libraries_are_refused(run_cli, expect_error):
    with closing(sqlite3.connect("sample")) as database:
        database.execute("create table notes (text)")
    libraries = [f"{name}/geo/library.db" for name in ("node_modules", "site-packages", "vendor")]
    names = ["db.sqlite3", "notes", *libraries]
    write_project({f"dist/{name}": Path("sample").read_bytes() for name in names})
    refusal = expect_error("plan")
    assert_names(refusal, "dist/db.sqlite3", "dist/notes", "`directories`")
    assert refusal.index("save the active node's copy of /opt/app/db") < refusal.index("leave")
    assert "library.db" not in refusal
    follow_acceptance(refusal)
    follow_acceptance(expect_error("plan"))
    assert list_warnings(run_cli) == []


def test_virtual_environment_gets_one_warning(run_cli):
    write_project({"dist/app.py": ""})
    subprocess.run(["python3", "-m", "venv", "--without-pip", "dist/venv"], check=True)
    (next(Path("dist/venv/lib").glob("*/site-packages")) / "library.py").touch()
    (warning,) = list_warnings(run_cli)
    assert_names(warning, "dist/venv", "pip install --target")


@pytest.mark.parametrize("options", ["genpkey -algorithm ed25519", "genrsa -aes128 -traditional"])
@pytest.mark.parametrize("files", [None, {"/etc/tls.key": "dist/tls.key"}])
def test_private_key_is_refused(expect_error, options, files):
    write_project({"dist": None}, files)
    arguments = [*options.split(), "-out", "dist/tls.key"]
    if "-aes128" in options:
        arguments += ["-passout", "pass:of-nobody", "1024"]
    subprocess.run(["openssl", *arguments], check=True, capture_output=True)
    Path("dist/tls.key").chmod(0o644)
    assert_names(expect_error("plan"), "dist/tls.key", "/etc/credstore")


@pytest.mark.parametrize(
    ("name", "start"),
    [("node_modules/a/key.pem", b""), ("vendor/a/key.pem", b""), ("server", b"\x7fELF\0")],
)
def test_key_in_a_library_or_a_binary_gets_only_a_warning(run_cli, name, start):
    key = subprocess.check_output(["openssl", "genpkey", "-algorithm", "ed25519"])
    write_project({f"dist/{name}": start + key})
    (warning,) = list_warnings(run_cli)
    assert_names(warning, name)


@pytest.mark.parametrize(
    "line_break",
    ['\\n" +\n    "', '\\n" .\n"', '\\n"\n    b"', "\\n\\\n", "\n# "],
    ids=["Java", "PHP", "Python bytes", "properties", "comment"],
)
def test_private_key_in_source_code_gets_a_warning(run_cli, line_break):
    code = line_break.join(["-----BEGIN PRIVATE KEY-----", "Ab0/" * 16, "-----END PRIVATE KEY"])
    write_project({"dist/site-packages/billing/tls.txt": code})
    (warning,) = list_warnings(run_cli)
    assert_names(warning, "billing/tls.txt", "/etc/credstore")


def test_libraries_and_samples_get_no_warning(run_cli):
    tree = {"vendor/README.md": README_OF_DOTENV, ".env.example": "", "node_modules/psl/.env": ""}
    write_project({f"dist/{name}": text for name, text in tree.items()})
    assert list_warnings(run_cli) == []


def test_application_below_a_directory_named_vendor_is_no_library(expect_error):
    write_project({"dist/.env": "PASSWORD=of-nobody\n"}, {"/opt/vendor/app": "dist"})
    assert_names(expect_error("plan"), "dist/.env", "`secrets`")


def test_each_source_is_read_once(run_cli, monkeypatch):
    write_project({"dist/app.js": "", "app.conf": ""}, {"/opt/app": "dist", "/etc/a": "app.conf"})
    names = []
    open_file = io.open
    for function in ("io.open", "builtins.open"):
        monkeypatch.setattr(
            function,
            lambda file, *more, **options: names.append(file) or open_file(file, *more, **options),
        )
    assert list_warnings(run_cli) == []
    paths = [os.fspath(name) for name in names if not isinstance(name, int)]
    assert (paths.count("dist/app.js"), paths.count("app.conf")) == (1, 1)


# ---- Progress


@pytest.mark.parametrize("is_terminal", [True, False])
def test_upload_shows_a_bar_only_on_a_terminal(is_terminal):
    console = Console(file=io.StringIO(), force_terminal=is_terminal, _environ={})
    progress = create_progress_display(console)
    draw_upload_bar(progress, 100 * MB, 200 * MB)
    progress.refresh()
    draw_upload_bar(progress, 200 * MB, 200 * MB)
    assert progress.tasks == []
    progress.stop()
    assert ("#-" in console.file.getvalue()) == is_terminal
    assert ("100.0 of 200.0 MB" in console.file.getvalue()) == is_terminal
