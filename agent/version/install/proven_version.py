"""Keeps a newer installer from refusing a version that has already served in the cluster."""

import contextlib
from collections.abc import Iterator

from agent.util.refusal import RefusalError
from agent.version.install.setup_state import SetupPaths, is_version_proven

# Each attempt begins with a new working directory, and no file of a version begins with "@".
WAIVED_REFUSALS_PATH = "setup.run/@waived-refusals"


@contextlib.contextmanager
def warn_if_proven() -> Iterator[None]:
    """Turn a refusal in the block into a warning, if the version has passed a trial.

    The check may have become stricter since that trial. This is only for a check of the project
    without which the installation can go on, and not for a fault of this node.
    """
    try:
        yield
    except RefusalError as refusal:
        paths = SetupPaths()
        if not is_version_proven(paths):
            raise
        print(f"Warning: a new version would be refused, because {refusal}.")
        paths.refused_places.unlink(missing_ok=True)
        with (paths.config_dir / WAIVED_REFUSALS_PATH).open("a", encoding="utf-8") as file:
            print(refusal, file=file)
