"""Back up and restore with a real restic. A directory stands for the shared disk."""

import os
import pwd
import shutil
import sqlite3
import stat
import subprocess
import sys
import time
from contextlib import closing, contextmanager

import pytest

from agent.backup import job, kept_data, restore
from agent.backup.catalog import PART_TAG, describe_backup, read_snapshots, select_backups
from agent.backup.owner_names import correct_owners
from agent.backup.records import JOB_RECORD_NAME, BackupError, BackupTable
from agent.backup.repository import Repository, has_only_vanished_files, parse_variables
from agent.backup.shared_disk import NoDiskError, SharedDisk
from tests.support.messages import assert_names

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("restic"), reason="needs restic"),
]

SCRIPT = """\
#!/bin/sh
cd {database}
if [ "$1" = dump ]; then cat table; else touch log; cat > table; fi
[ ! -e {home}/fail ]
"""
CHANGING_EVENTS = ("os.rename", "os.mkdir", "os.rmdir", "os.chown", "os.chmod", "subprocess.Popen")
observers = []


def call_observer(event, _arguments):
    if observers and event in CHANGING_EVENTS:
        observer = observers.pop()
        observer()
        observers.append(observer)


def describe_tree(root):
    return {
        str(path.relative_to(root)): (
            path.lstat().st_mode,
            path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes(),
        )
        for path in [root, *root.rglob("*")]
    }


class Node:
    """An active node with a directory of files, one of a database, and one that is left out."""

    def __init__(self, home):
        self.home = home
        self.disk = SharedDisk(home / "disk")
        self.files, self.database, self.cache = (self.disk.root / name for name in "fdc")
        for path in (self.files, self.database, self.cache):
            path.mkdir(parents=True)
            self.disk.get_copy(path).parent.mkdir(exist_ok=True)
            self.disk.get_copy(path).symlink_to(path)
        script = home / "dump.sh"
        script.write_text(SCRIPT.format(database=self.database, home=home))
        script.chmod(0o755)
        dumps = {str(self.database): str(script)}
        self.table = BackupTable("", (str(self.files),), dumps, (str(self.cache),), 30, 12)
        self.repository = self.open_repository()

    def open_repository(self, password="sesame", place="repository"):  # noqa: S107
        secret = self.home / "restic.env"
        secret.write_text(
            f"RESTIC_REPOSITORY={self.home / place}\nRESTIC_PASSWORD={password}\n"
            f"RESTIC_CACHE_DIR={self.home}/cache\n"
        )
        return Repository(secret)

    def write(self, word, mode=0o750):
        """Replace all data, and return its description."""
        for path in (self.files, self.database):
            kept_data.delete_entries(path)
        (self.files / word).mkdir()
        (self.files / word / ".note").write_text(word)
        (self.files / "link").symlink_to(word)
        self.files.chmod(mode)
        (self.database / "table").write_text(word)
        (self.database / "log").touch()
        return self.read()

    def read(self):
        return describe_tree(self.files), describe_tree(self.database)

    def permit(self, **flags):
        flags = {"may_create": False, "may_take_over": False} | flags
        job.permit_backups(self.disk, self.repository, "shop", **flags)

    def back_up(self):
        job.run_job(self.disk, self.repository, self.table, "1, 2 abc")

    def list_backups(self):
        snapshots = read_snapshots(self.repository)
        return [describe_backup(each, snapshots) for each in select_backups(snapshots)]

    def find_parts(self, *ids):
        snapshots = read_snapshots(self.repository)
        ids = ids or [select_backups(snapshots)[0].snapshot_id]
        return restore.find_parts(ids, snapshots, self.table)

    def plan(self, *, may_discard=False):
        ids = [self.list_backups()[-1].backup_id]
        lines = restore.plan_restore(
            self.disk, self.repository, self.table, ids, may_discard=may_discard
        )
        return "\n".join(lines)

    def restore(self, parts=None, stop_id="a", *, may_discard=False):
        parts = parts or self.find_parts()
        restore.run_restore(self.disk, self.repository, parts, stop_id, may_discard=may_discard)

    def undo(self, stop_id="a", name=""):
        restore.run_undo(self.disk, stop_id, name)

    @property
    def is_unfinished(self):
        return self.disk.read_restore().is_unfinished

    def list_crash_states(self, action):
        """Run an action, and return a copy of each state in which a crash could leave the disk."""
        states = {}

        def copy_disk():
            description = repr(sorted(describe_tree(self.disk.root).items()))
            if description not in states:
                states[description] = self.home / f"state-{time.monotonic_ns()}"
                shutil.copytree(self.disk.root, states[description], symlinks=True)

        observers.append(copy_disk)
        try:
            action()
        finally:
            observers.clear()
        return list(states.values())

    def reset(self, state):
        shutil.rmtree(self.disk.root)
        shutil.copytree(state, self.disk.root, symlinks=True)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """Return a node with one backup, and a copy of its files."""
    sys.addaudithook(call_observer)
    node = Node(tmp_path_factory.mktemp("node"))
    node.saved = node.write("saved")
    node.permit(may_create=True)
    node.back_up()
    return node, shutil.copytree(node.home, f"{node.home}-copy", symlinks=True)


@pytest.fixture
def node(template, monkeypatch):
    monkeypatch.setattr(restore, "WITHOUT_NETWORK", ())  # That needs root.
    node, copy = template
    shutil.rmtree(node.home)
    shutil.copytree(copy, node.home, symlinks=True)
    node.repository = node.open_repository()
    node.present = node.write("present", 0o700)
    return node


def test_restore_replaces_what_the_backup_covers_and_undo_keeps_what_it_replaces(node):
    (backup,) = node.list_backups()
    assert (backup.name, backup.version, backup.size_bytes) == ("shop", "1, 2 abc", 10)
    (node.cache / "thumbnail").touch()
    assert_names(node.plan(), backup.backup_id, str(node.files), str(node.cache))
    node.restore()
    assert node.read() == node.saved
    assert (node.cache / "thumbnail").exists()
    newer = node.write("newer")
    node.undo("b")
    node.undo("b")  # The operator has lost the connection, and repeats the command.
    assert node.read() == node.present
    node.undo("c")
    assert node.read() == newer
    kept_data.delete_kept_data(node.disk)
    assert kept_data.list_kept_data(node.disk) == ()
    with pytest.raises(BackupError):
        node.undo("d")
    assert node.read() == newer


@pytest.mark.parametrize(("second_stop", "is_first_attempt"), [("a", False), ("b", True)])
def test_undo_goes_back_to_the_first_restore_of_a_stop(node, second_stop, is_first_attempt):
    node.restore()
    changed = node.write("changed")
    node.restore(stop_id=second_stop)
    first, second = kept_data.list_kept_data(node.disk)
    node.undo()
    assert node.read() == (changed if is_first_attempt else node.present)
    node.undo(name=(first if is_first_attempt else second).name)
    assert node.read() == (node.present if is_first_attempt else changed)


def test_undo_of_a_restore_that_never_began_leaves_an_earlier_restore_alone(node):
    node.restore(stop_id="restore-a")
    newer = node.write("weeks later")
    node.undo("restore-b")  # That restore has stopped the service, and was then interrupted.
    assert node.read() == newer
    node.undo("restore-a")
    assert node.read() == node.present


@pytest.mark.time_limit(300)
def test_restore_that_is_interrupted_at_any_step_can_be_finished_or_undone(node):
    parts = node.find_parts()
    states = node.list_crash_states(lambda: node.restore(parts))
    assert len(states) > 15
    for number, state in enumerate(states):
        node.reset(state)
        if not node.is_unfinished:
            assert node.read() in (node.present, node.saved)
            continue
        node.undo()
        assert node.read() == node.present
        assert not node.is_unfinished
        node.reset(state)
        node.restore(parts, stop_id="ab"[number % 2])
        assert node.read() == node.saved
        node.undo()
        assert node.read() == node.present


@pytest.mark.time_limit(300)
@pytest.mark.parametrize("has_restore_failed", [False, True])
def test_undo_that_is_interrupted_at_any_step_can_be_finished(node, has_restore_failed):
    node.restore()
    newer = node.write("newer")
    if has_restore_failed:
        (node.home / "fail").touch()
        with pytest.raises(BackupError):
            node.restore()
    for state in node.list_crash_states(node.undo):
        node.reset(state)
        assert node.is_unfinished or node.read() in (node.present, newer)
        node.undo()
        assert node.read() == node.present
        node.undo("b")
        assert node.read() == newer


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")
def test_share_below_a_directory_is_never_moved_or_emptied(node):
    node.restore()
    share = node.files / "saved/my share"
    share.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "share", share], check=True)
    try:
        (share / "invoice").touch()
        before = node.read()
        for action in (lambda: node.restore(may_discard=True), node.undo):
            with pytest.raises(BackupError, match=f"umount '{share}'"):
                action()
            assert node.read() == before
            assert not node.is_unfinished
    finally:
        subprocess.run(["umount", share], check=True)


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to give files away")
def test_files_that_a_script_loads_as_root_belong_to_the_service(node):
    os.chown(node.database, 544, 545)
    node.restore()
    status = (node.database / "table").stat()
    assert (status.st_uid, status.st_gid) == (544, 545)


def test_failed_load_leaves_the_restore_unfinished_and_nothing_else_touches_the_data(node):
    parts = node.find_parts()
    (node.home / "fail").touch()
    with pytest.raises(BackupError, match="load"):
        node.restore(parts)
    (node.home / "fail").unlink()
    with pytest.raises(BackupError, match="incomplete"):
        node.back_up()
    with pytest.raises(BackupError, match="--undo"):
        node.restore({str(node.files): parts[str(node.files)]})
    kept_data.delete_kept_data(node.disk)
    node.undo()
    assert node.read() == node.present


@pytest.mark.parametrize("damage", ["rm -r repository/data/*", "echo '#!/bin/sh' > dump.sh"])
def test_dump_that_is_not_loaded_whole_leaves_the_restore_unfinished(node, damage):
    dump = {str(node.database): node.find_parts()[str(node.database)]}
    subprocess.run(["sh", "-c", damage], cwd=node.home, check=True)
    with pytest.raises(BackupError):
        node.restore(dump)
    assert node.is_unfinished


def test_missing_files_leave_the_restore_unfinished(node):
    files = {str(node.files): node.find_parts()[str(node.files)]}
    shutil.rmtree(node.home / "repository/data")  # The cache still has the names of the files.
    with pytest.raises(BackupError):
        node.restore(files)
    assert node.is_unfinished


@pytest.mark.parametrize("is_empty", [False, True])
def test_failed_or_empty_dump_is_no_backup(node, is_empty):
    before = node.list_backups(), node.disk.read_job()
    (node.database / "table" if is_empty else node.home / "fail").write_text("")
    with pytest.raises(BackupError):
        node.back_up()
    assert (node.list_backups(), node.disk.read_job()) == before


def test_new_cluster_saves_under_a_used_name_only_on_request(node):
    shutil.rmtree(node.disk.state_dir)
    node.restore()
    with pytest.raises(BackupError, match="permission"):
        node.back_up()
    with pytest.raises(BackupError, match="--take-over"):
        node.permit(may_create=True)
    node.permit(may_take_over=True)
    node.back_up()
    assert len(node.list_backups()) == 2


@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [({"password": "wrong"}, "RESTIC_PASSWORD"), ({"place": "absent"}, "--create-repository")],
)
def test_repository_that_cannot_be_opened_is_explained(node, mistake, remedy):
    node.repository = node.open_repository(**mistake)
    for action in (node.permit, node.back_up, node.plan):
        with pytest.raises(BackupError, match=remedy):
            action()
    assert not (node.home / "absent").exists()


def test_error_of_a_newer_restic_is_shown_as_text(node, fake_program):
    error = '{"message_type":"exit_error","code":10,"message":"Fatal: repository does not exist"}'
    fake_program("restic", f"echo '{error}' >&2; exit 10")
    with pytest.raises(BackupError, match=r"^Fatal: repository does not exist\n"):
        read_snapshots(node.open_repository())


def test_plan_without_the_shared_disk_says_so(node):
    shutil.rmtree(node.disk.root)
    with pytest.raises(NoDiskError):
        node.plan()


@contextmanager
def lock_repository(node):
    """Hold a lock during the block, and leave it behind as a crash does."""
    command = ["restic", "backup", "--stdin"]
    environment = node.repository.environment
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=environment) as process:
        while not node.repository.run("list", "locks", "--no-lock"):
            time.sleep(0.1)
        yield
        process.kill()


def test_lock_of_another_run_only_delays_the_verification(node, monkeypatch):
    node.disk.write(JOB_RECORD_NAME, node.disk.read_job()._replace(verified_at=0))
    with lock_repository(node):
        pass
    # A running backup of another cluster looks the same, because its nodes have the same names.
    node.back_up()
    assert node.disk.read_job().verified_count == 1
    node.restore()
    monkeypatch.setattr(job, "LOCK_LIFETIME_SECONDS", 0)
    node.back_up()
    assert node.disk.read_job().verified_count == 2


def test_job_fails_if_stored_data_is_missing(node):
    node.disk.write(JOB_RECORD_NAME, node.disk.read_job()._replace(verified_at=0))
    (node.files / "large").write_bytes(os.urandom(100_000))
    node.repository.run("backup", str(node.files / "large"))
    max((node.home / "repository/data").glob("*/*"), key=lambda path: path.stat().st_size).unlink()
    (node.files / "large").unlink()
    with pytest.raises(BackupError, match="check"):
        node.back_up()


def test_retention_deletes_only_expired_backups_of_the_own_name(node):
    def save(name, *tags):
        options = [f"--host={name}", "--time=2020-01-01 00:00:00", *(f"--tag={t}" for t in tags)]
        node.repository.run("backup", *options, str(node.files))

    for name in ("shop", "other"):
        save(name, PART_TAG, f"run={name}")
        save(name, "cluster-backup", f"run={name}")
    save("shop")
    job.delete_expired_backups(node.repository, node.table._replace(keep_months=0), "shop")
    snapshots = read_snapshots(node.repository)
    old = sorted((each.name, len(each.tags)) for each in snapshots[:-3])
    assert old == [("other", 2), ("other", 2), ("shop", 0)]
    assert len(node.find_parts(node.list_backups()[-1].backup_id)) == 2


def test_job_warns_of_sqlite_and_of_other_data_and_refuses_a_running_database(node, capsys):
    (node.disk.root / "exports").mkdir()
    with closing(sqlite3.connect(node.files / "app.db")) as connection:
        connection.execute("CREATE TABLE number (value)")
    node.back_up()
    warnings = [line for line in capsys.readouterr().out.splitlines() if "warning" in line]
    assert len(warnings) == 2
    assert_names("".join(warnings), "exports", "app.db")
    with (
        (node.files / "ibdata1").open("w") as file,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file),
        pytest.raises(BackupError, match="dumps"),
    ):
        node.back_up()


def test_running_database_is_refused_under_another_path_too(node):
    """A database in a container knows its directory by another path."""
    (node.files / "PG_VERSION").touch()
    (node.files / "present/log").touch()
    (node.home / "log").hardlink_to(node.files / "present/log")
    job.inspect_files(str(node.files))  # The copy of a stopped database is sound.
    with (
        (node.home / "log").open("w") as file,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file),
        pytest.raises(BackupError, match="dumps"),
    ):
        job.inspect_files(str(node.files))


def test_snapshots_of_an_own_job_are_restored_together(node):
    """The manual of 0.18.0 has a job that saves these two."""
    expected = node.write("recipe", 0o700)
    with (node.database / "table").open("rb") as dump:
        node.repository.run("backup", "--stdin", "--stdin-filename=backup.sql", stdin=dump)
    (node.cache / "thumbnail").touch()
    node.repository.run("backup", str(node.files), str(node.cache))
    node.write("damaged", 0o700)
    (node.cache / "thumbnail").unlink()
    ids = [backup.backup_id for backup in node.list_backups() if backup.version is None]
    node.restore(node.find_parts(*ids))
    assert node.read() == expected
    assert (node.cache / "thumbnail").exists()


@pytest.mark.skipif(not os.environ.get("OWN_MACHINE"), reason="mounts a file system")
def test_full_disk_costs_the_present_data_only_on_request(node):
    (node.files / "large").write_bytes(os.urandom(600_000))
    saved = node.read()
    node.back_up()
    parts = node.find_parts(node.list_backups()[-1].backup_id)
    (node.files / "newer").touch()
    present = node.read()
    state = shutil.copytree(node.disk.root, node.home / "state", symlinks=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", node.disk.root], check=True)
    try:
        shutil.copytree(state, node.disk.root, symlinks=True, dirs_exist_ok=True)
        with pytest.raises(BackupError, match="--discard-present"):
            node.plan()
        for _ in range(2):
            with pytest.raises(BackupError):
                node.restore(parts)
        node.undo()
        assert node.read() == present

        with pytest.raises(BackupError):
            node.restore(parts)
        assert "DELETED" in node.plan(may_discard=True)
        node.restore(parts, may_discard=True)
        assert node.read() == saved
        with pytest.raises(BackupError):
            node.undo()
    finally:
        subprocess.run(["umount", node.disk.root], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="changes owners")
def test_files_go_to_the_user_who_has_the_same_name(tmp_path):
    (tmp_path / "tool").touch()
    os.chown(tmp_path / "tool", 4321, 0)
    (tmp_path / "tool").chmod(0o4755)
    correct_owners(tmp_path, {"user-4321": "nobody"})
    status = (tmp_path / "tool").stat()
    assert status.st_uid == pwd.getpwnam("nobody").pw_uid
    assert stat.S_IMODE(status.st_mode) == 0o4755


def test_secret_may_have_quotes_comments_and_windows_line_ends():
    text = "\ufeffA=x=y#z\r\n# B=1\r\nexport C='a b'\r\nD=\"\"\r\n"
    assert parse_variables(text) == {"A": "x=y#z", "C": "a b", "D": ""}


def test_only_a_deleted_file_may_be_missing_from_a_backup():
    deleted = "error: lstat /data/a: no such file or directory\n"
    assert has_only_vanished_files(deleted)
    assert not has_only_vanished_files(f"{deleted}error: read /data/b: input/output error\n")
    assert not has_only_vanished_files("")
