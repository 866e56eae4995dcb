"""Blocking consumers and readers."""

import asyncio
import signal
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from math import inf
from threading import get_ident
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from magnetar.client import consumer as aio_consumer
from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.worker_task import WorkerTask
from magnetar.client._core.inbox import CLOSED_WINDOW, Call
from magnetar.client._core.portal import Portal
from magnetar.client._core.receivers import Receivers
from magnetar.client._core.text_forms import Duration
from magnetar.client._fetcher.subscription_fetcher import nothing_to_do
from magnetar.client._producer.receipts import Acknowledgement
from magnetar.client.errors import (
    MagnetarError,
)
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.positions import (
    Position,
    ShardPosition,
    parsed_id,
)
from magnetar.client.schema import ValueT_co
from magnetar.client.sync._ack_series import AckSeries
from magnetar.client.sync._facade import R, Scoped
from magnetar.client.sync._futures import LazyFuture

if TYPE_CHECKING:
    from magnetar.client.client import Client


ReceiverT = TypeVar("ReceiverT", bound=aio_consumer.Receiver)
ConsumerT = TypeVar("ConsumerT", bound=aio_consumer.Consumer)
ReceivedT = TypeVar("ReceivedT", bound=Message | Iterable[Message] | None)
MessageT = TypeVar("MessageT", bound=Message | None)

_Ack = Callable[[Message | MessageBatch], Acknowledgement]


class _Receiver(Scoped[ReceiverT], Generic[ReceiverT, ValueT_co]):  # noqa: UP046
    """Base class of blocking consumers and readers. Their threads take messages in bursts (`_consumer/bursts.py`)."""

    def __init__(self, portal: Callable[[], Portal], inner: ReceiverT) -> None:
        super().__init__(portal, inner)
        self._core = aio_consumer.core_of(inner)
        # An acknowledgement is sent again after an outage, and closing raises an error if it is still unconfirmed.
        self._outcomes.keeps_outages = False
        self._bursts = self._core.bursts
        self._inbox = self._bursts.inbox = portal().inbox
        self._queue = self._core.receive_queue
        self._quick_until = inf if self._queue.chunk_messages > 1 else 0.0
        """An application that asks for a message before this time is quick.

        A queue that adapts its prefetch assumes slow jobs at first, so that it keeps none from other consumers.
        """
        self._taken = 0
        """The current burst's number of taken messages when a thread last got a message from the event loop."""

    def receive(self, timeout: float | None = None) -> Message[ValueT_co]:
        """Returns the next message.

        Args:
            timeout: The maximum wait in seconds. None waits indefinitely.

        Raises:
            TimeoutError: No message arrived within `timeout`.
        """
        if self._outcomes.failures:
            self._raise_unseen()
        return self._bursts.current.take() or self._first_of_burst(partial(self._inner._next_message, timeout))

    def _first_of_burst(self, receive: Callable[[], Coroutine[Any, Any, MessageT]]) -> MessageT:
        """Gets a message from the event loop, which prefetches the following ones if the application is quick."""
        is_quick = self._inbox.clock() < self._quick_until or self._bursts.current.taken > self._taken

        async def begin() -> MessageT:
            message = await receive()
            if not is_quick:
                self._bursts.slow_down()
            elif message is not None and self._queue:
                self._bursts.join(message)
            self._quick_until, self._taken = self._inbox.clock() + self._bursts.length_s, self._bursts.current.taken
            return message

        return self._receive(begin)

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
        return self._receive(lambda: self._inner.receive_batch(max_messages, timeout))

    def __iter__(self) -> Iterator[Message[ValueT_co]]:
        return self

    def __next__(self) -> Message[ValueT_co]:
        if self._outcomes.failures:
            self._raise_unseen()
        core = self._core
        message = self._bursts.current.take() or self._first_of_burst(partial(core.through_outages, core.next_message))
        if message is None:
            raise StopIteration
        return message

    def batches(self) -> Iterator[MessageBatch[ValueT_co]]:
        """Iterates over columnar batches, each from one shard. This is faster than receiving single messages."""
        batches = self._inner.batches()
        while True:
            self._raise_unseen()
            batch = self._next_single() if self._queue.is_at_joined else self._receive(lambda: _next(batches))
            if batch is None:
                return
            yield batch

    def _next_single(self) -> MessageBatch[ValueT_co] | None:
        """Returns the next message as a batch. Unlike a batch, it can come from a burst, without the event loop."""
        message = next(self, None)
        return None if message is None else message.batch.part(message.index, message.index + 1)

    def _receive(self, receive: Callable[[], Coroutine[Any, Any, ReceivedT]]) -> ReceivedT:
        """Returns the result of `receive`. If Ctrl-C interrupts just as messages arrive, the next call returns them."""
        arrived: list[Message | Iterable[Message] | None] = []
        waiting: list[asyncio.Task[Any] | None] = []

        async def take() -> ReceivedT:
            waiting.append(asyncio.current_task())
            received = await receive()
            arrived.append(received)
            return received

        async def keep() -> None:
            for task in filter(None, waiting):
                task.cancel()  # Ctrl-C may have arrived before `run` could cancel the task.
            for received in filter(None, arrived):
                messages = [received] if isinstance(received, Message) else list(received)
                if self._core.stopped.is_set():
                    self._core.release(messages)
                else:
                    self._bursts.current.end_early()
                    self._queue.fetched.extendleft(reversed(messages))
                    self._core.changed.set()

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
        return self._post_ack(messages, self._inner.ack, True)

    def _post_ack(
        self, messages: Message | MessageBatch | MessageId | str, ack: _Ack, is_cumulative: bool
    ) -> Future[None]:
        if self._outcomes.failures:
            self._raise_unseen()
        future: LazyFuture[None] = LazyFuture(self._outcomes)
        burst = self._bursts.current
        call: Call = _Consumer._ack, (self, future, messages, ack)
        if isinstance(messages, Message):
            window = burst if messages in burst.messages else CLOSED_WINDOW
        elif isinstance(messages, MessageId | str):
            # The application may receive the fetched messages before the loop handles this call.
            call, window = (self._ack_id, (future, messages, self._first_unreceived(messages), is_cumulative)), burst
        else:
            window = CLOSED_WINDOW
        if not self._inbox.add(call, window):
            self._portal().check()
        return future

    def _first_unreceived(self, id: MessageId | str) -> list[Message]:
        """Returns the first prefetched message of the id's shard, if there is one."""
        with suppress(MagnetarError, IndexError):  # The future reports an invalid id.
            shard = parsed_id(id).shard
            if (first := self._queue.fetched[0]).batch.shard == shard:
                return [first]
            return [message for message in self._queue.fetched.copy() if message._batch.source.shard_id == shard][:1]
        return []

    def _ack(self, future: LazyFuture[None], messages: Message | MessageBatch, ack: _Ack) -> None:
        try:
            self._outcomes.follow(future, ack(messages)._group)
        except MagnetarError as error:
            self._outcomes.refuse(future, error)

    def _ack_id(
        self, future: LazyFuture[None], id: MessageId | str, unreceived: list[Message], is_cumulative: bool
    ) -> None:
        try:
            self._outcomes.follow(future, self._inner._ack_id(id, unreceived, is_cumulative)._group)
        except MagnetarError as error:
            self._outcomes.refuse(future, error)

    def stop(self) -> None:
        """Stops delivery. Safe to call from a signal handler. See `magnetar.client.StreamConsumer.stop`."""
        if self._core.lifetime.is_open:
            self._bursts.stop()
        self._inbox.post(self._inner.stop)

    def pause_subscription(self, duration: Duration) -> Awaitable[None]:
        """Pauses the subscription for all its consumers. See `magnetar.client.QueueConsumer.pause_subscription`.

        The call returns when the pause is stored. An `async def` handler must not block, so there it returns at once.

        Returns:
            An awaitable with which such a handler can wait for the pause. A failure that nobody awaits is logged.
        """
        portal = self._portal()
        if portal.is_calling:
            return self._inner._begin_pause(duration)
        portal.run(self._inner.pause_subscription(duration))
        return Acknowledgement(nothing_to_do())

    def seek(self, position: Position) -> None:
        """Moves the subscription to a position. See `magnetar.client.StreamConsumer.seek`."""
        self._raise_unseen()
        self._portal().run(self._inner.seek(position))


class StreamConsumer(_Consumer[aio_consumer.StreamConsumer, ValueT_co]):
    """A consumer of a stream subscription. See `magnetar.client.StreamConsumer`."""

    def __init__(self, portal: Callable[[], Portal], inner: aio_consumer.StreamConsumer) -> None:
        super().__init__(portal, inner)
        self._series = AckSeries(self._inbox, lambda message: inner.ack_up_to(message), self._outcomes)
        self._receivers = self._core.receivers = Receivers(of_threads=True)

    def receive(self, timeout: float | None = None) -> Message[ValueT_co]:
        """Returns the next message. See `magnetar.client.sync.QueueConsumer.receive`."""
        if get_ident() != self._receivers.latest:
            self._receivers.note()
        return super().receive(timeout)

    def __next__(self) -> Message[ValueT_co]:
        if get_ident() != self._receivers.latest:
            self._receivers.note()
        return super().__next__()

    def _receive(self, receive: Callable[[], Coroutine[Any, Any, ReceivedT]]) -> ReceivedT:
        self._receivers.note()
        return super()._receive(receive)

    def ack(self, messages: Message | MessageBatch | MessageId | str) -> Future[None]:
        """Acknowledges messages, so that they are not redelivered. See `magnetar.client.StreamConsumer.ack`.

        Returns:
            A future that completes when the acknowledgement is durable.
        """
        if self._receivers.is_cumulative():
            return self.ack_up_to(messages)
        return self._post_ack(messages, self._inner._ack_only, False)

    def ack_up_to(self, message: Message | MessageBatch | MessageId | str) -> Future[None]:
        """Acknowledges this message and all earlier ones. See `magnetar.client.StreamConsumer.ack_up_to`."""
        if type(message) is not Message or self._outcomes.failures:
            return self._post_ack(message, self._inner.ack_up_to, True)
        future: LazyFuture[None] = LazyFuture(self._outcomes)
        if not self._series.extend(future, message):
            burst = self._bursts.current
            if not self._series.begin(future, message, burst if message in burst.messages else CLOSED_WINDOW):
                self._portal().check()
        return future


class QueueConsumer(_Consumer[aio_consumer.QueueConsumer, ValueT_co]):
    """A consumer of a queue subscription. See `magnetar.client.QueueConsumer`.

    def handle(message):
        ...

    queue.run(handle)
    """

    _client: Client
    """The client, with whose admin API `testing.drain` finds the backlog."""

    def __init__(self, portal: Callable[[], Portal], inner: aio_consumer.QueueConsumer) -> None:
        super().__init__(portal, inner)
        self._core.end_block = self._end_block

    def _end_block(self, message: Message, error: BaseException | None) -> None:
        """Acknowledges or nacks the message of a `with` block."""
        burst = self._bursts.current
        if error is not None:
            burst.end_early()  # The nack has to withdraw the key's later messages before this thread takes one.
        self._inbox.add((Message._finish, (message, error)), burst if message in burst.messages else CLOSED_WINDOW)

    def run(
        self,
        handle: Callable[[Message[ValueT_co]], object],
        *,
        concurrency: int = 8,
        grace: float = 30.0,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
    ) -> None:
        """Calls `handle(message)` in threads, until `stop` is called or the process receives a `stop_on` signal.

        See `magnetar.client.QueueConsumer.run`.
        """
        portal = self._portal()
        worker = WorkerTask(self._core, handle, concurrency, grace)
        self._before_worker()
        with calling_on(stop_on, lambda: worker.on_signal(portal.post)):
            portal.run(worker.run())

    def _before_worker(self) -> None:
        self._raise_unseen()

    def nack(self, messages: Message | MessageBatch, delay: Duration | None = None) -> Future[None]:
        """Nacks messages, so that they are redelivered after the delay. See `magnetar.client.QueueConsumer.nack`.

        Returns:
            A future that completes when the nack is stored.
        """
        return self._give_back(lambda: self._inner.nack(messages, delay))

    def postpone(self, messages: Message | MessageBatch, delay: Duration) -> Future[None]:
        """Delays messages without counting a failed attempt. See `magnetar.client.QueueConsumer.postpone`.

        Returns:
            A future that completes when the delay is stored.
        """
        return self._give_back(lambda: self._inner.postpone(messages, delay))

    def dead_letter(self, message: Message, reason: str | BaseException = "") -> Future[None]:
        """Moves a message to the dead letter topic. See `magnetar.client.QueueConsumer.dead_letter`.

        Returns:
            A future that completes when the dead letter is stored.
        """
        return self._give_back(lambda: self._inner.dead_letter(message, reason))

    def _give_back(self, start: Callable[[], Acknowledgement]) -> Future[None]:
        """Starts a request, and raises at once if it cannot start.

        With a later error, the handler would return and acknowledge the message that it meant to give back.
        """
        future: LazyFuture[None] = LazyFuture(self._outcomes)

        def begin() -> None:
            self._outcomes.follow(future, group := start()._group)
            group.hurry()

        async def begin_in_loop() -> None:
            begin()

        self._raise_unseen()
        portal = self._portal()
        portal.check()
        if portal.is_calling:
            self._inbox.drain()
            begin()
        else:
            portal.run(begin_in_loop())
        return future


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
