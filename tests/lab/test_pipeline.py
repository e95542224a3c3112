"""The commands of docs/pipeline.md make what the nodes of a lab have booted from."""

import json
import re

import pytest

from deploy.lab import LAB_CLUSTER_NAME, LAB_STATE_DIR
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.release.publish import CURRENT_RELEASE_PATH
from deploy.release.signing import GENERATED_KEY_NAME
from tests.lab.support.cluster import CHECKOUT, verb
from tests.lab.test_lab import labs

pytestmark = pytest.mark.lab

COMMANDS = re.compile(r"^    active-passive (user-data node1|publish --to DIR) ", re.M)
IDENTITY = re.compile(" cluster=[0-9a-f]{16}")


def release(folder):
    """What a web site's release says, but for what is new in each one."""
    known = json.loads((folder / CURRENT_RELEASE_PATH).read_text())
    own = ("generation", "published", "allowed_signers")
    return {key: value for key, value in known.items() if key not in own}


@labs((3, 6, 2))
def test_the_documents_and_web_site_are_those_of_nodes_that_run(cluster, tmp_path, monkeypatch):
    """Byte for byte, with the lab's keys, name and times."""
    monkeypatch.setenv("HOME", str(tmp_path))
    document, site = COMMANDS.findall((CHECKOUT / "docs/pipeline.md").read_text())
    times = {"period_seconds": cluster.period_seconds, "look_seconds": cluster.look_seconds}
    options = [f"--{key.replace('_', '-')}={value}" for key, value in times.items()]
    options += [f"--name={LAB_CLUSTER_NAME}", f"--cluster-key={LAB_STATE_DIR / 'cluster.key'}"]
    signed = f"--key={LAB_STATE_DIR / GENERATED_KEY_NAME}"
    for name in cluster.nodes:
        said = verb(*document.replace("node1", name).split(), *options, signed)
        seed = cluster.root(name) / "var/lib/cloud/seed/nocloud/user-data"
        assert IDENTITY.sub("", said) == IDENTITY.sub("", seed.read_text())
    config = tmp_path / "cluster.toml"
    lines = [f'name = "{LAB_CLUSTER_NAME}"', *(f"{key} = {value}" for key, value in times.items())]
    config.write_text("\n".join(lines))
    verb(*site.replace("DIR", str(tmp_path / "site")).split(), f"--config={config}", signed)
    assert release(tmp_path / "site") == release(LAB_SITE_DIR)
