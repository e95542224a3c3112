"""Make the agent see disks with a given amount of free space."""

import os
from functools import partial


def fake_disks(*, shared=None, system=10, system_gib=16, inodes=10):
    """Return a step for `World.run` that sets how full the disks are, in percent.

    Without `shared`, the shared disk is not mounted, so its mount point is on the system disk.
    """
    return partial(install_fake_disks, shared, system, system_gib, inodes)


def install_fake_disks(shared, system, system_gib, inodes):
    def is_shared_disk(path):
        return shared is not None and str(path).endswith("srv/active")

    def measure(path):
        free = 100 - (shared if is_shared_disk(path) else system)
        block_bytes = (system_gib << 30) // 100
        free_inodes = 100 - inodes
        return os.statvfs_result(
            (block_bytes, block_bytes, 100, free, free, 100, free_inodes, free_inodes, 0, 255)
        )

    os.statvfs = measure
    os.path.ismount = is_shared_disk
