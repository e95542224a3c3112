"""The program that keeps shares writable for a confined unit.

Which shares are mounted is known only when a unit starts. The program then runs once for each
start, which would take too long in Python.
"""

from agent.disk.path_rules import MOUNT_POINT

MOUNT_LINK_COUNT = 32

# With -p, bash ignores variables such as BASH_ENV, which the unit may have set.
CONFINEMENT_FUNCTIONS = rf"""#!/bin/bash -p
# The cluster has written this file, because of `local_directories` in cluster.toml.

# Usage: is_inside PATH DIRECTORY...
is_inside() {{
    local directory
    for directory in "${{@:2}}"; do
        [[ $1/ != "$directory"/* ]] || return 0
    done
    return 1
}}

# Usage: find_mounts PID SKIPPED_DIRECTORY...
# Sort the mount points of a process into two arrays. `open_mounts` gets those on which no write can
# stay behind: the shared disk, network shares and memory. `local_mounts` gets the others.
find_mounts() {{
    local lines line device root path type disk=none
    mapfile -t lines < "/proc/$1/mountinfo"
    open_mounts=() local_mounts=()
    for line in "${{lines[@]}}"; do
        [[ $line == *" {MOUNT_POINT} "* ]] || continue
        read -r _ _ device root path _ <<< "$line"
        [[ $path != {MOUNT_POINT} ]] || disk=$device${{root%/}}
    done
    for line in "${{lines[@]}}"; do
        read -r _ _ device root path _ <<< "$line"
        printf -v path %b "${{path//\\/\\0}}"
        ! is_inside "$path" /dev /proc /sys "${{@:2}}" "${{open_mounts[@]}}" || continue
        type=${{line#* - }}
        case ${{type%% *}} in
            autofs | nfs | nfs4 | cifs | smb3 | ceph | lustre | fuse | fuse.* | tmpfs | ramfs) ;;
            *) is_inside "$device$root" "$disk" || {{ local_mounts+=("$path") && continue; }} ;;
        esac
        [[ $path == / ]] || open_mounts+=("$path")
    done
}}
"""

LINK_MOUNTS_SCRIPT = rf"""{CONFINEMENT_FUNCTIONS}
# Usage, as root: link-writable-mounts LINK_DIRECTORY SKIPPED_DIRECTORY...
# Give each open mount a numbered link. ReadWritePaths= names these links, and systemd follows them
# whenever it runs a command. A link keeps its number, because other units may be starting.
PATH=/usr/bin:/bin
find_mounts 1 "${{@:2}}"
[[ ${{#open_mounts[@]}} != 0 || -d $1 ]] || exit 0
declare -A unlinked
for path in "${{open_mounts[@]}}"; do
    # A share that does not answer would keep the unit from starting.
    ! timeout --signal=KILL 5 test -e "/proc/1/root$path" || unlinked[$path]=1
done
mkdir -p "$1" && cd "$1" && exec 9< . && flock --timeout 10 9 || exit
free_links=()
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
"""
