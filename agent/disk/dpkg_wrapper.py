"""Put a wrapper around dpkg, so that package scripts never see the tmpfs that hides a local copy.

The wrapper is a shell script, because a release upgrade leaves Python unusable for a while. It
needs no other file of the agent, so it keeps working after the agent has been rolled back.
"""

import os
import shutil
from pathlib import Path

from agent.disk.layout import SHARED_COPIES_DIR
from agent.disk.mounts import EMPTY_TMPFS_SOURCE
from agent.util.files import write_atomic

DPKG_WRAPPER_PATH = Path("/etc/bootstrap/dpkg")
# This directory comes before /usr/bin in the PATH of root and of unattended-upgrades.
DPKG_LINK_PATH = Path("/usr/local/sbin/dpkg")
APT_CONFIG_PATH = Path("/etc/apt/apt.conf.d/99bootstrap")
ISCHROOT_PATH = Path("/etc/bootstrap/dpkg-path/ischroot")

DPKG_WRAPPER = f"""\
#!/bin/sh
# Runs dpkg so that packages see real data in the directories that are on the shared disk: the
# shared copies on the active node, and otherwise this node's local copies (docs/disk.md).
#
# Any error ends this script before dpkg starts. A package that saw the empty tmpfs instead might
# choose a new data directory.
set -eu
active_flag=/run/bootstrap/starts
# An upgrade takes several calls of dpkg. While this flag exists, they all get the local copies,
# because a script might otherwise load a dump of stale data over the shared copy.
local_flag=/run/bootstrap/dpkg_local

changes_packages() {{
    for argument; do
        case $argument in
            --install | --unpack | --configure | --triggers-only | --remove | --purge) return 0 ;;
            --*) ;;
            -*[irP]*) return 0 ;;
        esac
    done
    return 1
}}

list_tmpfs_mounts() {{
    while read -r _ _ _ _ mount_point details; do
        case $details in
            *" tmpfs {EMPTY_TMPFS_SOURCE} "*) echo "$mount_point" ;;
        esac
    done < /proc/self/mountinfo
}}

# Usage: find_shared_copy DIRECTORY
# Print the path on the disk that is mounted at the directory, or fail if there is none.
find_shared_copy() {{
    for entry in {SHARED_COPIES_DIR}/*; do
        # shellcheck disable=SC3013 # dash has -ef.
        if [ "$1" -ef "$entry" ]; then
            echo "$entry"
            return 0
        fi
    done
    return 1
}}

may_use_shared_copies() {{
    [ -e $active_flag ] || return 1
    for directory in $directories; do
        find_shared_copy "$directory" > /dev/null || return 1
    done
    if [ -e $local_flag ]; then
        states=$(dpkg-query --show --showformat '${{db:Status-Status}} ') || return 1
        case $states in
            *half-* | *unpacked*)
                echo "This installation began on the node's local copies, and ends on them." >&2
                return 1
                ;;
        esac
    fi
}}

# Usage: expose_local_copy DIRECTORY
expose_local_copy() {{
    while list_tmpfs_mounts | grep -xF "$1" > /dev/null; do
        umount --lazy "$1"
    done
}}

# The flag goes as soon as a demotion begins, so the disk is free by the time it is unmounted.
leave_shared_copies_at_demotion() {{
    while [ -e $active_flag ]; do
        sleep 0.2
    done
    : > $local_flag
    for directory in $directories; do
        umount --lazy "$directory"
    done
}}

if [ "${{1-}}" = --in-own-namespace ]; then
    shift
elif changes_packages "$@"; then
    # The namespace receives the node's mounts, but its own unmounts do not reach the node.
    exec unshare --mount --propagation slave /bin/sh {DPKG_WRAPPER_PATH} --in-own-namespace "$@"
else
    exec /usr/bin/dpkg "$@"
fi

directories=$(list_tmpfs_mounts | sort -u)
mkdir -p /run/bootstrap
if may_use_shared_copies; then
    rm -f $local_flag
    # With the local copy directly below the shared one, no demotion can reveal the tmpfs.
    for directory in $directories; do
        shared_copy=$(find_shared_copy "$directory")
        expose_local_copy "$directory"
        mount --bind --make-private "$shared_copy" "$directory"
    done
    leave_shared_copies_at_demotion &
    trap 'kill $! 2> /dev/null || :' EXIT
else
    : > $local_flag
    for directory in $directories; do
        expose_local_copy "$directory"
    done
fi
trap : HUP INT QUIT TERM # dpkg gets these signals too, and decides when to stop.
PATH={ISCHROOT_PATH.parent}:$PATH /usr/bin/dpkg "$@"
"""
ISCHROOT = """\
#!/bin/sh
# The real ischroot takes dpkg's mount namespace for a chroot, in which packages restart nothing.
exit 1
"""
APT_CONFIG = f"""\
// Written by disk.py, which removes this file when no directory is on the shared disk any more.
Dir::Bin::dpkg "{DPKG_WRAPPER_PATH}";
"""


def install_dpkg_wrapper() -> None:
    """Make apt and root's shell call our wrapper script instead of dpkg. Raises `OSError`.

    On a passive node, an empty read-only tmpfs hides the service's data directories, which would
    break package scripts. So the wrapper runs dpkg in a mount namespace without that tmpfs.
    """
    ISCHROOT_PATH.parent.mkdir(exist_ok=True)
    for path, text, mode in (
        # Debian's `ischroot` mistakes the namespace for a chroot, where packages restart no
        # services. The wrapper puts this replacement first in the PATH.
        (ISCHROOT_PATH, ISCHROOT, 0o755),
        (DPKG_WRAPPER_PATH, DPKG_WRAPPER, 0o755),
        (APT_CONFIG_PATH, APT_CONFIG, 0o644),
    ):
        if not path.exists() or path.read_bytes() != text.encode():
            write_atomic(path, text, sync=True, mode=mode)
    if not os.path.lexists(DPKG_LINK_PATH):
        DPKG_LINK_PATH.symlink_to(DPKG_WRAPPER_PATH)


def remove_dpkg_wrapper() -> None:
    """Delete the wrapper's files, beginning with those that lead to it."""
    if DPKG_LINK_PATH.resolve() == DPKG_WRAPPER_PATH:
        DPKG_LINK_PATH.unlink()
    APT_CONFIG_PATH.unlink(missing_ok=True)
    DPKG_WRAPPER_PATH.unlink(missing_ok=True)
    shutil.rmtree(ISCHROOT_PATH.parent, ignore_errors=True)
