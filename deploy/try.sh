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
become_root deploy/try.sh
if [ "$(id -u)" != 0 ]; then
    echo "try.sh needs root privileges to create the lab's network and nodes. Run: sudo sh deploy/try.sh" >&2
    exit 2
fi
set_up lab python3-venv systemd-container mmdebstrap nftables iproute2 util-linux curl \
    openssh-client openssl

active_passive=.venv/bin/active-passive
"$active_passive" lab up
echo "Waiting for a node to become active and reachable through the load balancer."
attempts_left=60
until "$active_passive" status >/dev/null || [ "$attempts_left" = 0 ]; do
    attempts_left=$((attempts_left - 1))
    sleep 1
done
"$active_passive" status
