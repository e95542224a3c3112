"""The files of the manual's recipe for migrations."""

import json

from agent.version.install.description import DESCRIPTION_NAME
from tests.docs.support.documents import DOCS_DIR
from tests.support.released import RELEASES, read_released_file

PART_DIR = DOCS_DIR / "applications/parts/migrate"


def read_script_with_identify():
    """Return the `migrate-once` of 0.17.1, of which users have copies."""
    return read_released_file(RELEASES["0.17.1"], "docs/applications/parts/migrate/migrate-once")


def read_build_id(version_files):
    return json.loads(version_files[DESCRIPTION_NAME])["build_id"]
