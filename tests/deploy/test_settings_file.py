"""A settings file that was not saved, or was saved under another name, is not the defaults."""

import pytest

from tests.support.messages import assert_names

pytestmark = pytest.mark.usefixtures("home")
COMMANDS = [("plan",), ("publish", "--to", "site"), ("user-data", "node1")]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("content", [b"", b"\xef\xbb\xbf\r\n", b'#name = "shop"\n'])
def test_file_without_settings_is_refused(run_cli, tmp_path, command, content):
    (tmp_path / "cluster.toml").write_bytes(content)
    code, _, output = run_cli(*command)
    assert code == 2
    assert_names(output, "cluster.toml", "name")
    assert not (tmp_path / "site").exists()


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("name", ["cluster.toml.txt", "Cluster.toml", "CLUSTER.TOML.TXT"])
def test_file_that_was_named_on_windows_is_refused(run_cli, tmp_path, command, name):
    (tmp_path / name).write_text('name = "shop"\n')
    code, _, output = run_cli(*command)
    assert code == 2
    assert_names(output, name)


def test_misnamed_copy_beside_the_real_file_is_ignored(run_cli, tmp_path):
    (tmp_path / "cluster.toml.txt").write_text('name = "old"\n')
    (tmp_path / "cluster.toml").write_text('name = "shop"\n')
    code, output, _ = run_cli("plan")
    assert code == 0
    assert_names(output, "shop")
