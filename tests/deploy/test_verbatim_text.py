"""Test that the operator's own text stays text in the output of commands."""

import json
import re
import shlex

import pytest
from click.testing import CliRunner

from deploy import CommandError
from deploy.cli.plan import plan_command
from deploy.release.signing import read_public_key


@pytest.fixture
def run_plan(tmp_path):
    def run(settings, *options):
        config = tmp_path / "cluster.toml"
        config.write_text(settings)
        arguments = [f"--config={config}", *options]
        result = CliRunner().invoke(plan_command, arguments, env={"COLUMNS": "80"})
        assert result.exit_code == 0, result.exception
        return result.stdout

    return run


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("web_site", "http://[fd00::1]:8080"),
        ("web_site", "https://example.com[/path]"),
        ("image", "contoso:package:100:latest"),
        (
            "subnet",
            "/subscriptions/[id]/resourceGroups/hub/providers/Microsoft.Network"
            "/virtualNetworks/hub/subnets/web",
        ),
    ],
)
def test_plan_shows_the_whole_value(run_plan, name, value):
    assert value in "".join(run_plan(f'{name} = "{value}"').split())


def test_tag_keeps_equals_signs_in_its_key_and_value(run_plan):
    plan = json.loads(run_plan('tags = { "a=b" = "c=d", e = "f\\\\=g" }', "--json"))
    assert plan["tags"] == [["a=b", "c=d"], ["e", "f\\=g"]]


@pytest.mark.parametrize("tags", ["", 'tags = { name = "shop" }'])
def test_tags_header_inside_a_check_is_not_a_table(run_plan, tags):
    service = '[service]\nunits = ["a"]\ncheck = """\ncat <<E\n[tags]\nE\n"""'
    plan = json.loads(run_plan(f"{tags}\n{service}", "--json"))
    assert plan["tags"] == ([["name", "shop"]] if tags else [])


def test_printed_command_keeps_a_path_in_one_word(tmp_path):
    key = tmp_path / "Ann's key; $HOME"
    key.touch()
    with pytest.raises(CommandError) as refused:
        read_public_key(key)
    words = shlex.split(re.search("`(.*)`", str(refused.value))[1])
    assert words == ["ssh-keygen", "-y", "-f", str(key), ">", f"{key}.pub"]
