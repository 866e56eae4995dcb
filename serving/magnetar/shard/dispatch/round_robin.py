"""The order in which the consumers of a queue receive messages.

There may be thousands of consumers, and often only one message to deliver. The order is therefore maintained
incrementally rather than computed for each pass.

Pure: this module does no I/O.
"""

from heapq import heapify, heappop, heappush
from math import inf

OUTDATED_MIN = 64
"""Outdated heap entries are purged when they outnumber the valid entries by more than this."""


class RoundRobin:
    """Picks the consumer with the fewest pending messages, breaking ties in favour of the least recently served.

    Attributes:
        _places: The pending count and last delivery number of each consumer that may receive messages.
        _order: A heap of the same values, each with its consumer. It may contain outdated entries.
    """

    __slots__ = ("_order", "_places")

    def __init__(self) -> None:
        self._places: dict[int, tuple[int, int]] = {}
        self._order: list[tuple[int, int, int]] = []

    def __len__(self) -> int:
        return len(self._places)

    def put(self, consumer: int, pending: int, last_delivery: int) -> None:
        """Adds a consumer that may receive messages. Call this again whenever `pending` or `last_delivery` changes."""
        if self._places.get(consumer) == (pending, last_delivery):
            return
        self._places[consumer] = pending, last_delivery
        heappush(self._order, (pending, last_delivery, consumer))
        if len(self._order) > 2 * len(self._places) + OUTDATED_MIN:
            self._order = [(*place, one) for one, place in self._places.items()]
            heapify(self._order)

    def remove(self, consumer: int) -> None:
        self._places.pop(consumer, None)

    def take(self, pending_below: float = inf) -> int | None:
        """Removes and returns the next consumer, or returns None if there is none. Use `put` to add it back."""
        while self._order and self._order[0][0] < pending_below:
            pending, last_delivery, consumer = heappop(self._order)
            if self._places.get(consumer) == (pending, last_delivery):
                del self._places[consumer]
                return consumer
        return None

    def place(self, consumer: int) -> tuple[int, int] | None:
        """Returns the consumer's pending count and last delivery number. For tests."""
        return self._places.get(consumer)
