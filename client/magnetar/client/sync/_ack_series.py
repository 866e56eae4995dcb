"""Passes consecutive acknowledgements of one batch of a stream to the event loop as one call.

An acknowledgement of a stream includes all earlier messages, so the loop applies only the highest. Each still has its
own future.
"""

from collections import deque
from collections.abc import Callable
from operator import attrgetter

from magnetar.client._core.inbox import CLOSED_WINDOW, Call, Inbox, Window
from magnetar.client._producer.receipts import Acknowledgement
from magnetar.client.errors import MagnetarError
from magnetar.client.message import Message
from magnetar.client.sync._futures import LazyFuture, Outcomes

_Acks = deque[tuple[LazyFuture[None], Message]]

_INDEX = attrgetter("_index")


class AckSeries:
    """Collects the acknowledgements of one blocking stream consumer. Any thread may add to it."""

    def __init__(self, inbox: Inbox, ack: Callable[[Message], Acknowledgement], outcomes: Outcomes) -> None:
        self._inbox = inbox
        self._ack = ack
        self._outcomes = outcomes
        self._latest: tuple[int, _Acks, Call, Window] = 0, deque(), (self._apply, ()), CLOSED_WINDOW
        """The latest series: the `id` of its batch, its acknowledgements, and its call with that call's window."""

    def extend(self, future: LazyFuture[None], message: Message) -> bool:
        """Adds to the latest series if it has this batch and nothing was posted since. Otherwise returns False."""
        batch_id, acks, call, window = self._latest
        if batch_id != id(message._batch) or not self._inbox.is_last(call, window):
            return False
        acks.append((future, message))
        if not self._inbox.is_last(call, window):  # The event loop may have taken the series just before the append.
            self._inbox.add(call, CLOSED_WINDOW)
        return True

    def begin(self, future: LazyFuture[None], message: Message, window: Window) -> bool:
        """Starts a new series. Returns False if the inbox is closed."""
        acks = deque([(future, message)])
        call: Call = self._apply, (acks,)
        self._latest = id(message._batch), acks, call, window
        return self._inbox.add(call, window)

    def _apply(self, acks: _Acks) -> None:
        if not (taken := [acks.popleft() for _ in range(len(acks))]):
            return
        futures, messages = zip(*taken, strict=True)
        try:
            self._outcomes.follow_all(futures, self._ack(max(messages, key=_INDEX))._group)
        except MagnetarError as error:
            for future in futures:
                self._outcomes.refuse(future, error)
