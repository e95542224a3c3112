-- This file runs at every start, and creates only what is missing.
SELECT 'CREATE ROLE billing LOGIN'
    WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'billing') \gexec
SELECT 'CREATE DATABASE billing OWNER billing TEMPLATE template0 ENCODING UTF8 LOCALE "C.UTF-8"'
    WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = 'billing') \gexec

-- The marks have their own schema, because migration tools refuse or drop tables that they do not know.
\connect billing
SET client_min_messages = warning;
CREATE SCHEMA IF NOT EXISTS migrate_once AUTHORIZATION billing;
SET ROLE billing;
CREATE TABLE IF NOT EXISTS migrate_once.marks (
    build TEXT,
    command TEXT,
    state TEXT NOT NULL,
    begun_at TIMESTAMPTZ(0) NOT NULL DEFAULT CURRENT_TIMESTAMP,
    PRIMARY KEY (build, command)
);
