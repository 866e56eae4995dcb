"""Converts batches from native producers into Kafka record batches, for the Kafka clients that read them.

Each batch is converted when it is first fetched, and cached for other groups that read it soon afterwards. A large
batch is converted in slices, and other tasks run between the slices. Batches that Kafka clients published are delivered
as stored and are never converted.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterator

from magnetar.metadata.model.leader_epochs import NO_EPOCH
from magnetar.runtime.shielding import shield
from magnetar.wire.batch import BatchBody, parse_header
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka_encoding import SLICE, records_of_body
from magnetar.wire.kafka_records import in_epoch
from magnetar.wire.sparse import present_records

KEPT_BYTES_MAX = 32 << 20
BATCH_BYTES = 230
"""The memory cost of a cached batch in addition to its records.

For a batch with one message, this often exceeds the size of the records.
"""
TOPICS_MAX = 10_000
"""The number of topics whose growth is remembered."""

_Key = tuple[int, int, int, bytes, int, int]
"""The shard, and a batch's first offset, count and present messages. Compaction changes at least one of these.

The publish time and the leader epoch follow, because new batches reuse the offsets of a lost tail.
"""


class ConvertedBatches:
    """An LRU cache of converted batches. `kept_bytes` is the memory that it uses."""

    def __init__(self, kept_bytes_max: int = KEPT_BYTES_MAX) -> None:
        self.kept_bytes = 0
        self._kept_bytes_max = kept_bytes_max
        self._kept: OrderedDict[_Key, bytes] = OrderedDict()
        self._converting: dict[_Key, asyncio.Task[bytes]] = {}
        self._growth: dict[str, float] = {}

    def growth(self, topic: str) -> float:
        """Returns the factor, at least 1, by which the topic's last delivered batches were larger than stored."""
        return self._growth.get(topic, 1.0)

    def note_growth(self, topic: str, stored_bytes: int, sent_bytes: int) -> None:
        self._growth.pop(topic, None)
        if sent_bytes > stored_bytes > 0:
            self._growth[topic] = sent_bytes / stored_bytes
            if len(self._growth) > TOPICS_MAX:
                del self._growth[next(iter(self._growth))]

    async def records(self, shard_id: int, batch: EntryBatch, publish_time_us: int, epoch: int = NO_EPOCH) -> bytes:
        """Returns a stored batch's messages as Kafka record batches with their offsets. Raises MalformedBatch."""
        key = shard_id, batch.first_offset, batch.count, batch.present, publish_time_us, epoch
        records = self._kept.get(key)
        if records is not None:
            self._kept.move_to_end(key)
            return records
        if batch.count <= SLICE:
            records = in_epoch(b"".join(_converted(batch, publish_time_us)), epoch)
            self._keep(key, records)
            return records
        # Groups that read the same new batch share one conversion, which continues if a client disconnects.
        task = self._converting.get(key)
        if task is None:
            task = asyncio.create_task(self._in_slices(key, batch, publish_time_us), name="convert for Kafka clients")
            self._converting[key] = task
            task.add_done_callback(lambda done: self._ended(key, done))
        return await shield(task)

    async def _in_slices(self, key: _Key, batch: EntryBatch, publish_time_us: int) -> bytes:
        slices = []
        for part in _converted(batch, publish_time_us):
            slices.append(in_epoch(part, epoch=key[-1]))
            await asyncio.sleep(0)
        records = b"".join(slices)
        self._keep(key, records)
        return records

    def _ended(self, key: _Key, task: asyncio.Task[bytes]) -> None:
        del self._converting[key]
        if not task.cancelled():
            task.exception()  # Marks the exception as retrieved, because all waiters may have disconnected.

    def _keep(self, key: _Key, records: bytes) -> None:
        self._kept[key] = records
        self.kept_bytes += len(records) + BATCH_BYTES
        while self.kept_bytes > self._kept_bytes_max:
            _, oldest = self._kept.popitem(last=False)
            self.kept_bytes -= len(oldest) + BATCH_BYTES


def _converted(batch: EntryBatch, publish_time_us: int) -> Iterator[bytes]:
    if batch.present:
        return present_records(batch, publish_time_us // 1000)
    body = BatchBody(batch.batch, parse_header(batch.batch, check=False), selection=batch.selection)
    return records_of_body(body, batch.first_offset, publish_time_us // 1000)
