# Keeps a package update from starting a server that is meant to be stopped.
#
# Usage: dpkg_hook.sh before|after
# dpkg runs this script as root around each installation or removal (agent/templates/dpkg.conf).
#
# Two kinds of units are meant: those that an operator has stopped, and the servers that `[service]` has disabled
# because `units` lacks them. Many packages start their server even if it is disabled, and not all of them ask
# policy-rc.d first. So while dpkg runs, such a unit has a start condition that fails.
# shellcheck shell=dash
set -u
umask 022

blocked_dir=/run/bootstrap/blocked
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
    dependents=$(call_systemctl show --value --property=WantedBy,RequiredBy,BoundBy -- "$1") || return 0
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

block_starts() {
    mkdir -p $blocked_dir
    needs_reload=
    for unit in $(list_unwanted_units); do
        case $(call_systemctl is-active -- "$unit") in
            inactive | failed) : > "$blocked_dir/$unit" ;;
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
case $1 in
    before)
        rm -rf $blocked_dir # The last dpkg may have been killed.
        block_starts
        ;;
    after)
        disable_servers_again
        rm -rf $blocked_dir
        ;;
esac
