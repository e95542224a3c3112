"""Check that the measured figures in the manual come from docs/measurements.csv."""

import pytest

from tests.docs.figures import (
    MEASUREMENT_LINE,
    NUMBER_CELL,
    PAGES_WITH_FIGURES,
    TABLE_ROW,
    VERSION_LABEL,
    MissingMeasurementError,
    read_measurements,
    update_figures,
)

TABLE = "| it crashes: clients wait | {} |\n"


@pytest.mark.parametrize("page", PAGES_WITH_FIGURES, ids=lambda page: page.name)
def test_documented_timings_match_recorded_measurements(page):
    text = page.read_text("utf-8")
    measurements = read_measurements()
    assert any(label in measurements for label, _ in TABLE_ROW.findall(text))
    assert update_figures(text, measurements) == text


@pytest.mark.parametrize(
    ("before", "after"),
    [("1 | 1.0 s | 1.0 s", "3 | 2.0 s | 9.0 s"), ("1 s | 1 s", "2 s | 9 s"), ("1 s", "9 s")],
    ids=["count, median and maximum", "median and maximum", "maximum only"],
)
def test_column_count_determines_which_statistics_fill_table_row(before, after):
    measurements = {"it crashes: clients wait": [2.0, 9.0, 1.0]}
    assert update_figures(TABLE.format(before), measurements) == TABLE.format(after)


def test_row_that_was_not_measured_again_prevents_the_update():
    with pytest.raises(MissingMeasurementError, match="it crashes"):
        update_figures(TABLE.format("1 s"), {"something else": [2.0]})


def test_each_page_names_the_same_measured_version_once():
    labels = [VERSION_LABEL.findall(page.read_text("utf-8")) for page in PAGES_WITH_FIGURES]
    assert len(labels[0]) == 1
    assert labels[0] == labels[1]


def test_measurement_parser_ignores_other_output():
    assert MEASUREMENT_LINE.match("..a: b c,1.50\n").groups() == ("a: b c", "1.50")
    assert MEASUREMENT_LINE.match("a, or b\n") is None
    assert MEASUREMENT_LINE.match("3 passed, 1.50s\n") is None
    assert NUMBER_CELL.findall(" | 2 | 1.50 s") == ["", "50"]
