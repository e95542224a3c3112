"""Test the helpers that the node's programs share to run tools and to refuse requests."""

import pytest

from agent.util.programs import ProgramError, ProgramTimeoutError, run_program
from agent.util.refusal import RefusalError, format_refusal, parse_refusal


def test_program_gets_variables_and_directory(tmp_path):
    options = {"cwd": tmp_path, "variables": {"WORD": "a"}, "capture_stdout": True}
    assert run_program("sh", "-c", 'echo "$WORD $PWD"', **options) == f"a {tmp_path}\n"


def test_output_that_is_not_captured_is_passed_on(capfd):
    assert run_program("sh", "-c", "echo out; echo err >&2") == ""
    assert capfd.readouterr() == ("out\n", "err\n")


@pytest.mark.parametrize(("script", "exit_code"), [("exit 3", 3), ("kill -9 $$", 137)])
def test_failure_has_exit_code_of_a_shell_and_keeps_output_out_of_message(script, exit_code):
    with pytest.raises(ProgramError) as caught:
        run_program(
            "sh", "-c", f"echo $WORD >&2; {script}", capture_stderr=True, variables={"WORD": "pw"}
        )
    assert (caught.value.exit_code, caught.value.stderr) == (exit_code, "pw\n")
    assert "pw" not in str(caught.value)


def test_program_that_hangs_is_killed():
    with pytest.raises(ProgramTimeoutError) as caught:
        run_program("sleep", "600", timeout_seconds=0.01)
    assert caught.value.exit_code == 124


def test_printed_refusal_ends_with_its_message_and_can_be_parsed():
    output = f"other output\n{format_refusal(RefusalError('in_use', '/a is in use. Stop it'))}\n"
    assert output.splitlines()[-1] == "/a is in use. Stop it."
    refusal = parse_refusal(output)
    assert (refusal.code, str(refusal)) == ("in_use", "/a is in use. Stop it")
    assert parse_refusal("/a is in use.\n") is None
