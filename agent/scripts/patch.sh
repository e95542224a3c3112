# Lists or installs the operating system's updates, as the agent has written into `patched` (agent/runtime/os_patching.py).
# It may die at any line: the next start does all of them again. What the programs print is the journal's.
# shellcheck shell=dash
set -u
umask 022
cd /etc/bootstrap || exit 1
read -r since step before < patched
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 LC_ALL=C

say() {
    echo "$since $*" > patched.tmp && sync patched.tmp && mv patched.tmp patched # or the disk is full
    sync .
}

# fail NAME CODE: `status` says the name, so it is one of ours.
fail() {
    say "failed $1 ended with exit code $2"
    exit 1
}

# apt SECONDS VERB...; a new kernel is a new package.
apt() {
    seconds=$1
    shift
    timeout --kill-after=30 "$seconds" apt-get -o DPkg::Lock::Timeout=600 -o APT::Update::Error-Mode=any \
        -o APT::Get::Upgrade-Allow-New=true -o APT::Get::Fix-Broken=true -o Dpkg::Options::=--force-confdef \
        -o Dpkg::Options::=--force-confold --yes "$@" < /dev/null
}

# refresh TRIES: if a source stays away, the updates of the others are still worth having.
refresh() {
    partly=
    tries=1
    until apt 300 update; do
        partly=partly
        [ "$tries" -lt "$1" ] || return
        tries=$((tries + 1))
        sleep 60 # the daily one may be at it, and waits for nobody
    done
    partly=
}

# What was interrupted; it waits for no other installer.
configure() {
    timeout 900 dpkg --configure --pending --force-confdef --force-confold || :
}

# Old kernels fill /boot. They go first: apt would unpack the new one before.
remove_kernels() {
    old=$(apt 60 upgrade --simulate -o APT::Get::AutomaticRemove::Kernels=true | sed -n 's/^Remv \(linux-[^ ]*[0-9]\.[0-9][^ ]*\) .*/\1/p')
    # shellcheck disable=SC2086 # a word for each
    [ -z "$old" ] || timeout 900 dpkg --purge $old || :
}

# Names of the packages that apt would install.
names() {
    sed -n 's/^Inst \([^ ]*\) .*/\1/p'
}

# `upgrade` removes nothing, so it keeps back what replaces a package; `dist-upgrade` leaves out only what people or Ubuntu hold.
note_kept_back() {
    rm -f kept_back
    apt 60 dist-upgrade --simulate | names | grep -vxF "$(echo "$listed" | names)" > /dev/null && : > kept_back
}

# Which updates a node lacks is for the operator alone, who has the cluster's key (`patch --dry-run`).
tell() {
    page=/var/www/html/updates
    { echo "$since"; echo "$listed" | sed -n 's/^Inst //p'; } |
        openssl enc -e -aes-256-cbc -pbkdf2 -iter 100000 -salt -pass file:cluster.key -out "$page.tmp" &&
        mv "$page.tmp" "$page"
}

case $step in
lists | tells)
    refresh 5
    listed=$(apt 60 upgrade --simulate) || fail "apt-get upgrade --simulate" $?
    note_kept_back
    if [ "$step" = tells ]; then
        tell || fail openssl $?
        say "done" "$before" # a list changes nothing
    elif echo "$listed" | grep -q '^\(Inst\|Conf\) '; then
        say waits
    else
        say "done" $partly
    fi
    ;;
installs)
    configure
    refresh 1 # since this node looked, newer ones may have replaced those
    remove_kernels
    had=$(dpkg-query --show)
    apt 3000 upgrade --fix-missing --no-remove || {
        code=$?
        configure
        # Half installed is failed. What could not be had has left the node as it was: the rest counts.
        [ -z "$(dpkg --audit)" ] && [ "$(dpkg-query --show)" != "$had" ] || fail "apt-get upgrade" "$code"
        partly=partly
    }
    apt 60 clean || : # else a year of downloads stays
    timeout 60 systemctl restart apache2.service || fail "the restart of Apache" $?
    say "restarts $(cat /proc/sys/kernel/random/boot_id)" $partly
    ;;
esac
