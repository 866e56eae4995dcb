"""Moves clients past a *gap*: a range of offsets whose messages were compacted away, aborted or lost.

The next batch normally does that. If there is none within reach, the client still has to learn that it has passed the
gap, or it would never reach the end offset. No single form suits all clients:

1. A client with a recent version of Fetch gets a transaction marker, which it skips. Nothing else advances the position
   that librdkafka reports and commits.
2. Among the older clients are kafka-go and kafka-python 2.0, which would hand a marker to the application. They get the
   message before the gap again, in a batch that extends over the gap as if Kafka had compacted its last records away.
   Clients skip the records below the offset that they asked for. kafka-go advances only if the batch is uncompressed.
3. Until a search has found the message before or after the gap, such a client gets nothing. The next search continues
   where the last one stopped.
4. If the whole partition is a gap, they get a batch without records where that is harmless. kafka-python 2.0 fails at
   such a batch, and kafka-go continues at offset 1. Otherwise they wait for the next message, except that a client
   that asks for committed messages gets a marker where Kafka would have one.

Faust ignores its position, and restores a table until it receives a message with the last offset. If an earlier release
has removed that message, Faust gets the last remaining message again with that offset, which leaves the table as it is.
If no message remains, Faust is told that the partition starts at its end. A lower end offset would be simpler, but a
worker stops if the offset on its disk is beyond the end.
"""

import asyncio
from collections import deque
from typing import NamedTuple
from weakref import WeakKeyDictionary

from magnetar.broker_api.log_view import LogView
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.shard.shard import ServedShard
from magnetar.wire import selection
from magnetar.wire.batch import only_subscription
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka import client_ids
from magnetar.wire.kafka_records import ending_at, extended, gap_marker, no_records

MARKERS_FROM = 11
"""The first version of Fetch whose clients are known to skip markers."""
KAFKA_PYTHON_VERSION = 4
KAFKA_GO_VERSION = 10
"""The versions of Fetch that these clients use. kafka-python 2.0 never asks for committed messages."""
SEARCH_READS_MAX = 1_000
SEARCH_S = 1.0
"""The number of reads, and the time, after which a search for the message before a gap stops."""
KNOWN_MAX = 16
EMPTY_PAUSE_S = 0.1
"""The pause before a batch without records, which kafka-go fetches over and over."""

_known: WeakKeyDictionary[ServedShard, dict[tuple[bool, bool], deque[range]]] = WeakKeyDictionary()
"""The gaps that were found last, by isolation level and by whether the topic is compacted. A gap never fills again."""


class SearchUnfinished(Exception):
    """The search has reached its limit, or waits for the object store."""


class LastMessage(NamedTuple):
    """The last message before a gap, as a batch in which only that message is present."""

    batch: EntryBatch
    publish_time_us: int


def awaits_removed_message(shard: ServedShard, client_id: str) -> bool:
    """Returns whether the client is Faust, and compaction may have removed the last message of its changelog."""
    is_restoring = client_id.startswith(client_ids.FAUST_PREFIX) and shard.topic.endswith("-changelog")
    return is_restoring and shard.log.record.compaction.purged_to >= shard.log.end_offset


class Gaps:
    """The gaps of a partition at one isolation level. The methods that read raise LogError."""

    def __init__(self, view: LogView) -> None:
        self._view, self._log = view, view.shard.log
        self._is_compacted = self._log.keeping.compaction is not None
        kind = view.uncommitted, self._is_compacted
        self._known = _known.setdefault(view.shard, {}).setdefault(kind, deque(maxlen=KNOWN_MAX))

    def note(self, first: int, end: int) -> range:
        """Remembers that these offsets have no messages, and returns all that is known of their gap."""
        for gap in [gap for gap in self._known if gap.start <= end and first <= gap.stop]:
            self._known.remove(gap)
            first, end = min(first, gap.start), max(end, gap.stop)
        self._known.append(range(first, end))
        return self._known[-1]

    async def message_before(self, offset: int) -> LastMessage | None:
        """Returns the last message below an offset in or after a gap, if there is one. Raises SearchUnfinished."""
        loop = asyncio.get_running_loop()
        offset, due_s = self.note(offset, offset).start, loop.time() + SEARCH_S
        for _ in range(SEARCH_READS_MAX):
            if offset <= self._log.kept_from:
                return None
            if not self._log.archive.is_cold(offset - 1):
                entry = (await self._view.read(offset - 1, 1))[0]
            elif (cold_read := self._log.archive.fetch(offset - 1)).done():
                entry = cold_read.result()[0]
            else:
                break
            for batch in reversed(entry.batches):
                is_hidden = self._is_compacted and only_subscription(batch.batch, batch.count)
                if batch.first_offset < offset and not is_hidden:
                    end = batch.present_end if batch.present else batch.end_offset
                    mask = (bytes(end - 1 - batch.first_offset) + b"\1").ljust(batch.count, b"\0")
                    last = LastMessage(batch._replace(present=selection.pack(mask)), entry.publish_time_us)
                    return last if end > self._log.kept_from else None
            offset = self.note(entry.first_offset, offset).start
            if loop.time() >= due_s:
                break
        raise SearchUnfinished

    async def filler(
        self, gap: range, time_us: int, version: int, client_id: str, converted: ConvertedBatches
    ) -> bytes:
        """Returns the batch that moves this client past the gap, or empty bytes if the client has to wait."""
        shard, marker = self._view.shard, gap_marker(gap.stop - 1, time_us // 1000)
        is_awaited = gap.stop == self._log.end_offset and awaits_removed_message(shard, client_id)
        if version >= MARKERS_FROM and not is_awaited:
            return marker
        try:
            last = await self.message_before(gap.start)
        except SearchUnfinished:
            return b""
        if last is not None:
            return (ending_at if is_awaited else extended)(await converted.records(shard.shard_id, *last), gap.stop)
        if gap.stop < self._view.end_offset or (version == KAFKA_PYTHON_VERSION and self._view.uncommitted):
            return b""
        if version == KAFKA_GO_VERSION:
            if self._log.kept_from > 1:
                is_expected = not self._view.uncommitted and gap.stop <= self._log.transactions.covered_offset
                return marker if is_expected else b""
            await asyncio.sleep(EMPTY_PAUSE_S)
        return no_records(gap.start, gap.stop)
