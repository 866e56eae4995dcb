"""Runs a mirror until one of its connections breaks or one of its tables needs a new snapshot.

1. Check the server and the tables. Nothing is created unless all tables can be mirrored, because PostgreSQL rejects
   the updates of a table without a key once that table is in a publication.
2. Take over the topics, and load the state. Check that the database still has the history that the topics were filled
   from. Create the publication, and then the replication slot.
3. Take one snapshot of the tables that need it: those that were never copied, and those with changes that the
   replication slot has not sent. The snapshot gives way to migrations, and the next session completes it.
4. Publish the slot's changes, except those that a table's snapshot or topic already has.
5. Regularly wait until all messages are confirmed, store the position in the state, and only then advance the slot.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from datetime import timedelta

import psycopg

from magnetar.pipelines._mirror.continuity import SLOT_LSNS_MAX, finds
from magnetar.pipelines._mirror.database import Database, FoundTable, TableChanged, TableRefused
from magnetar.pipelines._mirror.ended_topics import mark_left_topics
from magnetar.pipelines._mirror.pgoutput import Begin, Change, Commit, Event, Relation, Truncate, parse
from magnetar.pipelines._mirror.replication import ChangeStream, change_stream, exported_snapshot
from magnetar.pipelines._mirror.run import Created, MirrorRun
from magnetar.pipelines._mirror.selection import excluding, similar_column_notices
from magnetar.pipelines._mirror.state import Landmark, MirrorFailed, MirrorState, Position, TableState
from magnetar.pipelines._mirror.table_writer import NeedsSnapshot, TableWriter
from magnetar.pipelines._mirror.tables import Table
from magnetar.pipelines._mirror.topics import EPOCH, StateTopic, TableTopic

CONFIRM_S = 2.0
"""The interval at which the slot advances and the definitions of the tables are checked."""

RECEIVE_S = 0.2
LOCK_WAIT_S = 10.0

_RESNAPSHOT = "run the mirror once with --resnapshot, which brings the topics up to date from a new snapshot"


class InUse(Exception):
    """Another instance of the mirror is connected."""


class Restart(Exception):
    """The session must end, so that the next session takes a snapshot."""


class MirrorSession:
    """One connection of a mirror to its database and its topics."""

    def __init__(self, run: MirrorRun, stack: AsyncExitStack) -> None:
        self._run, self._stack = run, stack
        self._store = StateTopic(run.client, run.state_topic)
        self._state = MirrorState()
        self._writers: dict[int, TableWriter] = {}
        self._relations: dict[int, Relation] = {}
        """The columns that the server has announced for each table, and that have not been checked yet."""
        self._announced: int | None = None
        """The table that the previous event has described. A partition is described right before its first change."""
        self._transaction: Begin | None = None
        self._time = EPOCH
        self._changes: Counter[int] = Counter()
        self._checks = 0
        self._sent_lsn = 0
        """The messages of all transactions that ended before this position were passed to the producers."""

    async def run(self) -> None:
        """Returns when the run is complete. Raises InUse, Restart, GaveWay, MagnetarError or psycopg.Error."""
        run = self._run
        self._database = await run.database(self._stack)
        found = await run.check(self._database)
        run.has_started = True
        try:
            await self._open(found)
            await self._mirror()
        except TableRefused, psycopg.errors.UndefinedTable:
            if not run.selection.schemas:
                raise
            raise Restart from None  # The next session skips the table, or stops if it was named by itself.

    async def _open(self, found: dict[str, FoundTable]) -> None:
        run, tables = self._run, [one.table for one in found.values()]
        if not await self._database.try_lock():
            run.created = Created()  # The other instance may be using what this one has created.
            raise InUse
        identity = await self._database.identity()
        former = await self._store.load()
        await self._check_owner(former, identity)
        for name, one in found.items():
            if run.resnapshots or name not in former.tables:
                one.check_snapshot()
        await run.selection.exclusions(self._database, former.exclusions_in(identity), tables)
        created = Created() if former.tables else run.created
        await self._store.open(self._stack, created.topics)
        self._state = await self._store.load()
        await self._check_slot(identity)
        self._note_excluded_tables()
        self._state.exclusions = await run.selection.exclusions(self._database, self._state.exclusions, tables)
        run.report_once(run.selection.notices(self._state.exclusions, tables))
        for name, one in found.items():
            self._writers[one.table.oid] = TableWriter(one.table, TableTopic(run.client, name), run.counts)
            await self._writers[one.table.oid].topic.open(self._stack, created.topics)
        await self._check_history()
        await mark_left_topics(run, {name: one.table for name, one in former.tables.items()}, found)
        created.publication |= not await self._database.has_publication()
        await self._open_tables()
        if await self._database.slot() is None:
            run.report(f"creating the slot {run.slot}, which waits for the open transactions in PostgreSQL to end")
            created.slot = True
            self._state.confirmed_lsn = await self._database.create_slot()

    async def _mirror(self) -> None:
        run = self._run
        if missing := [one for one in self._writers.values() if one.topic.name not in self._state.tables]:
            await self._snapshot(missing)
        run.created = Created()
        if not run.waits and run.stop_lsn is None:
            run.stop_lsn = (await self._database.mark()).lsn
        oldest_lsn = min((one.snapshot_lsn for one in self._state.tables.values()), default=0)
        self._sent_lsn = max(self._state.confirmed_lsn, oldest_lsn)
        self._state.note_slot(self._state.confirmed_lsn)
        watched = await run.database(self._stack)
        async with change_stream(run.dsn, run.slot, self._sent_lsn) as stream:
            watching = asyncio.create_task(_watch(watched, stream))
            try:
                await self._follow(stream)
            finally:
                watching.cancel()
                await asyncio.wait([watching])

    async def _check_owner(self, state: MirrorState, identity: str) -> None:
        """Raises MirrorFailed if the slot or the topics belong to another mirror, before that mirror is disturbed."""
        run, slot = self._run, await self._database.slot()
        if slot is not None and slot.is_active:
            raise InUse
        if run.resnapshots or state.database == identity:
            return
        if state.tables:
            raise MirrorFailed(f"this mirror belongs to another database: choose another name, or {_RESNAPSHOT}")
        if slot is not None:
            raise MirrorFailed(
                f"the slot {run.slot} belongs to a mirror in another cluster or namespace: choose another name, or "
                "take the slot over with --resnapshot"
            )

    async def _check_slot(self, identity: str) -> None:
        """Raises MirrorFailed unless the slot has all changes that the topics lack, or the run replaces the slot."""
        run, state, slot = self._run, self._state, await self._database.slot()
        if run.resnapshots or not state.tables:
            self._state = MirrorState(identity, slot.confirmed_lsn if slot else 0)
            self._state.exclusions = state.exclusions_in(identity)
            self._state.excluded_tables = state.excluded_tables_in(identity)
            await self._store.save(self._state)
            if slot is not None and (run.resnapshots or slot.is_lost):
                await self._database.drop_slot()
            run.resnapshots = False
        elif slot is None or slot.is_lost:
            cause = "no longer exists" if slot is None else "was invalidated, usually by max_slot_wal_keep_size"
            raise MirrorFailed(f"the replication slot {run.slot} {cause}, so changes are missing: {_RESNAPSHOT}")
        elif not slot.confirmed_lsn <= state.confirmed_lsn <= await self._database.current_lsn():
            raise MirrorFailed(
                f"the replication slot {run.slot} does not continue where the mirror stopped, because another program "
                f"has used the slot or a backup was restored: {_RESNAPSHOT}"
            )

    async def _check_history(self) -> None:
        """Raises MirrorFailed if the topics have changes that the database has lost. See `continuity.py`."""
        run, state, slot = self._run, self._state, await self._database.slot()
        for topic in (one.topic for one in self._writers.values()):
            if topic.name in state.tables and topic.has_message_from(state.tables[topic.name].snapshot_offset):
                state.note(topic.last_transaction)
        if slot is None or (landmark := state.landmark) is None:
            return
        has_passed = slot.confirmed_lsn > landmark.lsn
        if not (state.may_have_confirmed(slot.confirmed_lsn) if has_passed else await self._log_has(landmark)):
            raise MirrorFailed(
                f"the replication slot {run.slot} does not continue where the mirror stopped, because PostgreSQL was "
                f"restored to an earlier state, or the slot was created again: {_RESNAPSHOT}"
            )
        # After the landmark, a restored database may have new changes at positions that the mirror has passed.
        state.confirmed_lsn = max(slot.confirmed_lsn, min(state.confirmed_lsn, landmark.lsn))

    async def _log_has(self, landmark: Landmark) -> bool:
        if (await self._database.mark()).lsn <= landmark.lsn_max:
            return False
        async with change_stream(self._run.dsn, self._run.slot, landmark.lsn, with_tokens=True) as stream:
            is_found = await finds(stream, landmark)
        deadline = time.monotonic() + LOCK_WAIT_S  # The server releases the slot when it notices the closed connection.
        while (slot := await self._database.slot()) and slot.is_active and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(RECEIVE_S / 10)
        return is_found

    async def _open_tables(self) -> None:
        """Updates the publication, and removes the tables that need a snapshot from the state."""
        run, known, tables = self._run, self._state.tables, [one.table for one in self._writers.values()]
        await self._database.publish(tables, {one.table.oid for one in known.values()} - self._writers.keys())
        run.report_once(await self._database.guard_writes())
        if run.skipped:
            async for notice in self._database.unblock_writes():
                run.report_once([notice])
        for name in known.keys() - {one.topic.name for one in self._writers.values()}:
            run.report(f"{known[name].table.name} is no longer mirrored, and {name} keeps its last rows")
        shards, self._state.tables = self._state.shards, {}
        self._state.shards = {one.topic.name: one.topic.shard for one in self._writers.values()}
        for oid, writer in self._writers.items():
            topic = writer.topic
            await writer.define(self._excluding((await self._database.table(writer.table.name)).table))
            if writer.table.oid != oid:
                raise Restart
            if (former := known.get(topic.name)) is None:
                continue
            has_grown = topic.end_offset > former.end_offset
            if topic.end_offset < former.end_offset or (has_grown and topic.last and not topic.last_position):
                run.report(f"{topic.name} has lost messages, or another program has published to it")
            elif shards.get(topic.name, topic.shard) != topic.shard:
                run.report(f"{topic.name} was deleted or restored, so it may have rows that the table no longer has")
            elif writer.table.excluded.intersection(one.number for one in former.table.published):
                run.report(
                    f"{topic.name} still has the newly excluded column in its earlier messages and schemas: to remove "
                    "it, stop the mirror, and delete the topic and its schema"
                )
            elif not writer.table.keeps_rows_of(former.table):
                run.report(f"{writer.table.name} was altered in a way that may have changed its rows")
            else:
                self._state.tables[topic.name] = former._replace(table=writer.table)
                # A message from before the snapshot may come from another PostgreSQL server, whose log positions cannot
                # be compared with those of this server.
                is_new = topic.has_message_from(former.snapshot_offset)
                writer.position = max(Position(former.snapshot_lsn), (is_new and topic.last_position) or Position(0))
        await self._store.save(self._state)

    def _note_excluded_tables(self) -> bool:
        """Returns whether they have changed. A run without whole schemas keeps them for a later one."""
        known = self._state.excluded_tables
        self._state.excluded_tables = self._run.excluded_tables if self._run.selection.schemas else known
        return self._state.excluded_tables != known

    def _excluding(self, table: Table) -> Table:
        self._state.exclusions, table = excluding(self._state.exclusions, table)
        self._run.report_once(similar_column_notices(self._state.exclusions, table))
        return table

    async def _snapshot(self, writers: Sequence[TableWriter]) -> None:
        """Raises Restart if a migration has kept it from copying some of the tables."""
        run, changed = self._run, []
        run.report(f"taking a snapshot of {', '.join(one.table.name for one in writers)}")
        async with AsyncExitStack() as stack:
            copying = await run.database(stack)
            async with exported_snapshot(run.dsn) as snapshot:
                await stack.enter_async_context(copying.in_snapshot(snapshot.name))
            self._state.note(await self._database.mark())
            for writer in writers:
                try:
                    count = await writer.snapshot(copying.copy(writer.table, self._database), snapshot.lsn)
                except TableChanged:
                    changed.append(writer)
                    continue
                end = writer.topic.end_offset
                self._state.tables[writer.topic.name] = TableState(writer.table, snapshot.lsn, end, end)
                await self._store.save(self._state)
                run.snapshots += 1
                run.report(f"{writer.table.name}: copied {count:,} row{'s' * (count != 1)} to {writer.topic.name}")
        if changed:
            raise Restart

    async def _follow(self, stream: ChangeStream) -> None:
        run, due = self._run, time.monotonic() + CONFIRM_S
        stream.send_status()
        while run.stop_lsn is None or self._sent_lsn < run.stop_lsn:
            for message in await stream.receive(RECEIVE_S):
                if isinstance(message, bytes):
                    await self._handle(parse(message))
                elif self._transaction is None:  # The slot must also advance while only other tables change.
                    self._sent_lsn = max(self._sent_lsn, message)
            if time.monotonic() >= due:
                await self._confirm(stream)
                began = time.monotonic()
                await self._check_tables()
                await self._check_next_topic()
                # With many tables, checking their definitions could otherwise take most of the time.
                due = time.monotonic() + min(max(CONFIRM_S, 10 * (time.monotonic() - began)), 15 * CONFIRM_S)
        await self._confirm(stream)
        await self._check_tables()

    async def _handle(self, event: Event | None) -> None:
        announced, self._announced = self._announced, event.oid if isinstance(event, Relation) else None
        match event:
            case Change() if writer := self._writer_for(event.oid):
                try:
                    if announced not in (None, event.oid) and announced not in writer.table.partitions:
                        raise NeedsSnapshot("its partitions have changed")
                    if event.oid in self._relations:
                        await self._check_columns(writer, self._relations.pop(event.oid))
                    await writer.change(event, self._position(event.oid), self._time)
                except NeedsSnapshot as reason:
                    self._run.report(f"{writer.table.name} needs a new snapshot: {reason}")
                    del self._state.tables[writer.topic.name]
                    await self._store.save(self._state)
                    raise Restart from None
            case Begin():
                self._transaction, self._time = event, EPOCH + timedelta(microseconds=event.time_us)
                self._changes.clear()
            case Commit():
                if self._transaction and self._changes:
                    self._state.note(Landmark.of(self._transaction))
                self._transaction, self._sent_lsn = None, max(self._sent_lsn, event.end_lsn)
            case Relation() if event.oid in self._writers:
                self._relations[event.oid] = event
            case Truncate():
                for oid in event.oids:
                    if writer := self._writer_for(oid):
                        await writer.truncate(self._position(oid), self._time)

    def _writer_for(self, oid: int) -> TableWriter | None:
        """Counts a change of a table, and returns the table's writer unless the topic already has that change."""
        self._changes[oid] += 1
        writer = self._writers.get(oid)
        return writer if writer and self._position(oid)[:2] >= writer.position[:2] else None

    def _position(self, oid: int) -> Position:
        assert self._transaction is not None
        return Position(self._transaction.lsn, self._changes[oid])

    async def _check_columns(self, writer: TableWriter, relation: Relation) -> None:
        table = writer.table
        # Changes name their columns, and an excluded column may have taken the name and place of a dropped one.
        if table.excluded or not table.accepts(relation.columns) or not relation.identity.issuperset(table.key):
            await self._adopt(writer, await self._database.table(table.name))
        if not writer.table.accepts(relation.columns):
            raise NeedsSnapshot("the columns in its logged changes differ from its current columns")
        if not relation.identity.issuperset(writer.table.key):
            raise NeedsSnapshot("its logged changes identify rows by other columns than its current key")

    async def _check_next_topic(self) -> None:
        """Raises Restart if a topic was replaced, which its producer may not notice. The topics take turns."""
        topics, self._checks = [one.topic for one in self._writers.values()], self._checks + 1
        if topics and await topics[self._checks % len(topics)].is_replaced():
            raise Restart

    async def _check_tables(self) -> None:
        """Adopts the current definitions of the tables. Raises Restart if a table needs a snapshot."""
        await self._adopt_definitions()
        try:
            await self._database.check_publication([one.table for one in self._writers.values()])
        except MirrorFailed:
            await self._adopt_definitions()  # A table may have just lost its key.
            raise

    async def _adopt_definitions(self) -> None:
        found = await self._run.find_tables(self._database)
        if self._note_excluded_tables():
            await self._store.save(self._state)
        if found.keys() != {one.topic.name for one in self._writers.values()}:
            raise Restart
        for writer in self._writers.values():
            await self._adopt(writer, found[writer.topic.name])

    async def _adopt(self, writer: TableWriter, found: FoundTable) -> None:
        known, name = self._state.exclusions, writer.topic.name
        table = self._excluding(found.table)
        if self._state.exclusions != known:
            await self._store.save(self._state)
        if not table.keeps_rows_of(writer.table):
            raise Restart
        if table != writer.table:
            await writer.define(table)
            self._state.tables[name] = self._state.tables[name]._replace(table=table)

    async def _confirm(self, stream: ChangeStream) -> None:
        for writer in self._writers.values():
            await writer.topic.flush()
            known, end = self._state.tables[writer.topic.name], writer.topic.end_offset
            self._state.tables[writer.topic.name] = known._replace(end_offset=end)
        if len(self._state.slot_lsns) >= SLOT_LSNS_MAX:
            self._state.note(await self._database.mark())
        self._state.confirmed_lsn = self._sent_lsn
        self._state.note_slot(self._sent_lsn)
        await self._store.save(self._state)
        await self._database.check()  # The confirmation must not count as that of a synchronous standby.
        stream.confirm(self._sent_lsn)
        self._run.lag_bytes = max(0, await self._database.current_lsn() - self._sent_lsn)
        self._run.confirmed_at = time.time()


async def _watch(database: Database, stream: ChangeStream) -> None:
    """Disconnects the stream once the server shuts down or is no longer suitable, even while publishing is stalled.

    PostgreSQL's shutdown waits for a connected stream to confirm everything, and commits wait for a stream that has
    become a synchronous standby. The next session finds the cause.
    """
    with suppress(psycopg.Error, MirrorFailed):
        while True:
            await asyncio.sleep(CONFIRM_S)
            await database.check()
    stream.disconnect()
