"""Test the program that checks a `[service]`, with real processes and servers."""

import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from agent.service.failures import read_check_failure
from agent.service.systemd import SERVICE_CHECK_UNIT, Unit
from agent.util.paths import Paths
from agent.version.install.service_check import is_loopback_address
from deploy.operations.nodes.journals import is_consequence
from tests.agent.support.installer_node import unpack_service_programs
from tests.support.journal import parse_unit_output

PATIENT_SECONDS = 30
IMPATIENT_SECONDS = 0.5


@pytest.fixture
def run_check(tmp_path):
    """Return a function that runs the bundled program, with another interval between checks."""
    source = unpack_service_programs()["service-check.py"]
    interval = "CHECK_INTERVAL_SECONDS = 5.0"
    assert interval in source

    def run(mode, check, seconds=IMPATIENT_SECONDS, silent_intervals=3):
        (tmp_path / "check").write_text(check)
        program = tmp_path / "check.py"
        program.write_text(source.replace(interval, f"CHECK_INTERVAL_SECONDS = {seconds}"))
        record = Paths(str(tmp_path)).check_failure
        record.parent.mkdir(parents=True, exist_ok=True)
        arguments = [mode, "check", str(silent_intervals * seconds), record]
        command = [sys.executable, "-I", program, *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    return run


@contextmanager
def serve_responses(*responses):
    """Answer each connection with the next response, and yield the port and the requests.

    The response None sends a header that never ends.
    """
    requests = []

    def serve():
        with suppress(OSError):
            for response in responses:
                connection, _ = server.accept()
                with connection, suppress(OSError):
                    requests.append(connection.recv(4096).partition(b"\r\n")[0].decode())
                    connection.sendall(b"HTTP/1.0 " + (response or b"200 OK\r\nX: "))
                    while response is None and not done.wait(0.05):
                        connection.sendall(b"x")

    done = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield server.getsockname()[1], requests
        done.set()


@pytest.mark.slow
def test_only_three_failures_in_a_row_end_the_watch(run_check, tmp_path):
    check = "echo >> runs; case $(wc -l < runs) in 3) exit 0 ;; *) exit 1 ;; esac"
    assert run_check("watch", check).returncode == 1
    assert (tmp_path / "runs").read_text().count("\n") == 6


@pytest.mark.slow
def test_longer_silence_allows_more_failures(run_check, tmp_path):
    # Each failure may use up several intervals on a busy machine, but never the last two.
    result = run_check("watch", "echo >> runs; false", 0.25, silent_intervals=8)
    assert result.returncode == 1
    assert 3 < (tmp_path / "runs").read_text().count("\n") <= 8


def test_longer_silence_lets_a_busy_service_answer_late(run_check):
    assert run_check("wait", "sleep 0.2", 0.01, silent_intervals=3000).stdout == ""


def test_wait_ends_at_first_success(run_check, tmp_path):
    check = "echo >> runs; [ $(wc -l < runs) = 2 ]"
    assert run_check("wait", check, PATIENT_SECONDS).returncode == 0
    assert (tmp_path / "runs").read_text().count("\n") == 2


@pytest.mark.slow
def test_hanging_check_is_killed_with_children_that_have_left_its_session(run_check, tmp_path):
    child = "trap '' TERM; echo \\$\\$ >> children; exec sleep 100"
    assert run_check("watch", f'(setsid sh -c "{child}" &); sh -c "{child}"').returncode == 1
    children = (tmp_path / "children").read_text().split()
    assert children
    assert not [pid for pid in children if Path("/proc", pid).exists()]


def test_url_succeeds_with_redirect_that_is_not_followed(run_check):
    responses = (b"503 Starting\r\n\r\n", b"302 Found\r\nLocation: /login\r\n\r\n")
    with serve_responses(*responses) as (port, requests):
        result = run_check("wait", f"http://127.0.0.1:{port}/health?deep=1", PATIENT_SECONDS)
    assert result.returncode == 0
    assert requests == ["GET /health?deep=1 HTTP/1.1"] * 2


@pytest.mark.slow
def test_url_fails_with_error_status_garbage_or_endless_response(run_check):
    with serve_responses(b"404 Not Found\r\n\r\n", b"garbage\r\n", None) as (port, _):
        result = run_check("watch", f"http://127.0.0.1:{port}")
    assert result.returncode == 1
    assert "Traceback" not in result.stderr
    assert result.stdout.count("\n") == 3


def read_published_failure(tmp_path):
    """Return what the agent publishes about the check, once its unit has failed."""
    units = {SERVICE_CHECK_UNIT: Unit({"ActiveState": "failed"})}
    return read_check_failure(Paths(str(tmp_path)), units)


@pytest.mark.parametrize(
    ("response", "failure"),
    [
        (b"500 hunter2\r\n\r\nhunter2", "the check got HTTP status 500"),
        (b"hunter2\r\n", "the check got no valid response from port {port}"),
        (None, "the check timed out after 0.25 s"),
    ],
)
def test_agent_learns_how_url_failed_but_not_what_it_said(run_check, tmp_path, response, failure):
    with serve_responses(response) as (port, _):
        seconds = 0.25 if response is None else 1
        run_check("watch", f"http://127.0.0.1:{port}", seconds, silent_intervals=1)
    assert read_published_failure(tmp_path) == failure.format(port=port)


def test_agent_learns_exit_code_of_command_until_it_succeeds(run_check, tmp_path):
    run_check("watch", "echo hunter2 >&2; exit 7", silent_intervals=1)
    assert read_published_failure(tmp_path) == "the check ended with exit code 7"
    run_check("wait", "true", PATIENT_SECONDS)
    assert read_published_failure(tmp_path) == ""


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "report_count"), [("wait", 1), ("watch", 2)])
def test_logs_command_tells_reports_from_output_of_check(run_check, mode, report_count):
    check = "[ -e tried ] || { touch tried; echo Access denied >&2; false; }"
    result = run_check(mode, check, seconds=1, silent_intervals=1)
    entries = parse_unit_output(SERVICE_CHECK_UNIT, result.stdout + result.stderr)
    assert [entry.message for entry in entries if not is_consequence(entry)] == ["Access denied"]
    assert sum(map(is_consequence, entries)) == report_count


def test_port_counts_only_while_it_is_listening(run_check):
    with socket.socket() as server:
        server.bind(("0.0.0.0", 0))
        check = f"listen:{server.getsockname()[1]}"
        assert run_check("watch", check, 2**-6).returncode == 1
        server.listen()
        assert run_check("wait", check).returncode == 0


def test_listener_on_loopback_alone_fails_the_check(run_check):
    with socket.create_server(("127.0.0.1", 0)) as server:
        result = run_check("watch", f"listen:{server.getsockname()[1]}", 2**-6)
    assert result.returncode == 1
    assert "loopback" in result.stdout


@pytest.mark.parametrize(
    ("hex_address", "is_loopback"),
    [
        ("0100007F", True),
        ("7F00000A", False),
        ("00000000000000000000000001000000", True),
        ("0000000000000000FFFF00000100007F", True),
        ("0" * 32, False),
    ],
)
def test_loopback_is_recognized_in_both_address_families(hex_address, is_loopback):
    assert is_loopback_address(hex_address) == is_loopback
