"""The trigger that puts the rows of an outbox in PostgreSQL into the order of their commits.

A row gets its id when it is inserted, but its transaction may then wait for a row lock and commit last. The trigger
therefore gives each row a new id during the commit. The transaction has all its locks by then, so a transaction that
waits for one of them gets higher ids. The trigger takes no lock of its own, and thus cannot cause a deadlock.

SQLite needs no trigger, because the INSERT locks the whole database until the commit.
"""

from magnetar.integrations.outbox._rows import TABLE

TRIGGER = f"{TABLE}_order"

HAS_TRIGGER = f"SELECT 1 FROM pg_trigger WHERE tgrelid = to_regclass('{TABLE}') AND tgname = '{TRIGGER}'"

# The function has its owner's rights, because an application needs only INSERT. It finds the row by its ctid, because
# a scan of the table or of its index would make serializable transactions that send messages fail each other.
# The text has no percent sign or colon, which database libraries would take for placeholders.
CREATE_TRIGGER = f"""DO $create$ BEGIN
IF NOT EXISTS ({HAS_TRIGGER}) THEN
    CREATE OR REPLACE FUNCTION {TRIGGER}() RETURNS trigger LANGUAGE plpgsql
    SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $function$ BEGIN
        EXECUTE 'UPDATE ' || CAST(TG_RELID AS regclass) || ' SET id = DEFAULT WHERE ctid = $1' USING NEW.ctid;
        RETURN NULL;
    END $function$;
    REVOKE ALL ON FUNCTION {TRIGGER}() FROM PUBLIC;
    CREATE CONSTRAINT TRIGGER {TRIGGER} AFTER INSERT ON {TABLE}
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {TRIGGER}();
END IF;
END $create$"""

DROP_TRIGGER = f"DROP FUNCTION IF EXISTS {TRIGGER}() CASCADE"
