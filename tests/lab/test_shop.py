"""The shop example rejects a version that fails every request, and `lab up` reports that."""

from pathlib import Path

import pytest

from deploy.cli.lab import lab_command
from deploy.lab import LOAD_BALANCER_IP
from tests.lab.support import applications
from tests.lab.support.applications import shop
from tests.lab.support.cluster import boot_lock
from tests.lab.support.marks import with_no_lab


@pytest.mark.wording
@pytest.mark.long
@with_no_lab
def test_new_version_of_example_app_is_rejected_if_it_answers_502(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(applications.copy_example("shop", tmp_path))
    arguments = applications.read_lab_arguments("shop")
    with boot_lock():
        assert not lab_command.main(arguments, standalone_mode=False)
    assert "node3: version 1 " in capsys.readouterr().out
    shop.write(LOAD_BALANCER_IP, 1)

    program = Path("shop.py")
    program.write_text(program.read_text().replace("FROM orders", "FROM no_such_table"))
    Path("VERSION").write_text("2\n")
    assert lab_command.main(arguments, standalone_mode=False) == 1
    output = capsys.readouterr().out
    assert output.count("The rollout has stopped") == 1, output
    assert "Commands to try" not in output
    assert shop.read(LOAD_BALANCER_IP) == {1}
