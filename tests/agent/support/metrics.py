"""Parse a node's metrics page. Without the parser, importing this skips the test module."""

import pytest

openmetrics = pytest.importorskip(
    "prometheus_client.openmetrics.parser", reason="needs the packages of the extra `test`"
)


def read_metrics(world):
    """Return each sample's value, keyed by its short name and label values."""
    families = openmetrics.text_string_to_metric_families(world.paths.metrics.read_text())
    samples = [sample for family in families for sample in family.samples]
    return {
        " ".join([sample.name.removeprefix("active_passive_"), *sample.labels.values()]): (
            sample.value
        )
        for sample in samples
    }
