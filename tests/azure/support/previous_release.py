"""Create a cluster with the command of the previous release."""

from unittest.mock import patch

from tests.support.released import PREVIOUS_RELEASE, extract_source


def run_previous_up(operator, directory):
    """Run the previous release's `azure up`, whose source goes into `directory`."""
    source = extract_source(PREVIOUS_RELEASE, directory)
    arguments = operator.build_arguments("up", "--yes")
    with patch.dict(operator.environment, PYTHONPATH=str(source)):
        operator.run_python("-m", "deploy", *arguments).expect_success()
    operator.azure.log.records.clear()
