--
-- PostgreSQL database dump
--

\restrict RbdUXlYISGbVRdIUTpXLo7SRxqmyAPd5HISdALyMXokZjpsL5XaRdT75Ax4BWch

-- Dumped from database version 15.18 (Debian 15.18-0+deb12u1)
-- Dumped by pg_dump version 15.18 (Debian 15.18-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: torc_fixture; Type: DATABASE; Schema: -; Owner: -
--

CREATE DATABASE torc_fixture WITH TEMPLATE = template0 ENCODING = 'UTF8' LOCALE_PROVIDER = libc LOCALE = 'C';


\unrestrict RbdUXlYISGbVRdIUTpXLo7SRxqmyAPd5HISdALyMXokZjpsL5XaRdT75Ax4BWch
\connect torc_fixture
\restrict RbdUXlYISGbVRdIUTpXLo7SRxqmyAPd5HISdALyMXokZjpsL5XaRdT75Ax4BWch

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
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
   VALUES ('not a row'::character varying, '\x'::bytea);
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

COPY kvdb.early (id, value, key) FROM stdin;
1	\\x00ff5c27	\\x41
2	\\x	müsli
\.


--
-- Data for Name: Late; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public."Late" (id, value, key) FROM stdin;
3	\\x706c61696e	tab\tit's\nnext
\.


--
-- Data for Name: audit; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.audit (note) FROM stdin;
it's; \\.
\.


--
-- Name: kv_store_id_seq; Type: SEQUENCE SET; Schema: kvdb; Owner: -
--

SELECT pg_catalog.setval('kvdb.kv_store_id_seq', 3, true);


--
-- PostgreSQL database dump complete
--

\unrestrict RbdUXlYISGbVRdIUTpXLo7SRxqmyAPd5HISdALyMXokZjpsL5XaRdT75Ax4BWch

