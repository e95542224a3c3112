#!/bin/sh
# Run a command as root in isolation, as if on a machine of its own.
#
#   sh tests/own_machine.sh COMMAND [ARGUMENT...]
#
# The command gets its own network, processes, mounts, /run, /dev/shm and cgroups. Several labs can therefore run side
# by side, and no test can reach another host. Everything that the command started ends with it, or with this script's
# parent.
set -eu
# Re-execute once, in order to receive SIGTERM when the parent exits.
if [ "${watched_parent-}" != $PPID ]; then
    export watched_parent=$PPID
    exec setpriv --pdeathsig TERM sh "$0" "$@"
fi
unset watched_parent
cgroup_root=$(awk '$3 == "cgroup2" { print $2; exit }' /proc/mounts)
group=$cgroup_root/own-machine-$$
mkdir "$group"
remove_cgroup() {
    echo 1 >"$group/cgroup.kill"
    until rmdir "$group" 2>/dev/null; do
        find "$group" -mindepth 1 -depth -type d -exec rmdir {} + 2>/dev/null || :
        sleep 0.05
    done
}
trap remove_cgroup EXIT
trap 'exit 143' TERM HUP
# This shell is PID 1 and reaps orphans, so it must not exec the command.
# shellcheck disable=SC2016 # expanded by the inner shell
inner_script='
    # Unmount everything below /run first, because the new tmpfs would hide those mounts for good.
    sed -n "s,^[^ ]* \(/run/[^ ]*\) .*,\1,p" /proc/mounts | tac | xargs -r umount --lazy
    # Debian and Ubuntu mount /run like this on a computer with 4 GB.
    mount -t tmpfs -o mode=755,size=400m,nr_inodes=500k,noexec,nosuid,nodev none /run
    mkdir -m 1777 /run/lock
    mount -t tmpfs none /dev/shm
    umount -R /sys/fs/cgroup
    mount -t cgroup2 none /sys/fs/cgroup
    ip link set lo up
    export OWN_MACHINE=1
    "$@" || exit $?
    exit 0'
exec 3<&0 # a background command would otherwise get /dev/null as its input
# shellcheck disable=SC2016 # expanded by the inner shell
sh -c 'echo $$ >"$0/cgroup.procs" && exec "$@"' "$group" \
    setpriv --pdeathsig KILL unshare --cgroup --net --mount --pid --fork --kill-child --mount-proc \
    sh -euc "$inner_script" sh "$@" <&3 3<&- &
wait $!
