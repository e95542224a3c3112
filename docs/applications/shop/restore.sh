#!/bin/sh
# Replaces the shop's database with its backup. Run it as postgres on the active node, while the shop is stopped.
#
# The backup is loaded into a new database, so that it cannot conflict with later migrations, and a missing or
# damaged backup changes nothing. Each restore keeps the previous database under a name of its own.
set -eu
cd /var/lib/postgresql
run_sql() {
    psql --no-psqlrc --quiet --set=ON_ERROR_STOP=1 --single-transaction --output=/dev/null "$@"
}
# psql would load an empty or truncated dump without an error.
if ! grep --quiet '^-- PostgreSQL database dump complete' shop.sql; then
    echo "$PWD/shop.sql is not a complete dump, so nothing was changed. Send the dump again, or use another one." >&2
    exit 2
fi
dropdb --if-exists shop_restored
createdb --owner=shop shop_restored
run_sql --file=shop.sql shop_restored
replaced=shop_replaced_$(date +%Y%m%d_%H%M%S)
run_sql --command="ALTER DATABASE shop RENAME TO $replaced" \
    --command='ALTER DATABASE shop_restored RENAME TO shop' postgres
echo "The backup is restored. The previous data is in the database $replaced."
