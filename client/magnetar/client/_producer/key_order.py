"""Sends messages so that none is stored after the broker has refused an earlier message of its key.

1. Messages are sent in *waves*. A wave forms one batch for each shard, and a broker stores a batch whole or not at all.
   The next wave is sent when all messages of this one have an outcome.
2. If a broker rejects a batch, its messages are sent again one by one, to find those that it rejects.
3. After a message was refused, the later messages of its key are not sent. A reused idempotency key is the
   exception: that message is never sent again, so nothing waits for it.
4. An outage, the deletion of the topic or the end of the producer is the fault of no message, and interrupts the call.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple, TypeAlias

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._producer.batching import Batching, properties_size
from magnetar.client._producer.receipts import Receipt
from magnetar.client.errors import (
    ClientClosed,
    IdempotencyKeyReused,
    MagnetarError,
    NotAuthenticated,
    NotPrimary,
    RetriableError,
    TopicNotFound,
)

OUTAGES = (RetriableError, NotAuthenticated, NotPrimary, ClientClosed)
OVERHEAD_BYTES = 256
"""A bound on what a batch needs for a message besides its values: lengths, times and added properties."""


class OrderedMessage(NamedTuple):
    """A serialized message with valid properties. `due_us` is the delivery time of a scheduled message."""

    payload: bytes
    key: bytes | None
    properties: Mapping[str, str] | None
    event_time: datetime | None
    idempotency_key: str
    due_us: int | None


@dataclass(slots=True)
class OrderedOutcomes:
    """What became of the messages of one call, by their indices.

    Attributes:
        confirmed: The messages that are durable.
        refused: The messages that are not stored, with their errors. The earlier messages of their keys are confirmed.
        reused: The messages that are not stored because of their idempotency keys, with their errors.
        interruption: The error that ended the call. Messages without an outcome may or may not be stored.
    """

    confirmed: set[int] = field(default_factory=set)
    refused: dict[int, MagnetarError] = field(default_factory=dict)
    reused: dict[int, IdempotencyKeyReused] = field(default_factory=dict)
    interruption: MagnetarError | None = None


Enqueue: TypeAlias = Callable[[OrderedMessage], Receipt]
"""Adds a message to its batch. Raises MagnetarError if the message is invalid."""


class KeyOrderedSend:
    """Carries out one call of `Producer._send_in_key_order`."""

    def __init__(self, messages: Sequence[OrderedMessage]) -> None:
        self.outcomes = OrderedOutcomes()
        self._messages = messages
        self._held: set[bytes] = set()

    async def run(self, enqueue: Enqueue, batching: Batching, lifetime: Lifetime) -> None:
        """Sends all messages through the producer that has this batching and lifetime. Raises an interruption."""
        for wave in waves(self._messages, batching):
            for index, _ in await self._send(wave, enqueue, lifetime):
                for _, refusal in await self._send([index], enqueue, lifetime):
                    self._refuse(index, refusal)

    def refuse_all(self, error: MagnetarError) -> None:
        for index, message in enumerate(self._messages):
            if message.key not in self._held:
                self._refuse(index, error)

    def _refuse(self, index: int, error: MagnetarError) -> None:
        self.outcomes.refused[index] = error
        if (key := self._messages[index].key) is not None:
            self._held.add(key)

    async def _send(self, wave: Sequence[int], enqueue: Enqueue, lifetime: Lifetime) -> list[tuple[int, MagnetarError]]:
        """Sends a wave, and returns its refused messages in order, each with its error."""
        sent: list[tuple[int, Receipt | MagnetarError]] = []
        invalid: dict[bytes, MagnetarError] = {}
        for index in wave:  # This loop must not await, or the producer would send a part of the wave.
            if (key := self._messages[index].key) in self._held:
                continue
            if key is not None and key in invalid:
                sent.append((index, invalid[key]))  # If the invalid message passes when it is sent alone, this is next.
                continue
            try:
                sent.append((index, enqueue(self._messages[index])))
            except MagnetarError as error:
                sent.append((index, invalid.setdefault(key, error) if key is not None else error))
        refused: list[tuple[int, MagnetarError]] = []
        for index, result in sent:
            if isinstance(result, MagnetarError):
                refused.append((index, result))
                continue
            try:
                await result
                self.outcomes.confirmed.add(index)
            except IdempotencyKeyReused as error:
                self.outcomes.reused[index] = error
            except MagnetarError as error:
                refused.append((index, error))
        for _, refusal in refused:
            if isinstance(refusal, (*OUTAGES, TopicNotFound)) or lifetime.over is not None:
                raise refusal
        return refused


def waves(messages: Sequence[OrderedMessage], batching: Batching) -> Iterator[range]:
    """Divides the indices into runs that fit into one batch. A message that fills a batch forms a wave of its own.

    A repeated idempotency key begins a new wave, because the producer would begin a new batch for it.
    """
    start = size = 0
    seen: set[tuple[bytes | None, str]] = set()
    for index, (payload, key, properties, _, idempotency_key, _) in enumerate(messages):
        own = len(payload) + len(key or b"") + len(idempotency_key.encode()) + OVERHEAD_BYTES
        own += properties_size(properties) if properties else 0
        is_full = size + own > batching.max_bytes // 2 or index - start >= batching.max_messages
        if index > start and (is_full or (key, idempotency_key) in seen):
            yield range(start, index)
            start, size, seen = index, 0, set()
        size += own
        seen.add((key, idempotency_key))
    yield range(start, len(messages))
