"""Blocking consumers and readers."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from magnetar.client import consumer as aio_consumer
from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.worker_task import WorkerTask
from magnetar.client._core.portal import Portal
from magnetar.client._core.text_forms import Duration
from magnetar.client.errors import (
    ClientClosed,
    MagnetarError,
)
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.positions import (
    Position,
    ShardPosition,
)
from magnetar.client.schema import ValueT_co
from magnetar.client.sync._facade import R, Scoped

if TYPE_CHECKING:
    from magnetar.client.client import Client


ReceiverT = TypeVar("ReceiverT", bound=aio_consumer.Receiver)
ConsumerT = TypeVar("ConsumerT", bound=aio_consumer.Consumer)
ReceivedT = TypeVar("ReceivedT", bound=Message | Iterable[Message] | int | None)


class _Receiver(Scoped[ReceiverT], Generic[ReceiverT, ValueT_co]):
    """Base class of blocking consumers and readers. Fetches several messages at once, as thread switches are slow."""

    def __init__(self, portal: Callable[[], Portal], inner: ReceiverT) -> None:
        super().__init__(portal, inner)
        self._core = aio_consumer.core_of(inner)
        self._core.run_in_loop = portal().post
        self._queue = self._core.receive_queue
        self._receiving = 0
        """The number of threads that are waiting for messages from the client's event loop."""

    def receive(self, timeout: float | None = None) -> Message[ValueT_co]:
        """Returns the next message.

        Args:
            timeout: The maximum wait in seconds. None waits indefinitely.

        Raises:
            TimeoutError: No message arrived within `timeout`.
        """
        self._raise_unseen()
        message = self._queue.next_fetched()
        return self._receive(lambda: self._inner.receive(timeout)) if message is None else message

    def _run(self, work: Coroutine[Any, Any, R]) -> R:
        """Runs a coroutine in the client's event loop. Any `on_shards` callback runs in the calling thread."""
        portal = self._portal()
        return portal.run(work) if self._core.assignment is None else portal.run_with_calls(work)

    def receive_batch(self, max_messages: int = 1000, timeout: float | None = None) -> list[Message[ValueT_co]]:
        """Returns the buffered messages, waiting until there is at least one.

        Args:
            max_messages: The maximum number of messages to return.
            timeout: The maximum wait in seconds, after which an empty list is returned. None waits indefinitely.
        """
        self._raise_unseen()
        count = min(max_messages, len(self._queue.fetched))
        if fetched := [message for _ in range(count) if (message := self._queue.next_fetched()) is not None]:
            return fetched
        return self._receive(lambda: self._inner.receive_batch(max_messages, timeout))

    def __iter__(self) -> Iterator[Message[ValueT_co]]:
        return self

    def __next__(self) -> Message[ValueT_co]:
        self._raise_unseen()
        message = self._queue.next_fetched()
        while message is None:
            # With key ordering, fetch one message at a time, because a prefetched message could overtake an earlier
            # message that fails.
            size = 1 if self._core.key_ordered else self._queue.chunk_messages
            if not self._receive(partial(self._core.through_outages, partial(self._fetch, size))):
                raise StopIteration
            if self._core.stopped.is_set():
                self._portal().post(partial(self._core.release, self._queue.take_fetched()))
                raise StopIteration
            message = self._queue.next_fetched()
        return message

    async def _fetch(self, size: int) -> int:
        """Fetches messages into the receive queue's `fetched` list, and returns their number.

        This runs in the client's event loop, which removes the messages again if their shard moves to another consumer.
        """
        fetched = await self._inner.receive_batch(size)
        if self._receiving > 1 and len(fetched) > 1:
            # Other threads are waiting, so keep only one message. If this thread kept all the messages, the others
            # would sit idle while it processes them.
            self._queue.take_back(fetched[1:])
            self._core.changed.set()
            del fetched[1:]
        self._queue.fetched.extend(fetched)
        return len(fetched)

    def batches(self) -> Iterator[MessageBatch[ValueT_co]]:
        """Iterates over columnar batches, each from one shard. This is faster than receiving single messages."""
        batches = self._inner.batches()
        while True:
            self._raise_unseen()
            batch = self._queue.fetched_batch()
            if batch is None:
                batch = self._receive(lambda: _next(batches))
            if batch is None:
                return
            yield batch

    def _receive(self, receive: Callable[[], Coroutine[Any, Any, ReceivedT]]) -> ReceivedT:
        """Returns the result of `receive`. If Ctrl-C interrupts just as messages arrive, the next call returns them."""
        arrived: list[Message | Iterable[Message] | int | None] = []
        waiting: list[asyncio.Task[Any] | None] = []

        async def take() -> ReceivedT:
            waiting.append(asyncio.current_task())
            self._receiving += 1
            try:
                received = await receive()
            finally:
                self._receiving -= 1
            arrived.append(received)
            return received

        async def keep() -> None:
            for task in filter(None, waiting):
                task.cancel()  # Ctrl-C may have arrived before `run` could cancel the task.
            for received in arrived:
                if isinstance(received, Message):
                    self._queue.fetched.append(received)
                elif isinstance(received, Iterable):  # `_fetch` returns a count, and stores its messages itself.
                    self._queue.fetched.extend(received)
            if self._core.key_ordered:
                # The receive queue releases these messages if an earlier message with the same key fails.
                self._queue.requeue()

        try:
            return self._run(take())
        except BaseException:
            with suppress(MagnetarError):
                self._portal().run(keep())
            raise


class _Consumer(_Receiver[ConsumerT, ValueT_co]):
    """Base class of the blocking stream and queue consumers."""

    @property
    def subscription(self) -> str:
        """The name of the subscription."""
        return self._inner.subscription

    def ack(self, messages: Message | MessageBatch | MessageId | str) -> Future[None]:
        """Acknowledges messages, so that they are not redelivered. See `magnetar.client.StreamConsumer.ack`.

        Returns:
            A future that completes when the acknowledgement is durable.
        """
        if isinstance(messages, MessageId | str):
            # The application may receive the fetched messages before the loop handles this call.
            return self._post(partial(self._inner._ack_id, messages, self._queue.fetched.copy()))
        return self._post(lambda: self._inner.ack(messages))

    def stop(self) -> None:
        """Stops delivery. Safe to call from a signal handler. See `magnetar.client.StreamConsumer.stop`."""
        fetched = self._queue.take_fetched()

        def stop() -> None:
            with suppress(ClientClosed):
                self._inner.stop()
                self._core.release(fetched)

        self._portal().post(stop)

    def _closing(self) -> None:
        # The application has not received these messages, so they do not count as delivered.
        fetched = self._queue.take_fetched()
        self._portal().post(lambda: self._core.release(fetched))

    def seek(self, position: Position) -> None:
        """Moves the subscription to a position. See `magnetar.client.StreamConsumer.seek`."""
        self._raise_unseen()
        self._portal().run(self._inner.seek(position))


class StreamConsumer(_Consumer[aio_consumer.StreamConsumer, ValueT_co]):
    """A consumer of a stream subscription. See `magnetar.client.StreamConsumer`."""

    def ack_up_to(self, message: Message | MessageBatch | MessageId | str) -> Future[None]:
        """Acknowledges this message and all earlier messages in its shard. This is a more explicit name for `ack`."""
        return self.ack(message)


class QueueConsumer(_Consumer[aio_consumer.QueueConsumer, ValueT_co]):
    """A consumer of a queue subscription. See `magnetar.client.QueueConsumer`.

    def handle(message):
        ...

    queue.run(handle)
    """

    _client: Client
    """The client, with whose admin API `testing.drain` finds the backlog."""

    def run(
        self,
        handle: Callable[[Message[ValueT_co]], object],
        *,
        concurrency: int = 8,
        grace: float = 30.0,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
        await_returned: bool = True,
        await_threads: bool = True,
    ) -> None:
        """Calls `handle(message)` in threads, until `stop` is called or the process receives a `stop_on` signal.

        See `magnetar.client.QueueConsumer.run`.
        """
        portal = self._portal()
        worker = WorkerTask(
            self._core, handle, concurrency, grace, awaits_returned=await_returned, awaits_threads=await_threads
        )
        self._before_worker()
        with calling_on(stop_on, lambda: portal.post(worker.signalled)):
            portal.run(worker.run())

    def _before_worker(self) -> None:
        self._raise_unseen()
        if fetched := self._queue.take_fetched():
            self._portal().post(lambda: self._core.release(fetched))

    def nack(self, messages: Message | MessageBatch, delay: Duration | None = None) -> Future[None]:
        """Nacks messages, so that they are redelivered after the delay. See `magnetar.client.QueueConsumer.nack`.

        Returns:
            A future that completes when the nack is stored.
        """
        # Raise at once if the nack cannot start. Otherwise the handler would return and acknowledge the message.
        return self._post(lambda: self._inner.nack(messages, delay), waits=True)

    def postpone(self, messages: Message | MessageBatch, delay: Duration) -> Future[None]:
        """Delays messages without counting a failed attempt. See `magnetar.client.QueueConsumer.postpone`.

        Returns:
            A future that completes when the delay is stored.
        """
        return self._post(lambda: self._inner.postpone(messages, delay), waits=True)

    def dead_letter(self, message: Message, reason: str | BaseException = "") -> Future[None]:
        """Moves a message to the dead letter topic. See `magnetar.client.QueueConsumer.dead_letter`.

        Returns:
            A future that completes when the dead letter is stored.
        """
        return self._post(lambda: self._inner.dead_letter(message, reason), waits=True)


class Reader(_Receiver[aio_consumer.Reader, ValueT_co]):
    """Reads a topic without a subscription. See `magnetar.client.Reader`."""

    def shards(self) -> dict[int, ShardPosition]:
        """Returns the application's position in each shard. See `magnetar.client.Reader.shards`."""

        async def in_loop() -> dict[int, ShardPosition]:
            return self._inner.shards()

        self._raise_unseen()
        return self._run(in_loop())


async def _next(batches: AsyncIterator[MessageBatch]) -> MessageBatch | None:
    return await anext(batches, None)
