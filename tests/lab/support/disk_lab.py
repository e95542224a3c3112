"""Boot a lab with a shared disk and a setup script, and run commands on its nodes."""

import sys
from contextlib import contextmanager, suppress
from functools import partial

from tests.lab.support.cluster import (
    CHECKOUT,
    BootedLab,
    boot_lock,
    run_and_check,
    run_cli,
)
from tests.lab.support.defaults import CLUSTER_PORT

DISK = "python3 /etc/bootstrap/disk.py"
FAST_TIMING = ("--period-seconds=6", "--look-seconds=2")
SLOW_SECONDS = 240
WRITER_PACKAGES = ("libapache2-mod-php", "redis-server")
WRITER_OPTIONS = tuple(f"--package={name}" for name in WRITER_PACKAGES)


@contextmanager
def boot_with_setup(directory, script, *options, disk_gib=1, checkout=CHECKOUT, port=CLUSTER_PORT):
    """Boot a lab with a shared disk and this setup script, and yield it once node1 is active."""
    (directory / "setup.sh").write_text(script)
    options = f"--disk-gib={disk_gib}", f"--setup={directory}/setup.sh", *FAST_TIMING, *options
    cluster = BootedLab(3, 6, 2, demo=True, port=port)
    options += (f"--suite={cluster.suite}", f"--cluster-port={port}")
    with boot_lock():
        command = [sys.executable, "-m", "deploy", "lab", "up", *options]
        run_and_check(command, checkout=checkout)
    cluster.start_sampling()
    try:
        if port != 80:
            cluster.set_patch_window()
        cluster.wait_for("node1 active", cluster.try_fail_back, SLOW_SECONDS)
        yield cluster
    finally:
        cluster.stop_sampling()
    cluster.assert_never_two()


def run_script(cluster, name, script):
    return cluster.shell(name, "sh", "-euc", script).strip()


def succeeds(cluster, name, script):
    with suppress(AssertionError):
        run_script(cluster, name, script)
        return True
    return False


def wait_until_active(cluster, name):
    cluster.wait_for(f"{name} active", lambda: cluster.get_active_nodes() == {name}, SLOW_SECONDS)


def is_covered(cluster, name, directory):
    return succeeds(cluster, name, f"findmnt -no SOURCE {directory} | tail -n 1 | grep cover")


def wait_until_covered(cluster, directory, *names):
    for name in names:
        description = f"{directory} covered on {name}"
        cluster.wait_for(description, partial(is_covered, cluster, name, directory), SLOW_SECONDS)


def switch_over(cluster, name):
    run_cli("switchover", f"--to={name}")
    wait_until_active(cluster, name)
