"""Tracks bounds for the timestamps in the open segment. A search by timestamp uses the bounds to skip segments.

A message's timestamp is its event time, or its publish time if it has none. A Kafka batch has its largest timestamp in
its header, which the Kafka port has verified. A native batch has to be decoded to find its timestamps, so native
batches are examined only in topics that Kafka clients use. If one batch is not examined, its segment has no bounds, and
the search reads that segment.

Pure: this module does no I/O.
"""

from collections.abc import Iterable
from contextlib import suppress

from magnetar.metadata.model.records import TimestampBounds
from magnetar.wire import selection
from magnetar.wire.batch import (
    BODY_BYTES_MAX,
    BatchBody,
    MalformedBatch,
    kafka_records_of,
    may_have_event_times,
    parse_header,
)
from magnetar.wire.entry import EntryBatch, split_entry
from magnetar.wire.kafka_compression import decompress_records
from magnetar.wire.kafka_records import NO_TIMESTAMP, RECORDS_HEADER_SIZE, MalformedRecords, parse_records_header
from magnetar.wire.kafka_validation import largest_timestamp_delta, timestamp_deltas

TIMESTAMP_MAX = (1 << 63) - 1
DECODED_BYTES_MAX = 8 << 20
"""The largest uncompressed size of a native batch that is decoded. A larger one would block the event loop."""


class TimestampTracker:
    """The bounds of one segment. `is_complete` says whether they cover all of its batches."""

    def __init__(self) -> None:
        self.is_complete = True
        self._max_ms = NO_TIMESTAMP
        self._ahead_ms = 0

    @property
    def bounds(self) -> TimestampBounds | None:
        """The bounds, or None if they are not known."""
        return TimestampBounds(self._max_ms, self._ahead_ms) if self.is_complete else None

    def add(self, batch: bytes, publish_time_ms: int, decodes_native: bool) -> None:
        """Extends the bounds to a batch that is appended."""
        try:
            if (records := kafka_records_of(batch)) is not None:
                largest_ms = parse_records_header(records, check=False).max_timestamp
            elif decodes_native:
                largest_ms = _largest_native_ms(batch, publish_time_ms)
            else:
                self.is_complete = False
                return
        except MalformedBatch:
            self.is_complete = False
            return
        self._max_ms = max(self._max_ms, largest_ms)
        self._ahead_ms = max(self._ahead_ms, largest_ms - publish_time_ms)


def _largest_native_ms(batch: bytes, publish_time_ms: int) -> int:
    if not may_have_event_times(batch):
        return publish_time_ms
    times = BatchBody(batch, parse_header(batch, check=False), max_body_bytes=DECODED_BYTES_MAX).event_times
    return max([publish_time_ms if time_us is None else time_us // 1000 for time_us in times or [None]])


def bounds_of_entries(payloads: Iterable[memoryview]) -> TimestampBounds:
    """Decodes the entries of a segment that has no bounds, and returns their bounds. Raises MalformedEntry."""
    max_ms, ahead_ms = NO_TIMESTAMP, 0
    for info, batches in map(split_entry, payloads):
        publish_time_ms = info.publish_time_us // 1000
        for batch in batches:
            largest_ms = min(max(batch_timestamps(batch, publish_time_ms, TIMESTAMP_MAX)), TIMESTAMP_MAX)
            max_ms, ahead_ms = max(max_ms, largest_ms), max(ahead_ms, largest_ms - publish_time_ms)
    return TimestampBounds(max_ms, ahead_ms)


def batch_timestamps(batch: EntryBatch, publish_time_ms: int, wanted: int) -> list[int]:
    """Like `_timestamps`, but gives no timestamp to the messages that compaction has removed."""
    times = _timestamps(batch, publish_time_ms, wanted)
    if not batch.present:
        return times
    present = selection.to_mask(batch.present, batch.count)
    return [time_ms if is_present else NO_TIMESTAMP for time_ms, is_present in zip(times, present, strict=True)]


def _timestamps(batch: EntryBatch, publish_time_ms: int, wanted: int) -> list[int]:
    """Returns the timestamp that Kafka clients see for each message of a batch.

    If all timestamps are below `wanted`, the result may contain an upper bound for them instead.

    The maximum timestamp in a Kafka header is used only if the records cannot be decoded, because earlier releases
    stored whatever the client put there.
    """
    fallback = publish_time_ms
    try:
        if (records := kafka_records_of(batch.batch)) is not None:
            header = parse_records_header(records, check=False)
            fallback = header.max_timestamp
            if header.has_append_time:
                return [header.max_timestamp] * batch.count
            with suppress(MalformedRecords):  # Earlier releases stored records that only native clients can decode.
                data = decompress_records(header.codec, records[RECORDS_HEADER_SIZE:], BODY_BYTES_MAX)
                if (largest := header.first_timestamp + largest_timestamp_delta(data, header.count)) < wanted:
                    return [largest] * batch.count
                # Use the records' own timestamps. Their decoded event times omit any timestamp that is not a valid
                # date.
                return [header.first_timestamp + delta for delta in timestamp_deltas(data, header.count)]
        times = BatchBody(batch.batch, parse_header(batch.batch, check=False), selection=batch.selection).event_times
    except MalformedBatch:
        # The search does not fail on a malformed batch. The consumer that fetches the batch will get the error.
        return [fallback] * batch.count
    if times is None:
        return [publish_time_ms] * batch.count
    return [publish_time_ms if time_us is None else time_us // 1000 for time_us in times]
