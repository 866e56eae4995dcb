"""Lets any thread add messages to a producer."""

from __future__ import annotations

from functools import partial

from magnetar.client._producer.receipts import Receipt
from magnetar.client._producer.validation import (
    IdempotencyKey,
)
from magnetar.client.producer import OutgoingMessage, Producer


class ThreadHandoff:
    """Splits `Producer.send_nowait` for the blocking client: any thread validates, and the event loop enqueues."""

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self._router = producer._router
        self.checked = partial(producer._checked, routes=False)
        """Validates a message in any thread, and returns it with its cost."""

    def fits(self, pending: int, cost: int) -> bool:
        """Returns whether a message may be accepted while `pending` bytes are unconfirmed."""
        return not pending or (pending + cost <= self._router.max_pending and not self._router.waiting)

    def end_linger(self) -> None:
        if self._router.batching.linger:
            self._router.end_linger()

    def enqueue(self, message: OutgoingMessage, cost: int, idempotency_key: IdempotencyKey | None = None) -> Receipt:
        """Enqueues an accepted message, even if another thread has taken the capacity in the meantime."""
        self._producer._raise_failure()
        self._router.pending += cost
        return self._producer._enqueue(message, cost, idempotency_key)
