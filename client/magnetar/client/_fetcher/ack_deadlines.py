"""Tracks the acknowledgement deadline of each message of one shard.

A message's timeout starts when the application receives it. All messages have the same timeout, so deadlines that were
not changed expire in the order in which they started. A dict in insertion order can therefore hold them, without
sorting.

Pure: this module does no I/O.
"""

from itertools import takewhile
from math import inf


class AckDeadlines[ItemT]:
    """Holds deadlines by offset. Each has an item, which is whatever the caller needs to nack the message."""

    __slots__ = ("_changed", "_timeout_s", "_usual")

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._usual: dict[int, tuple[float, ItemT]] = {}
        self._changed: dict[int, tuple[float, ItemT]] = {}

    def begin(self, offset: int, item: ItemT, now_s: float) -> None:
        """Starts the timeout of a message that the application received, for the first time or again."""
        self.end(offset)
        self._usual[offset] = now_s + self._timeout_s, item

    def change(self, offset: int, until_s: float) -> None:
        """Sets a new deadline, or suspends it with `inf`. Does nothing if the message timed out or is finished."""
        known = self._usual.pop(offset, None) or self._changed.get(offset)
        if known is not None:
            self._changed[offset] = until_s, known[1]

    def end(self, offset: int) -> None:
        """Removes the deadline of a finished message."""
        if self._usual.pop(offset, None) is None and self._changed:
            self._changed.pop(offset, None)

    def clear(self) -> None:
        self._usual.clear()
        self._changed.clear()

    @property
    def next_s(self) -> float:
        """The earliest deadline, or `inf` if there is none."""
        first = next(iter(self._usual.values()), None)
        return min(inf if first is None else first[0], *(until_s for until_s, _ in self._changed.values()), inf)

    def take_due(self, now_s: float) -> list[ItemT]:
        """Removes and returns the items whose deadline has passed."""
        usual = takewhile(lambda offset: self._usual[offset][0] <= now_s, self._usual)
        found = [self._usual.pop(offset)[1] for offset in list(usual)]
        changed = [offset for offset, (until_s, _) in self._changed.items() if until_s <= now_s]
        return found + [self._changed.pop(offset)[1] for offset in changed]
