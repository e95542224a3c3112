#!/bin/sh
# Configures PostgreSQL on a node. `files` cannot do this, because the paths contain the major version.
set -eu
rule='hostssl all all all scram-sha-256'
for directory in /etc/postgresql/*/main; do
    install -m 644 cluster.conf "$directory/conf.d/"
    grep -qxF "$rule" "$directory/pg_hba.conf" || echo "$rule" >> "$directory/pg_hba.conf"
done
