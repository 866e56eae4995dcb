"""Decides which consumers of a key-ordered queue are so busy that idle consumers get their keys.

A consumer that is out of credit need not be busy, because its next grant may be on its way. It is *busy* once it has
withdrawn its credit, or once its messages have waited for BUSY_AFTER_S while another consumer was idle.

Pure: this module does no I/O.
"""

from collections.abc import Hashable, Set

BUSY_AFTER_S = 0.1


class BusyConsumers:
    """The caller reports what each pass finds, and calls `end_watch` BUSY_AFTER_S after `begin_watch` returned True.

    Attributes:
        behind: The consumers for which messages waited in the last pass, while another consumer was idle.
    """

    __slots__ = ("_examined", "_overdue", "_watched", "_withdrawn", "behind")

    def __init__(self) -> None:
        self.behind: Set[int] = frozenset()
        self._watched: set[int] = set()
        self._overdue: set[int] = set()
        self._withdrawn: set[int] = set()
        self._examined: dict[int, Hashable] = {}

    def __bool__(self) -> bool:
        """Returns whether any consumer is busy or watched."""
        return bool(self._withdrawn or self._overdue or self._watched)

    def __contains__(self, consumer: int) -> bool:
        return consumer in self._withdrawn or consumer in self._overdue

    def withdrew(self, consumer: int) -> None:
        self._withdrawn.add(consumer)
        self._examined.pop(consumer, None)

    def granted(self, consumer: int) -> None:
        self._withdrawn.discard(consumer)

    def forget(self, consumer: int) -> None:
        """Records that the consumer is idle, or has left."""
        for consumers in (self._watched, self._overdue, self._withdrawn):
            consumers.discard(consumer)
        self._examined.pop(consumer, None)

    def found_nothing(self, consumer: int, state: Hashable) -> None:
        """Records that no key of the consumer can move. The search is costly, so it waits for a change and a watch."""
        self.forget(consumer)
        self._examined[consumer] = state

    def is_unchanged(self, consumer: int, state: Hashable) -> bool:
        return self._examined.get(consumer) == state

    def begin_watch(self) -> bool:
        self._watched = set(self.behind)
        return bool(self._watched)

    def end_watch(self) -> None:
        self._overdue |= self._watched
        self._watched = set()
