"""Test that a command which waits for the nodes keeps its messages out of the spinner's line."""

import contextlib
import io
import re
import time

import pytest

from deploy.root_command import root_command
from tests.deploy.support import fake_cluster

pytestmark = pytest.mark.slow

cluster = fake_cluster.cluster

ERASE_LINE = "\x1b[2K"
HIDE_CURSOR = "\x1b[?25l"


class Terminal(io.TextIOWrapper):
    def isatty(self):
        return True


def answer_slowly(_name):
    """Give the spinner time to appear."""
    time.sleep(0.2)
    return {}


def run_on_screen(cluster, monkeypatch, *command, stdout_class=Terminal):
    """Return what a command writes to a screen which shows both stdout and stderr."""
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "30")
    cluster.extra_status = answer_slowly
    screen = io.BytesIO()
    stdout = stdout_class(screen, encoding="utf-8", write_through=True)
    stderr = Terminal(screen, encoding="utf-8", write_through=True)
    arguments = [*command, "--cluster", str(cluster.state)]
    with contextlib.redirect_stdout(stdout), contextlib.redirect_stderr(stderr):
        assert root_command.main(arguments, standalone_mode=False) == 0
    return screen.getvalue().decode().replace(HIDE_CURSOR, "")


def test_wait_indicator_appears_only_on_terminal(cluster, monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")  # Many pipelines set this for their logs.
    assert " 28 s " in run_on_screen(cluster, monkeypatch, "failback", "never")
    assert " 28 s " not in cluster.run_checked("failback", "auto")


@pytest.mark.parametrize("options", [(), ("--json",)], ids=["text", "json"])
@pytest.mark.parametrize("stdout_class", [Terminal, io.TextIOWrapper], ids=["terminal", "tee"])
def test_each_message_has_one_line_of_its_own(cluster, monkeypatch, options, stdout_class):
    command = ("drain", "node1", *options)
    output = run_on_screen(cluster, monkeypatch, *command, stdout_class=stdout_class)
    lines = [line.rpartition(ERASE_LINE)[2] for line in output.split("\n")]
    pattern = re.compile(r" +[\d.]+ s  node\d has applied release 2")
    assert len(list(filter(pattern.fullmatch, lines))) == 3, lines
