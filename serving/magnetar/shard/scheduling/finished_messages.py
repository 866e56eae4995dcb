"""Chooses the messages that are removed from a sparse schedule, which cannot be trimmed beyond its oldest message.

The log is rewritten in place, so the waiting messages keep their ids and their order. A message is *finished* once all
cursors have acknowledged it. It is then published or cancelled, and a linked peer has confirmed that.

While the topic is not replicated, the copies from a former peer stay. If replication resumes, their acknowledgements
are reported by the positions in their headers. Without such a report, the peer would publish a cancelled message.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping

from pyroaring import BitMap64

from magnetar.catalog.replicated_subscriptions import shadow_of
from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.wire import selection
from magnetar.wire.entry import EntryBatch
from magnetar.wire.names import LINK, SCHEDULE_SUBSCRIPTION
from magnetar.wire.replicated import is_replicated

SPARSE = 10
SPARSE_BYTES_MIN = 1 << 30
"""A log is sparse if it exceeds SPARSE_BYTES_MIN, and fewer than one in SPARSE of its messages are still needed."""


class FinishedMessages:
    """The `Removable` messages of one shard."""

    def __init__(self, cursors: Callable[[], Mapping[str, Cursor]]) -> None:
        self._cursors = cursors
        self._chosen = BitMap64()
        self._removed = BitMap64()
        self._removes_copies = False

    def is_due(self, floor: int, end_offset: int, size_bytes: int) -> bool:
        if size_bytes <= SPARSE_BYTES_MIN:
            return False
        finished = self._finished(floor, end_offset)
        needed = end_offset - floor - len(finished)
        return needed * SPARSE < needed + len(finished - self._removed)

    def choose(self, first_offset: int, end_offset: int) -> None:
        self._chosen = self._finished(first_offset, end_offset)
        self._removes_copies = {LINK, shadow_of(SCHEDULE_SUBSCRIPTION)} <= self._cursors().keys()

    def survivors(self, batch: EntryBatch) -> bytes | None:
        chosen = self._chosen.range_cardinality(batch.first_offset, batch.end_offset)
        if not chosen or (is_replicated(batch.batch) and not self._removes_copies):
            return None
        if chosen == batch.count:
            return bytes(batch.count)
        before = selection.to_mask(batch.present, batch.count)
        mask = bytes(is_present and at not in self._chosen for at, is_present in enumerate(before, batch.first_offset))
        return None if mask == before else mask

    def may_remove(self) -> bool:
        return not self._chosen or self._chosen <= self._finished(self._chosen.min(), self._chosen.max() + 1)

    def removed(self) -> None:
        self._removed = self._chosen

    def _finished(self, first_offset: int, end_offset: int) -> BitMap64:
        cursors, finished = self._cursors(), BitMap64()
        if SCHEDULE_SUBSCRIPTION in cursors and first_offset < end_offset:
            finished.add_range(first_offset, end_offset)
        for cursor in cursors.values():
            needed = finished - cursor.acked
            needed.remove_range(0, cursor.floor)
            finished -= needed
        finished.run_optimize()
        return finished
