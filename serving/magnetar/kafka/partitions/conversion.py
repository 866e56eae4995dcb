"""Batches of native producers as Kafka's records, for Kafka clients that read them.

Each batch is converted at its first fetch, and kept for the other groups that read it soon. Between the slices of a
large one others run. What Kafka clients have published is delivered as it is stored, and never comes here.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator

from magnetar.wire.batch import BatchBody, parse_header
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka_encoding import SLICE, records_of_body

KEPT_BYTES_MAX = 32 << 20
BATCH_BYTES = 230
"""That a batch takes besides its records. Those of single messages are often smaller."""


class ConvertedBatches:
    """`kept_bytes`: the memory of what is kept."""

    def __init__(self, kept_bytes_max: int = KEPT_BYTES_MAX) -> None:
        self.kept_bytes = 0
        self._kept_bytes_max = kept_bytes_max
        self._kept: OrderedDict[tuple[int, int], bytes] = OrderedDict()
        self._converting: dict[tuple[int, int], asyncio.Task[bytes]] = {}

    async def records(self, shard_id: int, batch: EntryBatch, publish_time_us: int) -> bytes:
        """The messages of a stored batch as record batches, at their offsets. Raises MalformedBatch."""
        key = shard_id, batch.first_offset
        records = self._kept.get(key)
        if records is not None:
            self._kept.move_to_end(key)
            return records
        if batch.count <= SLICE:
            records = b"".join(_converted(batch, publish_time_us))
            self._keep(key, records)
            return records
        # Several groups that read the same news share one conversion, which outlives a client that leaves.
        task = self._converting.get(key)
        if task is None:
            task = asyncio.create_task(self._in_slices(key, batch, publish_time_us), name="convert for Kafka clients")
            self._converting[key] = task
            task.add_done_callback(lambda done: self._ended(key, done))
        return await asyncio.shield(task)

    async def _in_slices(self, key: tuple[int, int], batch: EntryBatch, publish_time_us: int) -> bytes:
        slices = []
        for part in _converted(batch, publish_time_us):
            slices.append(part)
            await asyncio.sleep(0)
        records = b"".join(slices)
        self._keep(key, records)
        return records

    def _ended(self, key: tuple[int, int], task: asyncio.Task[bytes]) -> None:
        del self._converting[key]
        if not task.cancelled():
            task.exception()  # Those who wait for it get it; they may have left.

    def _keep(self, key: tuple[int, int], records: bytes) -> None:
        self._kept[key] = records
        self.kept_bytes += len(records) + BATCH_BYTES
        while self.kept_bytes > self._kept_bytes_max:
            _, oldest = self._kept.popitem(last=False)
            self.kept_bytes -= len(oldest) + BATCH_BYTES


def _converted(batch: EntryBatch, publish_time_us: int) -> Iterator[bytes]:
    body = BatchBody(batch.batch, parse_header(batch.batch, check=False), selection=batch.selection)
    return records_of_body(body, batch.first_offset, publish_time_us // 1000)
