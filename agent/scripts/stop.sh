# Demotes this node: makes Apache refuse the health probe, removes the probe file, and stops the service. Processes
# that are left at the deadline are killed through their cgroups. That works even if the agent, systemd, the disk or
# the network hangs.
#
# Usage, as root:
#
#     stop.sh                   Demote at once. Run by stop-active.service, and by bootup.service at boot.
#     stop.sh TERM DIRECTORY    Wait until the lease of TERM expires, then demote. DIRECTORY is Apache's document root.
#
# The second form is the keeper (agent/runtime/keeper.py), which runs a copy of this script in /run. When the keeper
# ends, systemd runs the same command again as ExecStopPost=, with $SERVICE_RESULT set. If the keeper was stopped or
# killed, that second run demotes the node without waiting.
#
# Files in /run/bootstrap. Times are in centiseconds since boot.
#
#     lease          The term, the time to remove the probe, and the time to kill the service. The agent moves both
#                    times ahead in each cycle.
#     lease_until    The wall-clock time from which Apache refuses the probe.
#     keeper         The term and the process ID of the keeper. It tells the agent that the keeper is waiting.
#     starts         Exists while units may start. It holds the stop timeout in seconds, then the names of the units.
#     stops          The file `starts`, renamed. It exists until the units have stopped.
#     kills          The names of the units to kill. It is written before `starts` (agent/service/kill_list.py).
#     groups         The cgroups in which the units ran at the agent's last query, one per line.
#     suspects       Three lines about what the start has left outside those cgroups (agent/runtime/start_watch.py): the
#                    time until which new groups count, the names that never count, and the cgroups found so far.
#     planned        The last term that ended in a planned move, and the stop timeout that replaces the one in `stops`.
#     leaving        Exists during a shutdown (handover.service).
#     frozen         The term whose probe could not be removed because the file system was frozen.
#     killed         The units that failed while they were being stopped. See generator.sh.
#     overran        The units that were killed before they had stopped, each with the limit that it exceeded. The
#                    agent reports them and removes the file (agent/features/killed_stop.py).
#
# The shell exits if it cannot fork, for example when memory has run out. The EXIT trap then fences the node, so
# fence_immediately and the functions that it calls must use only shell builtins, and no subshell.
#
# Lists of units are split into words on purpose (SC2086), and a trap calls fence_immediately (SC2317).
# shellcheck shell=dash disable=SC2086,SC2317
set -uf

# Somebody may have removed the directory. The service must stop all the same.
enter_runtime_dir() {
    if [ ! -d /run/bootstrap ]; then
        mkdir -p /run/bootstrap
    fi
    cd /run/bootstrap || exit
}

enter_runtime_dir
exec 2> /dev/null || exit

own_term=${1-}
html=${2-/var/www/html}
keeper_result=${SERVICE_RESULT-}
kill_delay_cs=50 # A killed process may take this long to disappear.
cleanup_cs=300   # After the kill, the units' ExecStopPost= commands may start for this long.
command_permit=/run/systemd/generator/commands-of-cluster.env
transient_dir=/run/systemd/transient

if [ "$keeper_result" = success ]; then
    exit 0
fi

# Set now_cs to the time since boot. /proc/uptime always has two decimals.
read_clock() {
    read -r uptime _ < /proc/uptime
    now_cs=${uptime%.*}${uptime#*.}
}

# Keep the names that were read before, if somebody has removed the file.
read_kill_list() {
    read -r names_to_kill < kills
    { read -r watch_until_cs && read -r spared_names && read -r recorded_suspects; } < suspects
}

read_recorded_cgroups() {
    recorded_cgroups=active.slice
    while read -r cgroup; do
        recorded_cgroups="$recorded_cgroups $cgroup"
    done < groups
}

# Usage: is_escaping DIRECTORY
# Succeed if this cgroup of a transient unit or a container has appeared during a start that is still unfinished, and
# shows no other owner. The agent may have hung before it saw the cgroup. agent/runtime/outside_groups.py explains the
# rules.
is_escaping() {
    [ "$now_cs" -lt "${watch_until_cs:-0}" ] || return
    case " $spared_names " in *" $name "*) return 1 ;; esac
    case $1 in */active.slice/* | */user.slice/* | */azure.slice/* | */snap.*.hook.* | */Microsoft.*) return 1 ;; esac
    for trigger in timer path socket; do
        [ ! -e "$transient_dir/${name%.*}.$trigger" ] || return
    done
    while read -r line; do
        case $line in
            Description=Cluster:* | "Description=Cluster agent:"*) return 1 ;;
            Slice=active[.-]* | Slice=user[.-]* | Slice=azure[.-]*) return 1 ;;
        esac
    done < "$transient_dir/$name"
    read -r no_login < /proc/1/loginuid
    while read -r pid; do
        login=
        read -r login < "/proc/$pid/loginuid"
        [ -z "$login" ] || [ "$login" = "${no_login-}" ] || return
        read -r program < "/proc/$pid/comm" || continue
        case $program in apt | apt-get | aptitude | dpkg | unattended-upgr | needrestart | aardvark-dns) return 1 ;; esac
    done < "$1/cgroup.procs"
    return 0
}

# Docker and Podman create these cgroups if they are told not to ask systemd for a scope.
add_escaping_containers() {
    set +f
    set -- /sys/fs/cgroup/docker/*/ /sys/fs/cgroup/libpod_parent/libpod-*/
    set -f
    for directory; do
        directory=${directory%/}
        name=${directory##*/}
        if [ -d "$directory" ] && is_escaping "$directory"; then
            suspects="$suspects ${directory#/sys/fs/cgroup/}"
        fi
    done
}

# A service has no cgroup while it waits for a restart, as it does after a kill. Assume the default slice.
add_restarting_services() {
    set +f
    set -- "$transient_dir"/*.service
    set -f
    for file; do
        name=${file##*/}
        restart=
        while read -r line; do
            case $line in Restart=*) restart=$line ;; esac
        done < "$file"
        if [ -n "$restart" ] && is_escaping "/sys/fs/cgroup/system.slice/$name"; then
            suspects="$suspects system.slice/$name"
        fi
    done
}

# Usage: add_cgroups_in_slice DIRECTORY
# Add the cgroup of each listed or escaping unit that is in this slice or in one below it.
add_cgroups_in_slice() {
    set +f
    set -- "$1"/*.*/
    set -f
    for directory; do
        directory=${directory%/}
        name=${directory##*/}
        name=${name#_} # systemd puts this before a name that could be one of the kernel's files, such as io.service.
        case $name in
            *.slice) add_cgroups_in_slice "$directory" ;;
            *)
                case " ${names_to_kill-} " in
                    *" $name "* | *" ${name%%@*}@.${name##*.} "*) cgroups="$cgroups ${directory#/sys/fs/cgroup/}" ;;
                    *)
                        if [ -e "$transient_dir/$name" ] && is_escaping "$directory"; then
                            suspects="$suspects ${directory#/sys/fs/cgroup/}"
                        fi
                        ;;
                esac
                ;;
        esac
    done
}

# Set cgroups to those of the service. Search before each kill, because systemd may have started a unit meanwhile.
find_cgroups() {
    cgroups=$recorded_cgroups
    read_kill_list
    read_clock
    suspects=${recorded_suspects-}
    add_cgroups_in_slice /sys/fs/cgroup
    if [ "$now_cs" -lt "${watch_until_cs:-0}" ]; then
        add_escaping_containers
        add_restarting_services
    fi
    cgroups="$cgroups $suspects"
}

# After a write to cgroup.kill, some kernels also kill each process that systemd later starts in that cgroup, such as
# the `umount` of a mount unit. So skip a cgroup that is known to be empty. That is as safe as a kill at the moment of
# the read, which would have ended nothing.
kill_cgroups() {
    for cgroup in $cgroups; do
        if ! read -r first_event < "/sys/fs/cgroup/$cgroup/cgroup.events" || [ "$first_event" != "populated 0" ]; then
            echo 1 > "/sys/fs/cgroup/$cgroup/cgroup.kill"
        fi
    done
}

# End the lease and kill the service, without starting a process.
fence_immediately() {
    if [ -z "${recorded_cgroups-}" ]; then
        read_recorded_cgroups
    fi
    if read -r lease_term _ < lease && [ "$lease_term" = "$own_term" ]; then
        echo 0 > lease_until
    fi
    find_cgroups
    kill_cgroups
    wait
}

# Exit and kill nothing, because a new term may already have begun on this node.
exit_without_fencing() {
    trap wait EXIT # The removal of the probe may be blocked on a file system that a backup has frozen.
    exit 0
}

# Return when the lease of this term has expired. A lease that cannot be read counts as expired.
wait_for_lease_expiry() {
    while read -r lease_term expiry_cs _ < lease && read_clock; do
        if [ "$lease_term" != "$own_term" ]; then
            exit_without_fencing # A later term has its own keeper.
        fi
        remaining_cs=$((expiry_cs - now_cs))
        if [ "$remaining_cs" -le 0 ] || [ -n "$keeper_result" ]; then
            break
        fi
        if [ -z "${keeper_announced-}" ]; then
            echo "$own_term $$" > keeper
        fi
        keeper_announced=yes
        read_kill_list
        sleep "${remaining_cs}e-2" || break
    done
}

# Succeed if another run of this script has already ended this term. A new term may be beginning at this moment. The
# agent writes `lease` before `starts`, so they are read in the opposite order.
has_term_ended() {
    if [ ! -e starts ] && [ ! -e stops ] && [ ! -e lease ]; then
        return 0
    fi
    read -r lease_term _ < lease && [ "$lease_term" != "$own_term" ]
}

# Set remaining_cs to the time until the service must be killed, and succeed if it is positive. The service is killed at
# the stop deadline or at the time in `lease`, whichever is earlier. During a planned stop the agent renews the lease.
has_time_left() {
    if ! read -r _ _ kill_at_cs < lease || ! [ "$kill_at_cs" -le "$stop_deadline_cs" ]; then
        kill_at_cs=$stop_deadline_cs
    fi
    read_clock
    remaining_cs=$((kill_at_cs - now_cs))
    [ "$remaining_cs" -gt 0 ]
}

# Kill the cgroups, and add those that still had processes to `overran`. Nothing may delay the kill, so this function
# starts no process, and writes the file afterwards: without free memory, a write can block.
kill_and_record_cgroups() {
    populated_names=
    limit=lease
    if [ "$kill_at_cs" = "$stop_deadline_cs" ]; then
        limit=$stop_limit
    fi
    find_cgroups
    for cgroup in $cgroups; do
        if read -r _ is_populated < "/sys/fs/cgroup/$cgroup/cgroup.events" && [ "$is_populated" = 1 ]; then
            name=${cgroup##*/}
            populated_names="$populated_names ${name#_}"
        fi
    done
    kill_cgroups
    for populated_name in $populated_names; do
        echo "$populated_name $limit" >> overran
    done
}

# Usage: list_units STATES UNIT...
# On a busy machine, systemctl can take a second to respond.
list_units() {
    # shellcheck disable=SC2145 # The first argument becomes the value of --state.
    timeout 2 systemctl list-units --all --plain --no-legend --full --state="$@"
}

list_failed_units() {
    list_units failed $units | cut -d ' ' -f 1
}

# This awk program reads the properties of all units that have a stop job. It prints each unit of the service whose stop
# waits for that of the agent, but not for that of another unit of the service. Both may wait through other units.
# `systemctl show` quotes the names in a list if they contain a backslash, so both characters are ignored.
# shellcheck disable=SC2016 # The variables belong to awk.
next_units_program='
function normalize(names) { gsub(/["\\]/, "", names); return names }
function mark_waiting(unit, marked,    names, count, i) {
    count = split(after[unit], names, " ")
    for (i = 1; i <= count; i++) {
        if ((names[i] in after) && !(names[i] in marked)) {
            marked[names[i]] = 1
            mark_waiting(names[i], marked)
        }
    }
}
BEGIN { RS = ""; FS = "\n"; listed = " " normalize(ENVIRON["units"]) " " }
{
    split("", value)
    for (i = 1; i <= NF; i++) value[substr($i, 1, index($i, "=") - 1)] = substr($i, index($i, "=") + 1)
    unit = normalize(value["Id"])
    after[unit] = normalize(value["After"])
    if (index(listed, " " unit " ") || value["Slice"] == "active.slice") {
        own[unit] = value["ActiveState"] == "deactivating" ? "" : value["Id"]
    }
}
END {
    split("", awaits_agent)
    split("", awaits_service)
    mark_waiting("loader.service", awaits_agent)
    for (unit in own) mark_waiting(unit, awaits_service)
    for (unit in own) if (own[unit] != "" && (unit in awaits_agent) && !(unit in awaits_service)) print own[unit]
}'

# In a shutdown, a unit's stop job waits for those of all units that are ordered after it. The agent can be one of them,
# for example through nss-lookup.target and Apache, but it waits for the service to stop. So let such a unit stop as
# soon as the service's own order allows. systemd merges the request into the waiting job, which then ignores ordering.
release_waiting_stops() {
    stopping=$(timeout "$stop_seconds" systemctl list-jobs --no-legend --full | awk '$3 == "stop" { print $2 }')
    [ -n "$stopping" ] || return
    properties=$(timeout "$stop_seconds" systemctl show --property=Id,ActiveState,Slice,After -- $stopping) || return
    next_units=$(printf '%s\n' "$properties" | units=$units awk "$next_units_program")
    if [ -n "$next_units" ]; then
        timeout 2 systemctl stop --no-block --job-mode=ignore-dependencies -- $next_units
    fi
}

# ---- Step 1: as the keeper, wait until the lease expires.

trap fence_immediately EXIT
if [ -n "$own_term" ]; then
    # If the keeper is stopped, it fails, and the run by ExecStopPost= demotes the node.
    trap 'trap - EXIT; exit 1' TERM
    wait_for_lease_expiry
fi

# If this keeper's own file is gone, the directory was removed or emptied, and the deadline went with it.
if [ -n "${keeper_announced-}" ] && [ ! -e keeper ] && [ ! -e lease ]; then
    fence_immediately
    enter_runtime_dir
    : >> stops
fi

# ---- Step 2: withdraw the probe.

echo 0 > lease_until # Apache refuses the probe from here on, even if no process can be started.
{
    rm -f "$html/probe.html" "$html/.probe.html" &
    sleep 0.1
    # On a frozen file system, rm blocks in the kernel, either by itself or on a lock that the blocked agent holds.
    # The agent does not count that as a failure of this node.
    if grep -qE 'rwsem|unlink' "/proc/$!/wchan"; then
        echo "$own_term" > frozen
    fi
    wait
} &
if [ -n "$own_term" ] && has_term_ended; then
    exit_without_fencing
fi

# ---- Step 3: forbid starts, and have the service killed at the deadline.

# No unit can start without `starts`. Its content stays in `stops`, for the agent and for other runs of this script,
# followed by the content of any earlier stop that has not finished.
if [ -e starts ]; then
    cat stops >> starts
fi
mv -f starts stops
read -r stop_seconds _ < stops || stop_seconds=10 # The first line belongs to the latest term.
stop_limit=stop_seconds
if read -r planned_term planned_seconds < planned && read -r lease_term _ < lease &&
    [ "$planned_term" = "$lease_term" ]; then
    stop_seconds=$planned_seconds
    stop_limit="planned $planned_seconds"
fi
read_recorded_cgroups # This must come first, because systemd forgets the cgroup of a unit that has stopped.
read_clock
stop_deadline_cs=$((now_cs + stop_seconds * 100 - kill_delay_cs))

# This loop runs in the background, because step 4 can be slow on a busy machine.
while [ -e stops ]; do
    if ! has_time_left; then
        kill_and_record_cgroups
        # A hung systemd must run no command of the service when it resumes (generator.sh). The next promotion puts
        # the file back. rm may block, for example without free memory, which must not delay the next kill.
        if [ -n "$own_term" ] && [ "$remaining_cs" -le "-$cleanup_cs" ] && [ -e $command_permit ]; then
            rm -f $command_permit &
        fi
        remaining_cs=20 # Kill again soon, because systemd may still start a process.
    fi
    # Wake up at least twice a second: the agent may change the lease, or another run may finish the stop.
    if [ "$remaining_cs" -ge 50 ]; then
        remaining_cs=50
    fi
    sleep "${remaining_cs}e-2"
done &
killer_pid=$!

# ---- Step 4: stop the units through systemd.

# Collect the units that are enabled under active.target, that the agent has recorded, or that were started.
unit_dir=/etc/systemd/system
units=
for unit in $(
    find $unit_dir -path '*/active.target.[ruw]*/*' -type l -printf '%f '
    cut -d ' ' -f 1 /etc/bootstrap/service
    cut -s -d ' ' -f 2- stops
); do
    # A unit with this drop-in, such as Apache, works for the cluster and runs on every node.
    if [ ! -e "$unit_dir/$unit.d/bootstrap.conf" ]; then
        units="$units $unit"
    fi
done
if [ -z "$units" ]; then
    kill "$killer_pid"
    exit_without_fencing
fi

: >> stops
units="active.target $units"
failed_before=
running_apaches=
if has_time_left; then
    failed_before=$(list_failed_units)
    running_apaches=$(list_units active apache2*.service | cut -d ' ' -f 1)
fi
# A shutdown may also begin while the service is stopping for another reason.
while sleep 0.2 && [ -e stops ]; do
    if [ -e leaving ]; then
        release_waiting_stops
    fi
done &
releaser_pid=$!
timeout "$stop_seconds" systemctl stop active.slice $units
kill "$releaser_pid"

# A dependency may have stopped Apache along with the service, but the cluster needs it. An Apache that belongs to the
# service does not start here, because `starts` is gone.
if [ -n "$running_apaches" ]; then
    timeout 2 systemctl start --no-block $running_apaches
fi

# The service has had its chance to stop what it started outside its cgroups. A kill alone would not keep systemd from
# restarting such a unit.
find_cgroups
suspect_units=
for cgroup in $suspects; do
    name=${cgroup##*/}
    case $name in *.scope | *.service) suspect_units="$suspect_units ${name#_}" ;; esac
done
if [ -n "$suspect_units" ] && [ -e stops ]; then
    units="$units $suspect_units"
    timeout 3 systemctl stop $suspect_units
fi

# If systemd was hung, it has to receive the stop request before it restarts any of the killed units.
attempts_left=4
while [ "$attempts_left" -gt 0 ]; do
    if [ ! -e stops ]; then
        # Another run has finished the stop, and a new term may have begun.
        kill "$killer_pid"
        exit_without_fencing
    fi
    find_cgroups
    kill_cgroups
    still_running=$(list_units active,activating,reloading,deactivating $units) || still_running=unknown
    if [ -z "$still_running" ]; then
        break
    fi
    # When a hang ends, systemd goes on with each start that had passed the start guard. A reload also brings back the
    # file that permits commands. So the keeper, which has no time limit, stays however long the hang lasts.
    if [ "$still_running" = unknown ] && [ -n "$own_term" ]; then
        sleep 0.1
    else
        attempts_left=$((attempts_left - 1))
    fi
    timeout 1 systemctl stop active.slice $units
done
kill "$killer_pid"

# A unit that failed only because of this stop counts as stopped. Earlier failures stay visible.
failed_by_stop=$(list_failed_units | grep -vxF "$failed_before")
if [ -n "$failed_by_stop" ]; then
    printf '%s\n' "$failed_by_stop" >> killed
    # systemd itself kills a unit whose own timeout is shorter. For each unit, it prints Result before Id.
    timeout 1 systemctl show --property=Id,Result -- $failed_by_stop |
        sed -n '/^Result=timeout$/,/^$/ s/^Id=\(.*\)/\1 TimeoutStopSec/p' >> overran
    timeout 2 systemctl reset-failed $failed_by_stop
fi

if [ -n "$still_running" ]; then
    exit 0 # The EXIT trap kills once more, and `stops` tells the agent that the stop has not finished.
fi
if [ -e stops ]; then
    rm -f kills suspects lease stops
fi
exit_without_fencing
