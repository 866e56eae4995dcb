"""Reads a topic in groups of rows for a blocking caller.

The scan uses readers instead of subscriptions, so the cluster stores no state for it.
"""

from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa

from magnetar.client import (
    EARLIEST,
    LATEST,
    MagnetarError,
    Message,
    NotAuthorized,
    Reader,
    Schema,
    ShardDescription,
    sync,
)
from magnetar.client._tooling.connections import asyncio_client_of, portal_of
from magnetar.client._tooling.consumers import (
    LOAD_POLL_S,
    first_published_us,
    has_caught_up,
    table_fetcher_of,
    table_reader,
)
from magnetar.client._tooling.messages import columns_of
from magnetar.client.positions import ShardPosition, Start, parsed_position
from magnetar.pipelines._adhoc.topic_rows import TopicRows
from magnetar.pipelines._runtime.debezium_history import NOTICE, stop_cause
from magnetar.pipelines._runtime.rows import ReceivedRows, by_batch
from magnetar.pipelines._runtime.samples import registered_columns, result_types, sample_of
from magnetar.pipelines._runtime.topic_schemas import TopicSchemas
from magnetar.pipelines._state.processed_rows import has_lost_beginning
from magnetar.pipelines.pipeline import SAMPLE_ROWS

GROUP_ROWS_MAX = 10_000
GROUP_BYTES = 4 << 20
"""A group of rows is complete once it has this size. The memory limit of DuckDB does not cover the group."""

RECEIVE_MESSAGES = 2000

Progress = Callable[[str, int, int], None]
"""Receives a topic, the number of its offsets that were read, and the number of offsets that it stores."""


class TopicScan:
    """The messages of one topic from a start position. It can be read several times.

    Args:
        start: Ignored for a topic that is read by key, because that needs all of its messages.

    Attributes:
        is_known: Whether the columns reflect all stored messages.
        begins_at: The publish time of the first stored message, if the scan would have read earlier ones.
    """

    def __init__(self, client: sync.Client, rows: TopicRows, start: Start, progress: Progress) -> None:
        """Infers the first columns. Raises TopicNotFound or InvalidArgument."""
        self.rows, self._topic, self._progress = rows, rows.of.topic, progress
        self._client, self._portal = asyncio_client_of(client), portal_of(client)
        self._schemas = TopicSchemas(self._client)
        described = client.admin.topics.describe(self._topic)
        shards, self.has_partitions = described.shards, bool(described.partitions)
        self._stored = {one.shard: (one.start_offset, one.end_offset) for one in shards}
        self._start = EARLIEST if rows.of.by_key else parsed_position(start)
        if self._start is LATEST:  # A second reading must start at the same place.
            self._start = {one.shard: one.end_offset for one in shards}
        self._ends: dict[int, int] | None = None
        """Where the first complete reading ended. Later readings end there too, so that all see the same rows."""
        self.is_known = False
        self.begins_at: datetime | None = None
        self._run(self._learn(shards))

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._portal.run(work)

    async def _learn(self, shards: Sequence[ShardDescription]) -> None:
        async with self._reader(follows=False) as reader:
            messages = self._without_notices(await reader.receive_batch(SAMPLE_ROWS))
        with suppress(NotAuthorized):
            if await has_lost_beginning(self._client, self._topic, shards):
                first = min((one.publish_time for one in messages), default=datetime.now(UTC))
                is_cut = any(one.id.offset == self._stored.get(one.batch.shard, (-1,))[0] for one in messages)
                self.begins_at = first if self._start is EARLIEST or is_cut else None
        if not messages:
            self.rows.learn(*await sample_of(self._client, self._topic))
        elif self._schemas.changed(messages):
            self.rows.learn(_group_of(messages), await registered_columns(self._client, self._topic))
        else:
            self.rows.learn(_group_of(messages), await result_types(self._client, self._topic))

    def _reader(self, *, follows: bool) -> Reader[Any]:
        stop = None if follows else LATEST
        return self._client.reader(self._topic, start=self._start, stop=stop, create=False, schema=Schema.any())

    @contextmanager
    def opened(self, *, follows: bool) -> Iterator[Reader[Any]]:
        """Opens a reader. A topic that is read by key gets the reader of a table view, which misses no deletion."""

        async def enter() -> Reader[Any]:
            if self.rows.of.by_key:
                self._view = self._client.table(self._topic, schema=Schema.any())
                return await table_reader(self._view).__aenter__()
            return await self._reader(follows=follows).__aenter__()

        reader = self._run(enter())
        try:
            yield reader
        finally:
            with suppress(MagnetarError):  # A failed reader raises its failure again.
                self._run(reader.close())

    def tables(self) -> Generator[pa.Table]:
        """Yields the stored rows. The columns may change from one table to the next. Raises MagnetarError."""
        with self.opened(follows=False) as reader:
            yield from self.stored(reader)

    def stored(self, reader: Reader[Any]) -> Iterator[pa.Table]:
        """Yields the rows of an opened reader until it has reached its stop position or has caught up."""
        self.rows.skipped = 0
        firsts: dict[int, int] = {}
        ends: dict[int, int] = {}
        limits = None if self.rows.of.by_key else self._ends
        while messages := self._run(self._stored_messages(reader)):
            for run in map(columns_of, by_batch(messages, joins_singles=True)):
                firsts.setdefault(run.shard, run.offsets[0])
                ends[run.shard] = run.offsets[-1] + 1
            if limits is not None:
                messages = [one for one in messages if one.batch.offsets[one.index] < limits.get(one.batch.shard, 0)]
            done = sum(ends[shard] - first for shard, first in firsts.items())
            total = sum(end - firsts.get(shard, first) for shard, (first, end) in self._stored.items())
            self._progress(self._topic, done, max(done, total))
            yield self._converted(messages)
        self._ends, self.is_known = ends if limits is None else limits, True

    async def _stored_messages(self, reader: Reader[Any]) -> list[Message[Any]]:
        """Returns the next group of messages, or an empty list at the end."""
        found: list[Message[Any]] = []
        size, count = 0, 1
        while len(found) < GROUP_ROWS_MAX and size < GROUP_BYTES:
            if not self.rows.of.by_key:
                if not (messages := await reader.receive_batch(count)):
                    break
            # Compaction may remove a value before it is read, because a message that was published after the scan began
            # replaces it.
            elif await has_caught_up(self._view, reader):
                table_fetcher_of(reader).gaps.check_all()
                table_fetcher_of(reader).report_assumption(self._topic)
                break
            elif messages := await reader.receive_batch(count, timeout=LOAD_POLL_S):
                messages = list(table_fetcher_of(reader).gaps.note(messages))
                if not messages:
                    continue
            else:
                continue
            added = sum(len(one.payload) for one in messages)
            found, size = found + messages, size + added
            count = max(1, min(RECEIVE_MESSAGES, GROUP_BYTES * len(messages) // (4 * added + 1)))
        return found

    def receive(self, reader: Reader[Any], timeout_s: float) -> pa.Table | None:
        """Returns the next rows of a reader that follows the topic, or None if no message arrives in time."""
        messages = self._run(reader.receive_batch(RECEIVE_MESSAGES, timeout=timeout_s))
        return self._converted(messages) if messages else None

    def has_passed_stored(self, reader: Reader[Any]) -> bool:
        """Returns whether a reader that follows the topic has returned the messages that were stored at the start."""

        async def positions() -> dict[int, ShardPosition]:
            return reader.shards()

        found, ends = self._run(positions()), {shard: end for shard, (_, end) in self._stored.items()}
        return bool(found) and all(one.at_end or one.next_offset >= ends.get(id, 0) for id, one in found.items())

    def _without_notices(self, messages: Sequence[Message[Any]]) -> Sequence[Message[Any]]:
        """Leaves out Debezium's notices. Raises MagnetarError if one says that the rows of a table are out of date."""
        rows = [one for one in messages if one.payload or NOTICE not in one.properties]
        for one in messages if self.rows.of.by_key and len(rows) < len(messages) else ():
            if not one.payload and (cause := stop_cause(one.properties)):
                raise MagnetarError(
                    f"{cause}, so the table would differ from its source: read the topic as a stream with --stream, or "
                    f"delete it and let Debezium take a new snapshot (topic=`{self._topic}`)"
                )
        return rows

    def _converted(self, messages: Sequence[Message[Any]]) -> pa.Table:
        messages = self._without_notices(messages)
        if self._schemas.changed(messages):
            self.rows.use_schema(self._run(self._schemas.newest(self._topic)))
        is_ordered = self.has_partitions and self.rows.of.by_key
        times_us = [first_published_us(one.batch) for one in messages] if is_ordered else ()
        return self.rows.convert(_group_of(messages), times_us)


def _group_of(messages: Sequence[Message[Any]]) -> ReceivedRows:
    group = ReceivedRows()
    for some in by_batch(messages, joins_singles=True):
        group.add(some, 0)
    return group
