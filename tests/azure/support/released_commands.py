"""Run the command of any released version for an operator of the fake Azure."""

import pytest

from tests.support.released import RELEASES, extract_source, is_at_least, list_upgrade_steps

# The oldest releases create VMs in threads, where the SDK's models race. Avoid thread switches.
COMMAND_SCRIPT = """import runpy, sys
sys.setswitchinterval(100)
runpy.run_module("deploy", run_name="__main__", alter_sys=True)"""


class ReleasedCommands:
    """The commands that an operator had installed before today's."""

    def __init__(self, operator, sources_dir):
        self.operator = operator
        self.sources_dir = sources_dir

    def run(self, commit, *arguments):
        """Run the command of a commit, and assert that it succeeds."""
        operator = self.operator
        today = operator.environment
        source = extract_source(commit, self.sources_dir)
        operator.environment = today | {"PYTHONPATH": str(source)}
        try:
            operator.run_python("-c", COMMAND_SCRIPT, *arguments).expect_success()
        finally:
            operator.environment = today

    def publish_upgrades(self, version, *arguments):
        """Publish with each release that a cluster of this version needs before today's."""
        for step in list_upgrade_steps(version):
            # No node answers, and newer commands fail unless they see the release take effect.
            options = ["--no-wait"] if is_at_least(step, "0.18.0") else []
            self.run(RELEASES[step], "publish", *arguments, *options)

    def create_cluster(self, version):
        """Run a version's `azure up`, while Azure still accepts its API versions and its region."""
        azure = self.operator.azure
        azure.is_new_region = True  # The oldest releases use the SDK's newest API versions.
        azure.closed_regions = ()
        self.run(RELEASES[version], *self.operator.build_arguments("up", "--yes"))
        azure.is_new_region = False
        azure.closed_regions = ("westeurope",)


@pytest.fixture
def released(operator, tmp_path_factory):
    return ReleasedCommands(operator, tmp_path_factory.getbasetemp())
