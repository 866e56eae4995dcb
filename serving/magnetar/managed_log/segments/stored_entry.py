"""One entry of a log as an object, for readers that iterate over a span.

Pure: this module does no I/O.
"""

from collections.abc import Sequence

from magnetar.wire.entry import EntryBatch


class StoredEntry:
    """A durable log entry, as returned to readers. `size` is the total bytes of its batches and selections."""

    __slots__ = ("batches", "end_offset", "first_offset", "publish_time_us", "size")

    def __init__(self, first_offset: int, end_offset: int, publish_time_us: int, batches: Sequence[EntryBatch]) -> None:
        self.first_offset = first_offset
        self.end_offset = end_offset
        self.publish_time_us = publish_time_us
        self.batches = batches
        self.size = 0
        for batch in batches:
            self.size += len(batch.batch) + len(batch.selection)

    def __repr__(self) -> str:
        return f"StoredEntry({self.first_offset}..{self.end_offset}, {len(self.batches)} batches)"
