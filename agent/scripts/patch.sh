# Lists or installs the operating system's updates. patch.service runs it as root, without arguments, and the output
# goes to the journal. It is safe to interrupt at any line: the next start repeats the whole step.
#
# The agent (agent/update/os_patching.py) writes the request into /etc/bootstrap/patched, as "REQUEST STEP [DETAIL]".
# This script replaces the step with its result:
#
#     lists       Check for updates. The result is `waits` if there are any or a reboot is due, or else `done`.
#     tells       Publish the list of updates for `patch --dry-run`. The result is `done`.
#     installs    Install the updates. The result is `restarts`, followed by the ID of the current boot.
#
# The word `partly` after a result means that some updates could not be fetched. Any step can end with `failed`.
# shellcheck shell=dash
set -u
umask 022
cd /etc/bootstrap || exit 1
read -r request step previous_detail < patched
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 LC_ALL=C

# Usage: save_result WORD...
# If the disk is full, the file keeps its content.
save_result() {
    if echo "$request $*" > patched.tmp && sync patched.tmp; then
        mv patched.tmp patched
    fi
    sync .
}

# Usage: fail_step NAME EXIT_CODE
# The agent publishes NAME in its status, so it must be a fixed text and never a program's output.
fail_step() {
    save_result "failed $1 exited with code $2"
    exit 1
}

# Usage: run_apt TIMEOUT_SECONDS ARGUMENT...
# Upgrade-Allow-New is needed because each new kernel is a new package. In the mount namespace of patch.service,
# `ischroot` would say yes, and apt would then install the phased updates that Ubuntu still holds back or has halted.
run_apt() {
    timeout_seconds=$1
    shift
    timeout --kill-after=30 "$timeout_seconds" apt-get \
        -o DPkg::Lock::Timeout=600 \
        -o Dir::Bin::ischroot=/bin/false \
        -o APT::Update::Error-Mode=any \
        -o APT::Get::Upgrade-Allow-New=true \
        -o APT::Get::Fix-Broken=true \
        -o Dpkg::Options::=--force-confdef \
        -o Dpkg::Options::=--force-confold \
        --yes "$@" < /dev/null
}

# Usage: refresh_package_lists MAX_ATTEMPTS
# If a source stays unreachable, set `partly` and return: the updates from the other sources are still worth having.
refresh_package_lists() {
    partly=
    attempt=1
    until run_apt 300 update; do
        partly=partly
        if [ "$attempt" -ge "$1" ]; then
            return 1
        fi
        attempt=$((attempt + 1))
        sleep 60 # apt's daily job may hold the lock on the lists, and `apt-get update` does not wait for that lock.
    done
    partly=
}

# Finish an interrupted installation. dpkg does not wait for the lock of another installer, so a failure is ignored.
configure_pending_packages() {
    timeout 900 dpkg --configure --pending --force-confdef --force-confold || :
}

# Old kernels fill /boot. They are removed before the upgrade, because apt would unpack the new kernel first.
remove_old_kernels() {
    old_kernels=$(
        run_apt 60 upgrade --simulate -o APT::Get::AutomaticRemove::Kernels=true |
            sed -n 's/^Remv \(linux-[^ ]*[0-9]\.[0-9][^ ]*\) .*/\1/p'
    )
    if [ -n "$old_kernels" ]; then
        # shellcheck disable=SC2086 # Each package is one word.
        timeout 900 dpkg --purge $old_kernels || :
    fi
}

# Read the output of `apt-get --simulate`, and print the names of the packages that it would install.
extract_package_names() {
    sed -n 's/^Inst \([^ ]*\) .*/\1/p'
}

# Create the file `kept_back` if `dist-upgrade` would install more than `upgrade`. `upgrade` never removes a package, so
# it keeps back updates that replace one. `dist-upgrade` skips only what an administrator or Ubuntu holds back.
record_kept_back() {
    rm -f kept_back
    if run_apt 60 dist-upgrade --simulate | extract_package_names |
        grep -vxF "$(echo "$upgrade_plan" | extract_package_names)" > /dev/null; then
        : > kept_back
    fi
}

# Missing updates reveal a node's weaknesses, so the list is encrypted with the cluster key, which the operator has.
publish_update_list() {
    page=/var/www/html/updates
    {
        echo "$request"
        cat planned_updates
    } | openssl enc -e -aes-256-cbc -pbkdf2 -iter 100000 -salt -pass file:cluster.key -out "$page.tmp" || return
    mv "$page.tmp" "$page"
}

case $step in
    lists | tells)
        refresh_package_lists 5
        upgrade_plan=$(run_apt 60 upgrade --simulate) || fail_step "apt-get upgrade --simulate" $?
        record_kept_back
        # The agent names the service's packages among these if the service fails on an updated node.
        echo "$upgrade_plan" | sed -n 's/^Inst //p' > planned_updates
        if [ "$step" = tells ]; then
            publish_update_list || fail_step openssl $?
            save_result "done" "$previous_detail" # A dry run leaves the previous result as it was.
        elif echo "$upgrade_plan" | grep -q '^\(Inst\|Conf\) '; then
            save_result waits
        elif [ -e /run/reboot-required ]; then
            save_result waits # Unattended upgrades or an operator have installed an update that is not in use yet.
        else
            save_result "done" $partly
        fi
        ;;
    installs)
        configure_pending_packages
        refresh_package_lists 1 # The mirror may have replaced some packages since they were listed.
        remove_old_kernels
        packages_before=$(dpkg-query --show)
        run_apt 3000 upgrade --fix-missing --no-remove || {
            exit_code=$?
            configure_pending_packages
            # The step has failed if a package is half installed, or if nothing has changed. Otherwise only some
            # downloads are missing, and the rest of the upgrade counts.
            if [ -n "$(dpkg --audit)" ] || [ "$(dpkg-query --show)" = "$packages_before" ]; then
                fail_step "apt-get upgrade" "$exit_code"
            fi
            partly=partly
        }
        run_apt 60 clean || : # apt-get keeps downloaded packages until it is told to delete them.
        timeout 60 systemctl restart apache2.service || fail_step "systemctl restart apache2" $?
        save_result "restarts $(cat /proc/sys/kernel/random/boot_id)" $partly
        ;;
esac
