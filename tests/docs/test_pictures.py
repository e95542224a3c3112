"""Check that the manual's pictures are current and that their text is not cut off."""

import re
from html import unescape

import pytest

from tests.docs import watch
from tests.docs.support.documents import DOCS_DIR

PICTURES = sorted(DOCS_DIR.glob("*.svg"))
TEXT_ELEMENT = re.compile(r"<text([^>]*)>([^<]*\S)</text>")
CHARACTER_WIDTH = 8.0  # An upper bound on the average width, for text without `textLength`.
FRACTION_LEFT_OF_ANCHOR = {"start": 0.0, "middle": 0.5, "end": 1.0}


def extract_labels(svg):
    """Return the text, the left edge and the right edge of each label in a picture."""
    labels = []
    for attribute_text, escaped_text in TEXT_ELEMENT.findall(svg):
        text = unescape(escaped_text)
        attributes = dict(re.findall(r'([\w-]+)="([^"]*)"', attribute_text))
        width = float(attributes.get("textLength", CHARACTER_WIDTH * len(text)))
        anchor = attributes.get("text-anchor", "start")
        left = float(attributes["x"]) - FRACTION_LEFT_OF_ANCHOR[anchor] * width
        labels.append((text, left, left + width))
    return labels


@pytest.mark.wording
def test_screenshot_of_watch_command_is_up_to_date():
    committed = extract_labels(watch.PICTURE.read_text(encoding="utf-8"))
    current = extract_labels(watch.render_picture())
    assert committed == current, "run `python -m tests.docs.watch` and commit the result"


@pytest.mark.parametrize("picture", PICTURES, ids=lambda path: path.name)
def test_picture_labels_are_not_cut_off(picture):
    svg = picture.read_text(encoding="utf-8")
    width = float(re.findall(r'viewBox="[\d.]+ [\d.]+ ([\d.]+) ', svg)[0])
    labels = extract_labels(svg)
    assert labels
    assert [text for text, left, right in labels if left < 0 or right > width] == []
    assert [text for text, _, _ in labels if "…" in text] == []
