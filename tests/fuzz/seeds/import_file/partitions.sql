SET client_encoding = 'WIN1250';
CREATE DOMAIN d AS bytea;
CREATE TABLE s.kv (value d, key text, PRIMARY KEY (key));
CREATE TABLE a () INHERITS (s.kv);
ALTER TABLE ONLY s.kv ATTACH PARTITION b DEFAULT;
INSERT INTO a VALUES ('\001\\', $$k$$::text);
