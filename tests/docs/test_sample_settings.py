"""Check that the manual's samples of a whole cluster.toml avoid the defaults that `init` avoids."""

import re
import textwrap
import tomllib

import pytest

from deploy.operations.project.init import STARTER_SETTINGS
from tests.docs.support.documents import DOCUMENT_NAMES, read_document

SETTINGS_BLOCK = re.compile(
    r"^ *(?:```toml|cat > cluster\.toml <<'EOF')\n(.*?)^ *(?:```|EOF)", re.MULTILINE | re.DOTALL
)
PAGES_FOR_EXISTING_VMS = ("docs/regions.md", "docs/running-machines.md")
"""`join` creates no VM, so `image` has no effect there."""


def list_samples():
    """Yield each sample that names its cluster, or that has both ports and a service."""
    for name in DOCUMENT_NAMES:
        for block in SETTINGS_BLOCK.findall(read_document(name)):
            settings = tomllib.loads(textwrap.dedent(block))
            if "name" in settings or {"ports", "service"} <= settings.keys():
                yield pytest.param(name, settings, id=name)


def test_samples_are_found():
    names = {sample.id for sample in list_samples()}
    assert {"README.md", "docs/tutorial.md", "docs/service.md", "docs/pipeline.md"} <= names


@pytest.mark.parametrize(("name", "settings"), list(list_samples()))
def test_sample_has_the_image_and_cluster_port_that_init_writes(name, settings):
    written = tomllib.loads(STARTER_SETTINGS)
    assert settings.get("cluster_port") == written["cluster_port"]
    if name not in PAGES_FOR_EXISTING_VMS:
        assert settings.get("image") == written["image"]
