#!/bin/sh
# Creates the database `app` and its user, and sets that user's password. It runs after each start of MariaDB.
set -eu
password=$(cat /etc/credstore/db-password)
# Only the hash reaches SQL, so the password needs no quoting and appears in no log.
hash=$(printf %s "$password" | openssl sha1 -binary | sha1sum | cut -c -40 | tr a-f A-F)
# The account `mysql` needs no password, so this still works after root has been given one.
setpriv --reuid=mysql --regid=mysql --clear-groups mariadb --user=mysql <<END
CREATE DATABASE IF NOT EXISTS app;
GRANT ALL ON app.* TO app IDENTIFIED BY PASSWORD '*$hash';
END
