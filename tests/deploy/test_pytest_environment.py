"""Check that tests get the same environment however pytest is started."""

import locale
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.packaging import CHECKOUT, run_command

ODD_SHELL = """
trap '' INT HUP TERM QUIT USR1  # as `nohup`, `&` and job runners do
umask 077
export http_proxy=http://127.0.0.1:9 no_proxy=example.org
export COLUMNS=20 LINES=5 FORCE_COLOR=1
export LC_ALL=C PYTHONUTF8=0 PYTHONCOERCECLOCALE=0 PYTHONIOENCODING=ascii
export AZURE_SUBSCRIPTION_ID=1 XDG_STATE_HOME=/nowhere
unset HOME
cd /
exec "$@" <&-
"""


@pytest.fixture
def leave_checkout():
    """Stay in the directory that the tests of all other suites get."""


@pytest.mark.slow
def test_pytest_resets_unusual_signal_umask_and_locale_settings():
    inner = f"{Path(__file__)}::test_subprocesses_get_default_signals_umask_and_locale"
    pytest_alone = (sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", inner)
    run_command("sh", "-c", ODD_SHELL, "sh", *pytest_alone, folder=CHECKOUT)


def test_subprocesses_get_default_signals_umask_and_locale():
    status = run_command("cat", "/proc/self/status", folder=CHECKOUT)
    fields = dict(line.split(":\t", 1) for line in status.splitlines() if ":\t" in line)
    assert int(fields["SigIgn"], 16) == 0
    assert int(fields["SigBlk"], 16) == 0
    assert fields["Umask"] == "0022"
    assert locale.getencoding() == "UTF-8"
    known = {"COLUMNS", "FORCE_COLOR", "LC_ALL", "AZURE_SUBSCRIPTION_ID", "XDG_STATE_HOME"}
    assert not known & set(os.environ)
    assert os.environ["no_proxy"].startswith("localhost,127.0.0.0/8")
    assert Path.cwd() == CHECKOUT
    assert Path.home().is_absolute()


@pytest.mark.slow
def test_pytest_is_isolated_from_runtime_files_of_host(tmp_path):
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("only who may mount something has a lab")
    with TemporaryDirectory(dir="/run") as place:
        test = f"from pathlib import Path\ndef test_it(): assert not Path({place!r}).exists()"
        (tmp_path / "test_it.py").write_text(test)
        options = ("-q", "-c", "pyproject.toml", "-p", "no:cacheprovider", "-p", "tests.conftest")
        run_command(sys.executable, "-m", "pytest", *options, tmp_path, folder=CHECKOUT)


@pytest.mark.parametrize("umask", ["022", "077"])
def test_setup_script_resets_umask_and_adds_sbin_to_path(umask):
    script = f"umask {umask}; PATH=/usr/bin:/bin; . deploy/setup.sh; umask; command -v nologin"
    assert run_command("sh", "-c", script, folder=CHECKOUT) == "0022\n/usr/sbin/nologin\n"


@pytest.mark.parametrize("script", ["deploy/try.sh", "tests/run.sh", ".ci/run"])
def test_shell_scripts_find_checkout_despite_cdpath(script, tmp_path):
    for name in ("deploy/try.sh", "tests/run.sh", ".ci/run"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes((CHECKOUT / name).read_bytes())
    (tmp_path / "deploy" / "setup.sh").write_text("pwd; exit 7")
    (tmp_path / "elsewhere" / "deploy").mkdir(parents=True)
    result = subprocess.run(
        ["sh", script],
        cwd=tmp_path,
        env={**os.environ, "CDPATH": str(tmp_path / "elsewhere")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 7, result.stderr
    assert result.stdout == f"{tmp_path}\n", result.stderr
