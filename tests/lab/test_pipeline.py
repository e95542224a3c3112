"""`user-data` and `publish --to` produce the files that a lab's nodes have booted from."""

import json
import re

import pytest

from deploy.lab import LAB_CLUSTER_NAME, LAB_STATE_DIR
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.release.signing import GENERATED_KEY_NAME
from deploy.release.site_releases import CURRENT_RELEASE_PATH
from deploy.util.checkout import DEFAULT_NODES_FILE
from tests.lab.support.cluster import run_cli
from tests.lab.support.defaults import PATCH_WINDOW
from tests.lab.support.marks import fast_lab

pytestmark = pytest.mark.lab

IDENTITY = re.compile(" cluster=[0-9a-f]{16}")


def read_comparable_release(folder):
    """Return a web site's release without the fields that say how it was published."""
    fields = json.loads((folder / CURRENT_RELEASE_PATH).read_text())
    varying = ("generation", "published", "allowed_signers", "from_file")
    return {key: value for key, value in fields.items() if key not in varying}


@fast_lab
def test_documented_pipeline_commands_reproduce_config_of_running_cluster(
    cluster, tmp_path, monkeypatch
):
    """Given the lab's keys, name and timing, the output is identical."""
    monkeypatch.setenv("HOME", str(tmp_path))
    numbers = {"period_seconds": cluster.period_seconds, "look_seconds": cluster.look_seconds}
    numbers["cluster_port"] = cluster.port
    options = [f"--{key.replace('_', '-')}={value}" for key, value in numbers.items()]
    options += [f"--name={LAB_CLUSTER_NAME}", f"--cluster-key={LAB_STATE_DIR / 'cluster.key'}"]
    signed = f"--key={LAB_STATE_DIR / GENERATED_KEY_NAME}"
    for name in cluster.nodes:
        output = run_cli("user-data", name, *options, signed)
        seed = cluster.get_root(name) / "var/lib/cloud/seed/nocloud/user-data"
        assert IDENTITY.sub("", output) == IDENTITY.sub("", seed.read_text())
    config = tmp_path / "cluster.toml"
    lines = [
        f'name = "{LAB_CLUSTER_NAME}"',
        *(f"{key} = {value}" for key, value in numbers.items()),
    ]
    lines.append(f'patch_window = "{PATCH_WINDOW}"')
    config.write_text("\n".join(lines))
    nodes = f"--nodes-info={DEFAULT_NODES_FILE}"
    run_cli("publish", f"--to={tmp_path / 'site'}", f"--config={config}", nodes, signed)
    assert read_comparable_release(tmp_path / "site") == read_comparable_release(LAB_SITE_DIR)
