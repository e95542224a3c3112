"""docs/cluster.toml, which operators copy, has each setting as the code does."""

import re

import pytest

from agent import ConfigError
from deploy import CommandError
from deploy.cluster.plan import build_plan
from deploy.cluster.settings import SETTING_FIELDS, Settings, load_settings
from tests.docs.examples import DOCUMENTS

TEXT = (DOCUMENTS / "cluster.toml").read_text(encoding="utf-8")
SWITCHED_ON = re.sub(r"^#(?=\w+ = )", "", TEXT, flags=re.MULTILINE)


def read(folder, text):
    file = folder / "cluster.toml"
    file.write_text(text, encoding="utf-8")
    return load_settings(file, {})


def test_the_file_to_copy_has_every_setting_and_its_default(tmp_path):
    settings = read(tmp_path, SWITCHED_ON)
    assert set(SETTING_FIELDS) - settings.explicit_names == set()
    build_plan(settings)  # refuses an example that is wrong
    defaults = {
        name: row.default for name, row in SETTING_FIELDS.items() if row.default not in ("", ())
    }
    assert {name: getattr(settings, name) for name in defaults} == defaults


def test_the_file_changes_nothing_until_a_line_is_switched_on(tmp_path):
    assert read(tmp_path, TEXT) == Settings()


def lines_about(name):
    """The setting's part of the file, with the comment above."""
    parts = SWITCHED_ON.split("\n\n")
    return next((part for part in parts if re.search(f"^{name} = ", part, re.MULTILINE)), "")


@pytest.mark.parametrize("name", SETTING_FIELDS)
def test_the_lines_above_a_setting_name_the_words_that_it_takes(name):
    allowed = SETTING_FIELDS[name].metadata["allowed"]
    words = allowed if isinstance(allowed, tuple) and allowed != ("true", "false") else ()
    assert [word for word in words if f'"{word}"' not in lines_about(name)] == []


@pytest.mark.parametrize(
    "name", [name for name, row in SETTING_FIELDS.items() if type(row.default) is int]
)
def test_the_highest_number_above_a_setting_is_the_highest_that_it_takes(name, tmp_path):
    for highest in map(int, re.findall(r"(?:\d|up) to (\d+)\b(?! s)", lines_about(name))):
        build_plan(read(tmp_path, f"{name} = {highest}"))
        with pytest.raises((ConfigError, CommandError)):
            build_plan(read(tmp_path, f"{name} = {highest + 1}"))
