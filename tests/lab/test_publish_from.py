"""Check that the upgrade tests notice a `publish` that fails."""

import pytest

from tests.lab.support import upgrades

FAKE_PUBLISH = """
import pathlib
is_first = not pathlib.Path("release.json").exists()
pathlib.Path("release.json").write_text("1")
"""


@pytest.fixture
def publish(tmp_path, monkeypatch):
    """Return a function that publishes from a fake checkout, whose command ends with given code."""
    monkeypatch.setattr(upgrades, "RELEASE_FILE", tmp_path / "release.json")

    def run(code):
        (tmp_path / "deploy.py").write_text(FAKE_PUBLISH + code)
        upgrades.publish_from(tmp_path)

    return run


def test_release_that_nodes_apply_late_is_accepted(publish):
    publish("raise SystemExit(is_first)")


@pytest.mark.parametrize(
    "code",
    [
        "raise SystemExit(2)",
        "raise SystemExit(1)",
        "assert not is_first",
        "pathlib.Path('release.json').write_text(str(is_first))\nraise SystemExit(is_first)",
    ],
    ids=["error", "never applied", "traceback", "second release"],
)
def test_failed_publish_fails_the_test(publish, code):
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        publish(code)
