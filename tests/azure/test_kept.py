"""What a cluster keeps for life: a new default reaches new clusters alone."""

import io
import json
import os
import subprocess
import tarfile

import pytest

from tests.azure.support.fake_azure.operator import CHECKOUT
from tests.azure.support.helpers import made, mutations, snapshot
from tests.azure.test_company import INSIDE
from tests.azure.test_template import deployed, printed

RELEASED = ("771115e", "d55b3de")
# They make all VMs in threads, in which the SDK's models may clash: each runs until it waits.
THEIR_COMMAND = """import runpy, sys
sys.setswitchinterval(100)
runpy.run_module("deploy", run_name="__main__", alter_sys=True)"""


@pytest.fixture(params=RELEASED)
def of_release(operator, request):
    """An operator with a cluster that an earlier release made, in the default region of then."""
    words = ["git", "-C", str(CHECKOUT), "archive", request.param, "agent", "deploy", "systemd"]
    told = subprocess.run(words, capture_output=True, check=False)
    if told.returncode:
        pytest.skip(f"needs the repository's history: {request.param}")
    with tarfile.open(fileobj=io.BytesIO(told.stdout)) as files:
        files.extractall(operator.folder / "released", filter="data")
    operator.settings(**INSIDE)
    azure, today = operator.azure, operator.environment
    azure.is_new_region = True  # 771115e asked in whichever version the SDK had
    azure.closed_regions = ()
    operator.environment = today | {"PYTHONPATH": os.fspath(operator.folder / "released")}
    operator.execute("-c", THEIR_COMMAND, *operator.arguments("up", "--yes")).done()
    operator.environment = today
    azure.is_new_region, azure.closed_regions = False, ("westeurope",)
    azure.log.records.clear()
    return operator


def test_a_cluster_of_an_earlier_release_goes_on_unchanged(of_release):
    before = snapshot(of_release)["resources"]
    assert deployed(of_release, printed(of_release)).status_code == 201
    of_release.azure.log.records.clear()
    of_release.deploy("publish").done()
    changed = {request.path.split("/")[1] for request in mutations(of_release.azure)}
    assert changed <= {"blob"}  # a new agent, and nothing of the resource manager's
    plan = of_release.run("plan")
    assert (plan.code, plan.output.partition(",")[0]) == (0, "In westeurope"), plan.output
    assert json.loads(of_release.deploy("plan", "--json").output)["region"] == "westeurope"
    assert of_release.run("up").code == 0
    assert snapshot(of_release)["resources"] == before


def test_a_lost_machine_returns_to_the_region_of_the_others(of_release):
    """Also if the folder knows another one, as after an option that nobody wrote down."""
    (of_release.state / "region").write_text("norwayeast")
    azure = of_release.azure
    azure.lose("node2")
    made(of_release)
    assert {body["location"] for body in azure.resources.values()} == {"westeurope"}
    refused = of_release.run("plan", "--region", "swedencentral")
    assert "--region=westeurope`" in refused.output
