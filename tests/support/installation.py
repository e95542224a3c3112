"""Run the steps of an installation that handle the operator's files, below any root directory.

    python -m tests.support.installation download|install ROOT BOOTSTRAP_URL

The steps are those of setup.py and of the installer, without systemd and packages.
"""

import json
import os
import sys
from pathlib import Path

from agent.version.download.fetch_files import prepare_work_dir
from agent.version.install.description import DESCRIPTION_NAME, NodeService
from agent.version.install.installer import replace_operator_files
from agent.version.install.room import validate_room_for_files
from agent.version.install.setup_state import SetupPaths
from agent.version.install.sources import delete_working_copies, read_operator_files


def install_operator_files(root):
    """Install the `files` of the version in the current directory."""
    service = NodeService(**json.loads(Path(DESCRIPTION_NAME).read_bytes()))
    contents = read_operator_files(service)
    validate_room_for_files(root, contents)
    replace_operator_files(root, service, contents)
    delete_working_copies(service)


def main(step, root, url):
    paths = SetupPaths(root)
    if step == "download":
        prepare_work_dir(paths, url)
    else:
        os.chdir(paths.work_dir)
        install_operator_files(Path(root))


if __name__ == "__main__":
    main(*sys.argv[1:])
