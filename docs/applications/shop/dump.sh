#!/bin/sh
# `dump.sh dump` prints all databases and roles. `dump.sh load` creates a server from them, in the empty /var/lib/postgresql.
set -eu
cd /
as_postgres() {
    setpriv --reuid=postgres --regid=postgres --init-groups --reset-env "$@"
}

if [ "$1" = dump ]; then
    as_postgres pg_dumpall
    exit
fi

settings=$(echo /etc/postgresql/*/main)
version=$(basename "$(dirname "$settings")")
programs=/usr/lib/postgresql/$version/bin
data=/var/lib/postgresql/$version/main
as_postgres mkdir -p "${data%/*}"
as_postgres "$programs/initdb" --locale=C.UTF-8 --auth=peer --no-sync "$data" > /dev/null
# The cluster syncs the disk after the load. No client knows this socket.
socket=$(as_postgres mktemp --directory)
as_postgres "$programs/pg_ctl" start --silent --pgdata="$data" -o "-c config_file=$settings/postgresql.conf" \
    -o "-c listen_addresses= -c unix_socket_directories=$socket -c fsync=off -c log_min_messages=fatal" < /dev/null
trap 'as_postgres "$programs/pg_ctl" stop --silent --timeout=3600 --pgdata="$data"; rm -r "$socket"' EXIT
# Every server already has the role postgres.
sed '1,/^-- PostgreSQL database dump$/ { /^CREATE ROLE postgres;$/d }' |
    as_postgres psql --no-psqlrc --host="$socket" --set=ON_ERROR_STOP=1 > /dev/null
