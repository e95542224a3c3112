"""Check that docs/settings.md and the template docs/cluster.toml agree with `Settings`."""

import re

import pytest

from agent import ConfigError
from deploy import CommandError
from deploy.cluster.plan import build_plan
from deploy.cluster.service import SERVICE_EXAMPLES
from deploy.cluster.settings import SETTING_FIELDS, Settings
from tests.docs.settings import render_settings, render_template
from tests.docs.support.documents import read_document
from tests.docs.support.settings_file import load_settings_text

TEMPLATE = read_document("docs/cluster.toml")
UNCOMMENTED_TEMPLATE, SERVICE_KEYS = re.sub(r"(?m)^#(?=\w+ = )", "", TEMPLATE).split("#[service]")
INTEGER_SETTINGS = [name for name, field in SETTING_FIELDS.items() if field.metadata["type"] is int]


def find_setting_row(name):
    """Return the row of docs/settings.md that describes a setting."""
    return re.search(rf"(?m)^\| `{name}` \|.*", read_document("docs/settings.md"))[0]


def test_template_lists_every_setting_with_its_default(tmp_path):
    settings = load_settings_text(tmp_path, UNCOMMENTED_TEMPLATE)
    missing = set(SETTING_FIELDS) - settings.explicit_names
    assert not missing, "Run `python -m tests.docs.commands`."
    build_plan(settings)  # This raises an error if an example value is invalid.
    defaults = {
        name: field.default
        for name, field in SETTING_FIELDS.items()
        if field.default not in ("", (), None)
    }
    assert {name: getattr(settings, name) for name in defaults} == defaults


def test_template_lists_every_key_of_the_service_table(tmp_path):
    service = load_settings_text(tmp_path, f"disk_gib = 4\n[service]{SERVICE_KEYS}").service
    assert [key for key in SERVICE_EXAMPLES if not getattr(service, key)] == []


@pytest.mark.wording
@pytest.mark.parametrize(
    ("name", "render"), [("settings.md", render_settings), ("cluster.toml", render_template)]
)
def test_generated_file_is_up_to_date(name, render):
    is_current = read_document(f"docs/{name}") == render()
    assert is_current, "Run `python -m tests.docs.commands`."


def test_unedited_template_yields_default_settings(tmp_path):
    named = f"name = {Settings.name!r}\n{TEMPLATE}"  # A file without any setting is refused.
    assert load_settings_text(tmp_path, named) == Settings()


@pytest.mark.parametrize("name", SETTING_FIELDS)
def test_setting_row_lists_all_allowed_values(name):
    allowed = SETTING_FIELDS[name].metadata["allowed"]
    has_choices = isinstance(allowed, tuple) and allowed != ("true", "false")
    choices = allowed if has_choices else ()
    row = find_setting_row(name)
    assert [choice for choice in choices if f"`{choice}`" not in row] == []


@pytest.mark.parametrize("name", INTEGER_SETTINGS)
def test_documented_maximum_is_highest_accepted_value(name, tmp_path):
    maxima = re.findall(r"(?:\d|up) to (\d+)\b(?! s)", find_setting_row(name))
    # `look_seconds` must divide the period, so its maximum needs the longest one.
    period = "period_seconds = 60\n" if name == "look_seconds" else ""
    for maximum in map(int, maxima):
        build_plan(load_settings_text(tmp_path, f"{period}{name} = {maximum}"))
        with pytest.raises((ConfigError, CommandError)):
            build_plan(load_settings_text(tmp_path, f"{period}{name} = {maximum + 1}"))
