"""Test which settings of a unit `run` gives to a command, and how it reports the command's end.

tests/lab/test_one_off_commands.py runs commands on booted nodes.
"""

import pytest
from click.testing import CliRunner

from agent.data.listed_places import CONFINEMENT_DROP_IN
from agent.service.systemd import Unit
from agent.util.paths import Paths
from deploy import CommandError
from deploy.node_programs import one_off_program
from deploy.root_command import root_command


def render(tmp_path, text, name="shop-web.service", drop_in=""):
    """Return the lines that a command gets from a unit's file, and from its confinement."""
    (tmp_path / name).write_bytes(text.encode())
    (tmp_path / CONFINEMENT_DROP_IN).write_text(drop_in)
    unit = {
        "Id": name,
        "FragmentPath": str(tmp_path / name),
        "DropInPaths": str(tmp_path / CONFINEMENT_DROP_IN),
    }
    return one_off_program.render_settings(Unit(unit)).splitlines()


@pytest.mark.parametrize(
    ("text", "setting"),
    [
        ("\ufeff[Service]\r\n User = shop \r\n", "User=shop"),
        ("[Service]\nEnvironment=A=1\\\n# A comment.\nB=2", "Environment=A=1 B=2"),
        ("[Service]\nExecStart=echo \\\\\nUser=shop\\", "User=shop"),
        (
            "[Service]\nEnvironment=%n %N %j %%n %d",
            "Environment=shop-web.service shop-web web %%n %d",
        ),
        ("[Service]\nEnvironment=K=/run/credentials/%n/k", "Environment=K=/run/credentials/%n/k"),
        ("[Service]\nExecSearchPath=/opt/bin", "ExecSearchPath=/opt/bin"),
        ("[Service]\nRestrictSomethingNew=yes", "RestrictSomethingNew=yes"),
    ],
)
def test_command_gets_the_setting(tmp_path, text, setting):
    assert setting in render(tmp_path, text)


@pytest.mark.parametrize(
    "setting",
    [
        *("ExecStart=serve", "ExecStartPre=migrate", "ExecCondition=check", "ExecStopPost=clean"),
        *("Type=notify", "Restart=always", "PIDFile=/run/shop.pid", "WatchdogSec=5"),
        *("Slice=shop.slice", "KillMode=process", "StandardOutput=journal"),
        "NoExecPaths=/",  # Debian's Redis may run no program but its server.
        "[Unit]\nOnFailure=page.service",
    ],
)
def test_command_is_not_supervised_like_the_unit(tmp_path, setting):
    assert render(tmp_path, f"[Service]\n{setting}") == render(tmp_path, "")


def test_writable_places_are_prepared_for_the_command(tmp_path):
    assert "ExecCondition=prepare" in render(
        tmp_path, "", drop_in="[Service]\nExecCondition=prepare"
    )


@pytest.mark.parametrize(
    ("result", "is_active", "expected"),
    [
        ("0", True, (0, False)),
        ("3", False, (3, False)),
        ("217", True, (217, True)),
        ("PIPE", True, (141, False)),
        ("TERM", False, (143, True)),
        ("", False, (137, True)),
        ("", True, (137, True)),
    ],
)
def test_exit_code_and_whether_it_is_explained(tmp_path, monkeypatch, result, is_active, expected):
    paths = Paths(str(tmp_path))
    monkeypatch.setattr(one_off_program, "PATHS", paths)
    if is_active:
        paths.runtime_dir.mkdir(parents=True)
        paths.start_allowed_flag.touch()
    code, message = one_off_program.explain_result(result)
    assert (code, bool(message)) == expected


@pytest.mark.parametrize("words", [["web"], ["web*", "id"], ["worker@.service", "id"], ["", "id"]])
def test_mistake_is_refused_before_any_login(tmp_path, words):
    result = CliRunner().invoke(root_command, ["run", f"--cluster={tmp_path}", "--", *words])
    assert isinstance(result.exception, CommandError)
    assert "billing" in str(result.exception)
