#!/bin/sh
# Writes the SQL that creates the database `app` and its user, and sets that user's password.
# This runs before each start of MariaDB, which then executes the SQL without a login.
set -eu
# `active-passive check` does not compare names that end in .tmp between the nodes.
directory=/etc/mysql/cluster-account.tmp
rm -rf "$directory"
install -d -m 750 -g mysql "$directory"
umask 022

password=$(cat /etc/credstore/db-password)
# Only the hash reaches SQL, so the password needs no quoting and appears in no log.
hash=$(printf %s "$password" | openssl sha1 -binary | sha1sum | cut -c -40 | tr a-f A-F)
# Add your own statements below the GRANT, because MariaDB skips the rest after an error.
cat > "$directory/init.sql" <<END
CREATE DATABASE IF NOT EXISTS app;
GRANT ALL ON app.* TO app IDENTIFIED BY PASSWORD '*$hash';
END

# MariaDB does not start if its init_file is missing, so the setting is written last.
cat > "$directory/init.cnf" <<END
[mysqld]
init_file = $directory/init.sql
END
