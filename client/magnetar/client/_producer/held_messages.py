"""Holds the messages of `send_nowait` while the producer that will send them is being opened.

Their receipts refer to a placeholder batch, and follow the messages as they do when a batch is divided.

Pure: this module does no I/O.
"""

from collections.abc import Callable

from magnetar.client._producer.batching import Batch
from magnetar.client._producer.receipts import Receipt
from magnetar.client.errors import MagnetarError


class HeldMessages[MessageT]:
    """Messages in the order of their calls.

    Args:
        on_failure: Is called with a failed batch for each message that was not sent.

    Attributes:
        cost: The bytes that the messages count against `max_pending_bytes`.
    """

    def __init__(self, on_failure: Callable[[Batch], None]) -> None:
        self.cost = 0
        self._on_failure = on_failure
        self._messages: list[MessageT] = []
        self._placeholder = Batch(0, -1)

    def add(self, message: MessageT, cost: int) -> Receipt:
        self._messages.append(message)
        self.cost += cost
        return Receipt(self._placeholder, len(self._messages) - 1)

    def release(self, send: Callable[[MessageT], Receipt]) -> None:
        """Passes each message to `send`. If that raises MagnetarError, the message fails with the error."""
        messages, placeholder = self._messages, self._placeholder
        places = [self._place_of(message, send) for message in messages]
        self._messages, self._placeholder, self.cost = [], Batch(0, -1), 0
        placeholder.move(places)

    def _place_of(self, message: MessageT, send: Callable[[MessageT], Receipt]) -> tuple[Batch, int]:
        try:
            receipt = send(message)
        except MagnetarError as error:
            failed = Batch(0, -1)
            failed.count = 1
            failed.failed(error)
            self._on_failure(failed)
            return failed, 0
        return receipt._batch, receipt._index
