"""Put a wrapper around dpkg, so that package scripts never see the tmpfs that hides a local copy.

The wrapper is a shell script, because a release upgrade leaves Python unusable for a while. It
needs no other file of the agent, so it keeps working after the agent has been rolled back.
"""

import os
import shlex
import shutil
from pathlib import Path

from agent.directories.layout import SHARED_COPIES_DIR
from agent.directories.mounts import EMPTY_TMPFS_SOURCE
from agent.packages.repair import PACKAGE_REPAIR_COMMAND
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
# The agent writes this list. Without it, any package may belong to the service.
service_packages=/run/bootstrap/service_packages
# shellcheck disable=SC2016 # The command is only printed.
repair_command={shlex.quote(PACKAGE_REPAIR_COMMAND)}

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

# If this function fails on the active node, it sets `obstacle` to the reason and the remedy.
may_use_shared_copies() {{
    [ -e $active_flag ] || return 1
    for directory in $directories; do
        obstacle="The shared disk is not mounted at $directory. Try again when the service runs.
Or drain this node, and upgrade the package while the node is passive."
        find_shared_copy "$directory" > /dev/null || return 1
    done
    [ -e $local_flag ] && [ -n "$directories" ] || return 0
    states=$(dpkg-query --show --showformat '${{Package}} ${{db:Status-Status}}\\n') || exit
    unfinished=$(echo "$states" | sed -En 's/ (half-.*|unpacked)$//p' | xargs)
    # The node's name, which may differ from the host name, is the first entry of its status page.
    status_page=/var/www/bootstrap/status.json
    [ -e $status_page ] || status_page=/var/www/html/status.json
    node=$(grep -sPo '^."node": "\\K[\\w.-]+' $status_page) || node=NODE
    # The repair may have to upgrade the service too, which only a passive node would allow.
    obstacle="The installation of $unfinished began on the node's local copies, and ends on them.
To finish it, first move the service away. On your computer, run: active-passive drain $node
Then, on this node, run: $repair_command
Finally, on your computer, run: active-passive undrain $node"
    [ -z "$unfinished" ]
}}

# Print the names of the packages in the files and directories among dpkg's arguments.
list_new_packages() {{
    for argument; do
        case $argument in
            --recursive | -R* | -[!-]*R*) is_recursive=yes ;;
        esac
        if [ -f "$argument" ]; then
            dpkg-deb --field "$argument" Package || :
        elif [ -d "$argument" ] && [ -n "${{is_recursive-}}" ]; then
            find -L "$argument" -name '*.deb' -exec dpkg-deb --field {{}} Package ';'
        fi
    done
}}

refuse_upgrade_of_service() {{
    for name in $(list_new_packages "$@" 2> /dev/null); do
        [ ! -s $service_packages ] || grep -qxF "$name" $service_packages || continue
        case $(dpkg-query --show --showformat '${{db:Status-Status}}' "$name" 2> /dev/null) in
            installed* | triggers-*)
                echo "$name was not upgraded, because it would not get the service's current data."
                echo "$obstacle"
                exit 2
                ;;
        esac
    done
}}

# Usage: expose_local_copy DIRECTORY
expose_local_copy() {{
    while list_tmpfs_mounts | grep -xF "$1" > /dev/null; do
        umount --lazy "$1"
    done
}}

# Usage: follow_dpkg PID shared|local
# The flag goes as soon as a demotion begins, so the disk is free by the time it is unmounted.
# A process that outlives dpkg keeps this namespace alive, and must keep neither copy.
follow_dpkg() {{
    if [ "$2" = shared ]; then
        while [ -e $active_flag ] && [ -e "/proc/$1/cwd" ]; do
            sleep 0.2
        done
        [ -e $active_flag ] || touch $local_flag
        for directory in $directories; do
            umount --lazy "$directory"
        done
    fi
    while [ -e "/proc/$1/cwd" ]; do
        sleep 0.2
    done
    for directory in $directories; do
        mount -t tmpfs -o ro,mode=0,size=4k {EMPTY_TMPFS_SOURCE} "$directory"
    done
}}

if [ "${{1-}}" = --follow ]; then
    cd /
    directories=$4
    follow_dpkg "$2" "$3" || :
    exit
elif [ "${{1-}}" = --in-own-namespace ]; then
    shift
elif changes_packages "$@"; then
    # The namespace receives the node's mounts, but its own unmounts do not reach the node.
    exec unshare --mount --propagation slave /bin/sh {DPKG_WRAPPER_PATH} --in-own-namespace "$@"
else
    exec /usr/bin/dpkg "$@"
fi

directories=$(list_tmpfs_mounts | sort -u)
mkdir -p /run/bootstrap
obstacle=
if may_use_shared_copies; then
    rm -f $local_flag
    # With the local copy directly below the shared one, no demotion can reveal the tmpfs.
    for directory in $directories; do
        shared_copy=$(find_shared_copy "$directory")
        expose_local_copy "$directory"
        mount --bind --make-private "$shared_copy" "$directory"
    done
    copies=shared
else
    if [ -n "$obstacle" ]; then
        refuse_upgrade_of_service "$@" >&2
        echo "This call of dpkg gets the node's local copies of the shared directories." >&2
    fi
    copies=local
    : > $local_flag
    for directory in $directories; do
        expose_local_copy "$directory"
    done
fi
# In a session of its own, this process gets none of the signals that may end dpkg.
setsid --fork /bin/sh {DPKG_WRAPPER_PATH} --follow $$ $copies "$directories" > /dev/null 2>&1
PATH={ISCHROOT_PATH.parent}:$PATH exec /usr/bin/dpkg "$@"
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
