"""Run the launcher of the cron jobs in `files` against a fake systemd.

tests/lab/test_escaping_processes.py has the real one.
"""

import subprocess

import pytest

from agent.version.install.cron import CRON_LAUNCHER
from tests.agent.support.fake_systemd import write_program

SYSTEMD_RUN = """
echo "$@" > {root}/scope
{while_starting}
while [ "${{1#--}}" != "$1" ]; do shift; done
exec "$@"
"""


@pytest.fixture
def launch(tmp_path):
    """Return a function that launches a job on the active node, and says whether it has run."""
    text = CRON_LAUNCHER.replace("PATH=/usr/bin:/bin", f"PATH={tmp_path}")
    for path in ("/usr/bin/systemd-run", "/usr/bin/setpriv", "/run/bootstrap/starts"):
        text = text.replace(path, str(tmp_path / path.rpartition("/")[2]))
    assert f"exec {tmp_path}/systemd-run" in text  # The real systemd must not be asked.
    write_program(tmp_path / "launcher", text.replace("/etc/tmpfiles.d", str(tmp_path)))
    write_program(tmp_path / "setpriv", 'shift 3; exec "$@"')
    write_program(tmp_path / "job", f"touch {tmp_path}/ran")
    (tmp_path / "starts").touch()

    def run(*, is_active=True, while_starting=""):
        write_program(tmp_path / "systemctl", f"exit {0 if is_active else 3}")
        script = SYSTEMD_RUN.format(root=tmp_path, while_starting=while_starting)
        write_program(tmp_path / "systemd-run", script)
        subprocess.run([tmp_path / "launcher", "root", tmp_path / "job"], check=True, timeout=60)
        return (tmp_path / "ran").exists()

    return run


def test_job_runs_in_the_slice_that_is_killed_with_the_service(launch, tmp_path):
    assert launch()
    assert {"--scope", "--slice=active.slice"} <= set((tmp_path / "scope").read_text().split())


def test_job_does_not_run_on_a_passive_node(launch):
    assert not launch(is_active=False)


def test_job_does_not_run_if_the_term_ends_while_its_scope_starts(launch, tmp_path):
    assert not launch(while_starting=f"rm {tmp_path}/starts")


def test_job_does_not_run_during_a_stop(launch, tmp_path):
    (tmp_path / "stop-of-cluster.conf").touch()
    assert not launch()
