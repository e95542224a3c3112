"""Add, change and delete every setting of a cluster on the operator's own VMs.

`publish --to` ends with the release equal to the file, with a refusal that has changed nothing, or
with a notice about a setting of Azure, which the operator must apply.
"""

import json
from pathlib import Path

import pytest

from deploy.state_dir import get_state_dir
from tests.deploy.test_omitted_settings import CONFIG, PUBLISH, RELEASE_FILE, project, read_release
from tests.support.setting_table import PUBLISHED, VALUES, read_published_value, write_scripts

__all__ = ["project"]  # Makes the fixture available here.
pytestmark = [pytest.mark.slow, pytest.mark.rotating]

BASE = {"name": "shop", "cluster_port": 8001, "web_site": "http://127.40.0.80"}
REFUSED_STEPS = {"nodes": {0, 1}, "cluster_port": {0, 1, 2}, "setup": {2}, "public_ips": {0, 1}}
"""The steps are to add, to change and to delete the line.

`public_ips` is refused because it would change the `peer_address` that the file has never had.
"""


def configure(settings):
    lines = [
        f"{key} = {json.dumps(value, separators=(',', '='))}" for key, value in settings.items()
    ]
    CONFIG.write_text("\n".join(lines))


@pytest.mark.parametrize("name", VALUES)
def test_setting_is_added_changed_and_deleted(run_cli, name):
    write_scripts(Path())
    base = BASE | ({"setup": ["script"]} if name == "secrets" else {})
    configure(base)
    assert run_cli("join", "nodes_info.json", "--load-balancer", "127.40.0.9")[0] == 0
    assert run_cli(*PUBLISH, "--cluster", "shop")[0] == 0
    for step, value in enumerate(VALUES[name]):
        settings = base | {name: value}
        if step == 2:
            del settings[name]
        configure(settings)
        before = RELEASE_FILE.read_bytes()
        code, *output = run_cli(*PUBLISH, "--cluster", "shop")
        assert code == (2 if step in REFUSED_STEPS.get(name, ()) else 0), (step, output)
        if code == 0 and name in (*PUBLISHED, "setup"):
            key_file = get_state_dir("shop").key_file
            assert read_published_value(read_release(), name, key_file) == value
        else:
            assert RELEASE_FILE.read_bytes() == before
            # The VMs still have what they had before a line of theirs was added.
            assert name in "".join(output) or (step == 2 and code == 0), (step, output)
