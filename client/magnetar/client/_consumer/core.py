"""The core of a consumer or reader: its settings, its receive queue and its status, which all its topics share.

The core owns a `TopicConsumer` for each topic. `SingleTopic` has one, and `multi_topic.SeveralTopics` has any number.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Set
from contextlib import contextmanager
from operator import length_hint
from typing import Any, TypeVar

from magnetar.client._consumer.buffer_watch import BufferWatch
from magnetar.client._consumer.bursts import Bursts
from magnetar.client._consumer.demand import Demand
from magnetar.client._consumer.receive_queue import ReceiveQueue, chunk_for
from magnetar.client._consumer.status import ConsumerStatus
from magnetar.client._consumer.topic_consumer import TopicConsumer, TopicSettings
from magnetar.client._consumer.worker import TopicSlot
from magnetar.client._core.completion import Completion
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.receivers import Receivers
from magnetar.client._fetcher.assignment_task import AssignmentTask, OnShards
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._fetcher.pause_requests import PauseRequests
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._fetcher.shard_fetcher import ReaderFetcher, ShardFetcher
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher, nothing_to_do
from magnetar.client._producer.receipts import EndOf
from magnetar.client._transport.lookup import Layout
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError, RetriableError
from magnetar.client.message import Message, MessageBatch
from magnetar.wire.filters import Filter, filter_text

T = TypeVar("T")

LEAVING_AFTER_S = 2.0
"""How long after `stop()` a consumer tells the brokers that its process may be killed.

If it told them at once, a message could crash any number of workers whose handlers first call `stop()`.
"""

log = logging.getLogger("magnetar.client")


class ConsumerCore(ConsumerStatus, ABC):
    """Collects the batches of all topics in one receive queue, and hands their messages to the application.

    Args:
        topic: The topic, or a description of the topics, for use in errors and logs.
        releases_old: Whether messages that wait long in the buffer are released to other consumers of the queue.

    Attributes:
        stopped: Set by `stop_delivery`. After that the application receives no more messages.

    Raises:
        InvalidArgument: `on_shards` is not a function.
    """

    def __init__(
        self,
        lifetime: Lifetime,
        topic: str,
        receive_queue: ReceiveQueue,
        *,
        subscription: str = "",
        key_ordered: bool | None = False,
        redelivery: Backoff = Backoff(),
        has_deadlines: bool = False,
        releases_old: bool = False,
        stop_at_end: bool = False,
        on_shards: OnShards | None = None,
    ) -> None:
        super().__init__(lifetime)
        self.topic = topic
        self.subscription = subscription
        self.key_ordered = bool(key_ordered)
        """Whether the subscription of any topic is key-ordered."""
        self.inherits_key_order = key_ordered is None
        self.where: Filter = ()
        self._logged_filters: set[Filter] = set()
        self._is_paused = False
        self.is_local = False
        """Whether geo-replication must leave the subscription out, because its user stores offsets of this cluster."""
        self.redelivery = redelivery
        self.receivers = Receivers(of_threads=False)
        self.has_deadlines = has_deadlines
        self.on_overdue: list[Callable[[int, int], None]] = []
        """Worker callbacks, each called with the shard and offset of a message whose ack timeout has expired."""
        self.on_skipped: list[Callable[[ShardFetcher, Set[int]], None]] = []
        """Worker callbacks, each called with a fetcher and the offsets of its messages that were skipped."""
        self.is_leaving = False
        self._leaving_timer: asyncio.TimerHandle | None = None
        self.pauses = PauseRequests(self._pause_topics)
        self.stop_at_end = stop_at_end
        self.taken_at_once = 1
        self.handlers = 0
        """The total concurrency of the workers (`QueueConsumer.run`) that are running."""
        self.slot_messages_max = 0
        self.end_block: Callable[[Message, BaseException | None], None] | None = None
        self.receive_queue = receive_queue
        self.bursts = Bursts(receive_queue, self, has_acks=bool(subscription), has_deadlines=has_deadlines)
        self.behind: list[Callable[[TopicSlot], Iterable[Message]]] = []
        """One callback per worker (`QueueConsumer.run`).

        Each removes and returns the messages of the given slot that its worker has taken but not started to handle.
        """
        self.all_behind: list[Callable[[str], Iterable[Message]]] = []
        """Like `behind`, for all slots of the given topic."""
        self.demand: Demand | None = None
        """Present while the subscription of any topic is a queue with limits."""
        self.keyed_worker = asyncio.Lock()
        """A lock that allows only one worker (`QueueConsumer.run`) in key-ordered mode.

        Without it, two workers could handle the same key concurrently.
        """
        self.stopped = asyncio.Event()
        self.assignment = None if on_shards is None else AssignmentTask(on_shards, self._shard_released)
        self.buffer_watch = (
            BufferWatch(receive_queue, self._release_buffered, self._smallest_buffer) if releases_old else None
        )
        self._drops_once = self._has_void = False
        self._shard_checks: dict[int, asyncio.Task[MagnetarError | None]] = {}

    # --- lifecycle ---

    @abstractmethod
    async def open(self, check: Callable[[Layout], None]) -> None:
        """Opens the topics. Raises MagnetarError, or whatever `check` raises for the layout of a single topic."""

    async def stop(self) -> None:
        if self.buffer_watch is not None:
            self.buffer_watch.stop()
        if self.demand is not None:
            self.demand.stop()
        for check in self._shard_checks.values():
            check.cancel()
        if self._leaving_timer is not None:
            self._leaving_timer.cancel()
        try:
            await self.pauses.stop()
        finally:
            await self._stop_topics()

    @abstractmethod
    async def _stop_topics(self) -> None: ...

    @abstractmethod
    async def _pause_topics(self, until: float) -> None:
        """Pauses the subscription of each topic until this time of the event loop. Raises MagnetarError."""

    def note_other_filter(self, topic: str, where: Filter) -> None:
        if where in self._logged_filters:
            return
        self._logged_filters.add(where)
        details = f"(topic=`{topic}` subscription=`{self.subscription}` filter=`{filter_text(where)[:500]}`)"
        if self.where:
            log.warning(
                "the subscription's filter was replaced, so this consumer gets only what matches both %s", details
            )
        else:
            log.info("the consumer has no `where`, so it uses the filter that the subscription has %s", details)

    # --- all topics as one ---

    @property
    @abstractmethod
    def by_topic(self) -> list[TopicConsumer]:
        """The consumer of each topic."""

    @property
    def all_fetchers(self) -> list[ShardFetcher]:
        return [fetcher for topic in self.by_topic for fetcher in topic.fetchers.values()]

    @property
    def subscription_fetchers(self) -> list[SubscriptionFetcher]:
        return [fetcher for topic in self.by_topic for fetcher in topic.subscription_fetchers]

    def may_have_had(self, shard_id: int) -> bool:
        return any(topic.may_have_had(shard_id) for topic in self.by_topic)

    async def has_had(self, shard_id: int) -> bool:
        """Like `may_have_had`, but asks a broker about an unknown shard. Raises MagnetarError."""
        for topic in list(self.by_topic):
            if await topic.has_had(shard_id):
                return True
        return False

    def ack_retired(self, shard_id: int) -> Completion:
        """Confirms an acknowledgement for a deleted shard, unless the shard belongs to another cluster."""
        if any(shard_id in topic.retired for topic in self.by_topic):
            return nothing_to_do()
        if shard_id not in self._shard_checks:
            self._shard_checks[shard_id] = asyncio.create_task(self._check_shard(shard_id))
        done = Completion()

        def end(check: asyncio.Task[MagnetarError | None]) -> None:
            self._shard_checks.pop(shard_id, None)
            done.end(ClientClosed("the consumer is closed") if check.cancelled() else check.result())
            if done.error is not None and not done.listened:
                self.request_failed(done.error)

        self._shard_checks[shard_id].add_done_callback(end)
        return done

    async def _check_shard(self, shard_id: int) -> MagnetarError | None:
        try:
            if await self.has_had(shard_id):
                return None
        except MagnetarError as error:
            return error
        return InvalidArgument(
            f"this is not the id of a message of this topic in this cluster (topic=`{self.topic}` shard=`{shard_id}`)"
        )

    async def shards_checked(self) -> None:
        """Waits for the outcomes of `ack_retired`."""
        if self._shard_checks:
            await asyncio.wait(self._shard_checks.values())

    async def letters_ended(self, timeout_s: float) -> None:
        """Waits until no dead-letter copy is in flight, for at most `timeout_s`."""
        await asyncio.gather(*(topic.letters.ended(timeout_s) for topic in self.by_topic if topic.letters is not None))

    def fetcher_of(self, shard_id: int) -> SubscriptionFetcher | None:
        found = (topic_consumer.fetchers.get(shard_id) for topic_consumer in self.by_topic)
        return next((fetcher for fetcher in found if isinstance(fetcher, SubscriptionFetcher)), None)

    @property
    def at_end(self) -> bool:
        """Whether delivery was stopped, or a reader that stops at the end has finished every shard."""
        return self.stopped.is_set() or (
            self.stop_at_end and all(isinstance(f, ReaderFetcher) and f.finished for f in self.all_fetchers)
        )

    async def acks_ended(self) -> None:
        """Waits until every acknowledgement made so far has received its response."""
        for completion in [one for fetcher in self.subscription_fetchers for one in fetcher.acks_ended()]:
            await EndOf(completion)

    # --- called by the application ---

    def limit_slots(self, messages_max: int) -> None:
        """Asks the brokers to deliver at most this many unacknowledged messages per slot; 0 removes the limit."""
        self.slot_messages_max = messages_max
        self._wake_fetchers()

    async def through_outages(self, receive: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Calls `receive`, logging and retrying cluster outages. Raises only errors that are fatal to the consumer."""
        while True:
            try:
                return await receive()
            except RetriableError as error:
                assignment = self.assignment
                if self.lifetime.over is not None or (assignment is not None and error is assignment.raised):
                    raise
                log.warning("waiting for the cluster: %s", error)

    async def next_message(self) -> Message | None:
        """Returns the next message, or None if the stop position was reached or `stop` was called."""
        while await self.wait_for_message():
            if (message := self.receive_queue.next_created()) is not None:  # Another thread may have been faster.
                return message
        return None

    async def wait_for_message(self) -> bool:
        """Waits until the receive queue has a message object. Returns False if no more messages will come."""
        queue = self.receive_queue
        while True:
            self.check_usable()
            if (assignment := self.assignment) is not None and assignment.is_due:
                await assignment.announce()
                continue  # The consumer may have failed meanwhile.
            if queue.fetched or length_hint(queue.messages) or queue.load():
                return True
            if self.at_end and not queue.is_waiting:
                return False
            await self.next_arrival()

    def check_usable(self, *, outages: bool = True) -> None:
        """Raises an error if this object is unusable, or if a request that nobody awaited has failed.

        The error of each failed request is raised only once.

        Args:
            outages: Whether to raise for an unreachable shard too. Callers pass False for requests that can stay queued
                until the shard is reachable again.
        """
        self.lifetime.check_loop()
        self.raise_failure(outages=outages)
        self.lifetime.check_open()

    async def next_arrival(self) -> None:
        """Waits for a change while the application waits for a message, and resumes prefetching if it was paused."""
        if self.buffer_watch is not None and self.buffer_watch.is_on_demand:
            self.buffer_watch.is_on_demand = False
            self._wake_fetchers()
        if self.demand is None:
            await self.change()
        else:
            with self.demand.waiting():
                await self.change()

    def created_messages(self) -> list[Message]:
        """Returns `Message` objects that have been created but not yet received by the application.

        The result includes at least the first such message of each shard.
        """
        first = self.receive_queue.first_message
        return [*self.receive_queue.fetched, *(() if first is None else (first,))]

    def pause(self) -> None:
        """Releases the buffered messages of a queue, and requests no more until `resume` is called."""
        self._is_paused = True
        self._release_buffered()

    def resume(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._wake_fetchers()

    def stop_delivery(self) -> None:
        """Stops delivering to the application. Messages that it already holds can still be acknowledged."""
        if not self.stopped.is_set():
            self.stopped.set()
            self.bursts.stop()
            for batch in self.receive_queue.drop_all():
                batch.source.release(batch)
            self._wake_fetchers()
            self.changed.set()
            if self.subscription and self.lifetime.is_open:
                self._leaving_timer = asyncio.get_running_loop().call_later(LEAVING_AFTER_S, self.expect_exit)

    def expect_exit(self) -> None:
        """Tells the brokers that the process may be killed, and that its messages would not be at fault."""
        self.is_leaving = True
        self._wake_fetchers()

    def release(self, messages: Iterable[Message]) -> None:
        """Returns queue messages to the broker, unless the application has already tried to acknowledge or nack them.

        In key-ordered mode, later buffered messages of the same slots are released too.
        """
        behind: dict[QueueFetcher, set[int]] = {}
        for message in messages:
            batch, index, source = message._batch, message._index, message._batch.source
            source.release(batch.part(index, index + 1))
            if self.key_ordered and isinstance(source, QueueFetcher):
                behind.setdefault(source, set()).add(batch.slots[index])
        for source, slots in behind.items():
            source.withhold(slots)

    @contextmanager
    def dropping_once(self) -> Iterator[None]:
        """Defers dropping stale batches until the end of the block, while several fetchers seek.

        Each drop scans the whole receive queue, so one scan for all shards is much cheaper than one per shard. Do not
        await inside the block.
        """
        self._drops_once = True
        try:
            yield
        finally:
            self._drops_once = False
            if self._has_void:
                self._has_void = False
                self.receive_queue.drop_void()

    # --- called by fetchers ---

    def caught_up(self) -> None:
        """Handles a broker's report that a shard has no more messages.

        If the receive queue was holding back batches to wait for that shard, the application is woken.
        """
        if self.receive_queue.is_waiting:
            self.changed.set()

    def check_loop(self) -> None:
        self.lifetime.check_loop()

    def run_posted_calls(self) -> None:
        self.bursts.inbox.drain()

    def expect(self, messages: int) -> None:
        if not self.has_deadlines:
            self.receive_queue.chunk_messages = chunk_for(messages)

    @property
    def takes_joined(self) -> bool:
        return self.receive_queue.takes_joined

    @property
    def wants_nothing(self) -> bool:
        return (
            self.stopped.is_set()
            or self._is_paused
            or (self.buffer_watch is not None and self.buffer_watch.is_on_demand)
        )

    def withdraws_credit(self, fetcher: ShardFetcher) -> bool:
        if self.wants_nothing:
            return self.key_ordered and not (self.stopped.is_set() or self._is_paused)
        return self.demand is not None and not self.demand.wants(fetcher)

    def limits_changed(self) -> None:
        is_limited = any(fetcher.is_limited for fetcher in self._queue_fetchers())
        if is_limited == (self.demand is not None):
            return
        if self.demand is not None:
            self.demand.stop()
        self.demand = Demand(self._queue_fetchers) if is_limited else None
        self._wake_fetchers()
        self.changed.set()  # An application that is waiting asks again, and so shows that it is ready.

    def _queue_fetchers(self) -> list[QueueFetcher]:
        return [fetcher for fetcher in self.all_fetchers if isinstance(fetcher, QueueFetcher)]

    def take_buffered(self, fetcher: ShardFetcher) -> list[MessageBatch]:
        taken = self.receive_queue.drop_source(fetcher)
        self.changed.set()  # Messages that another thread had fetched are in the queue again.
        return taken

    def release_unstarted(self, topic: str) -> None:
        for waiting_behind in self.all_behind:
            self.release(waiting_behind(topic))

    def keep_key_order(self) -> None:
        self.key_ordered = True

    def _wake_fetchers(self) -> None:
        for fetcher in self.all_fetchers:
            fetcher.wake()

    def drop_offsets(self, fetcher: ShardFetcher, offsets: Set[int]) -> list[MessageBatch]:
        dropped = self.receive_queue.drop_offsets(fetcher, offsets)
        self.changed.set()  # Messages that another thread had fetched are in the queue again.
        return dropped

    def _smallest_buffer(self) -> int:
        return 0 if self.handlers else len(self.all_fetchers) * self.taken_at_once

    def _release_buffered(self) -> None:
        for batch in self.receive_queue.drop_all():
            batch.source.release(batch)
        self._wake_fetchers()

    def overdue(self, shard_id: int, offset: int) -> None:
        for callback in self.on_overdue:
            callback(shard_id, offset)

    def skipped(self, fetcher: ShardFetcher, offsets: Set[int]) -> None:
        for callback in self.on_skipped:
            callback(fetcher, offsets)

    def drop_buffered(self, fetcher: ShardFetcher) -> None:
        if self.assignment is None:
            self.receive_queue.drop_from(fetcher)
        else:
            self.withdraw(fetcher)

    def withdraw(self, fetcher: ShardFetcher) -> None:
        self.receive_queue.requeue()
        self.receive_queue.drop_from(fetcher)
        if self.assignment is not None:
            self.assignment.lose(fetcher.shard_id)
            self.changed.set()

    def may_release(self, shard_id: int) -> bool:
        return self.assignment is None or not self.assignment.knows_to_have(shard_id)

    def _shard_released(self, shard_id: int) -> None:
        fetcher = self.fetcher_of(shard_id)
        if fetcher is not None:
            fetcher.release_if_done()

    def drop_void(self) -> None:
        if self._drops_once:
            self._has_void = True
        else:
            self.receive_queue.drop_void()


class SingleTopic(ConsumerCore):
    """The core of a consumer or reader of one topic. A failure of that topic is a failure of the consumer."""

    def __init__(
        self,
        lifetime: Lifetime,
        topic: str,
        receive_queue: ReceiveQueue,
        topic_settings: TopicSettings,
        *,
        letters: DeadLetters | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(lifetime, topic, receive_queue, **settings)
        self.topic_consumer = TopicConsumer(self, self, topic, topic_settings, letters)

    async def open(self, check: Callable[[Layout], None]) -> None:
        await self.topic_consumer.open(check)

    async def _stop_topics(self) -> None:
        await self.topic_consumer.stop()

    async def _pause_topics(self, until: float) -> None:
        await self.topic_consumer.pause_subscription(until)

    @property
    def by_topic(self) -> list[TopicConsumer]:
        return [self.topic_consumer]
