"""Measures messages, and divides them among responses.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Sequence

from magnetar.client import Message

RESPONSE_BYTES = 1 << 20
"""The size at which a response is full. gRPC clients accept 4 MiB by default."""
FIELDS_BYTES = 240
"""An upper bound for the size of a message's id, times and receipt."""


def size_of(message: Message) -> int:
    """Returns the approximate size of a message's payload, key and properties."""
    properties = message.properties
    extra = sum(len(name) + len(value) for name, value in properties.items()) if properties else 0
    return len(message.payload) + len(message.key or "") + len(message.idempotency_key or "") + extra


def parts_of(messages: Sequence[Message]) -> Iterator[slice]:
    """Divides messages among responses. A large message gets a response of its own."""
    first = size_bytes = 0
    for index, message in enumerate(messages):
        own_bytes = size_of(message) + FIELDS_BYTES
        if size_bytes and size_bytes + own_bytes > RESPONSE_BYTES:
            yield slice(first, index)
            first, size_bytes = index, 0
        size_bytes += own_bytes
    if size_bytes:
        yield slice(first, len(messages))
