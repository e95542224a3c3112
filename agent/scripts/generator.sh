#!/bin/sh
# Starts nothing without the role: all that belongs to the service gets one condition more: that the agent asked for a
# start and nothing has stopped it since. So neither a package that is upgraded on a passive node, nor a restart that
# systemd still owes, nor a hand runs a second one. The agent writes down what that is, as systemd tells it: this script
# can't ask. It knows by itself what joins by `systemctl enable`, and the service of its name that a timer, a path or a
# socket starts. systemd runs it at each boot and each daemon-reload (systemd.generator(7)). A drop-in of that name in /etc
# would hide these, so the names are the cluster's own.
# shellcheck shell=dash
set -eu
umask 022

joined=/etc/systemd/system/active.target disk=active-disk.service
condition() {
    mkdir -p "$1.d"
    {
        # In `held` is what somebody has stopped, while the agent starts the rest.
        printf '[Unit]\nConditionPathExists=/run/bootstrap/starts\nConditionPathExists=!/run/bootstrap/held/%%n\n'
        # Tells whether somebody has stopped it. A socket's connections would leave one behind each.
        case $1 in *@.service) ;; *) echo 'Wants=wanted@%n.target' ;; esac
        # It also stops before a shutdown unmounts the disk.
        if [ -L "$joined.wants/$disk" ] && [ "${1##*/}" != $disk ]; then
            printf 'Requires=%s\nAfter=%s srv-active.mount\n' $disk $disk
        fi
        # 143: it has ended by SIGTERM, as Java does. Who stops it by hand wants it stopped.
        # What is left in active.slice is killed with the lease. The disk is still unmounted then.
        case $1 in
            */$disk) ;;
            *.service) printf '[Service]\nSlice=active.slice\nSuccessExitStatus=143\n' ;;
        esac
    } > "$1.d/role-of-cluster.conf"
}

own_file() {
    for folder in "${joined%/*}" /run/systemd/system /usr/lib/systemd/system; do
        for name in "$1" "${1%%@*}@.${1##*.}"; do
            [ ! -f "$folder/$name" ] || { echo "$folder/$name" && return; }
        done
    done
    echo /dev/null # another generator may just write it
}

{
    find "$joined.wants" "$joined.requires" -type l -printf '%f\n' 2> /dev/null || :
    cat /etc/bootstrap/service 2> /dev/null || :
} | while read -r unit by; do
    [ ! -e "${joined%/*}/$unit.d/bootstrap.conf" ] || continue # each node runs it for the cluster, as Apache
    condition "$1/$unit"
    # What a stop that was killed has left in the kernel, such as an address, goes before the next start.
    file=$(own_file "$unit")
    ! grep -qE '^RemainAfterExit=(yes|true|on|1)' "$file" || [ $unit = $disk ] || {
        echo '[Service]'
        again='grep -sqxF -- "$$0" /run/bootstrap/killed \&\& "$$@"; :'
        sed -n "s|^ExecStop=[-@:+!]*\(.*[^\\]\)$|ExecCondition=/bin/sh -c '$again' %n \1|p" "$file"
    } > "$1/$unit.d/left-by-stop-of-cluster.conf"
    # A drop-in of the administrator with a later name, as `systemctl edit` writes it, may say otherwise.
    case $unit in
        # A service that systemd starts again and again has failed: then another node tries. But a timer may start its job
        # often, and helpers may fail.
        *.service)
            [ ! "$by" ] && [ $unit != $disk ] && [ ! -L "$joined.wants/${unit%.*}.timer" ] || continue
            printf '[Unit]\nStartLimitIntervalSec=300\nStartLimitBurst=5\n' > "$1/$unit.d/limit-of-cluster.conf"
            # The agent ends its start after `start_seconds`. A drop-in of any other name comes later.
            grep -qE '^Timeout(Start)?Sec=' "$file" ||
                printf '[Service]\nTimeoutStartSec=infinity\n' > "$1/$unit.d/0-start-of-cluster.conf"
            ;;
        *.timer | *.path | *.socket)
            condition "$1/${unit%.*}.service"
            condition "$1/${unit%.*}@.service"
            # The node that was active may have done what this one has missed.
            case $unit in *.timer) printf '[Timer]\nPersistent=false\n' > "$1/$unit.d/limit-of-cluster.conf" ;; esac
            ;;
    esac
done

# Agents up to 0.5.0, which a node may go back to, have systemd start this if the keeper of a lease was killed.
ln -sf "${joined%/*}/stop-active.service" "$1/fence.service"
