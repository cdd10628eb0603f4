#!/bin/sh
# Rewrites the dumps in this directory with pg_dump. Creates and drops the database torc_fixture on the
# server that PGHOST and PGUSER name.
set -eu
cd "$(dirname "$0")"
export PGDATABASE=torc_fixture PGCLIENTENCODING=UTF8
createdb --encoding UTF8 --template template0
trap 'dropdb "$PGDATABASE"' EXIT
psql --quiet --set ON_ERROR_STOP=1 <<'SQL'
CREATE SCHEMA kvdb;
CREATE DOMAIN kvdb.payload AS bytea;
CREATE TABLE kvdb.kv_store (
  id bigint GENERATED ALWAYS AS IDENTITY,
  value kvdb.payload,
  size int GENERATED ALWAYS AS (length(value)) STORED,
  key varchar(80) NOT NULL CHECK (key <> ';')
) PARTITION BY RANGE (key);
CREATE TABLE kvdb.early PARTITION OF kvdb.kv_store FOR VALUES FROM (MINVALUE) TO ('n');
CREATE TABLE "Late" PARTITION OF kvdb.kv_store DEFAULT;
CREATE TABLE audit (note text);
CREATE PROCEDURE seed() BEGIN ATOMIC
  SELECT CASE WHEN true THEN 1 END;
  INSERT INTO kvdb.kv_store (key, value) VALUES ('not a row', '');
END;
INSERT INTO audit VALUES ('it''s; \.');
INSERT INTO kvdb.kv_store (key, value) VALUES
  ('\x41', '\x00ff5c27'), ('müsli', ''), (E'tab\tit''s\nnext', 'plain');
SQL
dump() { pg_dump --no-owner "$@"; }
dump --create >copy.sql
dump --rows-per-insert 2 --encoding LATIN1 --quote-all-identifiers >inserts-latin1.sql
PGOPTIONS='-c bytea_output=escape -c standard_conforming_strings=off' \
  dump --column-inserts --on-conflict-do-nothing --load-via-partition-root >escapes.sql
dump --format custom --table audit >custom.dump
