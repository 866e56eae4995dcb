"""Finds the skipped messages that a consumer has handled all the same, so that undoing the skip does not repeat them.

A consumer may hold messages when an operator skips them. Its later acknowledgement no longer changes the cursor, so it
is stored separately. Only the messages that it held count, because a stream's cumulative acknowledgement also covers
the skipped messages that were never delivered. Those of an earlier cursor epoch do not count either, because the
consumer may have dropped them.

Nothing here outlasts the consumer's connection. As after any failure, its messages can then be delivered twice.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping

from magnetar.shard.dispatch.dispatcher import DispatchConsumer
from magnetar.shard.dispatch.offset_set import OffsetSet, indices

Range = tuple[int, int]


class SkippedDeliveries:
    """`held` has the skipped messages that each consumer of one subscription may still acknowledge."""

    __slots__ = ("_cursor_epoch", "held")

    def __init__(self) -> None:
        self.held: dict[int, OffsetSet] = {}
        self._cursor_epoch = 0

    def skipping(self, consumers: Mapping[int, DispatchConsumer], cursor_epoch: int, first: int, end: int) -> None:
        """Must be called before the offsets with first <= offset < end are acknowledged."""
        self._follow(cursor_epoch)
        self.held = {consumer: held for consumer, held in self.held.items() if consumer in consumers and held}
        for consumer, state in consumers.items():
            for start, bits in state.pending.pieces_between(first, end):
                self.held.setdefault(consumer, OffsetSet()).add(start, bits)

    def acknowledged(self, consumer: int, cursor_epoch: int, ranges: Iterable[Range]) -> list[Range]:
        """Returns the skipped messages among those that the consumer acknowledges."""
        self._follow(cursor_epoch)
        held = self.held.get(consumer)
        pieces = [piece for first, end in ranges for piece in held.take_range(first, end)] if held else []
        if held is not None and not held:
            del self.held[consumer]
        return [(start + at, start + at + 1) for start, bits in pieces for at in indices(bits)]

    def _follow(self, cursor_epoch: int) -> None:
        if cursor_epoch != self._cursor_epoch:
            self.held, self._cursor_epoch = {}, cursor_epoch
