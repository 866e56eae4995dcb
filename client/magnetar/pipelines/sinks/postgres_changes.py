"""Applies the rows and deletions of one write to a PostgreSQL table, within the caller's transaction."""

import re
from collections import Counter
from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from magnetar.pipelines.sinks import RowsRejected, SinkRejected
from magnetar.pipelines.sinks.column_types import Column
from magnetar.pipelines.sinks.fitting import Changes, problem_with
from magnetar.pipelines.sinks.ordering import Order
from magnetar.pipelines.sinks.postgres_parsing import changed_by_parsing
from magnetar.pipelines.sinks.postgres_types import (
    is_parsed_unchecked,
    unlimited_type,
)
from magnetar.pipelines.sinks.sql import (
    POSITION,
    delete_keys,
    quoted,
    quoted_list,
    select_ranks,
    with_defaults,
    with_positions,
)

if TYPE_CHECKING:
    import psycopg

VERSIONS_MAX = 2000
"""The most changes of one key that a write applies in order. The sink writer divides a write that has more.

Each statement passes all versions of a row that its transaction has made, so the time would grow quadratically.
"""

_READABLE = """
SELECT attname FROM pg_attribute WHERE attrelid = to_regclass($1) AND has_column_privilege(attrelid, attnum, 'SELECT')
"""

_HAS_SIDE_EFFECTS = """
WITH tables AS (SELECT to_regclass($1) AS id UNION SELECT relid FROM pg_partition_tree(to_regclass($1)))
SELECT
    EXISTS (SELECT FROM pg_trigger WHERE tgrelid IN (TABLE tables) AND NOT tgisinternal AND tgenabled <> 'D')
    OR EXISTS (SELECT FROM pg_class WHERE oid IN (TABLE tables) AND relhasrules)
    OR EXISTS (
        SELECT FROM pg_constraint
        WHERE confrelid IN (TABLE tables) AND (confdeltype NOT IN ('a', 'r') OR confupdtype NOT IN ('a', 'r'))
    )
"""
"""Returns whether a change can have side effects, through a trigger, a rule, a view or the action of a foreign key."""

_MAY_IGNORE_DELETIONS = """
SELECT 1 FROM pg_class c WHERE oid = to_regclass($1) AND row_security_active(oid) AND NOT relhasrules
    AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgtype & 11 = 11)
"""
"""Returns a row if policies apply, unless a rule or a BEFORE DELETE trigger (11) may keep deleted rows on purpose."""

_POLICIES = """
SELECT concat_ws(' AND ',
    CASE WHEN bool_or(polpermissive AND test = 'true') THEN 'true'
        ELSE '((' || coalesce(string_agg(test, ') OR (') FILTER (WHERE polpermissive), 'false') || '))' END,
    string_agg('(' || test || ')', ' AND ') FILTER (WHERE NOT polpermissive AND test <> 'true'))
FROM pg_policy, pg_get_expr(polqual, polrelid) test
WHERE polrelid = to_regclass($1) AND polcmd::text IN ('*', 'd')
    AND EXISTS (SELECT FROM unnest(polroles) id WHERE CASE id WHEN 0 THEN true ELSE pg_has_role(id, 'USAGE') END)
HAVING row_security_active(to_regclass($1)) AND NOT EXISTS (
    SELECT FROM pg_rewrite WHERE ev_class = to_regclass($1) AND ev_type = '4' AND is_instead AND ev_qual::text = '<>'
        AND ev_enabled <> 'D')
"""
"""Returns the condition under which the role may delete a row, unless a rule replaces each DELETE."""

_PREVENTED = "row-level security prevents a deletion: add a policy FOR DELETE"


class TableChanges:
    """The statements for one table. They raise psycopg.Error, RowsRejected or SinkRejected.

    Args:
        target: The name of the sink, for errors.
        is_plain: Whether the table has no trigger and no constraint between rows other than its key.
    """

    def __init__(
        self, database: psycopg.Connection[Any], table: str, columns: Sequence[Column], target: str, *, is_plain: bool
    ) -> None:
        self._database, self._table, self._columns, self._target = database, table, columns, target
        self._is_plain = is_plain

    def apply(self, changes: Changes) -> None:
        """Applies the changes in an order that is right for the table. See `ordering.py`."""
        import psycopg

        if self._is_plain:
            self._apply_net_effect(changes)
            return
        if not changes.key:
            self._apply(changes, Order.NET_EFFECT)
            return
        [(has_side_effects,)] = self._database.execute(_HAS_SIDE_EFFECTS, (self._table,))
        try:
            with self._database.transaction():
                self._apply(changes, Order.ONE_BY_ONE if has_side_effects else Order.NET_EFFECT)
        except psycopg.IntegrityError:
            self._apply(changes, Order.RUNS)

    def _apply(self, changes: Changes, order: Order) -> None:
        # One statement of a source, such as a swap of two unique values, arrives as several changes.
        self._database.execute("SET CONSTRAINTS ALL DEFERRED")
        if order is not Order.NET_EFFECT:
            self._apply_in_steps(changes, order)
            if len(changes.deleted) and self._database.execute(_MAY_IGNORE_DELETIONS, (self._table,)).fetchall():
                keys = self._staged("_magnetar_absent", changes.deleted)
                if len(changes.rows):
                    present = self._staged("_magnetar_present", changes.rows.select(changes.key))
                    self._database.execute(delete_keys(keys, present, changes.key))
                self._check_deleted(keys, changes.key)
        else:
            self._apply_net_effect(changes)
        self._database.execute("SET CONSTRAINTS ALL IMMEDIATE")  # Otherwise deferred constraints fail at the commit.

    def _apply_net_effect(self, changes: Changes) -> None:
        if len(changes.deleted):
            keys = self._staged("_magnetar_keys", changes.deleted)
            self._database.execute(delete_keys(self._table, keys, changes.key))
            if self._database.execute(_MAY_IGNORE_DELETIONS, (self._table,)).fetchall():
                self._check_deleted(keys, changes.key)
        if len(changes.rows):
            self._insert(changes)

    def _check_deleted(self, keys: str, key: Sequence[str]) -> None:
        """Raises SinkRejected if one of these keys remains. A policy makes DELETE skip a row without an error."""
        query = f"SELECT 1 FROM {self._table} JOIN {keys} USING ({quoted_list(key)}) LIMIT 1"
        if self._database.execute(query).fetchall():
            raise SinkRejected(f"{self._target}: {_PREVENTED}")

    def _policy(self) -> str | None:
        """Returns the condition from `_POLICIES`, or None if it holds for all rows."""
        found = self._database.execute(_POLICIES, (self._table,)).fetchone()
        return None if found is None or found[0] == "true" else str(found[0])

    def _deletion_check(self, changes: Changes, within: str) -> str:
        """Returns the PL/pgSQL that tests the policies before a step, where a remaining row would prove nothing."""
        policy, key = self._policy() if len(changes.deleted) else None, quoted_list(changes.key)
        if policy is None or self._database.execute(_MAY_IGNORE_DELETIONS, (self._table,)).fetchall():
            return ""
        return f"""
            IF EXISTS (
                SELECT FROM {self._table} WHERE ({policy}) IS NOT TRUE
                    AND ({key}) IN (SELECT {key} FROM _magnetar_keys WHERE {POSITION} {within})
            ) THEN RAISE insufficient_privilege USING MESSAGE = '{_PREVENTED}'; END IF;"""

    def _apply_in_steps(self, changes: Changes, order: Order) -> None:
        """Runs a statement for each step. The loop runs in the server, which saves a round trip for each."""
        from psycopg.sql import Literal

        history, execute = changes.history, self._database.execute
        assert history is not None
        if max(Counter(history.identities).values(), default=0) > VERSIONS_MAX:
            raise RowsRejected(f"{self._target}: one write changes a row too often: divide it into smaller writes")
        self._check_precision(history.rows)
        flagged, selected = with_defaults(changes._replace(rows=history.rows, missing=history.missing), self._columns)
        for name, rows in (("_magnetar_rows", flagged), ("_magnetar_keys", history.deleted)):
            execute(f"CREATE UNIQUE INDEX ON {self._staged(name, with_positions(rows))} ({POSITION})")
        execute("CREATE TEMP TABLE _magnetar_steps (number int, deletes bool, first int, stop int) ON COMMIT DROP")
        with self._database.cursor().copy("COPY _magnetar_steps FROM STDIN") as copy:
            for number, step in enumerate(history.steps(order)):
                copy.write_row((number, *step))
        # An equality tells the planner that there is one row, so that it never scans the table for a single key.
        within = "= _step.first" if order is Order.ONE_BY_ONE else "BETWEEN _step.first AND _step.stop - 1"
        source = f"SELECT {selected} FROM _magnetar_rows WHERE {POSITION} {within} ORDER BY {POSITION}"
        loop = f"""
            #variable_conflict use_column
            DECLARE _step record;
            BEGIN
                FOR _step IN SELECT * FROM _magnetar_steps ORDER BY number LOOP
                    IF _step.deletes THEN
                        {self._deletion_check(changes, within)}
                        {delete_keys(self._table, "_magnetar_keys", changes.key)} AND gone.{POSITION} {within};
                    ELSE
                        {self._insertion(changes, source)};
                    END IF;
                END LOOP;
            END"""
        execute(f"DO {Literal(loop).as_string(self._database)}")

    def kept(self, columns: Sequence[Column], changes: Changes) -> list[str]:
        """Returns those of these columns in which a replaced row will keep a value that a reset would remove."""
        written = changes.rows.column_names
        others = [column for column in columns if column.name not in written and not column.is_generated]
        if not others:
            return []
        readable = {name for (name,) in self._database.execute(_READABLE, (self._table,))}
        differs = ", ".join(f"bool_or({_differs(one) if one.name in readable else 'true'})" for one in others)
        keys = self._staged("_magnetar_replaced", changes.rows.select(changes.key))
        if len(changes.deleted):  # A row that is deleted first keeps nothing.
            self._database.execute(delete_keys(keys, self._staged("_magnetar_gone", changes.deleted), changes.key))
        [found] = self._database.execute(
            f"SELECT {differs} FROM {self._table} AS stored JOIN {keys} USING ({quoted_list(changes.key)})"
        )
        return [column.name for column, is_kept in zip(others, found, strict=True) if is_kept]

    def ranks(self, keys: pa.Table) -> Sequence[Hashable]:
        staged = self._staged("_magnetar_ranks", with_positions(keys))
        return self._database.execute(select_ranks(staged, keys.column_names)).fetchall()

    def _check_precision(self, rows: pa.Table) -> None:
        """Raises RowsRejected if PostgreSQL would round a value that it parses from text, such as an interval."""
        for column in self._columns:
            if column.name in rows.column_names and (wide := unlimited_type(column)):
                query = f"SELECT v FROM unnest($1::text[]) v WHERE v::{wide} <> v::{column.declared} LIMIT 1"
                if found := self._database.execute(query, (rows.column(column.name).unique().to_pylist(),)).fetchone():
                    raise RowsRejected(f"column {column.name} of {self._target} {problem_with(column, found[0])}")
        texts = {one.name: one for one in self._columns if one.name in rows.column_names and is_parsed_unchecked(one)}
        for name, column in texts.items():
            values = rows.column(name).drop_null().unique().to_pylist()
            if (changed := changed_by_parsing(self._database, self._table, name, values)) is not None:
                raise RowsRejected(f"column {name} of {self._target} {problem_with(column, changed)}")

    def _insert(self, changes: Changes) -> None:
        rows, key = changes.rows, changes.key
        self._check_precision(rows)
        # COPY is the fastest way, but it cannot replace rows, use a default for some rows, or apply row-level security.
        is_plain = not key and not changes.missing
        if is_plain and self._database.execute("SELECT row_security_active($1)", (self._table,)).fetchone() == (False,):
            _copy(self._database, self._table, rows)
            return
        flagged, selected = with_defaults(changes, self._columns)
        source = f"SELECT {selected} FROM {self._staged('_magnetar_rows', flagged)}"
        self._database.execute(self._insertion(changes, source))

    def _insertion(self, changes: Changes, source: str) -> str:
        """Returns the statement that inserts or replaces the rows of the query `source`."""
        rows, key, names = changes.rows, changes.key, quoted_list(changes.rows.column_names)
        kept = {column.name for column in self._columns if column.name in key and not column.has_spellings}
        updates = ", ".join(
            f"{quoted(name)} = EXCLUDED.{quoted(name)}" for name in rows.column_names if name not in kept
        )
        action = f"UPDATE SET {updates}" if updates else "NOTHING"
        replacing = f"ON CONFLICT ({quoted_list(key)}) DO {action}" if key else ""
        return f"INSERT INTO {self._table} ({names}) OVERRIDING SYSTEM VALUE {source} {replacing}"

    def _staged(self, name: str, rows: pa.Table) -> str:
        """Copies rows to a temporary table, and returns its name. Additional columns are flags, except POSITION."""
        # COALESCE gives the staged column the base type of a PostgreSQL domain. The domain itself might reject the NULL
        # that is staged in place of a default.
        typed = {column.name: f"COALESCE({quoted(column.name)}, NULL)" for column in self._columns} | {POSITION: "0"}
        selected = ", ".join(f"{typed.get(one, 'true')} AS {quoted(one)}" for one in rows.column_names)
        self._database.execute(
            f"CREATE TEMP TABLE {name} ON COMMIT DROP AS SELECT {selected} FROM {self._table} LIMIT 0"
        )
        _copy(self._database, name, rows)
        return name


def _differs(column: Column) -> str:
    """Returns the condition that a column of the row `stored` differs from the column's default.

    A default that calls a function is not evaluated, because it may have side effects, as `nextval` has.
    """
    default = column.default or "NULL"
    if re.search(r'[\w"]\(', default.removeprefix("CAST")):
        return "true"
    return f"stored.{quoted(column.name)}::text IS DISTINCT FROM ({default})::text"


def _copy(database: psycopg.Connection[Any], table: str, rows: pa.Table) -> None:
    columns = [column.to_pylist() for column in rows.columns]
    with database.cursor().copy(f"COPY {table} ({quoted_list(rows.column_names)}) FROM STDIN") as copy:
        for row in zip(*columns, strict=True):
            copy.write_row(row)
