"""The operator's computer, as it may be, for the verbs of `azure`."""

import json

from tests.deploy.support.cli import WINDOWS

SDK = (
    "requests azure.identity azure.mgmt.compute azure.mgmt.network azure.storage.blob"
    " azure.mgmt.resource.resources azure.mgmt.storage azure.mgmt.storage.models"
)
ONE_AFTER_THE_OTHER = """import json, sys
from deploy.__main__ import main
for words in json.loads(sys.argv[1]):
    sys.argv[1:] = words
    assert main() == 0, words
"""


def test_where_there_is_no_linux_a_cluster_is_made_published_to_and_removed(operator):
    up, down = (operator.arguments(verb, "--yes") for verb in ("up", "down"))
    verbs = json.dumps([up, ["publish", "--cluster", str(operator.state)], down])
    operator.environment |= WINDOWS | {"PACKAGES": SDK}
    operator.execute("-c", ONE_AFTER_THE_OTHER, verbs).done()
    assert operator.azure.groups == {}


def test_a_question_that_nobody_answers_names_the_option_that_does(operator):
    done = operator.run("up").refused()
    assert "active-passive: nobody answers the question: give --yes" in done
    assert "Traceback" not in done


def test_a_network_that_does_not_get_to_azure_is_not_called_a_refused_identity(operator):
    gone = "https://127.0.0.1:1"
    where = ["--authority", gone, "--arm-endpoint", gone, "--ssh-from", "198.51.100.7/32"]
    done = operator.deploy("azure", "plan", *where).refused()
    assert done.count("\n") == 1
    assert "network does not get there" in done
    assert "was refused" not in done
