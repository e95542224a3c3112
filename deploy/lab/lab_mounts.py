"""Mount the lab's file systems, and safely remove directories that may contain mounts."""

import shutil
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_STATE_DIR
from deploy.lab.process import run_checked
from deploy.util.files import ensure_directory


def mount_lab_memory() -> None:
    """Create the state directory as a tmpfs, unless a running lab already has its files there.

    Debian and Ubuntu limit /run to a tenth of the memory, and mount it with noexec and nosuid. By
    default, a tmpfs of this size has one inode for each of its pages.
    """
    if not LAB_STATE_DIR.exists():
        ensure_directory(LAB_STATE_DIR)
        run_checked(["mount", "-t", "tmpfs", "-o", "size=50%,mode=755", "lab", str(LAB_STATE_DIR)])


def mount_overlay(lower: Path, directory: Path) -> None:
    """Mount a writable overlay of `lower` at `directory`/root, unless it is already mounted.

    Changes are stored in `directory`/upper.
    """
    root = directory / "root"
    upper = directory / "upper"
    work = directory / "work"
    for path in (root, upper, work):
        ensure_directory(path)
    if root not in list_mounts_below(directory):
        options = f"lowerdir={lower},upperdir={upper},workdir={work}"
        run_checked(["mount", "-t", "overlay", "overlay", "-o", options, str(root)])


def list_mounts_below(directory: Path) -> list[Path]:
    """Return the mount points at or below `directory`, innermost first."""
    lines = Path("/proc/self/mounts").read_text(encoding="utf-8").splitlines()
    # The second field is the mount point, in which the kernel escapes spaces in octal.
    mounted = [Path(line.split()[1].replace("\\040", " ")) for line in lines]
    return [path for path in reversed(mounted) if path.is_relative_to(directory)]


def unmount_and_remove(directory: Path) -> None:
    """Unmount everything below `directory`, and delete the directory if it exists.

    Raises `CommandError` if a mount remains, so that no files are deleted through it.
    """
    for path in list_mounts_below(directory):
        run_checked(["umount", "--lazy", str(path)])
    if list_mounts_below(directory):
        mount_point = list_mounts_below(directory)[0]
        raise CommandError(
            f"Could not unmount {mount_point}. Run `fuser -vm {mount_point}` to see which"
            " processes are using it."
        )
    if directory.exists():
        shutil.rmtree(directory)
