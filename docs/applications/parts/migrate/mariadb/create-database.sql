-- This file runs at every start, and creates only what is missing.
CREATE DATABASE IF NOT EXISTS billing CHARACTER SET utf8mb4;
-- If this account already exists with a password, give migrate.service that password as MYSQL_PWD, from a secret.
CREATE USER IF NOT EXISTS billing IDENTIFIED VIA unix_socket;
GRANT ALL ON billing.* TO billing;

-- The marks have their own database, because migration tools refuse or drop tables that they do not know.
CREATE DATABASE IF NOT EXISTS migrate_once;
CREATE TABLE IF NOT EXISTS migrate_once.marks (
    build VARCHAR(64),
    command VARCHAR(64),
    state VARCHAR(16) NOT NULL,
    begun_at DATETIME NOT NULL DEFAULT CURRENT_TIMESTAMP,
    PRIMARY KEY (build, command)
) ENGINE = InnoDB;
GRANT ALL ON migrate_once.* TO billing;
