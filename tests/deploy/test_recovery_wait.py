"""The examples' drop-in for PostgreSQL waits for a crash recovery, and for nothing else.

tests/lab/test_postgresql_recovery.py runs it with the real server.
"""

import re
import shlex
import subprocess

import pytest

from deploy.operations.project.init import build_example_files

ACCEPTING, REJECTING, NO_RESPONSE = range(3)  # These are the exit codes of pg_isready.


@pytest.mark.parametrize("example", ["postgresql", "shop"])
@pytest.mark.parametrize(
    ("file", "last_answer", "attempts"),
    [
        ("PG_VERSION", ACCEPTING, 3),
        ("PG_VERSION", NO_RESPONSE, 3),
        ("standby.signal", REJECTING, 0),
        ("recovery.signal", REJECTING, 0),
    ],
)
def test_wait_ends_with_the_recovery(
    tmp_path, fake_program, *, example, file, last_answer, attempts
):
    drop_in = build_example_files(example)["recovery-wait.conf"].content.decode()
    (command,) = re.findall("ExecStartPost=-(.*)", drop_in.replace("\\\n", " "))
    command = command.replace("$$", "$").replace("/var/lib/postgresql/%I", "data")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / file).touch()
    log = tmp_path / "attempts"
    log.touch()
    script = f"echo >> {log}; [ $(wc -l < {log}) = 3 ] && exit {last_answer}; exit {REJECTING}"
    fake_program("pg_isready", script)
    fake_program("sleep", ":")
    subprocess.run(shlex.split(command), cwd=tmp_path, check=True, timeout=30)
    assert log.read_text().count("\n") == attempts
