"""Finds the skipped messages that a consumer has handled all the same, so that undoing the skip does not repeat them.

A consumer may hold messages when an operator skips them. Its later acknowledgement no longer changes the cursor, so it
is stored separately. Only the messages that it held count, because a stream's cumulative acknowledgement also covers
the skipped messages that were never delivered. Those of an earlier cursor epoch do not count either, because the
consumer may have dropped them.

Nothing here outlasts the consumer's connection. As after any failure, its messages can then be delivered twice.

Pure: this module does no I/O.
"""

from collections.abc import Container, Iterable, Iterator

from magnetar.shard.dispatch.offset_set import OffsetSet, first_bit

Range = tuple[int, int]


class SkippedDeliveries:
    """`held` has the skipped messages that each consumer of one subscription may still acknowledge."""

    __slots__ = ("_cursor_epoch", "held")

    def __init__(self) -> None:
        self.held: dict[int, OffsetSet] = {}
        self._cursor_epoch = 0

    def skipping(self, held: Iterable[tuple[int, int, int]], attached: Container[int], cursor_epoch: int) -> None:
        """Notes the (consumer, start, bits) of the held messages that are being skipped."""
        self._follow(cursor_epoch)
        self.held = {consumer: offsets for consumer, offsets in self.held.items() if consumer in attached}
        for consumer, start, bits in held:
            self.held.setdefault(consumer, OffsetSet()).add(start, bits)

    def acknowledged(self, consumer: int, cursor_epoch: int, ranges: Iterable[Range]) -> list[Range]:
        """Returns the skipped messages among those that the consumer acknowledges."""
        self._follow(cursor_epoch)
        held = self.held.get(consumer)
        pieces = [piece for first, end in ranges for piece in held.take_range(first, end)] if held else []
        if held is not None and not held:
            del self.held[consumer]
        return [found for piece in pieces for found in _ranges(*piece)]

    def _follow(self, cursor_epoch: int) -> None:
        if cursor_epoch != self._cursor_epoch:
            self.held, self._cursor_epoch = {}, cursor_epoch


def _ranges(start: int, bits: int) -> Iterator[Range]:
    while bits:
        gap = first_bit(bits)
        length = first_bit(~(bits >> gap))
        yield start + gap, start + gap + length
        start, bits = start + gap + length, bits >> (gap + length)
