"""The ordinary connection of a mirror: it inspects the catalog, and manages the publication and the slot."""

import asyncio
import hashlib
import secrets
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

import psycopg
from psycopg.conninfo import conninfo_to_dict

from magnetar.pipelines._mirror import catalog, write_guard
from magnetar.pipelines._mirror.exclusions import ExcludedTable
from magnetar.pipelines._mirror.giving_way import transaction_that_gives_way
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

_BRIEF_WAITS = f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}"

_CLIENT = {"connect_timeout": 10, "keepalives_idle": 30, "keepalives_interval": 10, "keepalives_count": 3}


class TableRefused(MirrorFailed):
    """A table cannot be mirrored. `problem` has the cause and the remedy."""

    def __init__(self, problem: str, table: str) -> None:
        super().__init__(f"{problem} (table=`{table}`)")
        self.problem = problem


class NoSuchTable(TableRefused):
    """No table has this name."""


class TableChanged(Exception):
    """A migration has changed or locked a table since the snapshot began."""


class FoundTable(NamedTuple):
    """A table, the unquoted parts of its name, and its other properties."""

    table: Table
    parts: tuple[str, str]
    facts: TableFacts

    def check_snapshot(self) -> None:
        """Raises MirrorFailed if a snapshot of the table would fail."""
        for problem in self.facts.snapshot_problems():
            raise MirrorFailed(f"{problem} (table=`{self.table.name}`)")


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
        dsn: The address for further connections.
        name: The name of both the publication and the replication slot.
    """

    def __init__(self, connection: psycopg.AsyncConnection[Any], dsn: str, name: str) -> None:
        self._connection, self._dsn, self.name = connection, dsn, name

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
        for problem in facts.problems():
            raise MirrorFailed(problem)
        return facts

    async def try_lock(self) -> bool:
        """Takes the lock that one instance of the mirror holds for as long as it is connected."""
        number = int.from_bytes(hashlib.sha256(self.name.encode()).digest()[:8], signed=True)
        return bool((await self._rows("SELECT pg_try_advisory_lock(%(number)s)", number=number))[0][0])

    async def table(self, name: str) -> FoundTable:
        """Returns the current definition of a table. Raises TableRefused if the table cannot be mirrored."""
        while True:  # This lasts as long as a migration has locked one of the table's partitions.
            with suppress(psycopg.errors.LockNotAvailable):
                async with self._connection.transaction():
                    # Otherwise the key could come from before an ALTER TABLE, and the columns from after it.
                    await self._rows(f"SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; {_BRIEF_WAITS}")
                    return await self._table(name)
            await asyncio.sleep(LOCK_TIMEOUT_MS / 1000)

    async def _named(self, query: str, name: str, **values: Any) -> list[Any]:
        """Runs a query that parses a name from the user. A malformed name gives no rows."""
        try:
            return await self._rows(query, name=name, **values)
        except psycopg.errors.InvalidName, psycopg.errors.SyntaxError, psycopg.errors.InvalidParameterValue:
            return []

    async def name_parts(self, name: str) -> list[str]:
        """Returns the unquoted parts of a name in SQL, or an empty list if it is malformed."""
        return [part for (parts,) in await self._named("SELECT parse_ident(%(name)s)", name) for part in parts]

    async def table_name(self, name: str) -> str:
        """Returns the name of a table as `Table.name` has it, or an empty string if the table does not exist."""
        return "".join(full for (full,) in await self._named(catalog.TABLE_NAME, name))

    async def followed(self, tables: Sequence[ExcludedTable]) -> list[ExcludedTable]:
        """Returns those of the tables that exist, and their partitions, with their current ids and names."""
        if not tables:
            return []
        oids, names, matched = map(list, zip(*tables, strict=True))
        rows = await self._rows(catalog.WITH_PARTITIONS, oids=oids, names=names, matched=matched)
        return sorted({ExcludedTable(*row) for row in rows})

    async def tables_in(self, schemas: Sequence[str]) -> list[tuple[str, bool]]:
        """Returns the result of `catalog.SCHEMA_TABLES`. Raises MirrorFailed if a schema does not exist."""
        query, oids = "SELECT oid FROM pg_namespace WHERE oid = to_regnamespace(%(name)s)", []
        for name in schemas:
            if not (found := await self._named(query, name)):
                raise MirrorFailed(
                    f"""the schema does not exist: write its name as in SQL, such as '"Sales".*' (schema=`{name}`)"""
                )
            oids.append(found[0][0])
        return await self._rows(catalog.SCHEMA_TABLES, schemas=oids, publication=self.name)

    async def _table(self, name: str) -> FoundTable:
        if not (found := await self._named(catalog.TABLE, name, publication=self.name)):
            raise NoSuchTable("""the table does not exist: write its name as in SQL, such as 'sales."Orders"'""", name)
        oid, schema, plain, is_partitioned, file, lineage, *rest = found[0]
        facts = TableFacts(*rest)
        for problem in facts.problems(await self._parts(oid)):
            raise TableRefused(problem, facts.name)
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

        Raises MirrorFailed, GaveWay or psycopg.Error, and then changes nothing.
        """
        name, published, statements = quoted(self.name), await self._published(), []
        added = [one.name for one in tables if one.oid not in published]
        listed = f" TABLE {', '.join(f'ONLY {one}' for one in added)}" if added else ""
        if not await self.has_publication():
            statements.append(f"CREATE PUBLICATION {name}{listed and ' FOR'}{listed} WITH (publish_via_partition_root)")
        elif added:
            statements.append(f"ALTER PUBLICATION {name} ADD{listed}")
        for publication in (self.name, write_guard.guard_name(self.name)):
            for oid, table, may_remove in await self._rows(catalog.MEMBERS, name=publication):
                if oid in removed and may_remove:
                    statements.append(f"ALTER PUBLICATION {quoted(publication)} DROP TABLE ONLY {table}")
        if not statements:
            await self.check_publication(tables)
            return
        async with self._locking(force_rollback=dry_run):
            for statement in statements:
                await self._alter(statement)
            for table in added:  # They may have changed since they were checked, and are locked now.
                await self._table(table)
            await self.check_publication(tables)

    @asynccontextmanager
    async def _locking(self, *settings: str, force_rollback: bool = False) -> AsyncIterator[None]:
        """Runs a transaction that locks tables. Raises GaveWay."""
        watching = await open_connection(self._dsn)
        try:
            async with transaction_that_gives_way(self._connection, watching, settings, force_rollback=force_rollback):
                yield
        finally:
            await watching.close()

    async def guard_writes(self, *, dry_run: bool = False) -> list[str]:
        """Creates the trigger of `write_guard.py` unless it exists. Returns a notice if it is not in effect."""
        name = write_guard.guard_name(self.name)
        # A restore by an ordinary role brings back the schema without the trigger.
        query = "SELECT evtenabled IN ('O', 'A') FROM pg_event_trigger WHERE evtname = %(name)s"
        if not (found := await self._rows(query, name=name)):
            try:
                async with self._connection.transaction(force_rollback=dry_run):
                    await self._rows(write_guard.create_statements(self.name, LOCK_TIMEOUT_MS))
            except psycopg.ProgrammingError, psycopg.NotSupportedError, psycopg.InternalError:
                return [write_guard.UNGUARDED]  # Hosted servers refuse it in several ways.
        elif not found[0][0]:
            return [write_guard.DISABLED.format(name)]
        return [write_guard.UNLISTED] if await self._rows(catalog.COVERS_UNLISTED, name=self.name) else []

    async def drop_guard(self) -> list[str]:
        """Drops the trigger. Returns a notice if the role may not do that."""
        statements = write_guard.drop_statements(self.name)
        try:
            await self._rows(statements)
        except psycopg.errors.InsufficientPrivilege, psycopg.errors.DependentObjectsStillExist:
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
    async def in_snapshot(self, snapshot: str) -> AsyncIterator[None]:
        """Makes queries see an exported snapshot. Raises GaveWay."""
        isolation = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY"
        async with self._locking(isolation, f"SET TRANSACTION SNAPSHOT '{snapshot}'", _BRIEF_WAITS):
            yield

    @asynccontextmanager
    async def copy(self, table: Table, current: Database) -> AsyncIterator[AsyncIterator[Values]]:
        """Yields the rows of a table in the snapshot, with their values as text. Raises TableChanged.

        The table is locked only meanwhile, so that a migration of one table does not interrupt the copy of another.

        Args:
            current: A connection outside the snapshot.
        """
        names = ", ".join(quoted(one.name) for one in table.published)
        try:
            await self._rows(f"SAVEPOINT unlocked; LOCK TABLE {_source(table)} IN ACCESS SHARE MODE")
            # A table that was rewritten or truncated after the snapshot began would seem to be empty.
            is_current = (await current.table(table.name)).table._replace(excluded=table.excluded) == table
        except psycopg.errors.LockNotAvailable, psycopg.errors.UndefinedTable:
            is_current = False
        if is_current:
            async with self._connection.cursor().copy(f"COPY (SELECT {names} FROM {_source(table)}) TO STDOUT") as copy:
                yield (list(row) async for row in copy.rows())
        await self._rows("ROLLBACK TO unlocked; RELEASE unlocked")
        if not is_current:
            raise TableChanged


def _source(table: Table) -> str:
    """Returns the SQL that reads a table without the tables that inherit from it.

    Their changes are not sent under the parent table's name.
    """
    return table.name if table.is_partitioned else f"ONLY {table.name}"
