"""Tracks bounds for the timestamps in the open segment, with which a search by timestamp skips most of a log.

A message's timestamp is its event time, or its publish time if it has none. A Kafka batch has its largest timestamp in
its header, which the Kafka port has verified. A native batch has to be decoded, so this is done only in topics that
Kafka clients use. If one batch is not examined, its segment has no bounds, and the search reads that segment.

Pure: this module does no I/O.
"""

from __future__ import annotations

from magnetar.metadata.model.records import TimestampBounds
from magnetar.wire.batch import BatchBody, MalformedBatch, kafka_records_of, parse_header
from magnetar.wire.kafka_records import NO_TIMESTAMP, parse_records_header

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
    times = BatchBody(batch, parse_header(batch, check=False), max_body_bytes=DECODED_BYTES_MAX).event_times
    return max([publish_time_ms if time_us is None else time_us // 1000 for time_us in times or [None]])
