# Ends a tenure: Apache refuses the probe, the probe goes, and all that runs with the role stops. What is left when its
# time is over is killed, by control groups: neither agent, Python, systemd, disk nor network need answer.
#
#     stop.sh                at once: stop-active.service, and bootup.service after a crash
#     stop.sh TERM FOLDER    when the lease of that term is over: its keeper, which runs a copy in /run (agent/runtime/keeper.py).
#                            FOLDER is Apache's. systemd starts it again after the keeper, with $SERVICE_RESULT: if that
#                            was stopped or killed, the lease ends at once.
#
# In /run/bootstrap, `lease` has the term, when its probe has to go, and when all that runs with it has to be killed, in
# hundredths of a second since boot. The agent moves both ahead at each look. `starts` is there while units may start, and
# `stops` until they have stopped: for how many seconds they may, and their names. `groups` has their control groups.
# shellcheck shell=dash disable=SC2086,SC2317 # one word a unit; a trap calls `end_at_once`
set -uf
cd /run/bootstrap && exec 2> /dev/null || exit
own_term=${1-} html=${2-/var/www/html} keeper_ended=${SERVICE_RESULT-}
[ "$keeper_ended" != success ] || exit 0
dying=50 # hundredths of a second: so much later a process that is killed is gone

read_clock() {
    read -r up _ < /proc/uptime
    now=${up%.*}${up#*.}
}

kill_all() {
    for group in $groups; do echo 1 > "/sys/fs/cgroup/$group/cgroup.kill"; done
}

# Where no program can be started, as without memory, the shell ends. This needs none.
end_at_once() {
    [ "${groups-}" ] || read_groups
    ! read -r term _ < lease || [ "$term" != "$own_term" ] || echo 0 > lease_until
    kill_all
    wait
}

read_groups() {
    groups=active.slice
    while read -r group; do groups="$groups $group"; done < groups
}

# What is still to be done waits for nobody: the next tenure may begin.
leave() {
    trap wait EXIT # for the probe, on a disk that a backup has frozen
    exit 0
}

# ------------------------------------------------ a keeper waits

# What can't be read ends the lease.
wait_for_its_end() {
    while read -r term moment _ < lease && read_clock; do
        [ "$term" = "$own_term" ] || leave # a later tenure has its own keeper
        left=$((moment - now))
        [ $left -gt 0 ] && [ ! "$keeper_ended" ] || break
        [ "${said-}" ] || echo "$own_term $$" > keeper
        said=yes
        sleep "${left}e-2" || break
    done
}

# Stopped before its moment. The next tenure may begin just now: it writes `lease`, then `starts`, so they are read the
# other way round.
has_stopped() {
    [ -e starts ] || [ -e stops ] || [ -e lease ] || return 0
    read -r term _ < lease && [ "$term" != "$own_term" ]
}

trap end_at_once EXIT
if [ "$own_term" ]; then
    trap 'trap - EXIT; exit 1' TERM
    wait_for_its_end
fi

# ------------------------------------------------ the probe

echo 0 > lease_until # Apache refuses it, also where no program can be started
{
    rm -f "$html/probe.html" "$html/.probe.html" &
    sleep 0.1
    # It waits for a frozen disk, or behind the agent, which does: that is no failure of this node.
    ! grep -qE 'rwsem|unlink' "/proc/$!/wchan" || echo "$own_term" > frozen
    wait
} &
[ ! "$own_term" ] || ! has_stopped || leave

# ------------------------------------------------ what runs with the role

# Nothing starts any more; what did is known until it has stopped, to the agent and to other stops.
[ ! -e starts ] || cat stops >> starts
mv -f starts stops
read -r most _ < stops || most=10 # the latest tenure's
read_groups # systemd forgets them as they stop
read_clock
until=$((now + most * 100 - dying))

# No longer than its lease: the agent renews that while it stops a service as planned.
time_is_left() {
    read -r _ _ last < lease && [ "$last" -le $until ] || last=$until
    read_clock
    left=$((last - now))
    [ $left -gt 0 ]
}

while [ -e stops ]; do # beside the rest, which may take long on a busy machine
    time_is_left || { kill_all; left=20; } # and again soon: systemd may still start something
    [ $left -lt 50 ] || left=50 # the agent may change its lease, and another stop may be quicker
    sleep "${left}e-2"
done &
killer=$!

folder=/etc/systemd/system units=
for unit in $(
    find $folder -path '*/active.target.[wr]*/*' -type l -printf '%f '
    cut -d ' ' -f 1 /etc/bootstrap/service
    cut -s -d ' ' -f 2- stops
); do [ -e "$folder/$unit.d/bootstrap.conf" ] || units="$units $unit"; done # each node runs that for the cluster, as Apache
[ "$units" ] || { kill $killer; leave; }
: >> stops
units="active.target $units" before= web=
listed() { timeout 2 systemctl list-units --all --plain --no-legend --full --state="$@"; } # on a busy machine, it takes a second
failed() { listed failed $units | cut -d ' ' -f 1; }
! time_is_left || before=$(failed) web=$(listed active apache2*.service | cut -d ' ' -f 1)
timeout "$most" systemctl stop active.slice $units
# Apache may have to stop with the service, and serves the cluster, too. One of the service's own does not start now.
[ ! "$web" ] || timeout 2 systemctl start --no-block $web
for _ in 1 2 3 4; do # a systemd that stood still has to hear of it before it starts anything again
    [ -e stops ] || { kill $killer; leave; } # another stop was quicker, and the next tenure may have begun
    kill_all
    left=$(listed active,activating,reloading,deactivating $units) || left=unknown
    [ "$left" ] || break
    timeout 1 systemctl stop active.slice $units
done
kill $killer
# What failed by being stopped counts as stopped; a failure of before stays.
failed | grep -vxF "$before" | tee -a killed | xargs -r -d '\n' timeout 2 systemctl reset-failed
[ ! "$left" ] || exit 0 # killed once more
[ ! -e stops ] || rm -f lease stops
leave
