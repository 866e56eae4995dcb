"""The blocking producer."""

import time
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
from magnetar.client._core.inbox import Window
from magnetar.client._core.portal import Portal
from magnetar.client._core.text_forms import Duration
from magnetar.client._producer.batching import OutgoingMessage
from magnetar.client._producer.scheduled import DueTime
from magnetar.client._producer.validation import IdempotencyKey, Key
from magnetar.client._senders.handoff import ThreadHandoff
from magnetar.client.errors import (
    MagnetarError,
    QueueFull,
)
from magnetar.client.message_id import MessageId
from magnetar.client.schema import ValueT_contra
from magnetar.client.sync._facade import Scoped, blocking
from magnetar.client.sync._futures import LazyFuture

BURST_MESSAGES = 16
BURST_S = 0.005
COLLECT_S = 0.001
"""After BURST_MESSAGES messages within BURST_S, further messages collect for this long before the loop takes them."""

BRAKE_S = 0.0005
"""How long `send_nowait` pauses while more than half of `max_pending_bytes` is unconfirmed.

A loop that never pauses keeps the GIL from the client's thread, and would reach the limit on a healthy cluster.
"""


class Sender(Generic[ValueT_contra]):  # noqa: UP046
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
            deliver_at: datetime | str | None = None,
            deliver_after: Duration | None = None,
        ) -> Sequence[MessageId]: ...

    else:
        send = blocking(aio_producer.Producer.send)
        send_many = blocking(aio_producer.Producer.send_many)

    cancel = blocking(aio_producer.Producer.cancel)
    delete = blocking(aio_producer.Producer.delete)

    def __init__(self, portal: Callable[[], Portal], inner: aio_producer.Producer) -> None:
        super().__init__(portal, inner)
        self._handoff = ThreadHandoff(inner)
        self._outcomes.callbacks_hurry = False
        self._window = Window()
        self._burst_messages, self._burst_began = 0, 0.0
        self._posted_bytes = self._enqueued_bytes = 0
        """The totals that have entered and left the inbox. Only the event loop changes the second."""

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
        return max(0, self._posted_bytes - self._enqueued_bytes) + self._inner.pending_bytes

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
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
    ) -> Future[MessageId]:
        """Sends one message without waiting. See `magnetar.client.Producer.send_nowait` for arguments and errors.

        While more than half of `max_pending_bytes` is unconfirmed, each call pauses for half a millisecond.

        Returns:
            A future that resolves to the message id once the message is durable.
        """
        message, cost = self._handoff.checked(
            payload, key, properties, event_time, sequence, idempotency_key, routes=False
        )
        portal, router, outcomes = self._portal(), self._inner._router, self._outcomes
        if deliver_at is None and deliver_after is None:
            due, pending = None, router.pending
        else:
            due, pending = self._handoff.due_time(key, deliver_at, deliver_after), self._inner.pending_bytes
        if 2 * (self._posted_bytes - self._enqueued_bytes + pending + cost) > router.max_pending or router.waiting:
            self._brake(portal, cost)
        if outcomes.failures:
            outcomes.raise_unseen()
        future: LazyFuture[MessageId] = LazyFuture(outcomes)
        if not portal.inbox.add((Producer._enqueue, (self, future, message, cost, idempotency_key, due)), self._window):
            portal.check()
        # Python switches no threads within this statement. In Python 3.14, Ctrl-C could leave a lock held.
        self._posted_bytes += cost
        return future

    def _brake(self, portal: Portal, cost: int) -> None:
        """Lets the client's thread catch up. Raises QueueFull if a message of this cost does not fit."""
        portal.check()
        portal.inbox.wake()
        if self.pending_bytes and not portal.is_calling:
            time.sleep(BRAKE_S)
        if not self._handoff.fits(pending := self.pending_bytes, cost):
            portal.post(self._handoff.end_linger)
            raise QueueFull(
                "too many bytes are unconfirmed: wait for futures, or use send(), which waits for capacity "
                f"(pending_bytes=`{pending}` max_pending_bytes=`{self.max_pending_bytes}`)"
            )

    def _enqueue(
        self,
        future: LazyFuture[MessageId],
        message: OutgoingMessage,
        cost: int,
        idempotency_key: IdempotencyKey | None,
        due: DueTime | None,
    ) -> None:
        """Adds a message to its batch. In the caller's thread, Ctrl-C could leave a payload with another's key."""
        try:
            receipt = self._handoff.enqueue(message, cost, idempotency_key, due)
        except MagnetarError as error:
            self._outcomes.refuse(future, error)
        else:
            self._outcomes.follow(future, receipt._batch, receipt._index)
        self._enqueued_bytes += cost
        self._burst_messages += 1
        if self._burst_messages == BURST_MESSAGES:
            inbox = self._portal().inbox
            if (now := inbox.clock()) - self._burst_began < BURST_S:
                self._window.open(inbox, COLLECT_S)
            self._burst_messages, self._burst_began = 0, now
