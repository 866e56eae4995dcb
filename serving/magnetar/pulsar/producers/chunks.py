"""Holds the chunks of a message until all have arrived, so that they are stored at consecutive offsets.

1. No chunk gets a receipt before its whole message is durable. After a reconnection, the client therefore resends the
   message from its first chunk. A chunk whose predecessor is missing is refused.
2. Threads that share a producer may interleave their Sends. Later messages wait behind an incomplete one, because
   deduplication would otherwise take it for a repeat once it is complete.

Pure: this module does no I/O.
"""

from collections.abc import Iterator

from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.translation.inward import CHUNKED_BYTES_MAX, Incoming

HELD_BYTES_MAX = 2 * CHUNKED_BYTES_MAX
"""The limit on the Sends that all producers of a broker hold."""
MESSAGE_BYTES = 1 << 10
"""What a held message counts in addition to its payload and its envelope."""


class HeldBytes:
    """The size of the Sends that all producers hold."""

    total = 0


class HeldSends[T]:
    """The held Sends of one producer, each with a ticket that the caller provides. It is true if there are any."""

    def __init__(self, shared: HeldBytes) -> None:
        self._shared = shared
        self._messages: dict[object, list[tuple[T, Incoming]]] = {}

    def __bool__(self) -> bool:
        return bool(self._messages)

    def add(self, ticket: T, incoming: Incoming) -> bool:
        """Holds a Send. Returns False if the broker has no room for it now. Raises Refusal."""
        key, index, count = incoming.chunk or (object(), 0, 1)
        parts = self._messages.get(key, [])
        if index != len(parts) or (parts and _count(parts[0][1]) != count):
            raise Refusal(f"the earlier chunks of the message are missing: send it again (chunk=`{index}`)")
        if self._shared.total + _size(incoming) > HELD_BYTES_MAX:
            return False
        self._shared.total += _size(incoming)
        self._messages.setdefault(key, parts).append((ticket, incoming))
        return True

    def take_complete(self) -> Iterator[list[tuple[T, Incoming]]]:
        """Removes and yields the Sends of each message before the first incomplete one."""
        while self._messages:
            key, parts = next(iter(self._messages.items()))
            if len(parts) < _count(parts[0][1]):
                return
            self._remove(key)
            yield parts

    def clear(self) -> None:
        for key in list(self._messages):
            self._remove(key)

    def _remove(self, key: object) -> None:
        self._shared.total -= sum(_size(incoming) for _, incoming in self._messages.pop(key))


def _count(incoming: Incoming) -> int:
    return 1 if incoming.chunk is None else incoming.chunk[2]


def _size(incoming: Incoming) -> int:
    return len(incoming.details.envelope) + sum(len(one) + MESSAGE_BYTES for one in incoming.columns.payloads)
