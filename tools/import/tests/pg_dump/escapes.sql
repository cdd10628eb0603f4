--
-- PostgreSQL database dump
--

\restrict gWw8SLnHByZcRCitQP05ApSQmZrvi8ZIMBwVbwAUvMerNqahhQUyxMDvHuFa9J6

-- Dumped from database version 15.18 (Debian 15.18-0+deb12u1)
-- Dumped by pg_dump version 15.18 (Debian 15.18-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = off;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET escape_string_warning = off;
SET row_security = off;

--
-- Name: kvdb; Type: SCHEMA; Schema: -; Owner: -
--

CREATE SCHEMA kvdb;


--
-- Name: payload; Type: DOMAIN; Schema: kvdb; Owner: -
--

CREATE DOMAIN kvdb.payload AS bytea;


SET default_tablespace = '';

--
-- Name: kv_store; Type: TABLE; Schema: kvdb; Owner: -
--

CREATE TABLE kvdb.kv_store (
    id bigint NOT NULL,
    value kvdb.payload,
    size integer GENERATED ALWAYS AS (length((value)::bytea)) STORED,
    key character varying(80) NOT NULL,
    CONSTRAINT kv_store_key_check CHECK (((key)::text <> ';'::text))
)
PARTITION BY RANGE (key);


--
-- Name: seed(); Type: PROCEDURE; Schema: public; Owner: -
--

CREATE PROCEDURE public.seed()
    LANGUAGE sql
    BEGIN ATOMIC
 SELECT
         CASE
             WHEN true THEN 1
             ELSE NULL::integer
         END AS "case";
 INSERT INTO kvdb.kv_store (key, value)
   VALUES ('not a row'::character varying, ''::bytea);
END;


SET default_table_access_method = heap;

--
-- Name: early; Type: TABLE; Schema: kvdb; Owner: -
--

CREATE TABLE kvdb.early (
    id bigint NOT NULL,
    value kvdb.payload,
    size integer GENERATED ALWAYS AS (length((value)::bytea)) STORED,
    key character varying(80) NOT NULL,
    CONSTRAINT kv_store_key_check CHECK (((key)::text <> ';'::text))
);


--
-- Name: kv_store_id_seq; Type: SEQUENCE; Schema: kvdb; Owner: -
--

ALTER TABLE kvdb.kv_store ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME kvdb.kv_store_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: Late; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public."Late" (
    id bigint NOT NULL,
    value kvdb.payload,
    size integer GENERATED ALWAYS AS (length((value)::bytea)) STORED,
    key character varying(80) NOT NULL,
    CONSTRAINT kv_store_key_check CHECK (((key)::text <> ';'::text))
);


--
-- Name: audit; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.audit (
    note text
);


--
-- Name: early; Type: TABLE ATTACH; Schema: kvdb; Owner: -
--

ALTER TABLE ONLY kvdb.kv_store ATTACH PARTITION kvdb.early FOR VALUES FROM (MINVALUE) TO ('n');


--
-- Name: Late; Type: TABLE ATTACH; Schema: public; Owner: -
--

ALTER TABLE ONLY kvdb.kv_store ATTACH PARTITION public."Late" DEFAULT;


--
-- Data for Name: early; Type: TABLE DATA; Schema: kvdb; Owner: -
--

-- load via partition root kvdb.kv_store

INSERT INTO kvdb.kv_store (id, value, key) VALUES (1, '\\000\\377\\\\''', '\\x41') ON CONFLICT DO NOTHING;
INSERT INTO kvdb.kv_store (id, value, key) VALUES (2, '', 'müsli') ON CONFLICT DO NOTHING;


--
-- Data for Name: Late; Type: TABLE DATA; Schema: public; Owner: -
--

-- load via partition root kvdb.kv_store

INSERT INTO kvdb.kv_store (id, value, key) VALUES (3, 'plain', 'tab	it''s
next') ON CONFLICT DO NOTHING;


--
-- Data for Name: audit; Type: TABLE DATA; Schema: public; Owner: -
--

INSERT INTO public.audit (note) VALUES ('it''s; \\.') ON CONFLICT DO NOTHING;


--
-- Name: kv_store_id_seq; Type: SEQUENCE SET; Schema: kvdb; Owner: -
--

SELECT pg_catalog.setval('kvdb.kv_store_id_seq', 3, true);


--
-- PostgreSQL database dump complete
--

\unrestrict gWw8SLnHByZcRCitQP05ApSQmZrvi8ZIMBwVbwAUvMerNqahhQUyxMDvHuFa9J6

