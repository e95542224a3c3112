"""Refuse a large build that the lab's share of this computer's memory cannot hold."""

from agent.version.download.parts import PART_BYTES
from deploy import CommandError
from deploy.cluster.setup_files import SetupFiles, format_checksums
from deploy.lab import LAB_STATE_DIR
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.release.site_releases import load_cached_release
from deploy.release.version_encryption import decrypt_checksums, get_version_file_path
from deploy.state_dir import StateDir
from deploy.status.explaining.lab_memory import describe_memory_shortage, measure_free_lab_bytes

SAVED_COPIES = 2  # The state directory and the web site each get one.
COPIES_ON_A_NODE = 2  # A node needs one more while it installs.


def validate_lab_has_room(setup: SetupFiles, node_count: int) -> None:
    """Raise `CommandError` if a version of the service would fill the lab."""
    size_bytes = sum(map(len, setup.values()))
    if size_bytes <= PART_BYTES:
        return  # The packages and the data of a small service matter more than its files.
    release = load_cached_release(LAB_STATE_DIR)
    application = release.application if release else None
    _, published_checksums = decrypt_checksums(application, StateDir(LAB_STATE_DIR).key_file)
    if published_checksums == format_checksums(setup):
        return
    installed_bytes = 0
    if application:
        directory = LAB_SITE_DIR / get_version_file_path(application, "")
        installed_bytes = sum(path.stat().st_size for path in directory.glob("*"))
    installing_nodes = 1 if release else node_count  # The nodes of a new lab install all at once.
    needed_bytes = (SAVED_COPIES + installing_nodes) * size_bytes
    needed_bytes += COPIES_ON_A_NODE * node_count * max(0, size_bytes - installed_bytes)
    free_bytes = measure_free_lab_bytes()
    if needed_bytes > free_bytes:
        raise CommandError(
            f"Your files have {size_bytes >> 20} MB, and their copies need {needed_bytes >> 20} MB"
            f" in the lab, which has {free_bytes >> 20} MB free. {describe_memory_shortage()}"
        )
