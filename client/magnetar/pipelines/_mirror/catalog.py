"""The queries with which a mirror reads PostgreSQL's catalog.

Pure: this module does no I/O.
"""

SERVER = """
SELECT current_setting('wal_level'), pg_is_in_recovery(), quote_ident(rolname),
  rolreplication OR rolsuper
    OR EXISTS (SELECT FROM pg_roles r WHERE r.rolname = 'rds_replication' AND pg_has_role(r.oid, 'member')),
  (SELECT bool_or(has_function_privilege(oid, 'EXECUTE')) FROM pg_proc
   WHERE proname = 'pg_logical_emit_message' AND proargtypes[2] = 'text'::regtype),
  current_setting('synchronous_standby_names'), current_setting('application_name'),
  current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots WHERE NOT temporary),
  EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = %(name)s),
  current_setting('max_slot_wal_keep_size') = '-1'
FROM pg_roles WHERE rolname = user
"""
"""Returns the fields of `ServerFacts`."""

TABLE = """
SELECT c.oid, n.nspname, c.relname, c.relkind = 'p', c.relfilenode,
  concat(c.oid, ' ', (SELECT xmin FROM pg_publication WHERE pubname = %(publication)s), ' ',
    (SELECT r.oid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
     WHERE r.prrelid = c.oid AND p.pubname = %(publication)s), ' ',
    (SELECT md5(string_agg(p.oid || ':' || p.relfilenode, ' ' ORDER BY p.oid))
     FROM pg_partition_tree(c.oid) t JOIN pg_class p ON p.oid = t.relid WHERE c.relkind = 'p')),
  format('%%I.%%I', n.nspname, c.relname), c.relkind IN ('r', 'p') AND c.relpersistence = 'p',
  ARRAY(SELECT a.attname::text FROM pg_index i, unnest(i.indkey) WITH ORDINALITY k(number, place), pg_attribute a
        WHERE i.indrelid = c.oid AND i.indimmediate AND i.indisvalid AND k.place <= i.indnkeyatts
          AND CASE c.relreplident WHEN 'i' THEN i.indisreplident ELSE i.indisprimary END
          AND (a.attrelid, a.attnum) = (c.oid, k.number) ORDER BY k.place),
  c.relreplident = 'i',
  ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped),
  has_table_privilege(c.oid, 'SELECT'), row_security_active(c.oid),
  ARRAY(SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = c.oid AND c.relkind = 'r' ORDER BY 1)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = to_regclass(%(name)s)
"""
"""Returns a table's id, schema, name, whether it is partitioned, its file and lineage, and then `TableFacts`."""

TABLE_NAME = """
SELECT format('%%I.%%I', nspname, relname) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid = to_regclass(%(name)s)
"""

WITH_PARTITIONS = """
SELECT c.oid::int8, format('%%I.%%I', nspname, relname), matched
FROM unnest(%(oids)s::int8[], %(names)s::text[], %(matched)s::text[]) known(id, name, matched),
  LATERAL (SELECT CASE WHEN id = 0 THEN to_regclass(name)::oid ELSE id::oid END) found(root),
  LATERAL (WITH RECURSIVE parts(part) AS (
    SELECT root UNION SELECT inhrelid FROM parts JOIN pg_inherits ON inhparent = part
      JOIN pg_class p ON p.oid = inhrelid WHERE p.relispartition
  ) SELECT part FROM parts) tree
  JOIN pg_class c ON c.oid = part JOIN pg_namespace n ON n.oid = relnamespace
"""
"""Returns the current fields of each `ExcludedTable` that still exists, and those of its partitions."""

SCHEMA_TABLES = """
SELECT format('%%I.%%I', nspname, relname),
  p.oid IS NULL OR (pg_has_role(pubowner, 'usage') AND pg_has_role(relowner, 'usage')) OR puballtables
    OR EXISTS (SELECT FROM pg_publication_rel WHERE (prpubid, prrelid) = (p.oid, c.oid))
    OR EXISTS (SELECT FROM pg_publication_namespace WHERE (pnpubid, pnnspid) = (p.oid, n.oid))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace LEFT JOIN pg_publication p ON pubname = %(publication)s
WHERE n.oid = ANY (%(schemas)s::oid[]) AND relkind IN ('r', 'p') AND NOT relispartition ORDER BY c.oid
"""
"""Returns the tables of some schemas, the oldest first, and whether each is in the publication or can be added."""

IDENTITY = """LATERAL (
  SELECT array_agg(attname::text) AS names, array_agg(attname::text)
    FILTER (WHERE attgenerated <> '' AND current_setting('server_version_num')::int >= 180000) AS computed
  FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND (c.relreplident = 'f' OR attnum IN (
    SELECT k.number FROM pg_index i, unnest(i.indkey) WITH ORDINALITY k(number, place)
    WHERE i.indrelid = c.oid AND i.indimmediate AND i.indisvalid AND k.place <= i.indnkeyatts
      AND CASE c.relreplident WHEN 'i' THEN i.indisreplident WHEN 'd' THEN i.indisprimary END))
) logged"""
"""The columns in the replica identity of the table `c`, and the generated ones to which PostgreSQL objects."""

PARTS = f"""
SELECT c.oid::regclass::text, c.relpersistence = 'p', coalesce(logged.names, '{{}}'), coalesce(logged.computed, '{{}}')
FROM pg_class c, {IDENTITY}
WHERE c.oid = ANY (%(oid)s::oid || ARRAY(SELECT relid::oid FROM pg_partition_tree(%(oid)s::oid)))
  AND (c.relkind <> 'p' OR (c.oid = %(oid)s AND c.relreplident = 'n'))
"""
"""Returns the fields of each `StoredPart` of a table."""

_TYPES = """WITH RECURSIVE resolved(number, depth, type, modifier, is_array) AS (
  SELECT attnum, 0, atttypid, atttypmod, false FROM pg_attribute
  WHERE attrelid = %(oid)s AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
  UNION ALL
  SELECT number, depth + 1, CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.typelem END,
    greatest(modifier, t.typtypmod), is_array OR t.typtype <> 'd'
  FROM resolved JOIN pg_type t ON t.oid = type
  WHERE t.typtype = 'd' OR (NOT is_array AND t.typoutput = 'array_out'::regproc AND t.typdelim = ',')
), tree(number, type) AS (
  SELECT number, type FROM resolved WHERE type >= 16384  -- Built-in types have lower ids, and never change.
  UNION
  SELECT number, part FROM tree JOIN pg_type t ON t.oid = type, LATERAL (
    VALUES (t.typbasetype), (t.typelem)
    UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0
    UNION ALL SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)
  ) parts(part) WHERE part >= 16384
)"""
"""The base type of each column, and the user's types at any depth of it."""

HISTORY = f"""
{_TYPES}
SELECT relnatts, concat(attachments, ' ', (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attisdropped),
    (SELECT concat(' ', c.relfilenode, ' ', d.xmin, ' ', s.oid) FROM pg_publication p
       LEFT JOIN pg_publication_namespace s ON (pnpubid, pnnspid) = (p.oid, c.relnamespace)
       LEFT JOIN pg_depend d ON (classid, objid, refclassid) = (c.tableoid, c.oid, 'pg_namespace'::regclass)
     WHERE pubname = %(publication)s
       AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE (prpubid, prrelid) = (p.oid, c.oid)))),
  array_to_string(ARRAY(
    SELECT left(md5(string_agg(e.xmin::text, ' ' ORDER BY e.oid)), 16) FROM tree JOIN pg_enum e ON enumtypid = type
    GROUP BY number ORDER BY number), ' '),
  coalesce(partitions, '{{}}')
FROM pg_class c, LATERAL (
  SELECT md5(string_agg(i.xmin::text, ' ' ORDER BY inhrelid)) AS attachments, array_agg(inhrelid::int8) AS partitions
  FROM pg_partition_tree(c.oid) t JOIN pg_inherits i ON inhrelid = t.relid WHERE t.level > 0
) attached WHERE c.oid = %(oid)s
"""
"""Returns the fields of a table's `History`, and the ids of its partitions.

A table that a publication includes without listing it leaves that publication while it is unlogged or in another
schema. The only traces are a new file, or a new version of its dependency on the schema.
"""

COLUMNS = f"""
{_TYPES}, digests AS (
  SELECT number, md5(string_agg(coalesce(
    (SELECT string_agg(enumlabel, ',' ORDER BY oid) FROM pg_enum WHERE enumtypid = type),
    (SELECT string_agg(concat_ws(':', attnum, atttypid, atttypmod), ',' ORDER BY attnum) FROM pg_attribute
     WHERE attrelid = t.typrelid AND attnum > 0)), ';' ORDER BY type)) AS digest
  FROM tree JOIN pg_type t ON t.oid = type GROUP BY number
)
SELECT DISTINCT ON (number) attname::text, atttypid, atttypmod, type, modifier, is_array, number,
  EXISTS (SELECT FROM pg_attribute m WHERE m.attname = a.attname AND m.atthasmissing
          AND m.attrelid IN (SELECT a.attrelid UNION SELECT relid FROM pg_partition_tree(a.attrelid))),
  a.xmin::text, coalesce(digest, ''),
  CASE (SELECT array_agg(oid ORDER BY enumsortorder) = array_agg(oid ORDER BY enumlabel) FROM pg_enum
        WHERE enumtypid = type)
    WHEN true THEN 'text' WHEN false THEN concat_ws(' ', 'enum', format_type(type, modifier),
      (SELECT json_agg(enumlabel ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = type))
    ELSE format_type(type, modifier) END
FROM resolved JOIN pg_attribute a ON (attrelid, attnum) = (%(oid)s, number) LEFT JOIN digests USING (number)
ORDER BY number, depth DESC
"""
"""Returns the fields of each `Column` of a table.

An enum whose labels are in alphabetical order counts as text. The type of any other lists them for `enum_order.py`.
"""

PUBLISHED = """
SELECT c.oid, pubinsert AND pubupdate AND pubdelete AND pubtruncate AND r.prqual IS NULL AND r.prattrs IS NULL
  AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated = 's' AND NOT attisdropped
                  AND to_jsonb(p) ->> 'pubgencols' = 's')
FROM pg_publication p JOIN pg_publication_tables t USING (pubname) JOIN pg_namespace n ON nspname = schemaname
  JOIN pg_class c ON (relnamespace, relname) = (n.oid, tablename)
  LEFT JOIN pg_publication_rel r ON (prpubid, prrelid) = (p.oid, c.oid)
WHERE pubname = %(name)s
"""
"""Returns for each table of a publication whether all its changes are sent, with exactly the columns of a snapshot."""

COVERS_UNLISTED = """
SELECT 1 FROM pg_publication p
WHERE pubname = %(name)s AND (puballtables OR EXISTS (SELECT FROM pg_publication_namespace WHERE pnpubid = p.oid))
"""
"""Returns a row if a publication includes tables that it does not list, which cannot be removed from it."""

MEMBERS = """
SELECT prrelid, prrelid::regclass::text, pg_has_role(pubowner, 'usage')
FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid WHERE pubname = %(name)s
"""
"""Returns the id and name of each table that a publication lists, and whether the role may remove it."""
