-- Prepares a database of PostgreSQL 15 or newer for the connector of docs/pipelines/debezium.md.
-- Run it as a superuser. Running it again replaces the functions and keeps their data.
--
-- Debezium publishes only the changes of rows. These functions cover everything else that makes a copy wrong:
--
-- 1. If a migration may have changed or added rows, the next heartbeat asks Debezium for a snapshot.
-- 2. If rows or keys are gone, a notice in the table's topic stops the copies. Most causes are found by comparing
--    recorded facts with the catalog, so it does not matter which statement caused them.
-- 3. Each heartbeat is a notice that names the previous one. A restored database breaks that chain.
--
-- The triggers run in the application's transactions. They turn their own errors into warnings, update no shared row,
-- and give up on a lock well before PostgreSQL looks for a deadlock.

BEGIN;
SET LOCAL client_min_messages = warning;
SET LOCAL search_path = pg_catalog, pg_temp;
DROP EVENT TRIGGER IF EXISTS debezium_migrated;
DROP EVENT TRIGGER IF EXISTS debezium_dropping_index;
DROP EVENT TRIGGER IF EXISTS debezium_dropped;
DROP EVENT TRIGGER IF EXISTS debezium_rewritten;
CREATE SCHEMA IF NOT EXISTS debezium;

DO $$ BEGIN
  IF NOT (SELECT pg_has_role(nspowner, current_user, 'MEMBER') FROM pg_namespace WHERE nspname = 'debezium') THEN
    RAISE 'the owner of the schema debezium could run code with your rights: rename or drop that schema';
  ELSIF EXISTS (SELECT FROM pg_publication WHERE pubname = 'dbz_publication' AND puballtables) THEN
    RAISE 'dbz_publication publishes all tables: delete the connector, and drop its slot and that publication';
  END IF;
END $$;

-- Tables are captured by name, as the connector does. `token` is that of the last heartbeat.
CREATE TABLE IF NOT EXISTS debezium.tables (name text PRIMARY KEY, token uuid);
CREATE TABLE IF NOT EXISTS debezium.facts (name text, fact text, cause text);
CREATE TABLE IF NOT EXISTS debezium.stops (name text, cause text, at timestamptz DEFAULT now());
CREATE TABLE IF NOT EXISTS debezium.requests (name text, connection text, lsn pg_lsn, confirmations int,
  failures int DEFAULT 0, is_read bool DEFAULT false, id bigint DEFAULT hashtextextended(gen_random_uuid()::text, 0));
CREATE TABLE IF NOT EXISTS debezium.signals (id text PRIMARY KEY, type text, data text);
CREATE TABLE IF NOT EXISTS debezium.keyless (id regclass);
CREATE TABLE IF NOT EXISTS debezium.changed_columns (name text, number int);
-- Without a replica identity, another program's publication of all tables would block the deletions from these.
DO $$ DECLARE one regclass; BEGIN
  FOR one IN SELECT oid FROM pg_class
    WHERE relnamespace = 'debezium'::regnamespace AND relkind = 'r' AND NOT relhasindex AND relreplident <> 'f'
  LOOP
    EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', one);
  END LOOP;
END $$;

-- Returns each captured table and its partitions. pg_partition_tree would wait for the locks of other migrations.
CREATE OR REPLACE FUNCTION debezium.parts() RETURNS TABLE (name text, root oid, part oid) LANGUAGE sql STABLE AS $$
  WITH RECURSIVE tree(name, root, part) AS (
    SELECT t.name, c.oid, c.oid FROM debezium.tables t
      JOIN pg_namespace n ON nspname = (parse_ident(t.name))[1]::name
      JOIN pg_class c ON relnamespace = n.oid AND relname = (parse_ident(t.name))[2]::name
    UNION ALL
    SELECT name, root, inhrelid FROM tree JOIN pg_inherits ON inhparent = part JOIN pg_class c ON c.oid = inhrelid
    WHERE relispartition AND NOT inhdetachpending
  ) TABLE tree
$$;

-- Returns the tables of the publication, and whether it sends all of their changes.
CREATE OR REPLACE FUNCTION debezium.published() RETURNS TABLE (root oid, membership oid, is_whole bool)
LANGUAGE sql STABLE AS $$
  SELECT prrelid, r.oid, prqual IS NULL AND prattrs IS NULL AND NOT relispartition
    AND pubinsert AND pubupdate AND pubdelete AND pubtruncate AND pubviaroot
  FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid JOIN pg_class c ON c.oid = prrelid
  WHERE pubname = 'dbz_publication'
$$;

-- Returns which generated columns the publication sends: 's' for stored, 'n' for none, or NULL before PostgreSQL 18.
CREATE OR REPLACE FUNCTION debezium.generated_columns() RETURNS text LANGUAGE sql STABLE AS $$
  SELECT to_jsonb(p) ->> 'pubgencols' FROM pg_publication p WHERE pubname = 'dbz_publication'
$$;

-- Returns the columns whose values would be missing or wrong. Debezium omits arrays of some types, sends NULLs for
-- nested arrays, and converts a timetz to UTC. If an update leaves a long array unchanged, Debezium reads it again only
-- for a few types.
CREATE OR REPLACE FUNCTION debezium.unsent() RETURNS TABLE (name text, column_name name) LANGUAGE sql STABLE AS $$
  WITH roots AS (SELECT name, root, bool_and(relreplident = 'f' OR relkind = 'p') AS is_full
    FROM debezium.parts() JOIN pg_class ON oid = part GROUP BY name, root)
  SELECT name, attname FROM roots JOIN pg_attribute ON attrelid = root JOIN pg_type t ON t.oid = atttypid,
    coalesce(nullif(typbasetype, 0), atttypid) base
  WHERE attgenerated <> '' AND (attgenerated, debezium.generated_columns()) IS DISTINCT FROM ('s', 's')
    OR greatest(attndims, typndims) > 1 OR base = ANY ('{_interval,_money,_bit,_varbit,_xml,_point,_name}'::regtype[])
    OR base = ANY ('{timetz,_timetz}'::regtype[]) OR (name, attnum) IN (TABLE debezium.changed_columns)
    OR (typcategory = 'A' OR base = 'varbit'::regtype AND atttypmod < 0) AND NOT is_full
      AND base <> ALL ('{_int4,_int8,_text,_varchar,_bpchar,_json,_jsonb}'::regtype[])
$$;

-- Returns what holds now. A fact is recorded once it is needed, and stops the copies when it no longer holds.
CREATE OR REPLACE FUNCTION debezium.current_facts() RETURNS TABLE (name text, fact text, cause text, is_needed bool)
LANGUAGE sql STABLE AS $$
  WITH parts AS (SELECT p.*, relkind, relpersistence, relfilenode FROM debezium.parts() p JOIN pg_class ON oid = part),
  roots AS (SELECT name, root FROM parts WHERE part = root),
  columns AS (
    SELECT name, attnum, attname, atttypid, atttypmod, EXISTS (
      SELECT FROM pg_index WHERE indrelid = root AND (indisprimary OR indisreplident)
        AND attnum = ANY (indkey[0:indnkeyatts - 1])) AS is_key
    FROM roots JOIN pg_attribute ON attrelid = root WHERE attnum > 0 AND NOT attisdropped)
  SELECT name, format('database %s %s', system_identifier, oid), 'the source database was restored or replaced', true
    FROM debezium.tables, pg_control_system(), pg_database WHERE datname = current_database()
  UNION ALL
  SELECT name, 'id ' || root, 'the source table was dropped, renamed or replaced', true FROM roots
  UNION ALL
  SELECT name, 'immediate', 'the primary key is deferrable, which lets two rows have the same key', true
    FROM roots WHERE NOT EXISTS (SELECT FROM pg_index WHERE indrelid = root AND indisprimary AND NOT indimmediate)
  UNION ALL
  SELECT name, 'inheritance', 'another table inherits from the source table', true FROM parts
    WHERE part = root AND (relkind = 'p' OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = root))
  UNION ALL
  SELECT name, format('key %s %s %s', attnum, attname, CASE
      WHEN atttypid = ANY ('{int2,int4,int8}'::regtype[]) THEN 'integer'
      WHEN atttypid = ANY ('{text,varchar}'::regtype[]) THEN 'text' ELSE atttypid || ' ' || atttypmod END),
    'a migration renamed or dropped a key column, or changed its type', is_key FROM columns
  UNION ALL
  SELECT name, format('label %s %s', oid, enumlabel), 'a migration renamed a key value', is_key
    FROM columns JOIN pg_enum ON enumtypid = atttypid
  UNION ALL
  SELECT name, 'logged', 'a partition of the source table is unlogged or foreign', true
    FROM parts GROUP BY name HAVING bool_and(relpersistence = 'p' AND relkind <> 'f')
  UNION ALL
  SELECT name, 'partition ' || part, 'a partition of the source table was detached or dropped', true
    FROM parts WHERE part <> root
  UNION ALL
  SELECT name, 'published ' || membership, 'the publication no longer sends all changes of the source table', true
    FROM roots JOIN debezium.published() USING (root)
    WHERE is_whole AND 'debezium.signals'::regclass IN (SELECT root FROM debezium.published() WHERE is_whole)
  UNION ALL
  SELECT name, format('storage %s %s', part, relfilenode), 'a partition without its trigger may have been truncated',
      NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = part AND tgname ^@ 'debezium_truncated_' AND tgenabled = 'A')
    FROM parts WHERE part <> root AND relkind = 'r'
  UNION ALL
  SELECT name, 'triggers', 'the event triggers of debezium.sql were disabled or dropped', true FROM debezium.tables
    WHERE 3 = (SELECT count(*) FROM pg_event_trigger
      WHERE evtname IN ('debezium_migrated', 'debezium_dropped', 'debezium_rewritten') AND evtenabled = 'A')
$$;

-- Sends a notice when the transaction commits. Its second word is the end of the topic's name, in which Debezium
-- replaces each UTF-16 unit that Kafka does not allow.
CREATE OR REPLACE FUNCTION debezium.notify(name text, notice text) RETURNS void LANGUAGE sql AS $$
  SELECT pg_logical_emit_message(true, format('magnetar %s %s', string_agg(CASE
    WHEN letter ~ '[a-zA-Z0-9._-]' THEN letter WHEN octet_length(letter) = 4 THEN '__' ELSE '_' END, ''), notice), '')
  FROM string_to_table(array_to_string(parse_ident(name), '.'), NULL) letter
$$;

-- The random token keeps compaction from replacing one notice with a later one.
CREATE OR REPLACE FUNCTION debezium.stop(name text, cause text) RETURNS void LANGUAGE sql AS $$
  INSERT INTO debezium.stops VALUES (name, cause);
  SELECT debezium.notify(name, format('stop %s %s', gen_random_uuid(), cause))
$$;

-- This is one statement, so that it sees the catalog and the recorded facts of the same moment.
-- The names of the facts sort so that the most general cause is reported.
CREATE OR REPLACE FUNCTION debezium.compare() RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  FOR one IN
    WITH holding AS (SELECT * FROM debezium.current_facts()),
    broken AS (SELECT ctid AS place, * FROM debezium.facts WHERE (name, fact) NOT IN (SELECT name, fact FROM holding)),
    forgotten AS (DELETE FROM debezium.facts WHERE ctid = ANY (ARRAY(
      SELECT ctid FROM debezium.facts WHERE ctid IN (SELECT place FROM broken)
        OR fact IN (SELECT fact FROM holding WHERE fact ^@ 'storage' AND NOT is_needed) FOR UPDATE SKIP LOCKED))),
    recorded AS (INSERT INTO debezium.facts SELECT name, fact, cause FROM holding WHERE is_needed
      EXCEPT TABLE debezium.facts)
    SELECT DISTINCT ON (name) name, cause FROM broken ORDER BY name, fact
  LOOP
    PERFORM debezium.stop(one.name, one.cause);
  END LOOP;
END $$;

-- Runs a statement that the event trigger ignores. If it fails, the next heartbeat tries again.
CREATE OR REPLACE FUNCTION debezium.attempt(statement text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM set_config('debezium.nested', 'on', true);
  EXECUTE statement;
  PERFORM set_config('debezium.nested', 'off', true);
EXCEPTION WHEN OTHERS THEN
  RAISE WARNING 'debezium.sql could not run "%": %', statement, SQLERRM;
END $$;

-- Returns the published tables and partitions, also renamed ones, and whether PostgreSQL rejects their updates.
CREATE OR REPLACE FUNCTION debezium.identities()
RETURNS TABLE (root regclass, part regclass, kind "char", has_key bool, is_blocked bool) LANGUAGE sql STABLE AS $$
  WITH RECURSIVE tree(root, part) AS (
    SELECT root, root FROM debezium.published()
    UNION ALL
    SELECT root, inhrelid FROM tree JOIN pg_inherits ON inhparent = part JOIN pg_class c ON c.oid = inhrelid
    WHERE relispartition)
  SELECT root, part, relreplident,
    EXISTS (SELECT FROM pg_index WHERE indrelid = part AND indisprimary AND indimmediate AND indisvalid),
    (SELECT bool_or(attgenerated = 'v' OR attgenerated = 's' AND debezium.generated_columns() IS NOT DISTINCT FROM 'n')
      FROM pg_attribute WHERE attrelid = part AND attnum > 0 AND NOT attisdropped AND (relreplident = 'f' OR EXISTS (
        SELECT FROM pg_index WHERE indrelid = part AND indimmediate AND indisvalid
          AND attnum = ANY (indkey[0:indnkeyatts - 1])
          AND CASE relreplident WHEN 'i' THEN indisreplident WHEN 'd' THEN indisprimary END))) IS NOT FALSE
  FROM tree JOIN pg_class c ON c.oid = part WHERE relkind = 'r'
$$;

-- Gives a table REPLICA IDENTITY FULL while it has no key. If that does not help, the table leaves the publication.
CREATE OR REPLACE FUNCTION debezium.keep_writable() RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  DELETE FROM debezium.keyless WHERE ctid = ANY (ARRAY(SELECT ctid FROM debezium.keyless
    WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = id AND relreplident = 'f') FOR UPDATE SKIP LOCKED));
  FOR one IN SELECT * FROM debezium.identities() LOOP
    IF one.kind = 'f' AND one.has_key AND one.part IN (TABLE debezium.keyless) THEN
      PERFORM debezium.attempt(format(
        'ALTER TABLE %s REPLICA IDENTITY DEFAULT; DELETE FROM debezium.keyless WHERE id = %s', one.part, one.part::oid));
    ELSIF one.is_blocked AND one.kind <> 'f' THEN
      PERFORM debezium.attempt(format(
        'ALTER TABLE %s REPLICA IDENTITY FULL; INSERT INTO debezium.keyless VALUES (%s)', one.part, one.part::oid));
      RAISE WARNING '% has REPLICA IDENTITY FULL until it has a key again', one.part;
    END IF;
  END LOOP;
  FOR one IN SELECT DISTINCT root FROM debezium.identities() WHERE is_blocked LOOP
    PERFORM debezium.attempt(format('ALTER TABLE %s REPLICA IDENTITY DEFAULT', part))
      FROM debezium.identities() WHERE root = one.root AND is_blocked AND part IN (TABLE debezium.keyless);
    PERFORM debezium.attempt(format('ALTER PUBLICATION dbz_publication DROP TABLE ONLY %s', one.root));
    RAISE WARNING '% has no usable replica identity, so it was removed from dbz_publication', one.root;
  END LOOP;
END $$;

-- PostgreSQL neither publishes the truncation of a partition nor fires an event trigger for it, so each partition has
-- a trigger. The id in its name keeps it from colliding with a trigger that a dump brings along.
CREATE OR REPLACE FUNCTION debezium.watch_partitions() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM debezium.attempt(CASE WHEN part IS NULL THEN format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass) ELSE
    format('CREATE OR REPLACE TRIGGER %1$I AFTER TRUNCATE ON %2$s EXECUTE FUNCTION debezium.truncated(); '
      'ALTER TABLE %2$s ENABLE ALWAYS TRIGGER %1$I', coalesce(tgname, 'debezium_truncated_' || part), part::regclass) END)
  FROM (SELECT part::oid FROM debezium.identities() WHERE part <> root) partitions
    FULL JOIN (SELECT * FROM pg_trigger WHERE tgfoid = 'debezium.truncated'::regproc) triggers ON tgrelid = part
  WHERE tgrelid IS NULL OR CASE WHEN part IS NULL
    THEN NOT (SELECT relispartition FROM pg_class WHERE oid = tgrelid) ELSE tgenabled = 'O' END;
END $$;

CREATE OR REPLACE FUNCTION debezium.inspect() RETURNS void LANGUAGE plpgsql SET lock_timeout = 100 AS $$
BEGIN
  PERFORM debezium.keep_writable();
  PERFORM debezium.watch_partitions();
  PERFORM debezium.attempt('SELECT debezium.compare()');
END $$;

CREATE OR REPLACE FUNCTION debezium.truncated() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
BEGIN
  PERFORM debezium.stop(name, 'a partition of the source table was truncated')
    FROM debezium.tables WHERE name = pg_partition_root(tg_relid)::text;
  RETURN NULL;
EXCEPTION WHEN OTHERS THEN
  RAISE WARNING 'Debezium may miss this truncation: %', SQLERRM;
  RETURN NULL;
END $$;

-- Stops the copies if a table is rewritten after this transaction has altered a key column. A change between integer
-- types keeps the values unless it has a USING clause, which only the text of a top-level statement can rule out.
CREATE OR REPLACE FUNCTION debezium.rewritten() RETURNS event_trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE callers text; column_rewrite CONSTANT int := 4;
  part oid := pg_event_trigger_table_rewrite_oid(); root regclass := coalesce(pg_partition_root(part), part::regclass);
BEGIN
  GET DIAGNOSTICS callers = PG_CONTEXT;
  PERFORM debezium.stop(name, 'a migration may have computed new key values')
  FROM debezium.facts
    JOIN pg_attribute k ON k.attrelid = root AND fact ^@ format('key %s ', k.attnum)
    JOIN pg_attribute a ON a.attrelid = part AND a.attname = k.attname
  WHERE fact ^@ 'key' AND name = root::text AND age(a.xmin) <= 0 AND (a.attgenerated <> ''
    OR pg_event_trigger_table_rewrite_reason() & column_rewrite <> 0
      AND (fact NOT LIKE '% integer' OR current_query() ~* '[[:<:]]using[[:>:]]' OR strpos(callers, chr(10)) > 0))
  GROUP BY name;
EXCEPTION WHEN OTHERS THEN
  RAISE WARNING 'Debezium may miss this migration: %', SQLERRM;
END $$;

CREATE OR REPLACE FUNCTION debezium.migrated() RETURNS event_trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
BEGIN
  IF current_setting('debezium.nested', true) = 'on' OR to_regnamespace('debezium') IS NULL THEN
    RETURN;
  ELSIF tg_event = 'sql_drop' THEN
    IF tg_tag !~ '^DROP ' OR NOT EXISTS (SELECT FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary)
    THEN
      RETURN;
    END IF;
  ELSIF (SELECT bool_and(schema_name IS NOT DISTINCT FROM 'pg_temp') FROM pg_event_trigger_ddl_commands()) THEN
    RETURN;
  ELSIF tg_tag ~ '^ALTER ' THEN
    INSERT INTO debezium.requests SELECT name FROM debezium.tables
      WHERE tg_tag = 'ALTER TABLE' AND to_regclass(name) IN (
          SELECT coalesce(pg_partition_root(objid), objid) FROM pg_event_trigger_ddl_commands())
        OR tg_tag = 'ALTER TYPE' AND EXISTS (
          SELECT FROM pg_attribute WHERE attrelid = to_regclass(name) AND atttypid >= 16384);
  ELSIF NOT EXISTS (SELECT FROM pg_event_trigger_ddl_commands() JOIN pg_inherits ON inhrelid = objid) THEN
    RETURN;
  END IF;
  PERFORM debezium.inspect();
EXCEPTION WHEN OTHERS THEN
  RAISE WARNING 'Debezium may miss this migration: %', SQLERRM;
END $$;

-- While DROP INDEX CONCURRENTLY removes a replica identity, PostgreSQL rejects the table's updates, and no trigger can
-- change the table. So this refuses the statement. Only its text names the index at this point.
CREATE OR REPLACE FUNCTION debezium.dropping_index() RETURNS event_trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE named text[]; source regclass;
BEGIN
  BEGIN
    named := parse_ident(substring(current_query(), E'(?i)drop\\s+index\\s+concurrently\\s*(?:if\\s+exists)?(.*)'), false);
    SELECT part INTO source FROM debezium.identities() JOIN pg_index ON indrelid = part
      JOIN pg_class c ON c.oid = indexrelid JOIN pg_namespace n ON n.oid = relnamespace
      WHERE indisreplident AND named IN (ARRAY[relname::text], ARRAY[nspname::text, relname::text]);
  EXCEPTION WHEN OTHERS THEN
    RAISE WARNING 'debezium.sql could not check this statement: %', SQLERRM;
  END;
  IF source IS NOT NULL THEN
    RAISE 'updates of % would fail while this index is dropped: first run ALTER TABLE % REPLICA IDENTITY DEFAULT',
      source, source;
  END IF;
END $$;

-- Returns the tables for which a migration holds or awaits a lock that conflicts with a snapshot.
CREATE OR REPLACE FUNCTION debezium.migrating() RETURNS SETOF text LANGUAGE sql AS $$
  SELECT name FROM debezium.parts() JOIN pg_locks ON relation = part JOIN pg_database d ON d.oid = database
  WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock' AND datname = current_database()
    AND pid IS DISTINCT FROM pg_backend_pid()
$$;

-- Ends a snapshot for which a migration waits, because the application's statements wait behind that migration.
CREATE OR REPLACE FUNCTION debezium.give_way(name text) RETURNS bool LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
BEGIN
  IF name IN (SELECT debezium.migrating()) THEN
    RAISE 'this read of % gives way to a migration: a snapshot is repeated automatically, a check must be run again', name;
  END IF;
  RETURN true;
END $$;

-- Returns whether a snapshot can have our query. Debezium compiles the query's table as a pattern, but then uses its
-- text as a name. So nothing can be escaped, and this accepts only names that are certain to compile in Java.
CREATE OR REPLACE FUNCTION debezium.takes_query(name text) RETURNS bool LANGUAGE sql AS $$
  SELECT name ~ format('^(%1$s|[(](%1$s)*[)]|[[][a-zA-Z0-9_ ]+[]])*$',
    E'[^][(){*+?|^$\\\\]([*+?][+?]?)?|[|^$]|\\\\[^a-zA-Z0-9]')
$$;

-- Signals a snapshot. Debezium reads the table later, perhaps after a migration whose notice it has not published yet.
-- The query then returns no rows. It looks for a waiting migration about every 2,000 rows. Its transaction is read-only,
-- so it reports its end with an advisory lock, which Debezium still holds at the heartbeat that follows a snapshot.
CREATE OR REPLACE FUNCTION debezium.signal(name text, request bigint) RETURNS void LANGUAGE sql AS $$
  INSERT INTO debezium.signals SELECT gen_random_uuid(), 'execute-snapshot', json_build_object('type', 'blocking',
    'data-collections', ARRAY[(SELECT string_agg(CASE WHEN letter ~ '[a-zA-Z0-9_]' OR octet_length(letter) > 1
        THEN letter ELSE chr(92) || 'x' || lpad(to_hex(ascii(letter)), 2, '0') END, '')
      FROM string_to_table(array_to_string(parse_ident(p.name), '.'), NULL) letter)],
    'additional-conditions', ARRAY[json_build_object(
      'data-collection', replace(replace(p.name, '''', ''''''), '`', '``'), 'filter', format(
        'SELECT * FROM %1$s WHERE (SELECT count(*) FROM debezium.stops WHERE name = %1$L) = %2$s '
        'AND (random() > 0.0005 OR debezium.give_way(%1$L)) '
        'UNION ALL SELECT (NULL::%1$s).* WHERE pg_try_advisory_xact_lock_shared(%3$s) IS NULL',
        p.name, (SELECT count(*) FROM debezium.stops s WHERE s.name = p.name), request))])
  FROM debezium.parts() p JOIN debezium.published() USING (root) WHERE p.name = signal.name AND part = root;
  DELETE FROM debezium.signals
$$;

-- Debezium only logs a failed snapshot, and forgets one when it restarts. So a request is signalled again:
--
-- 1. on each new connection, until its rows were read and the slot has then confirmed two positions;
-- 2. if the slot has confirmed three positions without the end of any snapshot. The fifth failure stops the copies.
CREATE OR REPLACE FUNCTION debezium.signal_requests(confirmed pg_lsn) RETURNS void LANGUAGE plpgsql AS $$
DECLARE own text := pg_backend_pid() || ' ' || pg_postmaster_start_time(); one record; failures_max CONSTANT int := 5;
BEGIN
  UPDATE debezium.requests SET is_read = true, lsn = pg_current_wal_insert_lsn(), confirmations = 0
    WHERE id IN (SELECT classid::bigint << 32 | objid::bigint FROM pg_locks WHERE locktype = 'advisory');
  IF FOUND THEN  -- The other snapshots may have been waiting for this one.
    UPDATE debezium.requests SET confirmations = 0 WHERE NOT is_read;
  END IF;
  UPDATE debezium.requests SET lsn = pg_current_wal_insert_lsn(), confirmations = confirmations + 1
    WHERE connection = own AND lsn < confirmed;
  DELETE FROM debezium.requests WHERE is_read AND confirmations = 2;
  UPDATE debezium.requests SET connection = NULL, confirmations = 0, failures = failures + 1 WHERE confirmations = 3;
  FOR one IN
    WITH due AS (DELETE FROM debezium.requests WHERE name IN (
      SELECT name FROM debezium.requests WHERE connection IS DISTINCT FROM own EXCEPT SELECT debezium.migrating())
      RETURNING *)
    SELECT DISTINCT ON (name) * FROM due ORDER BY name, lsn NULLS FIRST  -- A new request replaces a signalled one.
  LOOP
    IF one.failures = failures_max THEN
      PERFORM debezium.stop(one.name, 'a snapshot has failed repeatedly (see the log of Kafka Connect)');
    ELSIF to_regclass(one.name) IN (SELECT root FROM debezium.published()) THEN
      PERFORM debezium.signal(one.name, one.id);
      INSERT INTO debezium.requests VALUES (one.name, own, pg_current_wal_insert_lsn(), 0, one.failures, false, one.id);
    END IF;
  END LOOP;
END $$;

-- The connector calls this at each of its heartbeats. The notice also names the unsent columns.
CREATE OR REPLACE FUNCTION debezium.heartbeat(slot text DEFAULT 'debezium') RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE one record; confirmed pg_lsn; received pg_lsn;
BEGIN
  SELECT confirmed_flush_lsn, write_lsn INTO confirmed, received
    FROM pg_replication_slots LEFT JOIN pg_stat_replication ON pid = active_pid WHERE slot_name = slot;
  IF greatest(confirmed, received) > pg_current_wal_insert_lsn() THEN
    -- The connector skips everything up to its former position, notices included, and would then publish rows again.
    -- So the tables leave the publication, and the log advances until a heartbeat reaches the pipelines.
    PERFORM set_config('lock_timeout', '100', true);
    PERFORM debezium.attempt(format('ALTER PUBLICATION dbz_publication DROP TABLE ONLY %s', root::regclass))
      FROM debezium.published() JOIN debezium.parts() USING (root) WHERE part = root;
    PERFORM debezium.attempt('SELECT pg_switch_wal()');
    RAISE WARNING 'the database was restored to before the position of Debezium: rebuild the copies';
  END IF;
  PERFORM debezium.inspect();
  FOR one IN SELECT *, gen_random_uuid() AS following FROM debezium.tables LEFT JOIN (
      SELECT name, string_agg(encode(convert_to(column_name, 'UTF8'), 'hex'), ' ') AS unsent
      FROM debezium.unsent() GROUP BY name) columns USING (name)
    ORDER BY name FOR UPDATE OF tables
  LOOP
    UPDATE debezium.tables SET token = one.following WHERE name = one.name;
    PERFORM debezium.notify(one.name, concat_ws(' ', 'heartbeat', one.following, one.token, one.unsent));
  END LOOP;
  PERFORM debezium.signal_requests(confirmed);
END $$;

-- Captures a table, or captures it again, and requests all of its rows.
CREATE OR REPLACE FUNCTION debezium.snapshot(source regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET jit = off SET lock_timeout = 500 AS $$
DECLARE unsent name;
BEGIN
  IF NOT debezium.takes_query(source::text) THEN
    RAISE 'Debezium reads the name % as a pattern, so its snapshots may fail: rename it without brackets, backslashes, '
      '*, + and ?, or use magnetar mirror', source;
  END IF;
  INSERT INTO debezium.tables VALUES (source::text, gen_random_uuid()) ON CONFLICT DO NOTHING;
  IF source NOT IN (SELECT root FROM debezium.published()) THEN
    -- The earlier writes of an open transaction would be neither in the stream nor in the snapshot.
    EXECUTE format('LOCK TABLE %s IN SHARE MODE', source);
    EXECUTE format('ALTER PUBLICATION dbz_publication ADD TABLE ONLY %s', source);
  END IF;
  PERFORM debezium.inspect();
  IF 5 > (SELECT count(*) FROM debezium.current_facts()
    WHERE name = source::text AND fact ~ '^(immediate|inheritance|logged|published|triggers)')
  THEN
    RAISE 'not all changes of % would be published: give it a key that is not deferrable and only logged partitions, '
      'remove its inheriting tables, row filter and column list, and run debezium.sql again', source;
  END IF;
  IF (SELECT relrowsecurity FROM pg_class WHERE oid = source) THEN
    RAISE WARNING '% has row-level security: give the role of the connector BYPASSRLS, or its snapshots fail', source;
  END IF;
  FOR unsent IN SELECT column_name FROM debezium.unsent() WHERE name = source::text LOOP
    RAISE WARNING 'Debezium cannot send all values of %.%: leave the column out of copies', source, unsent
      USING HINT = 'For most arrays, you can give the table REPLICA IDENTITY FULL instead.';
  END LOOP;
  -- A connector that has no slot yet begins with a snapshot anyway.
  INSERT INTO debezium.requests
    SELECT source::text WHERE EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database());
END $$;

-- Records the columns in which Debezium would change a current value, so that the heartbeats name them. A trigger for
-- this would slow every write. It is not part of debezium.snapshot, whose lock would block writes during the scan.
CREATE OR REPLACE FUNCTION debezium.check_values(source regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET jit = off SET lock_timeout = 100 SET row_security = off AS $$
DECLARE checks text; numbers int[]; one record;
BEGIN
  SELECT string_agg(format('min(%s) FILTER (WHERE %s)', attnum, format(condition, attname, '24:00')), ', ') INTO checks
  FROM pg_attribute JOIN pg_type t ON t.oid = atttypid, coalesce(nullif(typbasetype, 0), atttypid) base,
    LATERAL (VALUES (base = 'time'::regtype, '%I = %L'), (base = '_time'::regtype, '%2$L = ANY (%1$I)'),
      (typcategory = 'A', 'array_ndims(%1$I) > 1 OR array_lower(%1$I, 1) <> 1')) conditions (applies, condition)
  WHERE attrelid = source AND applies;
  IF checks IS NOT NULL THEN
    EXECUTE format('SELECT ARRAY[%s] FROM %s WHERE random() > 0.0005 OR debezium.give_way(%2$L)', checks, source)
      INTO numbers;
  END IF;
  DELETE FROM debezium.changed_columns WHERE name = source::text;
  FOR one IN SELECT attnum, attname FROM pg_attribute WHERE attrelid = source AND attnum = ANY (numbers) LOOP
    INSERT INTO debezium.changed_columns VALUES (source::text, one.attnum);
    RAISE WARNING 'Debezium changes values of %.%: leave the column out of copies, or use magnetar mirror',
      source, one.attname USING DETAIL = 'It has the time 24:00, a nested array, or an array that does not start at 1.';
  END LOOP;
END $$;

DO $$ BEGIN
  IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = 'dbz_publication') THEN
    CREATE PUBLICATION dbz_publication;
  END IF;
  ALTER PUBLICATION dbz_publication SET (publish = 'insert, update, delete, truncate', publish_via_partition_root);
  IF current_setting('server_version_num')::int >= 180000 THEN
    ALTER PUBLICATION dbz_publication SET (publish_generated_columns = stored);
  END IF;
  IF 'debezium.signals'::regclass NOT IN (SELECT root FROM debezium.published()) THEN
    ALTER PUBLICATION dbz_publication ADD TABLE debezium.signals;
  END IF;
END $$;

GRANT USAGE ON SCHEMA debezium TO PUBLIC;
GRANT SELECT ON ALL TABLES IN SCHEMA debezium TO PUBLIC;  -- For the connector and for pg_dump.
REVOKE ALL ON ALL FUNCTIONS IN SCHEMA debezium FROM PUBLIC;
GRANT EXECUTE ON FUNCTION debezium.truncated TO PUBLIC;  -- For the owner of a partition who restores its dump.
GRANT EXECUTE ON FUNCTION debezium.give_way TO PUBLIC;  -- For the connector.
CREATE EVENT TRIGGER debezium_dropping_index ON ddl_command_start WHEN tag IN ('DROP INDEX')
  EXECUTE FUNCTION debezium.dropping_index();
CREATE EVENT TRIGGER debezium_migrated ON ddl_command_end EXECUTE FUNCTION debezium.migrated();
CREATE EVENT TRIGGER debezium_dropped ON sql_drop EXECUTE FUNCTION debezium.migrated();
CREATE EVENT TRIGGER debezium_rewritten ON table_rewrite EXECUTE FUNCTION debezium.rewritten();
ALTER EVENT TRIGGER debezium_migrated ENABLE ALWAYS;
ALTER EVENT TRIGGER debezium_dropped ENABLE ALWAYS;
ALTER EVENT TRIGGER debezium_rewritten ENABLE ALWAYS;
COMMIT;
