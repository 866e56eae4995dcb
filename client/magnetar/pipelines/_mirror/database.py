"""The ordinary connection of a mirror: it inspects the catalog, and manages the publication and the slot."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import psycopg
from psycopg.conninfo import conninfo_to_dict

from magnetar.pipelines._mirror import catalog, write_guard
from magnetar.pipelines._mirror.pgoutput import TOKEN_PREFIX, Values, lsn_of
from magnetar.pipelines._mirror.requirements import (
    SESSION,
    SINCE_VERSION,
    VERSION_MIN,
    ServerFacts,
    StoredPart,
    TableFacts,
)
from magnetar.pipelines._mirror.state import Landmark, MirrorFailed
from magnetar.pipelines._mirror.tables import Column, History, Table
from magnetar.pipelines._model.value_types import quoted

LOCK_TIMEOUT_MS = 500
"""How long the mirror waits for a table while it has locked others.

This is less than the default `deadlock_timeout`, so in a deadlock the mirror gives way before a migration is cancelled.
"""

_CLIENT = {"connect_timeout": 10, "keepalives_idle": 30, "keepalives_interval": 10, "keepalives_count": 3}


class FoundTable(NamedTuple):
    """A table, the unquoted parts of its name, and its other properties."""

    table: Table
    parts: tuple[str, str]
    facts: TableFacts

    def check_snapshot(self) -> None:
        """Raises MirrorFailed if a snapshot of the table would fail."""
        _refuse(self.facts.snapshot_problems(), self.table.name)


class Slot(NamedTuple):
    """A replication slot. It is lost if PostgreSQL has removed log files that the slot needs."""

    is_here: bool
    is_lost: bool
    is_active: bool
    confirmed_lsn: int


async def open_connection(dsn: str, **parameters: Any) -> psycopg.AsyncConnection[Any]:
    """Connects with the settings that mirrors need. Raises psycopg.Error or MirrorFailed."""
    given = {**_CLIENT, "fallback_application_name": "magnetar mirror", **conninfo_to_dict(dsn), **parameters}
    connection = await psycopg.AsyncConnection.connect(autocommit=True, prepare_threshold=None, **given)
    try:
        if (version := connection.info.server_version // 10_000) < VERSION_MIN:
            raise MirrorFailed(f"a mirror needs PostgreSQL {VERSION_MIN} or newer: upgrade the server")
        names = [name for name in SESSION if SINCE_VERSION.get(name, 0) <= version]
        await connection.execute("; ".join(f"SET {name} = '{SESSION[name]}'" for name in names))
    except BaseException:
        await connection.close()
        raise
    return connection


class Database:
    """The source database.

    Args:
        name: The name of both the publication and the replication slot.
    """

    def __init__(self, connection: psycopg.AsyncConnection[Any], name: str) -> None:
        self._connection, self.name = connection, name

    async def _rows(self, query: str, **values: Any) -> list[Any]:
        cursor = await self._connection.execute(query, values or None)
        return await cursor.fetchall() if cursor.description else []

    async def identity(self) -> str:
        """Returns a text that differs for any two databases, except for the copies on a server's standbys."""
        [[server, database]] = await self._rows(
            "SELECT system_identifier, oid FROM pg_control_system(), pg_database WHERE datname = current_database()"
        )
        return f"{server}/{database}"

    async def check(self) -> ServerFacts:
        """Raises MirrorFailed if the database cannot be mirrored."""
        facts = ServerFacts(*(await self._rows(catalog.SERVER, name=self.name))[0])
        _refuse(facts.problems())
        return facts

    async def try_lock(self) -> bool:
        """Takes the lock that one instance of the mirror holds for as long as it is connected."""
        number = int.from_bytes(hashlib.sha256(self.name.encode()).digest()[:8], signed=True)
        return bool((await self._rows("SELECT pg_try_advisory_lock(%(number)s)", number=number))[0][0])

    async def table(self, name: str) -> FoundTable:
        """Returns the current definition of a table. Raises MirrorFailed if the table cannot be mirrored."""
        async with self._connection.transaction():
            # Otherwise the key could come from before an ALTER TABLE, and the columns from after it.
            await self._rows("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            return await self._table(name)

    async def _table(self, name: str) -> FoundTable:
        try:
            found = await self._rows(catalog.TABLE, name=name, publication=self.name)
        except (psycopg.errors.InvalidName, psycopg.errors.SyntaxError):
            found = []
        if not found:
            raise MirrorFailed(
                f"""the table does not exist: write its name as in SQL, such as 'sales."Orders"' (table=`{name}`)"""
            )
        oid, schema, plain, is_partitioned, file, lineage, *rest = found[0]
        facts = TableFacts(*rest)
        _refuse(facts.problems(await self._parts(oid)), facts.name)
        columns = tuple(Column(*row) for row in await self._rows(catalog.COLUMNS, oid=oid))
        table = Table(oid, facts.name, is_partitioned, tuple(facts.key), columns, file, lineage)
        [[*history, partitions]] = await self._rows(catalog.HISTORY, oid=oid, publication=self.name)
        table = table._replace(history=History(*history), partitions=frozenset(partitions))
        return FoundTable(table, (schema, plain), facts)

    async def _parts(self, oid: int) -> list[StoredPart]:
        return [StoredPart(*row) for row in await self._rows(catalog.PARTS, oid=oid)]

    async def has_publication(self) -> bool:
        return bool(await self._rows("SELECT 1 FROM pg_publication WHERE pubname = %(name)s", name=self.name))

    async def publish(self, tables: Sequence[Table], removed: Collection[int] = (), *, dry_run: bool = False) -> None:
        """Makes the publication send all changes of these tables, and none of the tables with the `removed` ids.

        Raises MirrorFailed or psycopg.Error, and then changes nothing.
        """
        name, published = quoted(self.name), await self._published()
        added = [one.name for one in tables if one.oid not in published]
        listed = ", ".join(f"ONLY {one}" for one in added)
        async with self._connection.transaction(force_rollback=dry_run):
            if not await self.has_publication():
                await self._alter(f"CREATE PUBLICATION {name} FOR TABLE {listed} WITH (publish_via_partition_root)")
            elif added:
                await self._alter(f"ALTER PUBLICATION {name} ADD TABLE {listed}")
            for publication in (self.name, write_guard.guard_name(self.name)):
                for oid, table, may_remove in await self._rows(catalog.MEMBERS, name=publication):
                    if oid in removed and may_remove:
                        await self._alter(f"ALTER PUBLICATION {quoted(publication)} DROP TABLE ONLY {table}")
            for table in added:  # They may have changed since they were checked, and are locked now.
                await self._table(table)
            await self.check_publication(tables)

    async def guard_writes(self, *, dry_run: bool = False) -> list[str]:
        """Creates the trigger of `write_guard.py` unless it exists. Returns a notice if it is not in effect."""
        name = write_guard.guard_name(self.name)
        # A restore by an ordinary role brings back the schema without the trigger.
        query = "SELECT evtenabled IN ('O', 'A') FROM pg_event_trigger WHERE evtname = %(name)s"
        if not (found := await self._rows(query, name=name)):
            try:
                async with self._connection.transaction(force_rollback=dry_run):
                    await self._rows(write_guard.create_statements(self.name, LOCK_TIMEOUT_MS))
            except (psycopg.ProgrammingError, psycopg.NotSupportedError, psycopg.InternalError):
                return [write_guard.UNGUARDED]  # Hosted servers refuse it in several ways.
        elif not found[0][0]:
            return [write_guard.DISABLED.format(name)]
        return [write_guard.UNLISTED] if await self._rows(catalog.COVERS_UNLISTED, name=self.name) else []

    async def drop_guard(self) -> list[str]:
        """Drops the trigger. Returns a notice if the role may not do that."""
        statements = write_guard.drop_statements(self.name)
        try:
            await self._rows(statements)
        except (psycopg.errors.InsufficientPrivilege, psycopg.errors.DependentObjectsStillExist):
            return [f"an unused event trigger remains: run as a superuser: {statements}"]
        return []

    async def unblock_writes(self) -> AsyncIterator[str]:
        """Removes the tables whose updates the publication blocks. Yields a notice for each of them."""
        for oid, table, may_remove in await self._rows(catalog.MEMBERS, name=self.name):
            if any(part.blocks_writes for part in await self._parts(oid)):
                statement = f"ALTER PUBLICATION {quoted(self.name)} DROP TABLE ONLY {table}"
                if may_remove:
                    await self._alter(statement)
                    yield f"{table} was removed from the publication, so that PostgreSQL accepts its updates again"
                else:
                    yield f"PostgreSQL rejects the updates of {table} until it is fixed or a superuser runs {statement}"

    async def check_publication(self, tables: Sequence[Table]) -> None:
        """Raises MirrorFailed if the publication would withhold changes of these tables."""
        published = await self._published()
        for table in (one for one in tables if not published.get(one.oid)):
            raise MirrorFailed(
                f"the publication {self.name} does not send all changes of the table under its name: remove its row "
                "filter, its column list and the options publish and publish_generated_columns, set "
                f"publish_via_partition_root, and do not mirror both a table and its partition (table=`{table.name}`)"
            )

    async def _published(self) -> dict[int, bool]:
        """Returns for each table of the publication whether all its changes are sent."""
        return dict(await self._rows(catalog.PUBLISHED, name=self.name))

    async def _alter(self, statement: str) -> None:
        try:
            await self._rows(statement)
        except psycopg.errors.InsufficientPrivilege:
            raise MirrorFailed(f"the role may not change the publication: run as a superuser: {statement}") from None

    async def slot(self) -> Slot | None:
        found = await self._rows(
            "SELECT coalesce(database = current_database() AND plugin = 'pgoutput', false), coalesce(wal_status = "
            "'lost', false), active, coalesce(confirmed_flush_lsn, '0/0')::text FROM pg_replication_slots "
            "WHERE slot_name = %(name)s",
            name=self.name,
        )
        return Slot(found[0][0], found[0][1], found[0][2], lsn_of(found[0][3])) if found else None

    async def create_slot(self) -> int:
        """Creates the slot and returns its position. PostgreSQL first waits for the open transactions to end."""
        query = "SELECT lsn::text FROM pg_create_logical_replication_slot(%(name)s, 'pgoutput')"
        return lsn_of((await self._rows(query, name=self.name))[0][0])

    async def drop_slot(self) -> None:
        await self._rows("SELECT pg_drop_replication_slot(%(name)s)", name=self.name)

    async def drop_publication(self) -> None:
        await self._alter(f"DROP PUBLICATION IF EXISTS {quoted(self.name)}")

    async def current_lsn(self) -> int:
        return lsn_of((await self._rows("SELECT pg_current_wal_lsn()::text"))[0][0])

    async def mark(self) -> Landmark:
        """Logs a random token at a position that follows all commits so far, and that replication is certain to reach.

        The current position of the log is not sufficient, because transactions with `synchronous_commit = off` may lie
        beyond it.
        """
        token, query = secrets.token_hex(16), "SELECT pg_logical_emit_message(true, %(prefix)s, %(token)s::text)::text"
        [[lsn]] = await self._rows(query, prefix=TOKEN_PREFIX, token=token)
        return Landmark(lsn_of(lsn), await self.current_lsn(), token)

    @asynccontextmanager
    async def in_snapshot(self, snapshot: str, tables: Sequence[Table]) -> AsyncIterator[None]:
        """Makes queries see an exported snapshot, and keeps the tables from being altered. Raises LockNotAvailable."""
        async with self._connection.transaction():
            await self._rows("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
            await self._rows(f"SET TRANSACTION SNAPSHOT '{snapshot}'")
            await self._rows(f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}")
            await self._rows(f"LOCK TABLE {', '.join(map(_source, tables))} IN ACCESS SHARE MODE")
            yield

    @asynccontextmanager
    async def copy(self, table: Table) -> AsyncIterator[AsyncIterator[Values]]:
        """Yields an iterator over the rows of a table, with their values as text."""
        query = f"COPY (SELECT {', '.join(quoted(one.name) for one in table.columns)} FROM {_source(table)}) TO STDOUT"
        async with self._connection.cursor().copy(query) as copy:
            yield (list(row) async for row in copy.rows())


def _refuse(problems: Iterable[str], table: str = "") -> None:
    for problem in problems:
        raise MirrorFailed(f"{problem} (table=`{table}`)" if table else problem)


def _source(table: Table) -> str:
    """Returns the SQL that reads a table without the tables that inherit from it.

    Their changes are not sent under the parent table's name.
    """
    return table.name if table.is_partitioned else f"ONLY {table.name}"
