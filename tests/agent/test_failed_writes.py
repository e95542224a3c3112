"""Test that the errors of common programs lead to the place that cluster.toml lacks."""

import pytest

from agent.data.failed_writes import explain_failed_writes, find_unwritable_path
from tests.support.messages import assert_names

PATH = "/opt/wiki/uploads/7.png"
ERRORS = [
    f"OSError: [Errno 30] Read-only file system: '{PATH}'",
    f"Error: EROFS: read-only file system, open '{PATH}'",
    f"java.io.FileNotFoundException: {PATH} (Read-only file system)",
    f"POST /upload: open {PATH}: read-only file system",
    f"file_put_contents({PATH}): Failed to open stream: Read-only file system in /opt/a.php on 3",
    f"/opt/a.rb:3:in 'write': Read-only file system @ rb_sysopen - {PATH} (Errno::EROFS)",
    f"System.IO.IOException: Read-only file system : '{PATH}'",
    f"/opt/job.sh: 4: cannot create {PATH}: Read-only file system",
    f"/usr/bin/touch: cannot touch '{PATH}': Read-only file system",
]


@pytest.mark.parametrize("message", ERRORS)
def test_path_is_found_in_the_error(message):
    assert find_unwritable_path(message) == PATH


@pytest.mark.parametrize(
    "message",
    [
        "sqlite3.OperationalError: attempt to write a readonly database",
        "/opt/job.sh: line 4: report.txt: Read-only file system",
    ],
)
def test_unit_is_named_if_its_error_has_no_absolute_path(message):
    (advice,) = explain_failed_writes([("wiki.service", message)])
    assert_names(advice, "wiki.service", "`local_directories`")
    assert "/opt/job" not in advice


def test_no_entry_is_advised_where_none_would_help():
    paths = ["/var/lib/wiki/db", "/srv/active/db", "/sys/fs/cgroup/a"]
    messages = [("wiki.service", f"open {path}: read-only file system") for path in paths]
    messages.append(("wiki.service", "open /opt/wiki/db: permission denied"))
    assert explain_failed_writes(messages, ["/var/lib/wiki"]) == []


@pytest.mark.wording
def test_advice_for_sqlite_also_names_the_owner():
    message = "sqlite3.OperationalError: attempt to write a readonly database"
    (advice,) = explain_failed_writes([("wiki.service", message)])
    assert_names(advice, "the unit's user")


@pytest.mark.parametrize("path", ["/.gunicorn", "/opt/wiki/~"])
def test_gunicorn_of_an_account_without_a_home_causes_no_advice(path):
    message = f"Control server error: [Errno 30] Read-only file system: '{path}'"
    assert explain_failed_writes([("wiki.service", message)]) == []


@pytest.mark.parametrize(
    "message",
    [
        "OSError: [Errno 18] Invalid cross-device link: '/var/tmp/a' -> '/opt/wiki/cache/a'",
        "Error: EXDEV: cross-device link not permitted, rename '/tmp/a' -> '/var/cache/a'",
        "rename /tmp/upload-1 /var/lib/wiki/a: invalid cross-device link",
    ],
)
def test_failed_upload_from_a_temporary_directory_leads_to_tmpdir_once(message):
    (advice,) = explain_failed_writes([("wiki.service", message)] * 2)
    assert_names(advice, "wiki.service", "temporary files", "TMPDIR")
    assert "common parent" not in advice


def test_failed_rename_between_shared_directories_leads_to_their_parent():
    message = "rename /srv/wiki/new/a /srv/wiki/done/a: invalid cross-device link"
    (advice,) = explain_failed_writes([("wiki.service", message)])
    assert_names(advice, "common parent", "`directories`")
