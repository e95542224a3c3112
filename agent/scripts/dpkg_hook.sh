# Keeps a package update from starting a server that is meant to be stopped, and notes the stops that it causes.
#
# Usage: dpkg_hook.sh before|after PID_OF_DPKG
# dpkg runs this script as root around each installation or removal (agent/templates/dpkg.conf).
#
# Two kinds of units are meant: those that an operator has stopped, and the servers that `[service]` has disabled
# because `units` lacks them. Many packages start their server even if it is disabled, and not all of them ask
# policy-rc.d first. So while dpkg runs, such a unit has a start condition that fails.
#
# dpkg skips `after` on many errors and signals. So each flag is a link into /proc, which breaks when dpkg ends.
# shellcheck shell=dash
set -u
umask 022

dpkg_process=/proc/${2:-0}
blocked_dir=/run/bootstrap/blocked
notes_dir=/run/bootstrap/dpkg # agent/service/package_updates.py reads these files.
installer_dir=/etc/bootstrap/installer
unit_dir=/etc/systemd/system
drop_in=update-of-cluster.conf
boot_wants="default.target.wants graphical.target.wants multi-user.target.wants sockets.target.wants"

call_systemctl() {
    timeout 30 systemctl "$@"
}

# Print the servers that their packages have enabled, and that may have been disabled since.
list_packaged_servers() {
    [ -d $installer_dir ] || return 0
    ls $installer_dir/disabled
    # The installer of version 0.10.0 kept no such list, but Debian's own tools have left these traces.
    for wants in $boot_wants; do
        find "/var/lib/systemd/deb-systemd-helper-enabled/$wants" -name '*.service' -printf '%f\n' -o \
            -name '*.socket' -printf '%f\n'
    done
    find /etc/rc5.d -name 'K??*' -printf '%f.service\n' | cut -c 4-
} 2> /dev/null

# Usage: is_needed UNIT
# Succeed if the unit is enabled or belongs to the service, or if another unit depends on it.
is_needed() {
    # A release upgrade calls dpkg hundreds of times, so the links are tested before systemd is asked.
    for wants in active.target.wants $boot_wants; do
        [ ! -L "$unit_dir/$wants/$1" ] || return 0
    done
    ! grep -qsF -- "$1" /etc/bootstrap/service || return 0
    dependents=$(call_systemctl show --value --property=WantedBy,UpheldBy,RequiredBy,BoundBy -- "$1") || return 0
    [ -n "$dependents" ]
}

list_unwanted_units() {
    list_packaged_servers | sort -u | while read -r unit; do
        # An active socket may start its service at any moment.
        is_needed "$unit" || call_systemctl --quiet is-active -- "${unit%.*}.socket" || echo "$unit"
    done
    # The agent lists the manually stopped units in this file, after a number.
    cut -s -d ' ' -f 2- /etc/bootstrap/stopped 2> /dev/null
}

# Print the time and the unit of each requested stop that no start has followed.
list_stops() {
    sentinels=$(call_systemctl show --all --state=inactive --property=PartOf,InactiveEnterTimestampMonotonic 'wanted@*') &&
        echo "$sentinels" | awk -F = '/^PartOf=/ { unit = $2 } /^Inactive.*=[1-9]/ { print $2, unit }'
}

list_new_stops() {
    list_stops | grep -vxFf $notes_dir/earlier_stops
}

# The agent needs a cycle to record an operator's stop. It never records some others, such as that of a job.
wait_for_recorded_stops() {
    tries=15
    list_new_stops | while read -r time unit; do
        until [ -e "$notes_dir/stop-$time" ] || grep -qsF -- " $unit" /etc/bootstrap/stopped; do
            [ $((tries -= 1)) -ge 0 ] || break
            sleep 1
        done
    done
}

block_starts() {
    mkdir -p $blocked_dir
    needs_reload=
    for unit in $(list_unwanted_units); do
        case $(call_systemctl is-active -- "$unit") in
            inactive | failed) ln -sfn "$dpkg_process" "$blocked_dir/$unit" ;;
            *) continue ;;
        esac
        if [ ! -e "/run/systemd/system/$unit.d/$drop_in" ]; then
            mkdir -p "/run/systemd/system/$unit.d"
            printf '[Unit]\nConditionPathExists=!%s/%%n\n' $blocked_dir > "/run/systemd/system/$unit.d/$drop_in"
            needs_reload=yes
        fi
    done
    if [ -n "$needs_reload" ]; then
        call_systemctl daemon-reload
    fi
}

# Some packages also enable their server at each update, which would start it on all nodes at their next boot.
disable_servers_again() {
    for path in "$blocked_dir"/*; do
        unit=${path##*/}
        if [ -e "$installer_dir/disabled/$unit" ]; then
            for wants in $boot_wants; do
                rm -f "$unit_dir/$wants/$unit"
            done
        fi
    done
}

[ -d /run/systemd/system ] || exit 0 # dpkg runs in a chroot, or in a rescue system.
if [ -e $notes_dir/process ] && [ "$(readlink $notes_dir/process)" != "$dpkg_process" ]; then
    exit 0 # Another dpkg is at work.
fi
# The cron jobs that packages create must not count as those of a setup script that is running.
[ ! -e /etc/bootstrap/setup.cron-watch ] || timeout 60 /usr/bin/python3 -B /etc/bootstrap/setup.py cron "$1"
case $1 in
    before)
        mkdir -p $notes_dir
        touch $notes_dir/earlier_stops
        [ ! -e /run/bootstrap/starts ] || wait_for_recorded_stops
        rm -rf $blocked_dir
        block_starts
        list_stops > $notes_dir/new || exit
        mv $notes_dir/new $notes_dir/earlier_stops
        ln -sfn "$dpkg_process" $notes_dir/process
        ;;
    after)
        [ ! -e $notes_dir/process ] || list_new_stops | while read -r time _; do
            : > "$notes_dir/stop-$time"
        done
        disable_servers_again
        rm -rf $blocked_dir $notes_dir/process
        ;;
esac
