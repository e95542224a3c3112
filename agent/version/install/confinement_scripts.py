"""The program that prepares the writable places of a confined unit.

Which shares are mounted, and which directories are missing, is known only when a unit starts. The
program then runs once for each start, which would take too long in Python.
"""

import shlex
from collections.abc import Mapping

from agent.directories.path_rules import MOUNT_POINT

MOUNT_LINK_COUNT = 32

# With -p, bash ignores variables such as BASH_ENV, which the unit may have set.
PREPARATION_HEADER = """#!/bin/bash -p
# The cluster has written this file, because of `local_directories` in cluster.toml.
# Usage, as root: prepare-writable-places [--watch] [LINK_DIRECTORY SKIPPED_DIRECTORY...]
#             or: prepare-writable-places --end-watch
PATH=/usr/bin:/bin
"""
PREPARATION_BODY = rf"""
# `directories` has pairs of a path and a line of tmpfiles.d(5). systemd-tmpfiles does not follow
# the links of users. It gets only the missing directories, or it would reset the others' owners.
create_missing_directories() {{
    local lines=
    set -- "${{directories[@]}}"
    while [[ $# != 0 ]]; do
        [[ -e $1 || -L $1 || -e /proc/1/root$1 ]] || lines+=$2$'\n'
        shift 2
    done
    [[ ! $lines ]] || timeout --signal=KILL 10 systemd-tmpfiles --create - <<< "$lines"
}}

# Usage: is_inside PATH DIRECTORY...
is_inside() {{
    local directory
    for directory in "${{@:2}}"; do
        [[ $1/ != "$directory"/* ]] || return 0
    done
    return 1
}}

# Usage: find_open_mounts SKIPPED_DIRECTORY...
# Fill `open_mounts` with the node's mount points on which no write can stay behind: the shared
# disk, network shares and memory.
find_open_mounts() {{
    local lines line device root path type disk=none
    mapfile -t lines < /proc/1/mountinfo
    open_mounts=()
    for line in "${{lines[@]}}"; do
        [[ $line == *" {MOUNT_POINT} "* ]] || continue
        read -r _ _ device root path _ <<< "$line"
        [[ $path != {MOUNT_POINT} ]] || disk=$device${{root%/}}
    done
    for line in "${{lines[@]}}"; do
        read -r _ _ device root path _ <<< "$line"
        printf -v path %b "${{path//\\/\\0}}"
        ! is_inside "$path" /dev /proc /sys "$@" "${{open_mounts[@]}}" || continue
        type=${{line#* - }}
        case ${{type%% *}} in
            autofs | nfs | nfs4 | cifs | smb3 | ceph | lustre | fuse | fuse.* | tmpfs | ramfs) ;;
            *) is_inside "$device$root" "$disk" || continue ;;
        esac
        [[ $path == / ]] || open_mounts+=("$path")
    done
}}

# Usage: link_open_mounts LINK_DIRECTORY SKIPPED_DIRECTORY...
# Give each open mount a numbered link. ReadWritePaths= names these links, and systemd follows them
# whenever it runs a command. A link keeps its number, because other units may be starting.
link_open_mounts() {{
    find_open_mounts "${{@:2}}"
    [[ ${{#open_mounts[@]}} != 0 || -d $1 ]] || return 0
    local -A unlinked
    for path in "${{open_mounts[@]}}"; do
        # A share that does not answer would keep the unit from starting.
        ! timeout --signal=KILL 5 test -e "/proc/1/root$path" || unlinked[$path]=1
    done
    mkdir -p "$1" && cd "$1" && exec 9< . && flock --timeout 10 9 || return
    local free_links=()
    for link in {{1..{MOUNT_LINK_COUNT}}}; do
        if [[ -L $link ]]; then
            path=$(readlink "$link")
            [[ ! ${{unlinked[$path]-}} ]] || {{ unlinked[$path]= && continue; }}
            rm "$link"
        fi
        free_links+=("$link")
    done
    for path in "${{!unlinked[@]}}"; do
        [[ ${{unlinked[$path]}} ]] || continue
        if [[ ${{#free_links[@]}} == 0 ]]; then
            echo "$path stays read-only, unless you add it to local_directories." >&2
            continue
        fi
        ln -sT "$path" "${{free_links[0]}}"
        free_links=("${{free_links[@]:1}}")
    done
}}

prepare() {{
    create_missing_directories
    [[ $# == 0 ]] || link_open_mounts "$@"
}}

# Prepare again after each change of the mounts, and each minute for a share that did not answer.
watch_mounts() {{
    findmnt --poll --tab-file /proc/1/mountinfo --noheadings --output ACTION | while :; do
        (prepare "$@") < /dev/null
        read -r -t 60 || [[ $? -gt 128 ]] || sleep 5 # In the last case, findmnt has ended.
        while read -r -t 0.05; do :; done
    done
}}

# End the other processes of the socket. systemd would signal them too, but it does not notice when
# those of a socket have ended, and would wait for its timeout.
end_watch() {{
    local group pids pid
    group=$(sed -n 's/^0:://p' /proc/self/cgroup)
    [[ $group == *.socket ]] || return
    for _ in {{1..50}}; do
        mapfile -t pids < "/sys/fs/cgroup$group/cgroup.procs"
        [[ ${{#pids[@]}} -gt 1 ]] || break
        for pid in "${{pids[@]}}"; do
            [[ $pid == "$$" || $pid == 0 ]] || kill "$pid" 2> /dev/null
        done
        sleep 0.1
    done
}}

if [[ ${{1-}} == --end-watch ]]; then
    end_watch
elif [[ ${{1-}} == --watch ]]; then
    cd / || exit
    (prepare "${{@:2}}")
    watch_mounts "${{@:2}}" &
else
    prepare "$@"
fi
"""


def render_preparation_script(directories: Mapping[str, str]) -> str:
    """Return the program. `directories` has a line of tmpfiles.d(5) for each path to create."""
    pairs = "".join(f"    {shlex.join(pair)}\n" for pair in sorted(directories.items()))
    return f"{PREPARATION_HEADER}directories=(\n{pairs})\n{PREPARATION_BODY}"
