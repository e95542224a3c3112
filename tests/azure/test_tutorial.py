"""The Azure part of docs/tutorial.md, with the page's own files, against the fake."""

from dataclasses import replace

import pytest

from tests.docs.support.tutorial import (
    AZURE_HEADING,
    FILES_HEADING,
    OMISSION,
    PROGRAM,
    START_HEADING,
    list_steps,
    open_shell,
    write_program,
)

pytestmark = pytest.mark.rotating

WRAPPER = """\
#!/bin/sh
# Send `azure` commands to the fake, and type the answers to their questions.
fake="--arm-endpoint {url} --authority {url}"
case "$1 $2" in
    "azure up") yes | {program} "$@" $fake --ssh-from {url}/my-address ;;
    "azure down") echo counter | {program} "$@" $fake ;;
    *) {program} "$@" ;;
esac
"""


@pytest.mark.wording
def test_tutorial_commands_print_shown_output_on_azure(newcomer):
    azure, home = newcomer.azure, newcomer.folder
    azure.az.run(azure, ["logout"])
    azure.allowed_data_actions = ()  # An Owner cannot write blobs without a further role.
    program = home / "program/active-passive"
    write_program(program, PROGRAM)
    write_program(home / "bin/active-passive", WRAPPER.format(url=azure.url, program=program))
    del newcomer.environment["XDG_STATE_HOME"]
    del newcomer.environment["COLUMNS"]
    sign_in, *steps, delete = list_steps(AZURE_HEADING)
    sign_in = replace(sign_in, output=OMISSION)  # The page does not show the Azure CLI's output.

    with open_shell(home, newcomer.environment, home / "steps") as shell:
        for step in (*list_steps(FILES_HEADING, START_HEADING), sign_in, *steps):
            shell.run(step)
        assert list(azure.groups) == ["counter"]
        assert (home / ".local/state/azure-active-passive-cluster/counter/cluster.key").exists()
        shell.run(delete)
        assert not azure.groups
