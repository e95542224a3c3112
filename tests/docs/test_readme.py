"""Check that the README's cluster.toml works as it stands."""

import re
import tomllib
from pathlib import Path

from click.testing import CliRunner

from deploy.root_command import root_command
from tests.docs.support.documents import read_document


def test_cluster_toml_is_that_of_the_example_which_the_lab_tests_boot(tmp_path, monkeypatch):
    readme = read_document("README.md")
    (example,) = re.findall(r"^    active-passive init (\w+)", readme, re.MULTILINE)
    (shown,) = re.findall(r"^```toml\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: {"ID": "debian"})
    assert CliRunner().invoke(root_command, ["init", example]).exit_code == 0
    config = Path("cluster.toml")
    assert tomllib.loads(shown) == tomllib.loads(config.read_text())

    config.write_text(shown)
    result = CliRunner().invoke(root_command, ["plan"])
    assert result.exit_code == 0, result.output
