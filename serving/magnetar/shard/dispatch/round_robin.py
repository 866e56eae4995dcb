"""In which order the consumers of a queue get messages. Pure.

There may be thousands, and often a message for one of them. So their order is kept, instead of made for each pass.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush

OUTDATED_MIN = 64
"""Entries that are no longer right are removed when they are more than the others, and more than this."""


class RoundRobin:
    """The one with the fewest pending messages is next, of equal ones the one whose last turn was longest ago.

    _places  pending messages and last turn of each consumer that may get messages
    _order   the same in a heap, with the consumer, and outdated entries
    """

    __slots__ = ("_order", "_places")

    def __init__(self) -> None:
        self._places: dict[int, tuple[int, int]] = {}
        self._order: list[tuple[int, int, int]] = []

    def __len__(self) -> int:
        return len(self._places)

    def put(self, consumer: int, pending: int, last_turn: int) -> None:
        """It may get messages. Call it again when one of these numbers has changed."""
        if self._places.get(consumer) == (pending, last_turn):
            return
        self._places[consumer] = pending, last_turn
        heappush(self._order, (pending, last_turn, consumer))
        if len(self._order) > 2 * len(self._places) + OUTDATED_MIN:
            self._order = [(*place, one) for one, place in self._places.items()]
            heapify(self._order)

    def remove(self, consumer: int) -> None:
        self._places.pop(consumer, None)

    def take(self) -> int | None:
        """The next one, which is not among them until it is put back; None: there is none."""
        while self._order:
            pending, last_turn, consumer = heappop(self._order)
            if self._places.get(consumer) == (pending, last_turn):
                del self._places[consumer]
                return consumer
        return None

    def place(self, consumer: int) -> tuple[int, int] | None:
        """For tests."""
        return self._places.get(consumer)
