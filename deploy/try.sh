#!/bin/sh
# Boots a lab of three nodes on this machine, waits until one of them is active, and prints the cluster's status.
#
# Usage: sh deploy/try.sh
# It needs root, and runs itself again with sudo if it can. It installs the packages that are missing.
set -eu
CDPATH="" cd -- "$(dirname "$0")/.."
. deploy/setup.sh

if ! command -v apt-get >/dev/null; then
    echo "The lab needs Debian 12, Ubuntu 22.04 or a newer release, but this computer has no apt-get." \
        "Run try.sh in a virtual machine with one of these systems." >&2
    exit 2
fi
find_python >/dev/null
become_root deploy/try.sh
if [ "$(id -u)" != 0 ]; then
    echo "try.sh needs root privileges to create the lab's network and nodes. Run: sudo sh deploy/try.sh" >&2
    exit 2
fi
set_up lab systemd-container mmdebstrap nftables iproute2 util-linux curl openssh-client openssl

active_passive=$PWD/.venv/bin/active-passive
# A cluster.toml of your own in the top directory is not meant for this lab.
(cd deploy && "$active_passive" lab up)
echo "Waiting until a node serves clients, and the other two are ready to take over."
attempts_left=90
while :; do
    exit_code=0
    screen=$("$active_passive" status --cluster lab) || exit_code=$?
    # The first node serves as soon as one other node votes for it, so the third may still be starting.
    standby_count=$(echo "$screen" | grep -c '^node[0-9]* .* passive ') || true
    case $exit_code,$screen in
    0,*" unknown "*) ;;
    0,*"A failover takes at most"*) [ "$standby_count" -lt 2 ] || break ;;
    esac
    [ "$attempts_left" != 0 ] || break
    attempts_left=$((attempts_left - 1))
    sleep 1
done
echo "$screen"
exit "$exit_code"
