#!/bin/sh
# `dump.sh dump` prints all databases and accounts. `dump.sh load` creates a server from them, in the empty /var/lib/mysql.
set -eu
cd /
# These let the programs work with an expired certificate, and with large rows.
options="--skip-ssl --max-allowed-packet=1G"

if [ "$1" = dump ]; then
    # shellcheck disable=SC2086 # one word per option
    exec mariadb-dump $options --all-databases --single-transaction --routines --events
fi

# The server's own messages go to the journal.
systemd-cat mariadb-install-db --user=mysql --skip-test-db < /dev/null
# No client knows this socket. No scheduled event may change the incomplete data.
install -d -o mysql /run/mysqld
socket=/run/mysqld/load.sock
systemd-cat /usr/sbin/mariadbd --user=mysql --skip-networking --socket=$socket --max-allowed-packet=1G --event-scheduler=OFF < /dev/null &
server=$!
trap 'kill $server; wait $server' EXIT
until mariadb-admin --skip-ssl --socket=$socket ping > /dev/null 2>&1; do
    kill -0 $server
    sleep 0.2
done
# shellcheck disable=SC2086 # one word per option
mariadb $options --socket=$socket
