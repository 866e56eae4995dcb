"""Validates the records of published batches, in bounded memory and without blocking the event loop.

Decompressed records take memory that no request budget covers. A compressed batch therefore needs a permit, and the
permits are shared fairly among client hosts. A batch is first decompressed with a small limit, which nearly all batches
meet. A batch that exceeds the limit waits for one of the few permits for large batches.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial

from magnetar.kafka.network.fair_semaphore import FairSemaphore
from magnetar.kafka.partitions.configs import LONG_MAX, BatchRules
from magnetar.kafka.partitions.producer import ProducedBatch
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.rpc.message_sizes import ORDINARY_BODY_BYTES
from magnetar.wire.batch import COUNT_MAX, MalformedBatch
from magnetar.wire.kafka_compression import RecordsTooLarge, decompress_records
from magnetar.wire.kafka_records import RECORDS_HEADER_SIZE, MalformedRecords, with_max_timestamp
from magnetar.wire.kafka_validation import RecordsRejected, TimestampsRejected, check_records, scan_records

BODY_BYTES_MAX = ORDINARY_BODY_BYTES
"""The limit on decompressed records, which consumers of all versions must be able to decompress."""
SMALL_BYTES_MAX = 2 << 20
"""The decompressed size up to which a batch counts as small. By default, clients send at most half of this."""
SMALL_AT_ONCE = 16
LARGE_AT_ONCE = 2
INLINE_BYTES_MAX = 32 << 10
"""The compressed size up to which a small batch is decompressed on the event loop, because a thread would cost more."""
YIELD_BYTES = 16 << 10
"""The event loop gets to run after this many bytes of records, however many batches and requests they came in."""

_TIMESTAMPS = range(-(1 << 63), 1 << 63)
_TOO_LARGE = f"the batch is too large when it is decompressed: send smaller batches (max=`{BODY_BYTES_MAX}`)"

_Check = Callable[[bytes, int], Iterator[None]] | None
"""Checks a number of uncompressed records against the rules of their topic, if it has any."""


class BatchValidator:
    """Validates the batches of all connections of a broker."""

    def __init__(self) -> None:
        self._small = FairSemaphore(SMALL_AT_ONCE)
        self._large = FairSemaphore(LARGE_AT_ONCE)
        self._unyielded_bytes = 0

    async def validate(self, batch: ProducedBatch, host: str, rules: BatchRules, *, needs_keys: bool = False) -> None:
        """Sets `batch.problem` if the records are invalid, and otherwise corrects the header's maximum timestamp.

        Some clients leave the maximum timestamp unset and rely on the broker to fill it in.
        """
        header = batch.header
        if header.count > COUNT_MAX:
            return  # `PartitionProducer.take` rejects this batch as too large.
        data = memoryview(batch.records)[RECORDS_HEADER_SIZE:]
        check: _Check = None
        if (allowed := _allowed_timestamps(rules)) is not _TIMESTAMPS or needs_keys:
            first_ms = header.first_timestamp
            check = partial(check_records, first_timestamp=first_ms, needs_keys=needs_keys, timestamps=allowed)
        try:
            if header.codec:
                delta = await self._scan_compressed(header.codec, data, header.count, check, host)
            else:
                delta = await self._scan(bytes(data), header.count, check)
            max_timestamp = header.first_timestamp + delta
            if max_timestamp not in _TIMESTAMPS:
                raise MalformedRecords("a record has a timestamp that does not fit in 64 bits")
            if max_timestamp != header.max_timestamp and not header.has_append_time:
                batch.records = with_max_timestamp(batch.records, max_timestamp)
        except RecordsTooLarge:
            batch.problem = ErrorCode.MESSAGE_TOO_LARGE, _TOO_LARGE
        except MalformedBatch as error:
            code = ErrorCode.INVALID_TIMESTAMP if isinstance(error, TimestampsRejected) else ErrorCode.INVALID_RECORD
            batch.problem = code, str(error)
            if isinstance(error, RecordsRejected):  # Clients tell the application which of its records were at fault.
                batch.invalid_records = tuple(error.indices)
        if batch.problem is not None or self._unyielded_bytes >= YIELD_BYTES:
            self._unyielded_bytes = 0
            await asyncio.sleep(0)

    async def _scan_compressed(self, codec: int, data: memoryview, count: int, check: _Check, host: str) -> int:
        async with self._small.permit(host):
            try:
                if len(data) <= INLINE_BYTES_MAX:
                    return await self._scan(decompress_records(codec, data, SMALL_BYTES_MAX, strict=True), count, check)
                return await self._scan_in_thread(codec, data, count, check, SMALL_BYTES_MAX)
            except RecordsTooLarge:
                pass  # Leaving the except block frees the partial output before the wait below.
        async with self._large.permit(host):
            return await self._scan_in_thread(codec, data, count, check, BODY_BYTES_MAX)

    async def _scan_in_thread(
        self, codec: int, data: memoryview, count: int, check: _Check, size_bytes_max: int
    ) -> int:
        """Decompresses in a thread, then scans on the event loop, where the scan does not compete for the GIL."""
        records = await asyncio.to_thread(decompress_records, codec, data, size_bytes_max, strict=True)
        return await self._scan(records, count, check)

    async def _scan(self, records: bytes, count: int, check: _Check) -> int:
        """Returns the largest timestamp delta. Raises MalformedRecords."""
        self._unyielded_bytes += len(records)
        scan = scan_records(records, count)
        try:
            while True:
                next(scan)
                await asyncio.sleep(0)
        except StopIteration as done:
            largest_delta = int(done.value)
        if check is not None:
            for _ in check(records, count):
                await asyncio.sleep(0)
        return largest_delta


def _allowed_timestamps(rules: BatchRules) -> range:
    if rules.before_ms_max == rules.after_ms_max == LONG_MAX:
        return _TIMESTAMPS
    now_ms = time.time_ns() // 1_000_000
    return range(now_ms - rules.before_ms_max, now_ms + rules.after_ms_max + 1)
