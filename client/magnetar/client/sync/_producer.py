"""The blocking producer."""

from __future__ import annotations

import threading
from collections.abc import (
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from concurrent.futures import Future
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic

from magnetar.client import producer as aio_producer
from magnetar.client._core.portal import Portal
from magnetar.client._core.text_forms import Duration
from magnetar.client._producer.receipts import Receipt
from magnetar.client._producer.validation import IdempotencyKey, Key
from magnetar.client.errors import (
    QueueFull,
)
from magnetar.client.message_id import MessageId
from magnetar.client.schema import ValueT_contra
from magnetar.client.sync._facade import Scoped, blocking


class Sender(Generic[ValueT_contra]):
    """Base class of the producers that a blocking transaction accepts."""

    def _async_producer(self) -> aio_producer.Producer[ValueT_contra]:
        raise NotImplementedError


class Producer(Scoped[aio_producer.Producer], Sender[ValueT_contra]):
    """Sends messages to one topic. Create it with `Client.producer`, and use it with `with`.

    Leaving the block waits up to the client's timeout for all messages to be confirmed. See `magnetar.client.Producer`.
    """

    if TYPE_CHECKING:  # `blocking` would lose the type of the values.

        def send(
            self,
            payload: ValueT_contra | Mapping[str, Any],
            *,
            key: Key | None = None,
            properties: Mapping[str, str] | None = None,
            event_time: datetime | None = None,
            sequence: int | None = None,
            deliver_at: datetime | str | None = None,
            deliver_after: Duration | None = None,
            idempotency_key: IdempotencyKey | None = None,
        ) -> MessageId: ...

        def send_many(
            self,
            payloads: Iterable[ValueT_contra | Mapping[str, Any]],
            keys: Iterable[Key | None] | None = None,
            *,
            properties: Mapping[str, str] | Iterable[Mapping[str, str] | None] | None = None,
            sequence: int | None = None,
        ) -> Sequence[MessageId]: ...

    else:
        send = blocking(aio_producer.Producer.send)
        send_many = blocking(aio_producer.Producer.send_many)

    cancel = blocking(aio_producer.Producer.cancel)
    delete = blocking(aio_producer.Producer.delete)

    def __init__(self, portal: Callable[[], Portal], inner: aio_producer.Producer) -> None:
        super().__init__(portal, inner)
        self._handoff = aio_producer.ThreadHandoff(inner)
        self._posted_bytes = 0
        self._posting = threading.Lock()

    def _async_producer(self) -> aio_producer.Producer[ValueT_contra]:
        return self._inner

    def flush(self) -> None:
        """Waits until all messages sent before this call are confirmed.

        Raises:
            MagnetarError: A message whose future was ignored has failed.
        """
        self._portal().run(self._inner.flush())
        self._raise_unseen()

    @property
    def name(self) -> str:
        """The producer name, or an empty string if it has none."""
        return self._inner.name

    @property
    def pending_bytes(self) -> int:
        """Unconfirmed bytes, as they count against `max_pending_bytes`."""
        return self._inner.pending_bytes + self._posted_bytes

    @property
    def max_pending_bytes(self) -> int:
        """The limit of unconfirmed bytes."""
        return self._inner.max_pending_bytes

    def send_nowait(
        self,
        payload: ValueT_contra | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
        idempotency_key: IdempotencyKey | None = None,
    ) -> Future[MessageId]:
        """Sends one message without waiting. See `magnetar.client.Producer.send_nowait` for arguments and errors.

        Returns:
            A future that resolves to the message id once the message is durable.
        """
        message, cost = self._handoff.checked(payload, key, properties, event_time, sequence, idempotency_key)
        pending = self.pending_bytes
        if not self._handoff.fits(pending, cost):
            self._portal().check()
            self._portal().post(self._handoff.end_linger)
            raise QueueFull(
                "too many bytes are unconfirmed: wait for futures, or use send(), which waits for capacity "
                f"(pending_bytes=`{pending}` max_pending_bytes=`{self.max_pending_bytes}`)"
            )

        def start() -> Receipt:
            with self._posting:
                self._posted_bytes -= cost
            return self._handoff.enqueue(message, cost, idempotency_key)

        future = self._post(start)
        with self._posting:
            self._posted_bytes += cost
        return future
