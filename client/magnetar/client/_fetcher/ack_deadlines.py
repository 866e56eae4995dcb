"""Until when the user has to finish each message of one shard. Pure.

The time begins when the user gets a message. All have the same time, so those whose time was not changed end in the
order in which they began, and a message costs one entry of a dict.
"""

from __future__ import annotations

from itertools import takewhile
from math import inf
from typing import Generic, TypeVar

ItemT = TypeVar("ItemT")


class AckDeadlines(Generic[ItemT]):
    """Deadlines by offset. An item is what the caller needs to give the message back."""

    __slots__ = ("_changed", "_timeout_s", "_usual")

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._usual: dict[int, tuple[float, ItemT]] = {}
        self._changed: dict[int, tuple[float, ItemT]] = {}

    def begin(self, offset: int, item: ItemT, now_s: float) -> None:
        """The user got the message, again or for the first time."""
        self.end(offset)
        self._usual[offset] = now_s + self._timeout_s, item

    def change(self, offset: int, until_s: float) -> None:
        """Another end; `inf`: none until the next change. Does nothing if its time was over, or it is finished."""
        known = self._usual.pop(offset, None) or self._changed.get(offset)
        if known is not None:
            self._changed[offset] = until_s, known[1]

    def end(self, offset: int) -> None:
        """The message is finished."""
        if self._usual.pop(offset, None) is None and self._changed:
            self._changed.pop(offset, None)

    def clear(self) -> None:
        self._usual.clear()
        self._changed.clear()

    @property
    def next_s(self) -> float:
        """When the first one ends; `inf`: there is none."""
        first = next(iter(self._usual.values()), None)
        return min(inf if first is None else first[0], *(until_s for until_s, _ in self._changed.values()), inf)

    def take_due(self, now_s: float) -> list[ItemT]:
        """Remove those whose time is over."""
        usual = takewhile(lambda offset: self._usual[offset][0] <= now_s, self._usual)
        found = [self._usual.pop(offset)[1] for offset in list(usual)]
        changed = [offset for offset, (until_s, _) in self._changed.items() if until_s <= now_s]
        return found + [self._changed.pop(offset)[1] for offset in changed]
