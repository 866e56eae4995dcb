"""Consumers and readers, which receive messages from all shards of a topic.

Messages are ordered within a shard, but not across shards.
"""

import asyncio
import secrets
import signal
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from datetime import timedelta
from functools import partial, wraps
from inspect import markcoroutinefunction
from threading import get_ident
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self, cast

from magnetar.client._consumer.bursts import READER_BURST_S
from magnetar.client._consumer.core import ConsumerCore, SingleTopic
from magnetar.client._consumer.demand import FETCH_S
from magnetar.client._consumer.multi_topic import consumer_of_topics
from magnetar.client._consumer.publish_order_task import OrderedTopic
from magnetar.client._consumer.receive_queue import ReceiveQueue, chunk_for
from magnetar.client._consumer.start_offsets import check_message, check_offsets, first_in_each
from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.topic_consumer import FIRST_EPOCH, TopicConsumer, TopicSettings
from magnetar.client._consumer.worker_task import WorkerTask
from magnetar.client._consumer.yield_budget import YieldBudget
from magnetar.client._core.completion import Completion
from magnetar.client._core.dead_letters import DeadLetter, reason_of
from magnetar.client._core.lifetime import Lifetime, OnlyAsync
from magnetar.client._core.names import checked_filter, checked_name, full_topic
from magnetar.client._core.text_forms import Duration, pause_ms_of, wait_seconds_of
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from magnetar.client._fetcher.assignment_task import OnShards
from magnetar.client._fetcher.built_messages import Outcome, built_source
from magnetar.client._fetcher.dead_letter_producer import NACKED, DeadLetters
from magnetar.client._fetcher.nacks import Backoff, delay_in_s
from magnetar.client._fetcher.progress import Seek
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._fetcher.shard_fetcher import ReaderFetcher
from magnetar.client._fetcher.stream_fetcher import StreamFetcher
from magnetar.client._fetcher.stream_member import stream_member
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher, nothing_to_do
from magnetar.client._producer.receipts import Acknowledgement, EndOf
from magnetar.client._transport.connection import ConsumeStream, ProduceStream
from magnetar.client._transport.lookup import Layout
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import (
    ClientClosed,
    ClusterUnavailable,
    ConsumerStopped,
    EndOfTopic,
    InvalidArgument,
    MagnetarError,
)
from magnetar.client.message import Message, MessageBatch, time_in_s
from magnetar.client.message_id import MessageId, cursor_version_of
from magnetar.client.positions import (
    EARLIEST,
    LATEST,
    After,
    Edge,
    Position,
    ShardPosition,
    Start,
    first_offsets,
    parsed_id,
    parsed_position,
    shard_of,
    start_of_subscription,
    start_position,
)
from magnetar.client.schema import SchemaLike, ValueT_co
from magnetar.v1 import metadata_pb2
from magnetar.wire.cursor_version import is_outdated
from magnetar.wire.filters import Where

if TYPE_CHECKING:
    from magnetar.client._schema.deserializer import SchemaReader
    from magnetar.client._schema.registry import Schemas

MARK_BYTES = 16
"""Length of the random id that identifies a seek."""

PREFETCH_MAX = 1_000_000
ADAPTIVE_PREFETCH_MAX = 1000
RECEIVE_MESSAGES_MAX = 1_000_000


class Receiver(OnlyAsync, Generic[ValueT_co]):  # noqa: UP046
    """Base class of consumers and readers. Receives single messages, lists of messages, or columnar batches."""

    _has_yield_budget = True

    def __init__(self, lifetime: Lifetime, core: ConsumerCore, timeout_s: float, start: Start) -> None:
        self.topic = core.topic
        self._start = parsed_position(start)
        self._lifetime = lifetime
        self._time_slice = lifetime.time_slice
        self._yield_budget: YieldBudget[Message] = YieldBudget(lifetime.time_slice.budgets)
        self._core = core
        self._receive_queue = core.receive_queue
        self._timeout_s = timeout_s
        self._schemas: SchemaReader | None = None

    def _decode_with(self, schema: SchemaLike, schemas: Schemas) -> None:
        """Sets the schema used to decode message values. Must be called before opening. May raise InvalidArgument."""
        from magnetar.client._schema.deserializer import SchemaReader

        core = self._core
        self._schemas = SchemaReader(schema, schemas, lambda: core.changed.set(), core.request_failed)
        self._receive_queue.has_schemas = self._schemas.has_schemas

    # --- lifecycle ---

    async def __aenter__(self) -> Self:
        """Attaches to every shard, so that all messages published after the call returns are received.

        Raises:
            MagnetarError: The consumer or reader could not be opened.
        """
        self._lifetime.begin()
        try:
            await self._core.open(self._check_layout)
        except BaseException:
            self._lifetime.end()
            await self._core.stop()
            raise
        self._lifetime.opened()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            await self.close()
        else:
            # The block's own exception takes precedence over a failure to close.
            try:
                await self.close()
            except MagnetarError:
                return

    async def close(self) -> None:
        """Waits up to the client's timeout for acknowledgements to become durable, then closes.

        A second call does nothing.

        Raises:
            MagnetarError: An acknowledgement that was not awaited has failed.
        """
        if self._lifetime.is_open:
            self._lifetime.check_loop()
            self._core.bursts.inbox.drain()  # Acknowledgements may be waiting for the end of a burst.
        if not self._lifetime.close():
            return
        self._core.changed.set()
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._core.letters_ended(self._timeout_s / 2)
                for finish in [fetcher.finish() for fetcher in self._core.subscription_fetchers]:
                    await EndOf(finish)
                    if finish.error is not None:
                        self._core.request_failed(finish.error)
                await self._core.shards_checked()
        except TimeoutError:
            self._core.request_failed(
                ClusterUnavailable(
                    "the consumer was closed before all acknowledgements were confirmed, so messages may be "
                    f"delivered again (topic=`{self.topic}` subscription=`{self._core.subscription}`)"
                )
            )
        finally:
            self._lifetime.end()
            if self._schemas is not None:
                self._schemas.stop()
            await self._core.stop()
        self._core.raise_failure()

    def _check_layout(self, layout: Layout) -> None:
        """Raises InvalidArgument if the start position is not valid for the topic's shards."""
        offsets = first_offsets(self._start)
        if offsets is not None:
            check_offsets(self.topic, offsets, _parents(layout), resharded=layout.epoch > FIRST_EPOCH)
        if isinstance(self._start, MessageId | After):
            for shard_id in offsets or ():
                self._check_message(shard_id, layout)

    def _check_message(self, shard_id: int, layout: Layout) -> None:
        """Raises InvalidArgument unless a message of this shard is a position in all shards that are read."""
        check_message(self.topic, shard_id, _parents(layout))

    # --- receiving ---

    async def receive(self, timeout: float | None = None) -> Message[ValueT_co]:
        """Returns the next message.

        Args:
            timeout: The maximum wait in seconds. None waits indefinitely.

        Raises:
            TimeoutError: No message arrived within `timeout`.
            ClusterUnavailable: A shard could not be reached within the client's timeout. You can retry the call.
            ConsumerStopped: `stop` was called.
            EndOfTopic: A reader has reached its stop position.
            MagnetarError: An acknowledgement that was not awaited has failed.
        """
        for message in self._yield_budget.messages:
            return message
        if self._can_take_at_once():
            for message in self._receive_queue.messages:
                return message
            if self._load_at_once():
                return next(self._receive_queue.messages)
        await self._yield_if_due()
        return await self._next_message(timeout)

    async def _next_message(self, timeout: float | None) -> Message[ValueT_co]:
        following = await _within(timeout, self._core)
        if following is None and self._core.stopped.is_set():
            raise ConsumerStopped(f"this consumer was stopped (topic=`{self.topic}`)")
        if following is None:
            raise EndOfTopic(f"the reader has delivered everything up to its stop position (topic=`{self.topic}`)")
        return following

    async def receive_batch(self, max_messages: int = 1000, timeout: float | None = None) -> list[Message[ValueT_co]]:
        """Returns the buffered messages, waiting until there is at least one.

        Args:
            max_messages: The maximum number of messages to return. The list ends earlier at about 32 MiB.
            timeout: The maximum wait in seconds. None waits indefinitely.

        Returns:
            The messages. The list is empty after the timeout, or when a reader has reached its stop position.

        Raises:
            ClusterUnavailable: A shard could not be reached within the client's timeout. You can retry the call.
            MagnetarError: An acknowledgement that was not awaited has failed.
        """
        if not 1 <= max_messages <= RECEIVE_MESSAGES_MAX:
            raise InvalidArgument(f"max_messages must be 1 to {RECEIVE_MESSAGES_MAX} (max_messages=`{max_messages}`)")
        self._core.taken_at_once = max_messages
        await self._yield_if_due()
        self._core.check_usable()
        assignment = self._core.assignment
        if (assignment is None or not assignment.is_due) and (taken := self._receive_queue.take(max_messages)):
            return taken
        try:
            first = await _within(timeout, self._core)
        except TimeoutError:
            return []
        if first is None:
            await asyncio.sleep(0)  # Nothing above has waited. Yield, or a calling loop would starve other tasks.
            return []
        return self._receive_queue.take(max_messages, [first])

    def __aiter__(self) -> AsyncIterator[Message[ValueT_co]]:
        return self

    async def __anext__(self) -> Message[ValueT_co]:
        for message in self._yield_budget.messages:
            return message
        if self._can_take_at_once():
            for message in self._receive_queue.messages:
                return message
        await self._yield_if_due()
        following = await self._core.through_outages(self._core.next_message)
        if following is None:
            raise StopAsyncIteration
        return following

    def batches(self) -> AsyncIterator[MessageBatch[ValueT_co]]:
        """Iterates over columnar batches, each from one shard. This is faster than receiving single messages."""
        self._core.taken_at_once = RECEIVE_MESSAGES_MAX
        return _Batches(partial(self._core.through_outages, self._next_batch))

    def _batches_until_outage(self) -> AsyncIterator[MessageBatch[ValueT_co]]:
        self._core.taken_at_once = RECEIVE_MESSAGES_MAX
        return _Batches(self._next_batch)

    async def _next_batch(self) -> MessageBatch | None:
        await self._yield_if_due()
        while True:
            self._core.check_usable()
            if (assignment := self._core.assignment) is not None and assignment.is_due:
                await assignment.announce()
                continue  # The consumer may have failed meanwhile.
            batch = self._receive_queue.take_batch()
            if batch is not None:
                return batch
            if self._core.at_end and not self._receive_queue.is_waiting:
                return None
            await self._core.next_arrival()

    def _can_take_at_once(self) -> bool:
        """Returns whether the caller may take a message now, with no error to raise and nothing to wait for.

        If so, this starts a new yield budget: a few more messages that may be taken without these checks (see
        `_consumer/yield_budget.py`).
        """
        core = self._core
        if core.failure is not None or self._lifetime.over is not None:
            return False
        if (now := time.monotonic()) >= self._time_slice.ends or (
            core.assignment is not None and core.assignment.is_due
        ):
            return False
        if self._has_yield_budget:
            self._yield_budget.begin(now, self._receive_queue.messages)
        return True

    def _load_at_once(self) -> bool:
        """Creates the next messages if a batch is buffered. With single messages, this saves a timer for each."""
        self._core.check_usable()
        return self._receive_queue.load()

    async def _yield_if_due(self) -> None:
        """Yields to other tasks if this task has been receiving for TIME_SLICE_S.

        No message has been taken at this point, so a cancellation loses nothing.
        """
        if 0.0 < self._time_slice.ends <= time.monotonic() and self._receive_queue:
            await asyncio.sleep(0)


def pause_in_s(duration: Duration) -> float:
    """Converts the argument of `pause_subscription` to seconds. Raises InvalidArgument."""
    seconds = wait_seconds_of(duration, time.time)
    return 0.0 if seconds == 0 else pause_ms_of(duration if seconds is None else seconds) / 1000


class Consumer(Receiver[ValueT_co]):
    """Base class of stream and queue consumers, which both belong to a subscription."""

    def __init__(self, lifetime: Lifetime, core: ConsumerCore, timeout_s: float, start: Start) -> None:
        super().__init__(lifetime, core, timeout_s, start)
        self.subscription = core.subscription

    def ack(self, messages: Message | MessageBatch | MessageId | str) -> Acknowledgement:
        """Acknowledges messages, so that they are not redelivered.

        In the task or thread that receives its messages, a stream consumer also acknowledges all earlier messages, as
        `ack_up_to` does. Once several tasks or threads use the consumer, `ack` covers only the given messages, and
        completes when all earlier ones are acknowledged too.

        A stream consumer also accepts a message id. If you acknowledge later, keep only the id, because a message keeps
        its whole batch in memory. A `message.id` from before a seek has no effect, and neither has its text
        `message.id.receipt`. `str(message.id)` names only a position, and is refused if this consumer has received that
        position both before and after a seek.

        A queue consumer acknowledges only the given message, or each message of the given batch.

        Args:
            messages: A message, a batch or a message id.

        Returns:
            An awaitable that completes when the acknowledgement is durable. If it is not awaited and fails, the next
            call on the consumer raises the failure.

        Raises:
            InvalidArgument: The argument has the wrong type, or belongs to another consumer or topic.
        """
        if self._core.failure is not None or self._lifetime.over is not None or get_ident() != self._time_slice.thread:
            self._core.check_usable(outages=False)
        if self._core.key_ordered:
            self._core.run_posted_calls()  # See `BatchSource.run_posted_calls`.
        if isinstance(messages, Message):
            batch = messages._batch
            return Acknowledgement(self._source(batch).ack(batch, messages._index))
        if isinstance(messages, MessageBatch):
            return Acknowledgement(self._source(messages).ack_batch(messages))
        if isinstance(messages, MessageId | str):
            return Acknowledgement(self._ack_position(parsed_id(messages), (), True))
        raise InvalidArgument(
            f"ack() takes a Message, a MessageBatch or a MessageId (type=`{type(messages).__name__}`)"
        )

    def _ack_id(self, id: MessageId | str, unreceived: Sequence[Message], is_cumulative: bool) -> Acknowledgement:
        """Like `ack`, for a call that another thread made before it had received the messages in `unreceived`."""
        self._core.check_usable(outages=False)
        return Acknowledgement(self._ack_position(parsed_id(id), unreceived, is_cumulative))

    def _ack_position(self, id: MessageId, unreceived: Sequence[Message], is_cumulative: bool) -> Completion:
        fetcher = self._core.fetcher_of(id.shard)
        if id.offset is None or (fetcher is None and not self._core.may_have_had(id.shard)):
            raise InvalidArgument(f"this is not the id of a message of this topic (topic=`{self.topic}` id=`{id}`)")
        if fetcher is None:
            return self._core.ack_retired(id.shard)
        if (
            not fetcher.individual
            and (version := cursor_version_of(id))
            and is_outdated(version, fetcher.cursor_version)
        ):
            return nothing_to_do()
        # A bare position may also be from before a seek that happened before this consumer was opened.
        is_bare = isinstance(fetcher, StreamFetcher) and not cursor_version_of(id) and id.offset < fetcher.received_end
        if fetcher.generation or is_bare:
            for messages in (unreceived, self._core.created_messages()):
                first = next((message for message in messages if message._batch.source is fetcher), None)
                if first is not None and first.batch.offsets[first.index] <= id.offset:
                    return nothing_to_do()  # The message was received before a seek and will be redelivered.
        if isinstance(fetcher, StreamFetcher):
            if fetcher.precedes_restart(id):
                return nothing_to_do()
            if not cursor_version_of(id):
                fetcher.refuse_if_ambiguous(id.offset)
            if not is_cumulative:
                return fetcher.ack_only(id.offset, id.offset)
        return fetcher.ack_up_to(id.offset)

    async def pause_subscription(self, duration: Duration) -> None:
        """Pauses the subscription for all its consumers, for example while a service that they call is down.

        The call never shortens a pause, so an operator's pause without an end stays. A consumer of several topics
        pauses the subscription in each, and in those that it discovers during the pause. Calls of several handlers
        share their requests. See `admin.subscriptions.pause`.

        Args:
            duration: How long the pause lasts, such as 30, "5m" or the value of a `Retry-After` header. 0 does nothing.

        Raises:
            InvalidArgument: The duration is invalid.
        """
        await self._begin_pause(duration)

    def _begin_pause(self, duration: Duration) -> Acknowledgement:
        seconds = pause_in_s(duration)
        self._core.check_usable(outages=False)
        return Acknowledgement(self._core.pauses.pause(seconds) if seconds else nothing_to_do())

    def stop(self) -> None:
        """Stops delivery: iteration ends, and `receive` raises ConsumerStopped.

        Messages that the application has already received can still be acknowledged. A queue consumer releases its
        buffered messages to other consumers.
        """
        if self._lifetime.is_open:
            self._lifetime.check_loop()
            self._core.stop_delivery()

    async def seek(self, position: Position) -> None:
        """Moves the subscription to a position. The move is durable when the call returns.

        Messages fetched before the seek are no longer delivered, and acknowledging them has no effect.

        Each shard moves separately, so two consumers that seek at once can leave the shards at different positions.
        `admin.subscriptions.seek` has no such limit. After a split or merge, the call can return shortly before an old
        shard has moved, and other consumers can meanwhile receive messages from its former position.

        Args:
            position: EARLIEST, LATEST, a time or a message id. A message id moves only the cursor of its own shard, and
                that message is delivered again.

        Raises:
            InvalidArgument: The position is invalid.
            RetriableError: The seek was not confirmed in time. After this error, or if the call is cancelled, the
                subscription may or may not move, so seek again.
        """
        self._core.check_usable()
        where = start_position(position)
        shard_id = shard_of(position)
        if shard_id is None:
            for topic_consumer in self._core.by_topic:
                await self._seek_all(topic_consumer, where)
            return
        fetchers = [fetcher for fetcher in self._core.subscription_fetchers if fetcher.shard_id == shard_id]
        if not fetchers and not await self._core.has_had(shard_id):
            raise InvalidArgument(
                f"the message id refers to a shard that this topic does not have (topic=`{self.topic}` "
                f"shard=`{shard_id}`)"
            )
        await _all_sought([fetcher.seek(where) for fetcher in fetchers])

    async def _seek_all(self, topic_consumer: TopicConsumer, where: metadata_pb2.StartPosition) -> None:
        """Seeks on all open shards, including shards that the client discovers during the seek.

        No request is sent for sealed shards. The seek is stored in the subscription's metadata record, where the
        brokers of sealed shards find it. A direct request to those brokers could arrive after the next seek and undo
        it.
        """
        mark = secrets.token_bytes(MARK_BYTES)
        seeks: dict[SubscriptionFetcher, Seek] = {}
        open_fetchers = set(topic_consumer.open_fetchers)
        sealed = [fetcher for fetcher in topic_consumer.subscription_fetchers if fetcher not in open_fetchers]
        with self._core.dropping_once():
            for fetcher in sealed:
                fetcher.seek_above()
        try:
            while fetchers := [fetcher for fetcher in topic_consumer.open_fetchers if fetcher not in seeks]:
                with self._core.dropping_once():
                    seeks.update({fetcher: fetcher.seek(where, mark) for fetcher in fetchers})
                await _all_sought([seeks[fetcher] for fetcher in fetchers])
                await topic_consumer.learn_layout(max(seek.layout_epoch for seek in seeks.values()))
        finally:
            times_sought = max((seek.times_sought for seek in seeks.values()), default=0)
            with self._core.dropping_once():
                for fetcher in sealed:
                    if times_sought:
                        fetcher.seek_above(times_sought)
                    else:
                        fetcher.seek_failed()

    def _source(self, batch: MessageBatch) -> SubscriptionFetcher:
        source = batch.source
        # A consumer has only subscription fetchers. `isinstance` of an abstract class is too slow for every message.
        if source.belongs_to(self._core):
            return source  # type: ignore[return-value]
        raise InvalidArgument(
            "this message came from another consumer: acknowledge it with that consumer, or wait for its redelivery "
            "if that consumer is closed"
        )


class StreamConsumer(Consumer[ValueT_co]):
    """A consumer of a stream subscription.

    Delivery is ordered, acknowledgements are cumulative, and each shard has one active consumer. Create it with
    `Client.stream_consumer`, and use it with `async with`.
    """

    def __init__(self, lifetime: Lifetime, core: ConsumerCore, timeout_s: float, start: Start) -> None:
        super().__init__(lifetime, core, timeout_s, start)
        self._receivers = core.receivers

    # These are not coroutine functions, so that the caller of `create_task(consumer.receive())` is the receiver.

    @markcoroutinefunction
    def receive(self, timeout: float | None = None) -> Coroutine[Any, Any, Message[ValueT_co]]:
        """Returns the next message. See `Receiver.receive`."""
        try:
            if asyncio.current_task() is not self._receivers.latest:
                self._receivers.note()
        except RuntimeError:  # The call comes from another thread.
            self._receivers.note()
        return super().receive(timeout)

    @markcoroutinefunction
    def receive_batch(
        self, max_messages: int = 1000, timeout: float | None = None
    ) -> Coroutine[Any, Any, list[Message[ValueT_co]]]:
        """Returns the buffered messages, waiting until there is at least one. See `Receiver.receive_batch`."""
        self._receivers.note()
        return super().receive_batch(max_messages, timeout)

    def __anext__(self) -> Coroutine[Any, Any, Message[ValueT_co]]:
        if asyncio.current_task() is not self._receivers.latest:
            self._receivers.note()
        return super().__anext__()

    async def _next_batch(self) -> MessageBatch | None:
        self._receivers.note()
        return await super()._next_batch()

    def ack(self, messages: Message | MessageBatch | MessageId | str) -> Acknowledgement:
        """Acknowledges messages, so that they are not redelivered. See `Consumer.ack`."""
        receivers = self._receivers
        if receivers.caller() is receivers.latest and not receivers.is_shared:
            return super().ack(messages)
        assignment = self._core.assignment
        if receivers.is_cumulative(assignment is not None and assignment.is_calling_this):
            return super().ack(messages)
        return self._ack_only(messages)

    def _ack_only(self, messages: Message | MessageBatch | MessageId | str) -> Acknowledgement:
        if isinstance(messages, MessageId | str):
            return self._ack_id(messages, (), False)
        if not isinstance(messages, Message | MessageBatch):
            return super().ack(messages)  # It refuses the type.
        self._core.check_usable(outages=False)
        batch = messages.batch if isinstance(messages, Message) else messages
        first, last = (messages.index, messages.index) if isinstance(messages, Message) else (0, -1)
        source = self._source(batch)
        assert isinstance(source, StreamFetcher)
        if batch.generation != source.generation:
            return Acknowledgement(nothing_to_do())
        return Acknowledgement(source.ack_only(batch.offsets[first], batch.offsets[last]))

    def ack_up_to(self, message: Message | MessageBatch | MessageId | str) -> Acknowledgement:
        """Acknowledges this message and all earlier messages, from any task. See `ack` for the argument and the result.

        The earlier messages are those of its shard and of that shard's ancestors (the shards that were split or merged
        into it). If you process several shards in parallel, finish the ancestors first.
        """
        return super().ack(message)

    async def close(self) -> None:
        """Calls `on_shards` to release all remaining shards, then closes like any other consumer."""
        assignment = self._core.assignment
        try:
            if assignment is not None and self._lifetime.over is None:
                self.stop()
                assignment.lose_all()
                if (
                    not assignment.is_calling_this
                ):  # If `on_shards` itself called `close`, the release is announced when the callback returns.
                    await assignment.announce()
        finally:
            # Close even if the callback fails. Otherwise the consumer would keep its shards.
            await super().close()


def _nacks_if_unseen[MethodT: Callable[..., Acknowledgement]](method: MethodT) -> MethodT:
    """Applies `_nack_if_unseen` to a method's errors, including a TypeError that is raised before its body runs."""

    @wraps(method)
    def guarded(self: QueueConsumer, *arguments: object, **options: object) -> Acknowledgement:
        try:
            return method(self, *arguments, **options)
        except Exception as error:
            for argument in (*arguments, *options.values()):
                self._nack_if_unseen(argument, error)
            raise

    return cast(MethodT, guarded)


class QueueConsumer(Consumer[ValueT_co]):
    """A consumer of a queue subscription: each message goes to one consumer and is acknowledged individually. Create it
    with `Client.queue_consumer`, and use it with `async with`.

        async def handle(message):
            ...

        await queue.run(handle)

    You can also write the loop yourself. An exception then ends the loop unless you catch it:

        async for message in queue:
            async with message:  # ack if the block succeeds, nack if it raises
                ...
    """

    _has_yield_budget = False
    """Makes a queue consumer check before every message whether it should yield to other tasks.

    One of those tasks sends the acknowledgements. If the check were skipped for several slow jobs in a row, their
    acknowledgements would stay unsent, and all of those jobs would run again after a crash.
    """

    async def run(
        self,
        handle: Callable[[Message[ValueT_co]], object],
        *,
        concurrency: int = 8,
        grace: float = 30.0,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
    ) -> None:
        """Calls `handle(message)` for each message, until `stop` is called or the process receives a stop signal.

        A message is acknowledged when the handler returns. If the handler raises, the exception is logged and the
        message is redelivered. If it returns a task or a future, the outcome of that work counts. If an
        operator skips the message, an `async def` handler is cancelled, and a thread can ask `message.skipped`.

        When this method returns, the acknowledgements are durable. If the cluster does not confirm them within the
        client's timeout, closing the consumer waits for them again and then raises an error.

        Args:
            handle: The handler. An `async def` runs in this event loop, and a plain `def` runs in a thread.
            concurrency: The number of messages handled at the same time. With `key_ordered`, messages with the same key
                are handled one after another.
            grace: Seconds that handlers have to finish after the stop. After that, or on a second signal, they are
                cancelled and their messages go to other consumers. A thread cannot be cancelled, so it keeps its
                message until it returns, its `ack_timeout` expires or a second signal arrives.
            stop_on: The stop signals. Handlers that the program installed earlier are called too, and are restored on
                return. Only the main thread receives signals.

        Raises:
            InvalidArgument: An argument is invalid.
            MagnetarError: The consumer is unusable.
        """
        self._core.check_usable(outages=False)
        worker = WorkerTask(self._core, handle, concurrency, grace)
        loop = asyncio.get_running_loop()
        with calling_on(stop_on, lambda: worker.on_signal(loop.call_soon_threadsafe)):
            await worker.run()

    async def close(self) -> None:
        """Closes the consumer. Buffered messages go to other consumers and do not count as delivered."""
        self.stop()
        await super().close()

    @_nacks_if_unseen
    def nack(self, messages: Message | MessageBatch, delay: Duration | None = None) -> Acknowledgement:
        """Negatively acknowledges messages, so that they are redelivered to this or another consumer after a delay.

        Args:
            messages: A message or a batch.
            delay: As for `postpone`. None uses the consumer's `redelivery` backoff.

        Returns:
            An awaitable that completes when the nack is stored.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        delay_s = None if delay is None else delay_in_s(delay, time.time)
        if built := built_source(messages):
            return Acknowledgement(built.record(Outcome("nack", delay_s)))
        if self._core.failure is not None or self._lifetime.over is not None or get_ident() != self._time_slice.thread:
            self._core.check_usable(outages=False)
        if not isinstance(messages, Message | MessageBatch):
            raise InvalidArgument(f"nack() takes a Message or a MessageBatch (type=`{type(messages).__name__}`)")
        self._core.run_posted_calls()  # See `BatchSource.run_posted_calls`.
        if isinstance(messages, Message):
            nacked = self._source(messages.batch).nack(messages.batch, messages.index, delay_s, NACKED)
            messages.batch._note_returned(messages.index)
        else:
            nacked = self._queue_source(messages).nack_batch(messages, delay_s, NACKED)
            messages._note_returned()
        return Acknowledgement(nacked)

    @_nacks_if_unseen
    def postpone(self, messages: Message | MessageBatch, delay: Duration) -> Acknowledgement:
        """Asks the broker to redeliver messages after a delay. Unlike `nack`, this does not count as a failed attempt.

        The messages keep their ids and their `redelivery_count`, and never become dead letters through this call. With
        `key_ordered`, later messages of their keys wait for them. In a handler, make this call and then return.

        Args:
            messages: A message or a batch.
            delay: Seconds, a timedelta, a text such as "10m", or the value of a `Retry-After` header. At most 24 hours.

        Returns:
            An awaitable that completes when the delay is stored.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        delay_s = delay_in_s(delay, time.time)
        if built := built_source(messages):
            return Acknowledgement(built.record(Outcome("postpone", delay_s)))
        self._core.check_usable(outages=False)
        if not isinstance(messages, Message | MessageBatch):
            raise InvalidArgument(f"postpone() takes a Message or a MessageBatch (type=`{type(messages).__name__}`)")
        self._core.run_posted_calls()
        batch = messages.batch.part(messages.index, messages.index + 1) if isinstance(messages, Message) else messages
        postponed = self._queue_source(batch).postpone(batch, delay_s)
        batch._note_returned()
        return Acknowledgement(postponed)

    @_nacks_if_unseen
    def dead_letter(self, message: Message, reason: str | BaseException = "") -> Acknowledgement:
        """Moves a message to the consumer's dead letter topic, so that it is not redelivered.

        This also works after a nack or a failed transaction, but the message may then be redelivered in the meantime.

        Args:
            message: The message.
            reason: A text or an exception to record with the dead letter.

        Returns:
            An awaitable that completes when the dead letter is stored. If that fails, the message is redelivered later.

        Raises:
            InvalidArgument: The consumer was created without `dead_letter`.
        """
        if built := built_source(message):
            return Acknowledgement(built.record(Outcome("dead_letter")))
        self._core.check_usable(outages=False)
        if not isinstance(message, Message):
            raise InvalidArgument(f"dead_letter() takes a Message (type=`{type(message).__name__}`)")
        if not isinstance(reason, str | BaseException):
            raise InvalidArgument(f"the reason must be a str or an exception (type=`{type(reason).__name__}`)")
        source = self._queue_source(message.batch)
        letters = source.letters
        if letters is None:
            raise InvalidArgument("this consumer has no dead letter topic: create it with dead_letter=DeadLetter()")
        text = reason_of(reason) if isinstance(reason, BaseException) else reason
        self._core.run_posted_calls()
        is_returned = source.is_returned(message.batch, message.index)
        _, stored = letters.give_up_one(source, message.batch, message.index, text, is_returned=is_returned)
        message.batch._note_returned(message.index)
        return Acknowledgement(stored)

    def _nack_if_unseen(self, messages: object, error: Exception) -> None:
        """Nacks the messages of a refused call if that call was a callback of the event loop.

        A handler in a thread makes such calls with `call_soon_threadsafe`. It never sees the error, so it would return
        and acknowledge a message that it meant to give back.
        """
        try:
            self._lifetime.check_loop()
        except ClientClosed:
            return  # The call came directly from another thread, which sees the error.
        if self._lifetime.is_open and asyncio.current_task() is None:
            for message in messages.messages(0, len(messages)) if isinstance(messages, MessageBatch) else (messages,):
                if isinstance(message, Message) and message.batch.source.belongs_to(self._core):
                    message._finish(error)

    def _queue_source(self, batch: MessageBatch) -> QueueFetcher:
        source = self._source(batch)
        assert isinstance(source, QueueFetcher)
        return source


class Reader(Receiver[ValueT_co]):
    """Reads a topic without a subscription, so the broker stores no state for it.

    Create it with `Client.reader`, and use it with `async with`.
    """

    def shards(self) -> dict[int, ShardPosition]:
        """Returns the application's position in each shard: `next_offset`, and `at_end` if nothing more is stored.

        The application has received every message before these positions and none after them. Another reader can
        therefore resume with `start={shard: position.next_offset for shard, position in reader.shards().items()}`.
        Every message key is covered by one of the returned shards, even during splits and merges.
        """
        self._core.check_usable(outages=False)
        return topic_consumer_of(self).positions()

    def _check_layout(self, layout: Layout) -> None:
        super()._check_layout(layout)
        unknown = sorted((topic_consumer_of(self).only or frozenset()) - _parents(layout).keys())
        if unknown:
            raise InvalidArgument(f"the topic has no such shard (topic=`{self.topic}` shard=`{unknown[0]}`)")
        if self._start is LATEST:
            # Sealed shards get no more messages.
            topic_consumer_of(self).starts = {shard.shard_id: None for shard in layout.shards if not shard.open}
        offsets = first_offsets(self._start)
        if offsets is not None:
            topic_consumer_of(self).unknown_starts = sorted(offsets.keys() - _parents(layout).keys())
            firsts = first_in_each(offsets, _parents(layout))
            topic_consumer_of(self).starts = {shard_id: _first(offset) for shard_id, offset in firsts.items()}


def _first(offset: int | None) -> metadata_pb2.StartPosition | None:
    if offset is None:
        return None
    return metadata_pb2.StartPosition(offset=offset) if offset else start_position(EARLIEST)


def _parents(layout: Layout) -> dict[int, Sequence[int]]:
    return {shard.shard_id: shard.parents for shard in layout.shards}


def core_of(receiver: Receiver) -> ConsumerCore:
    """Returns the internal state of a consumer or reader, for the blocking client and the project's own tools."""
    return receiver._core


def topic_consumer_of(receiver: Receiver) -> TopicConsumer:
    """Returns the topic consumer of a consumer or reader that has a single topic."""
    [topic_consumer] = receiver._core.by_topic
    return topic_consumer


def stream_consumer(
    cluster: LinkContext[ConsumeStream],
    lifetime: Lifetime,
    topic: str | Sequence[str],
    *,
    subscription: str,
    by_priority: bool,
    start: Start,
    create: bool,
    on_shards: OnShards | None,
    release_timeout: float | timedelta | None = None,
    where: Where | None = None,
) -> StreamConsumer:
    """Builds a stream consumer. Raises InvalidArgument for invalid options."""
    core = consumer_of_topics(
        lifetime,
        topic,
        TopicSettings(
            cluster, partial(StreamFetcher, member=stream_member(release_timeout)), start_of_subscription(start), create
        ),
        by_priority=by_priority,
        subscription=checked_name("subscription", subscription),
        on_shards=on_shards,
    )
    core.where = checked_filter(where)
    return StreamConsumer(lifetime, core, cluster.timeout_s, start)


def queue_consumer(
    cluster: LinkContext[ConsumeStream],
    lifetime: Lifetime,
    topic: str | Sequence[str],
    *,
    subscription: str,
    by_priority: bool,
    key_ordered: bool | None,
    redelivery: Backoff,
    dead_letter: DeadLetter | None,
    ack_timeout: Duration | None,
    producing: LinkContext[ProduceStream],
    prefetch: int | None,
    start: Start,
    create: bool,
    where: Where | None = None,
) -> QueueConsumer:
    """Builds a queue consumer. Raises InvalidArgument for invalid options."""
    if not isinstance(redelivery, Backoff):
        raise InvalidArgument(f"redelivery must be a Backoff, such as Backoff(1, 60) (redelivery=`{redelivery}`)")
    if dead_letter is not None and not isinstance(dead_letter, DeadLetter):
        raise InvalidArgument(
            f"dead_letter must be a DeadLetter, such as DeadLetter(after=5) (dead_letter=`{dead_letter}`)"
        )
    subscription = checked_name("subscription", subscription)
    adapts, prefetch = prefetch is None, ADAPTIVE_PREFETCH_MAX if prefetch is None else prefetch
    if not 1 <= prefetch <= PREFETCH_MAX:
        raise InvalidArgument(f"prefetch must be 1 to {PREFETCH_MAX} (prefetch=`{prefetch}`)")
    kind: Callable[..., QueueFetcher] = QueueFetcher
    if ack_timeout is not None:
        kind = partial(AckTimeoutFetcher, ack_timeout_s=time_in_s("ack_timeout", ack_timeout))

    def letters_for(topic: str) -> DeadLetters | None:
        if dead_letter is None:
            return None
        return DeadLetters(producing, dead_letter, topic, subscription, redelivery.last)

    core = consumer_of_topics(
        lifetime,
        topic,
        TopicSettings(cluster, partial(kind, adapts=adapts), start_of_subscription(start), create, prefetch),
        by_priority=by_priority,
        letters_for=letters_for,
        # A message's ack timeout starts when the message is taken from the receive queue. With an ack timeout, messages
        # are therefore taken one at a time, just as the application asks for them, or for the length of a burst.
        chunk_messages=1 if adapts or ack_timeout is not None else chunk_for(prefetch),
        adapts=adapts,
        subscription=subscription,
        key_ordered=key_ordered,
        redelivery=redelivery,
        has_deadlines=ack_timeout is not None,
        releases_old=adapts,
    )
    if not adapts:
        core.bursts.messages_max = min(core.bursts.messages_max, prefetch // 4)
    core.where = checked_filter(where)
    return QueueConsumer(lifetime, core, cluster.timeout_s, start)


def reader(
    cluster: LinkContext[ConsumeStream],
    lifetime: Lifetime,
    topic: str,
    *,
    start: Start,
    stop: Edge | None,
    by_time: bool,
    shards: frozenset[int] | None,
    prefetch: int | None,
    create: bool | None,
    kind: Callable[..., ReaderFetcher] = ReaderFetcher,
    build: Callable[[Lifetime, ConsumerCore, float, Start], Reader] = Reader,
) -> Reader:
    """Builds a reader. Raises InvalidArgument for invalid options."""
    if prefetch is not None and not 1 <= prefetch <= PREFETCH_MAX:
        raise InvalidArgument(f"prefetch must be 1 to {PREFETCH_MAX} (prefetch=`{prefetch}`)")
    if create is None:
        create = stop is None
    if stop is not None and parsed_position(stop) is not LATEST:
        raise InvalidArgument(f"stop must be None or LATEST (stop=`{stop}`)")
    position = start_position(EARLIEST if isinstance(start, Mapping) else start)
    settings = TopicSettings(cluster, kind, position, create=create, prefetch=prefetch, only=shards)
    core: SingleTopic
    if by_time:
        core = OrderedTopic(lifetime, full_topic(topic), settings, stop_at_end=stop is not None)
    else:
        core = SingleTopic(lifetime, full_topic(topic), ReceiveQueue(), settings, stop_at_end=stop is not None)
    core.bursts.length_s = READER_BURST_S
    return build(lifetime, core, cluster.timeout_s, start)


async def _all_sought(seeks: Sequence[Seek]) -> None:
    """Waits for all seeks to finish, then raises the first failure, if any."""
    failure: MagnetarError | None = None
    for seek in seeks:
        await EndOf(seek)
        failure = failure or seek.error
    if failure is not None:
        raise failure.again()


async def _within(timeout: float | None, core: ConsumerCore) -> Message | None:
    if timeout is None:
        return await core.next_message()
    async with asyncio.timeout(max(FETCH_S if core.demand is not None and core.demand.is_busy else 0.0, timeout)):
        return await core.next_message()


class _Batches:
    """An iterator over deliveries."""

    __slots__ = ("_next",)

    def __init__(self, following: Callable[[], Coroutine[Any, Any, MessageBatch | None]]) -> None:
        self._next = following

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> MessageBatch:
        batch = await self._next()
        if batch is None:
            raise StopAsyncIteration
        return batch
