"""The core of a consumer of several topics, with one `TopicConsumer` per topic.

All topics share one receive queue, which serves them round-robin. A topic that fails is logged and skipped, and the
other topics continue. `topic_selection.py` decides which topics are read and where reading starts.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from magnetar.client._consumer.core import ConsumerCore, SingleTopic
from magnetar.client._consumer.demand import HEAD_START_S
from magnetar.client._consumer.multi_topic_queue import MultiTopicQueue
from magnetar.client._consumer.priority_wait import UrgentWait
from magnetar.client._consumer.receive_queue import CHUNK_MESSAGES, ReceiveQueue
from magnetar.client._consumer.status import ConsumerStatus
from magnetar.client._consumer.topic_consumer import BUFFER_BYTES, TopicConsumer, TopicSettings
from magnetar.client._consumer.topic_selection import WantedTopics
from magnetar.client._consumer.topic_watch import TopicWatch
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.names import full_topic
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.lookup import Layout
from magnetar.client.errors import InvalidArgument, MagnetarError, RetriableError, SubscriptionNotFound, TopicNotFound
from magnetar.client.message import MessageBatch
from magnetar.client.positions import EARLIEST, start_of_subscription
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.shielding import shield
from magnetar.runtime.tasks import TaskSet
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire.names import InvalidName
from magnetar.wire.topic_patterns import TopicPatterns, full_pattern, is_pattern

TOPICS_MAX = 1_000
SHARDS_MAX = 5_000
"""Maximum number of shards across all topics. A connection to a broker can have at most 10,000 shards open."""

OPENING_MAX = 100
"""Maximum number of topics that are opened concurrently."""

TOPIC_BYTES_MIN = 128 << 10
"""Minimum buffer size of each shard, in bytes, regardless of the number of shards."""

URGENT_S = 0.1
"""How long other topics wait for a higher-priority topic whose broker has not reported that it is caught up."""

RETRY_S = 1.0
NAMED_MAX = 3
"""Maximum number of topics listed in an error message."""

LettersFor = Callable[[str], DeadLetters | None]
"""Returns the dead-letter producer for a topic. Raises InvalidArgument."""

log = logging.getLogger("magnetar.client")


def consumer_of_topics(
    lifetime: Lifetime,
    topics: str | Sequence[str],
    topic_settings: TopicSettings,
    *,
    by_priority: bool,
    letters_for: LettersFor = lambda topic: None,
    chunk_messages: int = CHUNK_MESSAGES,
    adapts: bool = False,
    **settings: Any,
) -> ConsumerCore:
    """Creates the consumer for a single topic, a list of topics or a pattern.

    Args:
        adapts: Whether the consumer sizes its buffer by the rate at which it handles messages.
        settings: Keyword arguments for `ConsumerCore`.

    Raises:
        InvalidArgument: The topics or settings are invalid.
    """
    several: Sequence[str] = topics if isinstance(topics, list | tuple) else [topics]  # type: ignore[list-item]
    if by_priority and len(several) < 2:
        raise InvalidArgument(
            "by_priority needs a list of topics in descending order of priority: queue_consumer([...])"
        )
    if not 1 <= len(several) <= TOPICS_MAX:
        raise InvalidArgument(f"a consumer can have 1 to {TOPICS_MAX} topics (topics=`{len(several)}`)")
    names = [_full(topic) for topic in several]
    if len(names) == 1 and not is_pattern(names[0]):
        receive_queue, letters = ReceiveQueue(chunk_messages), letters_for(names[0])
        return SingleTopic(lifetime, names[0], receive_queue, topic_settings, letters=letters, **settings)
    return SeveralTopics(
        lifetime, names, topic_settings, by_priority=by_priority, letters_for=letters_for,
        chunk_messages=chunk_messages, adapts=adapts, **settings,
    )  # fmt: skip


def _full(topic: str) -> str:
    if not isinstance(topic, str) or not is_pattern(topic):
        return full_topic(topic)
    try:
        return full_pattern(topic)
    except InvalidName as error:
        raise InvalidArgument(str(error)) from None


class MultiTopicMember(TopicConsumer):
    """Consumes one topic of a multi-topic consumer.

    Until the member is open, its failures affect only the attempt to open it. After that, it forwards failures to the
    multi-topic consumer.
    """

    def __init__(self, whole: SeveralTopics, topic: str, start: metadata_pb2.StartPosition, *, create: bool) -> None:
        """Creates a member of the consumer `whole`. Raises InvalidArgument for invalid settings."""
        settings = whole.topic_settings._replace(start=start, create=create, prefetch=whole.prefetch_for_each())
        status = ConsumerStatus(Lifetime("topic", parent=whole.lifetime))
        super().__init__(whole, status, topic, settings, whole.letters_for(topic))
        self._whole = whole
        self._is_open = False
        self.awaits_pause = whole.has_paused

    async def open(self, check: Callable[[Layout], None]) -> None:
        await super().open(check)
        self.become_open()

    def become_open(self) -> None:
        """Marks the member as open. Shards that are unreachable are opened later."""
        self._is_open = True
        self.status = self._whole
        self.status.changed.set()
        if self.awaits_pause or self._whole.has_paused:
            self._tasks.spawn(self._join_pause())

    async def _join_pause(self) -> None:
        """Extends the consumer's pause to this topic, which did not have the subscription when the pause began."""
        while self._whole.has_paused:
            try:
                await self.pause_subscription(self._whole.pauses.until)
                break
            except MagnetarError as error:
                log.warning("a new topic could not be paused yet (topic=`%s` error=`%s`)", self.topic, error)
                await asyncio.sleep(RETRY_S)
        self.awaits_pause = False
        for fetcher in self.fetchers.values():
            fetcher.wake()

    def _bytes_for_each(self, shards: int) -> int:
        return max(TOPIC_BYTES_MIN, BUFFER_BYTES // (shards * self._whole.number))

    def arrived(self, batch: MessageBatch) -> None:
        self._whole.restart_wait(self.topic)
        super().arrived(batch)

    def fetcher_failed(self, error: MagnetarError) -> None:
        if self._is_open:
            self._whole.topic_failed(self, error)
        else:
            super().fetcher_failed(error)

    def request_failed(self, error: MagnetarError) -> None:
        if isinstance(error, RetriableError):
            self._whole.request_failed(error)
        else:
            log.warning("an acknowledgement failed (topic=`%s` error=`%s`)", self.topic, error)


class SeveralTopics(ConsumerCore):
    """Adds and removes topics as they appear, fail or are deleted.

    Attributes:
        parts: The members for the topics that are open or being opened, by topic name.
        number: The number of topics that share the buffer.
    """

    def __init__(
        self,
        lifetime: Lifetime,
        topics: Sequence[str],
        topic_settings: TopicSettings,
        *,
        by_priority: bool,
        letters_for: LettersFor,
        chunk_messages: int,
        adapts: bool,
        **settings: Any,
    ) -> None:
        """Validates the settings without opening any topic. Raises InvalidArgument."""
        self._ranks: dict[str, int] = {}
        receive_queue = MultiTopicQueue(self._ranks, self._has_to_wait, chunk_messages)
        super().__init__(lifetime, _shown(topics), receive_queue, **settings)
        self.topic_settings = topic_settings
        self._tasks = TaskSet()
        if self.topic_settings.start.HasField("shards"):
            raise InvalidArgument(
                "a consumer of several topics cannot start at a message id: use EARLIEST, LATEST or a time"
            )
        self.letters_for = letters_for
        self._adapts = adapts
        self.parts: dict[str, MultiTopicMember] = {}
        self._topics = tuple(dict.fromkeys(topics))
        self._names = [topic for topic in self._topics if not is_pattern(topic)]
        self.number = max(1, len(self._names))
        self._wanted = WantedTopics(self._names)
        self._by_priority = [TopicPatterns([topic]) for topic in self._topics] if by_priority else []
        self._waits: dict[str, UrgentWait] = {}
        self._wait_timer: asyncio.TimerHandle | None = None
        self._openings: dict[str, asyncio.Task[None]] = {}
        self._at_once = asyncio.Semaphore(OPENING_MAX)
        self._listed = asyncio.Event()
        self._shards: Counter[str] = Counter()
        """How many shards each topic had when it was opened."""
        self._last_failure: MagnetarError | None = None
        """The error that most recently caused a topic to be skipped."""
        for name in self._names:
            letters = letters_for(name)
            if letters is not None and letters.topic in self._names:
                raise InvalidArgument(
                    "the consumer would receive its own dead letters: remove the dead letter topic from its topics, "
                    f"or choose another with DeadLetter(topic=) (topic=`{letters.topic}`)"
                )

    # --- lifecycle ---

    async def open(self, check: Callable[[Layout], None]) -> None:
        """Opens the named topics and the topics that match a pattern. Matching topics may finish opening later.

        Raises:
            MagnetarError: A named topic cannot be read, or no broker reports which topics match.
        """
        watch = TopicWatch(self.topic_settings.cluster.brokers, self._topics, self.subscription, self._learned)
        self._tasks.spawn(self._watch(watch))
        for name in self._names:
            self._begin(name, self.topic_settings.start, create=self.topic_settings.create)
        named = list(self._openings.values())
        try:
            async with asyncio.timeout(self.topic_settings.cluster.timeout_s):
                await self._listed.wait()
                self.raise_failure()
        except TimeoutError:
            raise watch.failure.public() from None
        await _all_done(named)
        while left := len(self._openings):
            await asyncio.wait(self._openings.values(), timeout=self.topic_settings.cluster.timeout_s)
            if len(self._openings) >= left:
                break  # No topic opened within the timeout, so the rest are treated as unreachable.
        if not self.parts:
            log.warning("no topic matches yet, waiting for the first one (topics=`%s`)", self.topic)

    async def _stop_topics(self) -> None:
        tasks = [*self._tasks, *self._openings.values()]
        for task in tasks:
            task.cancel()
        try:
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            parts, self.parts = self.parts, {}
            await shield(asyncio.gather(*(part.stop() for part in parts.values())))

    async def _watch(self, watch: TopicWatch) -> None:
        try:
            await watch.run()
        except BrokerError as refused:
            error = refused.public()
            if self._listed.is_set():
                log.error("the consumer no longer discovers new topics: %s", error)
            else:
                self.request_failed(error)
                self._listed.set()

    # --- adding and removing topics ---

    def _learned(self, response: broker_pb2.WatchTopicsResponse, has_all: bool) -> None:
        if self.stopped.is_set():
            return
        topics = {found.topic: found.created_revision for found in response.topics}
        if has_all:
            ended, found = self._wanted.listed(topics, response.oldest_subscription)
        else:
            ended, found = self._wanted.changed(topics, response.deleted)
        for topic in ended:
            self._last_failure = TopicNotFound(f"the topic was deleted (topic=`{topic}`)")
            self._end(topic)
        self.number = max(1, len(self.parts.keys() | {topic for topic, _ in found}))
        for topic, is_new in found:
            if self._listed.is_set():
                log.info(
                    "the consumer started to read a new topic (topic=`%s` subscription=`%s`)", topic, self.subscription
                )
            self._begin(topic, start_of_subscription(EARLIEST) if is_new else self.topic_settings.start, create=False)
        if response.left_out:
            log.error(
                "%d matching topics are not read because a consumer can have at most %d topics: divide the pattern "
                "among several consumers (topics=`%s`)", response.left_out, TOPICS_MAX, self.topic,
            )  # fmt: skip
        self._listed.set()
        self._fail_without_topics()

    def _begin(self, topic: str, start: metadata_pb2.StartPosition, *, create: bool) -> None:
        ranks = (rank for rank, one in enumerate(self._by_priority) if one.match(topic))
        self._ranks[topic] = next(ranks, 0)
        is_named = not self._listed.is_set() and topic in self._names
        opening = self._open_named(topic, start, create=create) if is_named else self._open_found(topic, start)
        task = self._openings[topic] = asyncio.create_task(opening, name=f"open {topic}")
        task.add_done_callback(lambda _: self._opened_topic(topic, task))

    def _opened_topic(self, topic: str, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()  # Marks the exception as retrieved: only the first failure is raised.
        if self._openings.get(topic) is task:
            del self._openings[topic]
        self._fail_without_topics()

    async def _open_named(self, topic: str, start: metadata_pb2.StartPosition, *, create: bool) -> None:
        """Opens a topic that the application listed by name. Raises MagnetarError."""
        part = MultiTopicMember(self, topic, start, create=create)
        try:
            await self._open_part(part)
        except BaseException:
            await self._close_part(part)
            raise

    async def _open_found(self, topic: str, start: metadata_pb2.StartPosition) -> None:
        while True:
            try:
                part = MultiTopicMember(self, topic, start, create=False)
                try:
                    return await self._open_part(part)
                except (RetriableError, TopicNotFound) as error:
                    # Retry even if the topic was not found, because the broker may have stale metadata. If the topic
                    # really was deleted, the topic watch reports the deletion, which cancels this task.
                    log.warning(
                        "a topic is unreachable; the consumer continues with its other topics (topic=`%s` error=`%s`)",
                        topic,
                        error,
                    )
                    if part.fetchers:
                        return part.become_open()
                    await self._close_part(part)
                    await asyncio.sleep(RETRY_S)
                except BaseException:
                    await self._close_part(part)
                    raise
            except MagnetarError as error:
                return self._leave_out(topic, error)

    async def _open_part(self, part: MultiTopicMember) -> None:
        async with self._at_once:
            self.parts[part.topic] = part
            await part.open(self._check_capacity)

    async def _close_part(self, part: MultiTopicMember) -> None:
        if self.parts.get(part.topic) is part:
            del self.parts[part.topic], self._shards[part.topic]
        await part.stop()

    def _check_capacity(self, layout: Layout) -> None:
        """Raises InvalidArgument if this topic's shards would take the consumer beyond SHARDS_MAX."""
        self._shards[layout.topic] = len(layout.shards)
        if self._shards.total() > SHARDS_MAX:
            del self._shards[layout.topic]
            raise InvalidArgument(
                f"a consumer can have at most {SHARDS_MAX} shards in total: divide the topics among several consumers"
            )

    def topic_failed(self, part: MultiTopicMember, error: MagnetarError) -> None:
        if self.parts.get(part.topic) is not part:
            return
        self._end(part.topic)
        if isinstance(error, TopicNotFound) and self._wanted.exists(part.topic):
            self._begin(part.topic, start_of_subscription(EARLIEST), create=False)
        else:
            self._leave_out(part.topic, error)
        self._fail_without_topics()

    def _leave_out(self, topic: str, error: MagnetarError) -> None:
        log.error(
            "the consumer skips a topic that failed and continues with its other topics (topic=`%s` error=`%s`)",
            topic,
            error,
        )
        self._last_failure = error

    def _fail_without_topics(self) -> None:
        """Fails the consumer if it has only named topics and all of them have failed.

        A consumer with a pattern continues, because new topics may still match.
        """
        has_topics = self.parts or self._openings or len(self._names) < len(self._topics)
        if self._last_failure is not None and not has_topics and self.lifetime.over is None:
            self.fetcher_failed(self._last_failure)

    def _end(self, topic: str) -> None:
        """Forgets the topic."""
        del self._shards[topic]
        self._ranks.pop(topic, None)
        self._waits.pop(topic, None)
        if (opening := self._openings.pop(topic, None)) is not None:
            opening.cancel()
        part = self.parts.pop(topic, None)
        if part is None:
            return
        for shard_id, fetcher in part.fetchers.items():
            self.receive_queue.drop_from(fetcher)
            fetcher.retire()
            if self.assignment is not None:
                self.assignment.lose(shard_id)
        self._tasks.spawn(part.stop())
        self.changed.set()

    # --- pauses ---

    async def _pause_topics(self, until: float) -> None:
        async def pause(part: TopicConsumer) -> None:
            with suppress(TopicNotFound, SubscriptionNotFound):  # The topic is being opened, or was just deleted.
                await part.pause_subscription(until)

        await bounded_map(pause, self.by_topic)

    @property
    def has_paused(self) -> bool:
        """Whether this consumer has paused its subscription, and no operator has resumed it in all topics since."""
        if asyncio.get_running_loop().time() >= self.pauses.until:
            return False
        fetchers = self._queue_fetchers()
        was_resumed = any(one.resumed_at > self.pauses.asked_at for one in fetchers)
        return self.pauses.is_sending or not was_resumed or any(one.is_paused for one in fetchers)

    # --- priorities ---

    def restart_wait(self, topic: str) -> None:
        """Records that the topic has delivered messages.

        Lower-priority topics then get a new timeout to wait for it.
        """
        if (wait := self._waits.get(topic)) is not None:
            wait.delivered(asyncio.get_running_loop().time())

    def _has_to_wait(self, rank: int) -> bool:
        """Returns whether this rank must wait because a higher-priority topic may have messages that have not arrived.

        An empty buffer does not prove that a topic has no messages, because the buffer holds only part of its backlog.
        """
        loop = asyncio.get_running_loop()
        until = now = loop.time()
        for topic, part in self.parts.items():
            if self._ranks[topic] >= rank:
                continue
            if any(fetcher.is_open and not fetcher.is_caught_up for fetcher in part.fetchers.values()):
                # A limited topic is rarely caught up, so a full wait after each of its messages would idle the worker.
                is_limited = any(isinstance(one, QueueFetcher) and one.is_limited for one in part.fetchers.values())
                wait = self._waits.setdefault(topic, UrgentWait(HEAD_START_S if is_limited else URGENT_S))
                until = max(until, wait.until(now))
            else:
                self._waits.pop(topic, None)
        if self._wait_timer is not None:
            self._wait_timer.cancel()
        self._wait_timer = loop.call_at(until, self.changed.set) if until > now else None
        return until > now

    # --- all topics as one ---

    @property
    def by_topic(self) -> list[TopicConsumer]:
        return list(self.parts.values())

    def prefetch_for_each(self) -> int | None:
        """Returns the prefetch limit of each topic.

        A limit that the application set is divided among the topics. Without one, the consumer sizes its buffers by the
        rate at which it handles messages, so the upper bound is not divided.
        """
        if self.topic_settings.prefetch is None or self._adapts:
            return self.topic_settings.prefetch
        return max(1, self.topic_settings.prefetch // self.number)


async def _all_done(tasks: Sequence[asyncio.Task[None]]) -> None:
    """Waits for all tasks, and raises the first failure as soon as it occurs."""
    if tasks:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    for task in tasks:
        if task.done():
            task.result()


def _shown(topics: Sequence[str]) -> str:
    more = len(topics) - NAMED_MAX
    return ", ".join(topics[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
