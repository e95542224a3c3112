"""Nodes of an earlier commit: its own verbs make their first-boot documents and their web site.

Verbs and their options are what is promised of a release; none of its code is imported here.
"""

import sys
import tempfile
from pathlib import Path

from agent.config.timing import BASE_TIMING_SETTINGS
from deploy import CommandError
from deploy.cluster.settings import LOADER_CONF_SETTINGS, Settings, format_setting_value
from deploy.lab import LAB_CLUSTER_NAME, LAB_STATE_DIR
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.lab.process import run_checked
from deploy.lab.state import Lab
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.files import write_atomically

USER_DATA_DIR = LAB_STATE_DIR / "documents"
COMMAND_TIMEOUT_SECONDS = 60


def ensure_user_data(lab: Lab) -> dict[str, str]:
    """The first-boot document of each node.

    Made once, with the web site: what nodes get later is for `publish` to say.
    """
    if not USER_DATA_DIR.exists():
        generate_site_and_user_data(lab)
    return {file.name: file.read_text(encoding="utf-8") for file in USER_DATA_DIR.iterdir()}


def generate_site_and_user_data(lab: Lab) -> None:
    """Have the lab's commit make the web site and the documents."""
    settings = {name: getattr(lab.plan.settings, name) for name in LOADER_CONF_SETTINGS}
    # An older one knows fewer options: what is as usual goes without saying.
    asked = {
        key: settings[key]
        for key in settings
        if key in BASE_TIMING_SETTINGS or settings[key] != getattr(Settings, key)
    }
    options = [
        f"--{key.replace('_', '-')}={format_setting_value(value)}" for key, value in asked.items()
    ]
    options += [f"--setup={LAB_STATE_DIR / 'setup' / name}" for name in lab.setup]
    nodes = f"--nodes-info={LAB_STATE_DIR / 'nodes_info.json'}"
    conf = "".join(f"{key} = {settings[key]}\n" for key in BASE_TIMING_SETTINGS)
    with tempfile.TemporaryDirectory() as folder:
        checkout = Path(folder)
        extract_commit(lab.commit, checkout)
        (checkout / "agent/__init__.py").touch()  # else Python may find this checkout's `agent`
        write_atomically(checkout / "cluster.toml", f'name = "{LAB_CLUSTER_NAME}"\n{conf}'.encode())
        run_deploy_command(
            checkout, "publish", f"--to={LAB_SITE_DIR}", f"--cluster={LAB_STATE_DIR}", nodes
        )
        for node in lab.plan.nodes:
            key = f"--cluster-key={LAB_STATE_DIR / 'cluster.key'}"
            document = run_deploy_command(checkout, "user-data", node.name, nodes, key, *options)
            write_atomically(USER_DATA_DIR / node.name, document.encode(), mode=0o600)


def extract_commit(commit: str, folder: Path) -> None:
    """Write the files of a commit; raises `Refusal` where this checkout's history has none."""
    archive = folder / "archive.tar"
    try:
        run_checked(["git", "-C", str(CHECKOUT_DIR), "archive", f"--output={archive}", commit])
    except CommandError as refusal:
        raise CommandError(f"commit {commit}: {refusal}") from None
    run_checked(["tar", "-x", "-C", str(folder), "-f", str(archive)])


def run_deploy_command(checkout: Path, *words: str) -> str:
    """What a verb of that checkout prints."""
    command = [f"--chdir={checkout}", sys.executable, "-m", "deploy", *words]
    return run_checked(["env", *command], timeout_seconds=COMMAND_TIMEOUT_SECONDS)
