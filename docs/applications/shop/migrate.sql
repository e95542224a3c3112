-- Runs before each start of the server, so each step must be safe to run again.
SELECT 'CREATE ROLE shop LOGIN' WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'shop') \gexec
-- Setting the password at each start lets it follow the version, also in a rollback. It must not reach the log.
SET log_min_error_statement = panic;
\set password `printenv SHOP_PASSWORD`
ALTER ROLE shop PASSWORD :'password';
SELECT 'CREATE DATABASE shop OWNER shop' WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = 'shop') \gexec
\connect shop
SET ROLE shop;
SET client_min_messages = warning;
CREATE TABLE IF NOT EXISTS orders (number BIGINT PRIMARY KEY);
ALTER TABLE orders ADD COLUMN IF NOT EXISTS sent BOOLEAN NOT NULL DEFAULT false;
