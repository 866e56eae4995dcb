"""Turns the snapshot and the changes of one table into messages, each of which is published once."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from datetime import datetime

from magnetar.pipelines._mirror.pgoutput import UNCHANGED, Change, Values
from magnetar.pipelines._mirror.state import Position
from magnetar.pipelines._mirror.tables import RowFormat, Table
from magnetar.pipelines._mirror.topics import TableTopic, TopicRows


class NeedsSnapshot(Exception):
    """A change does not have enough information to become a message. The text says why."""


class TableWriter:
    """Publishes to the topic of a table.

    Args:
        counts: Receives the number of messages by topic and operation.

    Attributes:
        position: Messages up to this position are in the topic already, and are skipped.
    """

    def __init__(self, table: Table, topic: TableTopic, counts: Counter[tuple[str, str]]) -> None:
        self.table, self.topic, self._counts = table, topic, counts
        self._format = RowFormat(table)
        self.position = Position(0)

    async def define(self, table: Table) -> None:
        """Uses a definition of the table for the following messages."""
        self.table, self._format = table, RowFormat(table)
        await self.topic.use_schema(self._format.schema)

    async def _publish(
        self, key: str, row: bytes | None, operation: str, at: Position, time: datetime | None, new_key: str = ""
    ) -> None:
        await self.topic.publish(key, row, operation, at, time, new_key)
        self._counts[self.topic.name, operation] += 1

    async def snapshot(self, reading: AbstractAsyncContextManager[AsyncIterator[Values]], lsn: int) -> int:
        """Makes the topic equal to a snapshot by publishing the differences. Returns the number of rows.

        Args:
            reading: Locks the table and yields its rows. If the topic has rows, no step inside waits for the broker.
        """
        known, count, at = await self.topic.rows(), 0, Position(lsn)
        try:
            if not (has_rows := known.mark_all()):
                self.topic.forget_rows()
            async with reading as rows:
                async for values in rows:
                    key, row, count = self._format.key(values), self._format.payload(values), count + 1
                    if not has_rows:
                        await self._publish(key, row, "snapshot", at, None)
                        continue
                    known.unmark(key)
                    if not self._format.is_same(row, known.get(key)):
                        known.add_changed(key, row)
            if has_rows:
                await self._publish_differences(known, at)
        finally:
            self.topic.forget_rows()
        await self.topic.flush()
        self.position = at
        return count

    async def _publish_differences(self, known: TopicRows, at: Position) -> None:
        """Publishes the changed rows, and tombstones for the marked keys.

        Tombstones come last, because in a copy with foreign keys a deletion could cascade to rows that have moved to
        another parent. But a tombstone precedes a row whose key resembles its own, as `{"id":"1"}` does `{"id":1}`. A
        copy that compares keys by value would otherwise delete the row that it has just received.
        """
        async for key, row, alike in known.changed():
            for former in alike:
                await self._publish(former, None, "snapshot", at, None, key)
            await self._publish(key, row, "snapshot", at, None)
        for key in known.take_marked():
            await self._publish(key, None, "snapshot", at, None)

    async def truncate(self, at: Position, time: datetime) -> None:
        """Deletes all keys. If an earlier run has deleted some of them, this deletes the rest."""
        if at >= self.position:
            known = await self.topic.rows()
            known.mark_all()
            for key in known.take_marked():
                await self._publish(key, None, "truncate", at, time)

    async def change(self, change: Change, at: Position, time: datetime) -> None:
        """Publishes an insert, update or deletion. Raises NeedsSnapshot."""
        old, new = self.table.without_excluded(change.old), self.table.without_excluded(change.new)
        if new is not None and old is not None and UNCHANGED in new:
            # An unchanged long value is never NULL, so NULL in the old row means that the column was not logged.
            new = [was if one is UNCHANGED and was is not None else one for was, one in zip(old, new, strict=True)]
        if not all(self._format.has_key(values) for values in (old, new) if values is not None):
            raise NeedsSnapshot("a change lacks the table's current key")
        key = self._format.key(new or old or [])
        old_key = key if old is None else self._format.key(old)
        steps = [(key, new)]
        if key != old_key:
            # The old row is normally deleted first, so that a copy of the table with further unique columns accepts the
            # new row. But if the new row needs values from the old row, the old row must still exist after a crash
            # between the two steps.
            steps.insert(UNCHANGED in (new or ()), (old_key, None))
        for step, (key, values) in enumerate(steps):
            if (position := Position(at.lsn, at.change, step)) > self.position:
                row = None if values is None else await self._row(values, old_key)
                await self._publish(key, row, change.operation, position, time)

    async def _row(self, values: Values, old_key: str) -> bytes:
        if UNCHANGED not in values:
            return self._format.payload(values)
        # Reading the value from PostgreSQL instead could return the value of a later transaction.
        try:
            return self._format.payload(values, (await self.topic.rows()).get(old_key) or b"{}")
        except KeyError:
            raise NeedsSnapshot(
                "PostgreSQL left an unchanged long value out of an update, and the topic does not have that value"
            ) from None
