"""The event trigger that keeps a publication from blocking updates, even while its mirror is stopped.

PostgreSQL rejects UPDATE and DELETE on a published table without a replica identity. The trigger moves such a table
to a second publication that sends nothing, in the statement that takes the identity away. It moves the table back when
the identity returns, which the mirror's role may not be allowed to do. That changes `Table.lineage`, so the mirror
takes a snapshot.

The alternatives harm the source more. An object that depends on the key would make valid migrations fail, and REPLICA
IDENTITY FULL would log every former row.

Pure: this module does no I/O.
"""

from magnetar.pipelines._mirror.catalog import IDENTITY

UNGUARDED = (
    "the role may not create an event trigger, so PostgreSQL will reject the updates of a table whose key is dropped "
    "while the mirror is stopped: have a superuser run the SQL that `magnetar mirror run` prints with --print-trigger"
)
UNLISTED = (
    "the publication covers all tables or a whole schema, so PostgreSQL rejects the updates of each such table that "
    "lacks or loses its key: create the publication with FOR TABLE instead"
)
DISABLED = (
    "the event trigger is disabled, so PostgreSQL will reject the updates of a table whose key is dropped while the "
    'mirror is stopped: run as a superuser: ALTER EVENT TRIGGER "{}" ENABLE ALWAYS'
)

# This reads pg_inherits because pg_partition_tree would wait for the locks of unrelated migrations.
_BODY = f"""
DECLARE moved regclass; is_blocked bool; is_sent bool; is_parked bool; is_whole bool;
BEGIN
  FOR moved, is_blocked, is_sent, is_parked, is_whole IN
    WITH RECURSIVE parts(root, part, sent, whole) AS (
      SELECT prrelid, prrelid, pubname = '%(publication)s', prqual IS NULL AND prattrs IS NULL
      FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
      WHERE pubname IN ('%(publication)s', '%(guard)s') AND (tg_tag <> 'CREATE TABLE' OR EXISTS (
        SELECT FROM pg_event_trigger_ddl_commands() JOIN pg_inherits ON inhrelid = objid))
      UNION ALL
      SELECT root, inhrelid, sent, whole
      FROM parts JOIN pg_inherits ON inhparent = part JOIN pg_class c ON c.oid = inhrelid WHERE relispartition
    )
    SELECT root, bool_or(c.relkind = 'r' AND (logged.names IS NULL OR logged.computed IS NOT NULL)),
      bool_or(sent), bool_or(NOT sent), bool_and(whole)
    FROM parts JOIN pg_class c ON c.oid = part, {IDENTITY} GROUP BY root
  LOOP
    IF is_blocked AND is_sent THEN
      EXECUTE 'ALTER PUBLICATION %(publication)s DROP TABLE ONLY ' || moved::text;
      IF is_whole AND NOT is_parked AND EXISTS (SELECT FROM pg_publication WHERE pubname = '%(guard)s') THEN
        EXECUTE 'ALTER PUBLICATION "%(guard)s" ADD TABLE ONLY ' || moved::text;
      END IF;
      RAISE WARNING '%% has no usable replica identity, so it was removed from the publication %(publication)s', moved;
    ELSIF is_parked AND NOT is_blocked THEN
      EXECUTE 'ALTER PUBLICATION "%(guard)s" DROP TABLE ONLY ' || moved::text;
      IF NOT is_sent THEN
        EXECUTE 'ALTER PUBLICATION %(publication)s ADD TABLE ONLY ' || moved::text;
      END IF;
    END IF;
  END LOOP;
EXCEPTION WHEN OTHERS THEN
  RAISE WARNING 'the publication %(publication)s may block updates until its mirror runs: %%', SQLERRM;
END
"""


def guard_name(publication: str) -> str:
    """Returns the name of the trigger, of the schema of its function, and of the second publication."""
    return f"{publication}-key"


def create_statements(publication: str, lock_timeout_ms: int) -> str:
    """Returns the SQL that creates the trigger. The name of a mirror's publication needs no quoting."""
    name = guard_name(publication)
    body = _BODY % {"publication": publication, "guard": name}
    return f"""
        {drop_statements(publication)};
        CREATE SCHEMA "{name}";
        CREATE PUBLICATION "{name}" WITH (publish = '');
        CREATE FUNCTION "{name}".unblock_writes() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
          SET search_path = pg_catalog, pg_temp SET jit = off SET lock_timeout = {lock_timeout_ms} AS $${body}$$;
        CREATE EVENT TRIGGER "{name}" ON ddl_command_end
          WHEN TAG IN ('ALTER TABLE', 'CREATE TABLE', 'DROP INDEX', 'DROP TYPE', 'DROP DOMAIN', 'DROP EXTENSION',
            'DROP SCHEMA', 'DROP OWNED', 'DROP COLLATION')
          EXECUTE FUNCTION "{name}".unblock_writes();
        ALTER EVENT TRIGGER "{name}" ENABLE ALWAYS"""


def drop_statements(publication: str) -> str:
    name = guard_name(publication)
    return (
        f'DROP FUNCTION IF EXISTS "{name}".unblock_writes() CASCADE; DROP SCHEMA IF EXISTS "{name}"; '
        f'DROP PUBLICATION IF EXISTS "{name}"'
    )
