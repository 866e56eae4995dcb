"""Consumers and readers: they receive from all shards of a topic.

Messages of one shard come in order. There is no order between shards.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import signal
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from datetime import timedelta
from functools import partial
from threading import get_ident
from types import TracebackType
from typing import Any, Self, TypeVar

from magnetar.client._consumer.multi_topic import consumer_of_topics
from magnetar.client._consumer.publish_order_task import OrderedTopicConsumer
from magnetar.client._consumer.receive_queue import ReceiveQueue, chunk_for
from magnetar.client._consumer.start_offsets import check_message, check_offsets, first_in_each
from magnetar.client._consumer.topic_consumer import FIRST_EPOCH, TopicConsumer
from magnetar.client._consumer.worker_task import STOP_SIGNALS, Handler, WorkerTask, calling_on
from magnetar.client._consumer.yield_budget import YieldBudget
from magnetar.client._core.completion import Completion
from magnetar.client._core.dead_letters import DeadLetter, reason_of
from magnetar.client._core.lifetime import Lifetime, OnlyAsync
from magnetar.client._core.names import checked_name, full_topic
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from magnetar.client._fetcher.assignment_task import OnShards
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.nacks import Backoff, delay_in_s
from magnetar.client._fetcher.progress import QueueHoldings, Seek, StreamPosition
from magnetar.client._fetcher.shard_fetcher import ReaderFetcher
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher, nothing_to_do
from magnetar.client._producer.receipts import Acknowledgement, EndOf
from magnetar.client._schema.deserializer import SchemaReader
from magnetar.client._schema.registry import Schemas
from magnetar.client._transport.connection import ConsumeStream, ProduceStream
from magnetar.client._transport.lookup import Layout
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import (
    ClusterUnavailable,
    ConsumerStopped,
    EndOfTopic,
    InvalidArgument,
    MagnetarError,
    RetriableError,
)
from magnetar.client.message import Message, MessageBatch, time_in_s
from magnetar.client.message_id import MessageId
from magnetar.client.positions import (
    EARLIEST,
    LATEST,
    After,
    Edge,
    Position,
    ShardPosition,
    Start,
    first_offsets,
    shard_of,
    start_of_subscription,
    start_position,
)
from magnetar.client.schema import SchemaLike
from magnetar.v1 import metadata_pb2

MARK_BYTES = 16
"""The length of the random mark of a seek."""

PREFETCH_MAX = 1_000_000
ADAPTIVE_PREFETCH_MAX = 1000
RECEIVE_MESSAGES_MAX = 1_000_000


T = TypeVar("T")

log = logging.getLogger("magnetar.client")


class Receiver(OnlyAsync):
    """What consumers and readers share: receiving single messages, lists, or columns."""

    _has_strides = True

    def __init__(self, lifetime: Lifetime, topic_consumer: TopicConsumer, timeout_s: float, start: Start) -> None:
        self.topic = topic_consumer.topic
        self._start = start
        self._lifetime = lifetime
        self._turn = lifetime.turn
        self._yield_budget: YieldBudget[Message] = YieldBudget(lifetime.turn.strides)
        self._topic_consumer = topic_consumer
        self._receive_queue = topic_consumer.receive_queue
        self._timeout_s = timeout_s
        self._schemas: SchemaReader | None = None

    def _decode_with(self, schema: SchemaLike, schemas: Schemas) -> None:
        """Before it is opened: messages have values. Raises InvalidArgument."""
        topic_consumer = self._topic_consumer
        self._schemas = SchemaReader(
            schema, schemas, lambda: topic_consumer.changed.set(), topic_consumer.request_failed
        )
        self._receive_queue.has_schemas = self._schemas.has_schemas

    # --- life ---

    async def __aenter__(self) -> Self:
        """On return it is open at every shard, so that it gets everything published from now on. Raises
        MagnetarError."""
        self._lifetime.begin()
        try:
            await self._topic_consumer.open(self._check_layout)
        except BaseException:
            self._lifetime.end()
            await self._topic_consumer.stop()
            raise
        self._lifetime.opened()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            await self.close()
        else:
            # The error of the block is raised.
            try:
                await self.close()
            except MagnetarError:
                return

    async def close(self) -> None:
        """Wait until acknowledgements are durable, at most the client's timeout, and close. A second call does nothing.

        Raises the failure of an acknowledgement that was not awaited.
        """
        if not self._lifetime.close():
            return
        self._topic_consumer.changed.set()
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._topic_consumer.letters_ended(self._timeout_s / 2)
                for finish in [fetcher.finish() for fetcher in self._topic_consumer.subscription_fetchers]:
                    await EndOf(finish)
                    if finish.error is not None:
                        self._topic_consumer.request_failed(finish.error)
        except TimeoutError:
            self._topic_consumer.request_failed(
                ClusterUnavailable(
                    f"the consumer was closed before all acknowledgements were confirmed, so messages may be delivered "
                    f"again: topic=`{self.topic}` subscription=`{self._topic_consumer.subscription}`"
                )
            )
        finally:
            self._lifetime.end()
            if self._schemas is not None:
                self._schemas.stop()
            await self._topic_consumer.stop()
        self._topic_consumer.raise_failure()

    def _check_layout(self, layout: Layout) -> None:
        """Raises InvalidArgument if the start is not possible with the topic's shards."""
        offsets = first_offsets(self._start)
        if offsets is not None:
            check_offsets(self.topic, offsets, _parents(layout), cut=layout.epoch > FIRST_EPOCH)
        if isinstance(self._start, MessageId | After):
            for shard_id in offsets or ():
                check_message(self.topic, shard_id, _parents(layout))

    # --- receiving ---

    async def receive(self, timeout: float | None = None) -> Message:
        """The next message. Waits at most `timeout` seconds; None: without limit.

        Raises TimeoutError; ClusterUnavailable if a shard was not reached within the client's timeout, and the next
        call continues; or the failure of an acknowledgement that was not awaited.
        """
        for message in self._yield_budget.messages:
            return message
        if self._go_on_at_once():
            for message in self._receive_queue.messages:
                return message
        await self._take_turns()
        following = await _within(timeout, self._next_message())
        if following is None and self._topic_consumer.stopped.is_set():
            raise ConsumerStopped(f"this consumer was stopped: topic=`{self.topic}`")
        if following is None:
            raise EndOfTopic(f"the reader has delivered everything up to its stop: topic=`{self.topic}`")
        return following

    async def receive_batch(self, max_messages: int = 1000, timeout: float | None = None) -> list[Message]:
        """The messages that are buffered, at most `max_messages`. Waits at most `timeout` seconds until there is one.

        Returns an empty list after the timeout, and at the stop of a reader. Raises as `receive`, but no TimeoutError.
        """
        if not 1 <= max_messages <= RECEIVE_MESSAGES_MAX:
            raise InvalidArgument(f"max_messages must be 1 to {RECEIVE_MESSAGES_MAX}: max_messages=`{max_messages}`")
        self._topic_consumer.taken_at_once = max_messages
        await self._take_turns()
        self._raise_failure()
        shares = self._topic_consumer.shares
        if (shares is None or not shares.is_due) and (taken := self._receive_queue.take(max_messages)):
            return taken
        try:
            first = await _within(timeout, self._next_message())
        except TimeoutError:
            return []
        if first is None:
            await asyncio.sleep(0)  # A loop around this call would keep all other tasks from running.
            return []
        return self._receive_queue.take(max_messages, [first])

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        for message in self._yield_budget.messages:
            return message
        if self._go_on_at_once():
            for message in self._receive_queue.messages:
                return message
        await self._take_turns()
        following = await self._through_outages(self._next_message)
        if following is None:
            raise StopAsyncIteration
        return following

    async def _through_outages(self, receive: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """As `receive`, but a cluster that does not answer is logged. Raises only what ends the consumer."""
        while True:
            try:
                return await receive()
            except RetriableError as error:
                shares = self._topic_consumer.shares
                if self._lifetime.over is not None or (shares is not None and error is shares.raised):
                    raise
                log.warning("waiting for the cluster: %s", error)

    def batches(self) -> AsyncIterator[MessageBatch]:
        """Iterate over deliveries as columns, each from one shard: faster than single messages."""
        self._topic_consumer.taken_at_once = RECEIVE_MESSAGES_MAX
        return _Batches(self._next_batch)

    async def _next_message(self) -> Message | None:
        """None: everything up to the stop was received, or `stop` was called."""
        while True:
            self._raise_failure()
            if (shares := self._topic_consumer.shares) is not None and shares.is_due:
                await shares.announce()
                continue  # The consumer may have failed meanwhile.
            for message in self._receive_queue.messages:
                return message
            if not self._receive_queue.load():
                if self._topic_consumer.at_end and not self._receive_queue.is_waiting:
                    return None
                await self._topic_consumer.next_arrival()

    async def _next_batch(self) -> MessageBatch | None:
        await self._take_turns()
        while True:
            self._raise_failure()
            if (shares := self._topic_consumer.shares) is not None and shares.is_due:
                await shares.announce()
                continue  # The consumer may have failed meanwhile.
            batch = self._receive_queue.take_batch()
            if batch is not None:
                return batch
            if self._topic_consumer.at_end and not self._receive_queue.is_waiting:
                return None
            await self._topic_consumer.next_arrival()

    def _go_on_at_once(self) -> bool:
        """Returns whether the caller may take a message now: it has nothing to raise or wait for. Begins a stride."""
        topic_consumer = self._topic_consumer
        if topic_consumer.failure is not None or self._lifetime.over is not None:
            return False
        if (now := time.monotonic()) >= self._turn.ends or (
            topic_consumer.shares is not None and topic_consumer.shares.is_due
        ):
            return False
        if self._has_strides:
            self._yield_budget.begin(now, self._receive_queue.messages)
        return True

    async def _take_turns(self) -> None:
        """Let other tasks run if this one has received for TIME_SLICE_S. Nothing is taken yet that a cancellation
        loses."""
        if 0.0 < self._turn.ends <= time.monotonic() and self._receive_queue:
            await asyncio.sleep(0)

    def _raise_failure(self, *, outages: bool = True) -> None:
        """Raises a failure that was not awaited, once, or the reason why this cannot be used.

        outages: also if a shard is out of reach. What needs no answer now is sent later.
        """
        self._lifetime.check_loop()
        self._topic_consumer.raise_failure(outages=outages)
        self._lifetime.check_open()


class Consumer(Receiver):
    """What stream and queue consumers share: a subscription."""

    def __init__(self, lifetime: Lifetime, topic_consumer: TopicConsumer, timeout_s: float, start: Start) -> None:
        super().__init__(lifetime, topic_consumer, timeout_s, start)
        self.subscription = topic_consumer.subscription

    def ack(self, messages: Message | MessageBatch | MessageId) -> Acknowledgement:
        """Acknowledge messages, so that they are not delivered again. `await` the result if that must be durable.

        A stream acknowledges the message and everything before it in its shard, and in the shards that were split or
        merged into it: finish those first if you work on several shards in parallel. The id is enough: keep that if you
        acknowledge later, as a message keeps its whole batch in memory. A queue acknowledges only the message, or each
        one of the batch. The next call raises the failure of an acknowledgement that was not awaited.
        """
        if (
            self._topic_consumer.failure is not None
            or self._lifetime.over is not None
            or get_ident() != self._turn.thread
        ):
            self._raise_failure(outages=False)
        if isinstance(messages, Message):
            batch = messages.batch
            return Acknowledgement(self._source(batch).ack(batch, messages.index))
        if isinstance(messages, MessageBatch):
            return Acknowledgement(self._source(messages).ack_batch(messages))
        if isinstance(messages, MessageId):
            return Acknowledgement(self._ack_up_to(messages))
        raise InvalidArgument(f"ack() takes a Message, a MessageBatch or a MessageId: `{type(messages).__name__}`")

    def _ack_up_to(self, id: MessageId) -> Completion:
        fetcher = self._topic_consumer.fetcher_of(id.shard)
        if id.offset is None or (fetcher is None and not self._topic_consumer.may_have_had(id.shard)):
            raise InvalidArgument(f"this is not the id of a message of this topic: topic=`{self.topic}` id=`{id}`")
        if fetcher is None:
            return nothing_to_do()  # Its shard was acknowledged to the end, and deleted.
        if fetcher.generation and any(
            message.batch.source is fetcher and message.batch.offsets[message.index] <= id.offset
            for message in self._topic_consumer.created_messages()
        ):
            return nothing_to_do()  # It was received before a seek, and comes again.
        return fetcher.ack_up_to(id.offset)

    def stop(self) -> None:
        """Deliver nothing more: iteration ends, and `receive` raises ConsumerStopped.

        What the user has can still be acknowledged. What a queue has buffered goes to other consumers.
        """
        if self._lifetime.is_open:
            self._lifetime.check_loop()
            self._topic_consumer.stop_delivery()

    async def seek(self, position: Position) -> None:
        """Move the subscription to EARLIEST, LATEST, a time or a message. The move is durable on return.

        A message is delivered again, and only its shard moves. Messages from before the seek are no longer delivered,
        and acknowledging them does nothing. Raises InvalidArgument, RetriableError. After the latter, or if the call is
        cancelled, the subscription may or may not move: seek again.
        """
        self._raise_failure()
        where = start_position(position)
        shard_id = shard_of(position)
        if shard_id is None:
            for topic_consumer in self._topic_consumer.by_topic:
                await self._seek_all(topic_consumer, where)
            return
        fetchers = [fetcher for fetcher in self._topic_consumer.subscription_fetchers if fetcher.shard_id == shard_id]
        if not fetchers and not self._topic_consumer.may_have_had(shard_id):
            raise InvalidArgument(f"the message is of no shard of this topic: topic=`{self.topic}` shard=`{shard_id}`")
        await _all_sought([fetcher.seek(where) for fetcher in fetchers])

    async def _seek_all(self, topic_consumer: TopicConsumer, where: metadata_pb2.StartPosition) -> None:
        """Move all open shards, also those that the client hears of meanwhile.

        The move is stored with the subscription, and brokers of sealed shards follow it. A request to them could come
        late, after the next seek, and undo it.
        """
        mark = secrets.token_bytes(MARK_BYTES)
        seeks: dict[SubscriptionFetcher, Seek] = {}
        open_fetchers = set(topic_consumer.open_fetchers)
        sealed = [fetcher for fetcher in topic_consumer.subscription_fetchers if fetcher not in open_fetchers]
        with topic_consumer.dropping_once():
            for fetcher in sealed:
                fetcher.seek_above()
        try:
            while fetchers := [fetcher for fetcher in topic_consumer.open_fetchers if fetcher not in seeks]:
                with topic_consumer.dropping_once():
                    seeks.update({fetcher: fetcher.seek(where, mark) for fetcher in fetchers})
                await _all_sought([seeks[fetcher] for fetcher in fetchers])
                await topic_consumer.learn_layout(max(seek.layout_epoch for seek in seeks.values()))
        finally:
            times_sought = max((seek.times_sought for seek in seeks.values()), default=0)
            with topic_consumer.dropping_once():
                for fetcher in sealed:
                    if times_sought:
                        fetcher.seek_above(times_sought)
                    else:
                        fetcher.seek_failed()

    def _source(self, batch: MessageBatch) -> SubscriptionFetcher:
        source = batch.source
        if isinstance(source, SubscriptionFetcher) and source.belongs_to(self._topic_consumer):
            return source
        raise InvalidArgument(
            "this message came from another consumer: acknowledge it there, or if that is closed, when it comes again"
        )


class StreamConsumer(Consumer):
    """A consumer of a stream subscription: ordered and acknowledged cumulatively, with one active consumer for each
    shard. Create it with `Client.stream_consumer`, and use it with `async with`."""

    def ack_up_to(self, message: Message | MessageBatch | MessageId) -> Acknowledgement:
        """Acknowledge this message and everything before it in its shard: as `ack`, whose name does not say so."""
        return self.ack(message)

    async def close(self) -> None:
        """As for every consumer. Before that, `on_shards` is called with all shards that are left."""
        shares = self._topic_consumer.shares
        try:
            if shares is not None and self._lifetime.over is None:
                self.stop()
                shares.lose_all()
                if not shares.is_calling_this:  # Else the call for which that returns announces it.
                    await shares.announce()
        finally:
            # Else a consumer whose function fails would keep its shards.
            await super().close()


class QueueConsumer(Consumer):
    """A consumer of a queue subscription: each message goes to one consumer and is acknowledged individually. Create it
    with `Client.queue_consumer`, and use it with `async with`.

        async def handle(message):
            ...

        await queue.run(handle)

    Or in a loop of your own, which an error ends unless you catch it:

        async for message in queue:
            async with message:  # ack if the block succeeds, nack if it raises
                ...
    """

    _has_strides = False
    """Acknowledgements never wait behind several slow jobs: after a crash, all those would be done again."""

    async def run(
        self,
        handle: Handler,
        *,
        concurrency: int = 8,
        grace: float = 30.0,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
    ) -> None:
        """Call `handle(message)` for each message, until `stop` is called or the process gets one of these signals.

        A message is acknowledged when the handler returns. If it raises, the exception is logged and the message is
        delivered again. An `async def` runs in this event loop, a plain `def` in a thread.

        concurrency  messages that are handled at once; with `key_ordered`, those of a key one after the other
        grace        seconds that handlers have to end after the stop. Then, or at a second signal, they are cancelled,
                     and other consumers get their messages. A thread cannot be cancelled
        stop_on      signals; their former handlers are back on return. Only the main thread gets signals

        On return, what was acknowledged is durable. If the cluster does not confirm it within the client's timeout,
        closing the consumer waits again, and raises. Raises InvalidArgument, and MagnetarError if the consumer
        cannot be used.
        """
        self._raise_failure()
        worker = WorkerTask(self, self._topic_consumer, handle, concurrency, grace)
        loop = asyncio.get_running_loop()
        with calling_on(stop_on, lambda: loop.call_soon_threadsafe(worker.signalled)):
            await worker.run()

    async def close(self) -> None:
        """As for every consumer. What is buffered goes to others, and does not count as delivered."""
        self.stop()
        await super().close()

    def nack(self, messages: Message | MessageBatch, delay: float | timedelta | None = None) -> Acknowledgement:
        """Give messages back. They are delivered again, to this or another consumer, after the delay.

        delay   seconds or a timedelta, at most 24 hours; None: as the consumer's `redelivery` says

        `await` the result until that is stored. Raises InvalidArgument; OrderRefused if the cluster's level does not
        allow delays yet.
        """
        delay_s = None if delay is None else delay_in_s(delay)
        if (
            self._topic_consumer.failure is not None
            or self._lifetime.over is not None
            or get_ident() != self._turn.thread
        ):
            self._raise_failure(outages=False)
        if not isinstance(messages, Message | MessageBatch):
            raise InvalidArgument(f"nack() takes a Message or a MessageBatch: type=`{type(messages).__name__}`")
        if isinstance(messages, Message):
            return Acknowledgement(self._source(messages.batch).nack(messages.batch, messages.index, delay_s))
        return Acknowledgement(self._source(messages).nack_batch(messages, delay_s))

    def dead_letter(self, message: Message, reason: str | BaseException = "") -> Acknowledgement:
        """Give a message up: it goes to the consumer's dead letter topic, with this reason, and does not come again.

        `await` the result until that is stored. If it fails, the message is delivered again later. Raises
        InvalidArgument if the consumer has no `dead_letter`.
        """
        self._raise_failure(outages=False)
        if not isinstance(message, Message):
            raise InvalidArgument(f"dead_letter() takes a Message: type=`{type(message).__name__}`")
        if not isinstance(reason, str | BaseException):
            raise InvalidArgument(f"the reason must be a str or an exception: type=`{type(reason).__name__}`")
        source = self._source(message.batch)
        letters = source.letters
        if letters is None:
            raise InvalidArgument("this consumer has no dead letter topic: create it with dead_letter=DeadLetter()")
        text = reason_of(reason) if isinstance(reason, BaseException) else reason
        return Acknowledgement(letters.give_up_one(source, message.batch, message.index, text)[1])


class Reader(Receiver):
    """Reads a topic without a subscription: the broker keeps nothing about it. Create it with `Client.reader`, and use
    it with `async with`."""

    def shards(self) -> dict[int, ShardPosition]:
        """How far its user is in each shard: `next_offset`, and `at_end` if nothing more is stored.

        The user has everything before these positions, and nothing behind them. So another reader goes on there with
        `start={shard: position.next_offset for shard, position in reader.shards().items()}`. Each key belongs to one of
        these shards, also while shards are split and merged.
        """
        self._raise_failure(outages=False)
        return self._topic_consumer.positions()

    def _check_layout(self, layout: Layout) -> None:
        super()._check_layout(layout)
        unknown = sorted((self._topic_consumer.only or frozenset()) - _parents(layout).keys())
        if unknown:
            raise InvalidArgument(f"the topic has no such shard: topic=`{self.topic}` shard=`{unknown[0]}`")
        if self._start is LATEST:
            # Sealed shards get no more messages.
            self._topic_consumer.starts = {shard.shard_id: None for shard in layout.shards if not shard.open}
        offsets = first_offsets(self._start)
        if offsets is not None:
            firsts = first_in_each(offsets, _parents(layout))
            self._topic_consumer.starts = {shard_id: _first(offset) for shard_id, offset in firsts.items()}


def _first(offset: int | None) -> metadata_pb2.StartPosition | None:
    if offset is None:
        return None
    return metadata_pb2.StartPosition(offset=offset) if offset else start_position(EARLIEST)


def _parents(layout: Layout) -> dict[int, Sequence[int]]:
    return {shard.shard_id: shard.parents for shard in layout.shards}


def topic_consumer_of(consumer: Consumer) -> TopicConsumer:
    """For `magnetar consume --no-wait`, which asks it what still comes."""
    return consumer._topic_consumer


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
) -> StreamConsumer:
    """Raises InvalidArgument."""
    topic_consumer = consumer_of_topics(
        cluster,
        lifetime,
        topic,
        partial(SubscriptionFetcher, progress=StreamPosition),
        by_priority=by_priority,
        start=start_of_subscription(start),
        create=create,
        subscription=checked_name("subscription", subscription),
        on_shards=on_shards,
    )
    return StreamConsumer(lifetime, topic_consumer, cluster.timeout_s, start)


def queue_consumer(
    cluster: LinkContext[ConsumeStream],
    lifetime: Lifetime,
    topic: str | Sequence[str],
    *,
    subscription: str,
    by_priority: bool,
    key_ordered: bool,
    redelivery: Backoff,
    dead_letter: DeadLetter | None,
    ack_timeout: float | timedelta | None,
    producing: LinkContext[ProduceStream],
    prefetch: int | None,
    start: Start,
    create: bool,
) -> QueueConsumer:
    """Raises InvalidArgument."""
    if not isinstance(redelivery, Backoff):
        raise InvalidArgument(f"redelivery must be a Backoff, such as Backoff(1, 60): redelivery=`{redelivery}`")
    if dead_letter is not None and not isinstance(dead_letter, DeadLetter):
        raise InvalidArgument(f"dead_letter must be a DeadLetter, such as DeadLetter(after=5): `{dead_letter}`")
    subscription = checked_name("subscription", subscription)
    adapts, prefetch = prefetch is None, ADAPTIVE_PREFETCH_MAX if prefetch is None else prefetch
    if not 1 <= prefetch <= PREFETCH_MAX:
        raise InvalidArgument(f"prefetch must be 1 to {PREFETCH_MAX}: prefetch=`{prefetch}`")
    kind: Callable[..., SubscriptionFetcher] = SubscriptionFetcher
    if ack_timeout is not None:
        kind = partial(AckTimeoutFetcher, ack_timeout_s=time_in_s("ack_timeout", ack_timeout))

    def letters_for(topic: str) -> DeadLetters | None:
        if dead_letter is None:
            return None
        return DeadLetters(producing, dead_letter, topic, subscription, redelivery.last)

    topic_consumer = consumer_of_topics(
        cluster,
        lifetime,
        topic,
        partial(kind, progress=QueueHoldings, adapts=adapts),
        by_priority=by_priority,
        letters_for=letters_for,
        start=start_of_subscription(start),
        create=create,
        # A message's time begins when the user gets it, so each is taken by itself.
        chunk_messages=1 if adapts or ack_timeout is not None else chunk_for(prefetch),
        adapts=adapts,
        subscription=subscription,
        key_ordered=bool(key_ordered),
        redelivery=redelivery,
        has_deadlines=ack_timeout is not None,
        prefetch=prefetch,
        shares_old=adapts and not key_ordered,
    )
    return QueueConsumer(lifetime, topic_consumer, cluster.timeout_s, start)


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
) -> Reader:
    """Raises InvalidArgument."""
    if prefetch is not None and not 1 <= prefetch <= PREFETCH_MAX:
        raise InvalidArgument(f"prefetch must be 1 to {PREFETCH_MAX}: prefetch=`{prefetch}`")
    if stop is not None and stop is not LATEST:
        raise InvalidArgument(f"stop must be None or LATEST: stop=`{stop}`")
    kind: Callable[..., TopicConsumer] = (
        OrderedTopicConsumer if by_time else partial(TopicConsumer, receive_queue=ReceiveQueue())
    )
    topic_consumer = kind(
        cluster,
        lifetime,
        full_topic(topic),
        ReaderFetcher,
        start=start_position(EARLIEST if isinstance(start, Mapping) else start),
        create=False,
        stop_at_end=stop is LATEST,
        prefetch=prefetch,
        only=shards,
    )
    return Reader(lifetime, topic_consumer, cluster.timeout_s, start)


async def _all_sought(seeks: Sequence[Seek]) -> None:
    """Wait for all of them. Raises the first failure."""
    failure: MagnetarError | None = None
    for seek in seeks:
        await EndOf(seek)
        failure = failure or seek.error
    if failure is not None:
        raise failure.again()


async def _within(timeout: float | None, work: Coroutine[Any, Any, Message | None]) -> Message | None:
    if timeout is None:
        return await work
    async with asyncio.timeout(max(0.0, timeout)):
        return await work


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
