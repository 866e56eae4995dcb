"""Lets any thread add messages to a producer."""

from magnetar.client._producer.batching import OutgoingMessage
from magnetar.client._producer.receipts import Receipt
from magnetar.client._producer.scheduled import DueTime
from magnetar.client._producer.validation import (
    IdempotencyKey,
)
from magnetar.client.producer import Producer


class ThreadHandoff:
    """Splits `Producer.send_nowait` for the blocking client: any thread validates, and the event loop enqueues."""

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self._router = producer._router
        self.checked = producer._checked
        """Validates a message, in any thread if `routes` is false, and returns it with its cost."""
        self.due_time = producer._due_time
        """Validates `deliver_at` and `deliver_after` in any thread."""

    def fits(self, pending: int, cost: int) -> bool:
        """Returns whether a message may be accepted while `pending` bytes are unconfirmed."""
        return not pending or (pending + cost <= self._router.max_pending and not self._router.waiting)

    def end_linger(self) -> None:
        if self._router.batching.linger:
            self._producer._end_linger()

    def enqueue(
        self, message: OutgoingMessage, cost: int, idempotency_key: IdempotencyKey | None, due: DueTime | None
    ) -> Receipt:
        """Enqueues an accepted message, even if another thread has taken the capacity in the meantime."""
        producer, router = self._producer, self._router
        if producer._lifetime.over is not None or router.failed:
            producer._raise_failure()
        if due is not None:
            return producer._enqueue_when_due(message, cost, idempotency_key, due)
        router.pending += cost
        return producer._enqueue(message, cost, idempotency_key)
