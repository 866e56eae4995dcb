"""The event trigger that keeps a publication from blocking updates, even while its mirror is stopped.

PostgreSQL rejects UPDATE and DELETE on a published table without a replica identity. The trigger removes such a table
from the publication, in the statement that takes the identity away. That changes `Table.lineage`, so the mirror takes a
snapshot once the table has a key again.

The alternatives harm the source more. An object that depends on the key would make valid migrations fail, and REPLICA
IDENTITY FULL would log every former row.

Pure: this module does no I/O.
"""

from __future__ import annotations

from magnetar.pipelines._mirror.catalog import IDENTITY

UNGUARDED = (
    "the role may not create an event trigger, so PostgreSQL will reject the updates of a table whose key is dropped "
    "while the mirror is stopped: run the mirror once as a superuser"
)

# This reads pg_inherits because pg_partition_tree would wait for the locks of unrelated migrations.
_BODY = f"""
DECLARE blocked regclass;
BEGIN
  FOR blocked IN
    WITH RECURSIVE parts(root, part) AS (
      SELECT prrelid, prrelid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
      WHERE pubname = '%(publication)s' AND (tg_tag <> 'CREATE TABLE' OR EXISTS (
        SELECT FROM pg_event_trigger_ddl_commands() JOIN pg_inherits ON inhrelid = objid))
      UNION ALL
      SELECT root, inhrelid FROM parts JOIN pg_inherits ON inhparent = part JOIN pg_class c ON c.oid = inhrelid
      WHERE relispartition
    )
    SELECT DISTINCT root FROM parts JOIN pg_class c ON c.oid = part, {IDENTITY}
    WHERE c.relkind = 'r' AND (logged.names IS NULL OR logged.computed IS NOT NULL)
  LOOP
    EXECUTE 'ALTER PUBLICATION %(publication)s DROP TABLE ONLY ' || blocked::text;
    RAISE WARNING '%% has no usable replica identity, so it was removed from the publication %(publication)s', blocked;
  END LOOP;
EXCEPTION WHEN OTHERS THEN
  RAISE WARNING 'the publication %(publication)s may block updates until its mirror runs: %%', SQLERRM;
END
"""


def guard_name(publication: str) -> str:
    """Returns the name of the trigger, and of the schema of its function."""
    return f"{publication}-key"


def create_statements(publication: str, lock_timeout_ms: int) -> str:
    """Returns the SQL that creates the trigger. The name of a mirror's publication needs no quoting."""
    name, body = guard_name(publication), _BODY % {"publication": publication}
    return f"""
        CREATE SCHEMA "{name}";
        CREATE FUNCTION "{name}".unblock_writes() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
          SET search_path = pg_catalog, pg_temp SET jit = off SET lock_timeout = {lock_timeout_ms} AS $${body}$$;
        CREATE EVENT TRIGGER "{name}" ON ddl_command_end
          WHEN TAG IN ('ALTER TABLE', 'CREATE TABLE', 'DROP INDEX', 'DROP TYPE', 'DROP DOMAIN', 'DROP EXTENSION')
          EXECUTE FUNCTION "{name}".unblock_writes()"""


def drop_statements(publication: str) -> str:
    name = guard_name(publication)
    return f'DROP FUNCTION IF EXISTS "{name}".unblock_writes() CASCADE; DROP SCHEMA "{name}"'
