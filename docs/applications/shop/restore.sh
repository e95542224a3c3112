#!/bin/sh
# Replaces the shop's database with its backup. Run it as postgres on the active node, while the shop is stopped.
#
# The backup is loaded into a new database, so that it cannot conflict with later migrations, and a missing or
# damaged backup changes nothing. The previous database is kept as shop_replaced until the next restore.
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
dropdb --if-exists shop_replaced
run_sql --command='ALTER DATABASE shop RENAME TO shop_replaced' \
    --command='ALTER DATABASE shop_restored RENAME TO shop' postgres
echo "The backup is restored."
