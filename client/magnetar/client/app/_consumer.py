"""A queue consumer that is declared in advance, and is open only while a worker runs it."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Generic

from magnetar.client import sync
from magnetar.client._consumer.core import ConsumerCore
from magnetar.client._core.text_forms import Duration
from magnetar.client._fetcher.built_messages import BuiltSource, Outcome, built_source, has_built_messages
from magnetar.client._fetcher.nacks import delay_in_s
from magnetar.client._fetcher.subscription_fetcher import nothing_to_do
from magnetar.client._producer.receipts import Acknowledgement
from magnetar.client.app._connection import Connection
from magnetar.client.consumer import pause_in_s
from magnetar.client.errors import ClientClosed, InvalidArgument
from magnetar.client.message import Message
from magnetar.client.schema import ValueT_co


class SharedQueueConsumer(Generic[ValueT_co]):  # noqa: UP046
    """A queue subscription for `SharedClient.run`. Declare it with `SharedClient.queue_consumer`.

    Attributes:
        topic: The topic, the list of topics or the pattern, as it was declared.
        subscription: The subscription name.
    """

    def __init__(
        self, connection: Connection, topic: str | Sequence[str], subscription: str, options: Mapping[str, Any]
    ) -> None:
        self.topic = topic
        self.subscription = subscription
        self._connection = connection
        self._options = options
        self._queue: sync.QueueConsumer[Any] | None = None
        self._stop: Callable[[], object] | None = None
        """Stops the call that runs this consumer. None if there is no such call."""

    def nack(self, message: Message[Any], delay: Duration | None = None) -> Future[None]:
        """Has a message redelivered after the delay. See `magnetar.client.QueueConsumer.nack`."""
        if built := built_source(message):
            return _recorded(built, Outcome("nack", None if delay is None else delay_in_s(delay, time.time)))
        return self._running().nack(message, delay)

    def postpone(self, message: Message[Any], delay: Duration) -> Future[None]:
        """Delays a message without counting a failed attempt. See `magnetar.client.QueueConsumer.postpone`."""
        if built := built_source(message):
            return _recorded(built, Outcome("postpone", delay_in_s(delay, time.time)))
        return self._running().postpone(message, delay)

    def dead_letter(self, message: Message[Any], reason: str | BaseException = "") -> Future[None]:
        """Moves a message to the dead letter topic. See `magnetar.client.QueueConsumer.dead_letter`."""
        if built := built_source(message):
            return _recorded(built, Outcome("dead_letter"))
        return self._running().dead_letter(message, reason)

    def pause_subscription(self, duration: Duration) -> Awaitable[None]:
        """Pauses the subscription. See `magnetar.client.sync.QueueConsumer.pause_subscription`."""
        if self._queue is None and has_built_messages():
            pause_in_s(duration)
            return Acknowledgement(nothing_to_do())
        return self._running().pause_subscription(duration)

    def stop(self) -> None:
        """Stops the `run` call that has this consumer, with all its workers. Does nothing if there is no such call."""
        if (stop := self._stop) is not None:
            stop()

    def _running(self) -> sync.QueueConsumer[Any]:
        if (queue := self._queue) is None:
            raise ClientClosed(
                "this consumer is not running: call its methods in a handler of run() or testing.drain() "
                f"(subscription=`{self.subscription}`)"
            )
        return queue

    @contextmanager
    def _reserved(self, stop: Callable[[], object]) -> Iterator[None]:
        """Assigns the consumer to one call, because its methods could not tell the messages of two calls apart."""
        with self._connection.lock:
            if self._stop is not None:
                raise InvalidArgument(
                    "this consumer is already running: raise its concurrency, or declare a second consumer "
                    f"(subscription=`{self.subscription}`)"
                )
            self._stop = stop
        try:
            yield
        finally:
            self._stop = self._queue = None

    def _new_queue(self, client: sync.Client) -> sync.QueueConsumer[Any]:
        queue: sync.QueueConsumer[Any] = client.queue_consumer(
            self.topic, subscription=self.subscription, **self._options
        )
        self._queue = queue
        return queue

    @asynccontextmanager
    async def _opened(self, client: sync.Client) -> AsyncIterator[ConsumerCore]:
        queue = self._new_queue(client)
        async with queue._inner:
            yield queue._core


def _recorded(source: BuiltSource, outcome: Outcome) -> Future[None]:
    source.record(outcome)
    done = Future[None]()
    done.set_result(None)
    return done
