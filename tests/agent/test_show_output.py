"""No content of a unit file may break the parser of `systemctl show`."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from agent.service.query import refresh_service_status
from agent.service.systemd import Unit
from agent.util.unit_properties import parse_show_output
from tests.agent.support.node_warnings import list_codes
from tests.agent.support.patch_agent import patch_agent

FRAGMENTS = ["\n", "\n\n", "\r\n", "=", " ; ", " }", "{ path=", "Id=other.service", "\u2028"]
FRAGMENTS += ["\nActiveState=failed\n", "ExecStart=", " ; pid=0"]
ARGUMENTS = st.lists(st.sampled_from(FRAGMENTS) | st.text(max_size=5), max_size=8).map("".join)
COMMANDS_BY_UNIT = st.lists(st.lists(ARGUMENTS, max_size=3), min_size=1, max_size=4)

repeatable = settings(derandomize=True, database=None, deadline=None, max_examples=300)


def format_command(arguments, path="/bin/sh"):
    """Return a command as systemctl prints it."""
    status = "start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; status=0/0"
    return f"{{ path={path} ; argv[]={path} {arguments} ; ignore_errors=no ; {status} }}"


@pytest.mark.slow
@repeatable
@given(COMMANDS_BY_UNIT)
@example([["-c printf GET / HTTP/1.0\r\n\r\n"], ["-c import sys\nprint(1)\nsys.exit()"]])
def test_exec_start_arguments_cannot_corrupt_other_parsed_unit_properties(commands_by_unit):
    blocks = []
    expected = []
    for number, arguments in enumerate(commands_by_unit):
        commands = [format_command(text) for text in arguments]
        lines = ["MainPID=7", *(f"ExecStart={command}" for command in commands)]
        lines += [f"Id=unit{number}.service", "Job=", "ActiveState=active"]
        blocks.append("".join(f"{line}\n" for line in lines))
        properties = {"MainPID": "7", "Id": f"unit{number}.service"}
        properties |= {"Job": "", "ActiveState": "active"}
        if commands:
            properties["ExecStart"] = "\n".join(commands)
        expected.append(properties)
    assert parse_show_output("\n".join(blocks)) == expected


@pytest.mark.slow
@repeatable
@given(ARGUMENTS)
def test_garbage_at_end_of_systemctl_output_does_not_hide_earlier_units(garbage):
    parsed = parse_show_output(f"Id=web.service\n\n{garbage}")
    assert parsed[0] == {"Id": "web.service"}


@pytest.mark.parametrize("output", ["", "nonsense\n\n=\n", "Id=active.target\nWants='\n"])
def test_unparsable_systemctl_output_gives_unknown_state_and_warning(world, monkeypatch, output):
    patch_agent(monkeypatch, run_systemd_command=lambda *_: output)
    status = refresh_service_status(world.paths, ("web.service",))
    assert status.state == "unknown"
    assert list_codes(status) == ["systemd_unparsable"]


@pytest.mark.parametrize(
    ("commands", "is_wrapper"),
    [
        ([("sleep", "infinity")], True),
        ([("/usr/bin/sleep", "infinity")], True),
        ([("/opt/asleep", "")], False),
        ([("/opt/server", "--on-idle /bin/sleep")], False),
        ([("/bin/sleep", "5"), ("/opt/migrate", "")], False),
    ],
)
def test_unit_that_only_runs_sleep_is_recognized_as_wrapper(commands, is_wrapper):
    value = "\n".join(format_command(arguments, path) for path, arguments in commands)
    assert Unit({"ExecStart": value}).is_wrapper == is_wrapper
