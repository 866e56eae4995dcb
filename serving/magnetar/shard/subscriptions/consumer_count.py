"""Lets the next owner of a shard know how many consumers a queue had, without storing anything.

A broker that crashes cannot name its consumers, so its successor would have to wait for the whole grace period. The
broker therefore tells each consumer their number whenever it changes, and consumers report it when they reconnect.

A consumer that was already disconnected before the crash may report an outdated number. Messages are then redelivered
earlier than necessary, as if their consumer had missed the grace period. None is lost.

Pure: this module does no I/O.
"""

from collections.abc import Callable

UNKNOWN = 0

COUNTED_MAX = 16
"""Above this number the count is UNKNOWN, because each consumer that comes or goes causes a notice to all others."""


class ConsumerCount:
    """The count of one queue on one shard: the one that this broker announces, and the one that it has been told."""

    def __init__(self) -> None:
        self._announced = UNKNOWN
        self._listeners: dict[object, Callable[[int], None]] = {}
        self._former = UNKNOWN
        self._returned: set[str] = set()

    def returned(self, name: str, former_count: int) -> bool:
        """Records a consumer's report. Returns whether all consumers of the former owner are now back."""
        if not name or not UNKNOWN < former_count <= COUNTED_MAX:
            return False
        self._former = max(self._former, former_count)
        self._returned.add(name)
        return len(self._returned) >= self._former

    def listen(self, consumer: object, listener: Callable[[int], None]) -> None:
        """Calls the listener with the present count, if it is known, and with each change."""
        self._listeners[consumer] = listener
        if self._announced != UNKNOWN:
            listener(self._announced)

    def forget(self, consumer: object) -> None:
        self._listeners.pop(consumer, None)

    def forget_all(self) -> None:
        self._listeners.clear()

    def announce(self, count: int) -> None:
        count = count if count <= COUNTED_MAX else UNKNOWN
        if count != self._announced:
            self._announced = count
            for listener in self._listeners.values():
                listener(count)
