"""Test how `check` merges the output of the nodes, which a fake `ssh` provides."""

import json
import shlex

import pytest

from deploy.cli.check import check_command
from tests.deploy.support import fake_nodes

cluster = fake_nodes.cluster

SUCCESS = "true"
PACKAGES = {"origin": ["13"], "present": ["nginx"], "manual": ["nginx"]}
EMPTY_ETC = [0.0, {}, [], {}, {}]
PULLED_IN = "worker.service runs only on the active node, because it is tied to shop.service."


@pytest.fixture
def run_check(cluster, fake_program, tmp_path):
    """Return a function that runs `check`, given the shell script that each node answers with."""

    def run(*scripts):
        turn = shlex.quote(str(tmp_path / "turn"))
        cases = "".join(f"{index}) {script};;\n" for index, script in enumerate(scripts, start=1))
        etc, packages = (shlex.quote(json.dumps(answer)) for answer in (EMPTY_ETC, PACKAGES))
        cases += f"*) grep -q read_fingerprints && echo {etc} || echo {packages};;\n"
        fake_program("ssh", f"echo >> {turn}\ncase $(wc -l < {turn}) in\n{cases}esac")
        return cluster.run(check_command)

    return run


def test_line_that_holds_for_all_nodes_is_printed_once(run_check):
    result = run_check(*[shlex.join(["echo", json.dumps({"note": PULLED_IN})])] * 3)
    assert result.exit_code == 0
    assert result.output.splitlines() == [
        "node1, node2 and node3:",
        f"  {PULLED_IN}",
        "No problems were found on node1, node2 and node3.",
    ]


@pytest.mark.parametrize("line", ["Warning: it stops slowly", "/var/lib/app is not shared", "1"])
def test_success_is_not_claimed_below_a_warning_or_advice(run_check, line):
    result = run_check(SUCCESS, f"echo '{line}'; {SUCCESS}", SUCCESS)
    assert result.exit_code == 0
    assert result.output.splitlines() == ["node2:", f"  {line}"]


def test_service_that_starts_nowhere_fails_the_check(cluster, run_check):
    """The node whose turn it is has mounted the shared disk."""
    cluster.set_status("node1", "passive", disk_used_percent=5)
    result = run_check(SUCCESS, SUCCESS, SUCCESS)
    assert result.exit_code == 2
    assert "No problems" not in result.output


def test_each_problem_is_listed_with_the_nodes_that_have_it(run_check):
    full = "echo 'loader.py: the disk is full' >&2"
    advice = r"printf 'Advice: share\n  /var/\033[2Ja\n'"
    result = run_check(f"{advice}; {full}; exit 2", "exit 1", f"{full}; exit 2")
    assert result.exit_code == 2
    assert result.output.splitlines() == [
        "node1 and node3:",
        "  the disk is full",
        "node1:",
        "  Advice: share",
        "    /var/?[2Ja",
        "node2:",
        "  The check ended with exit code 1.",
    ]
