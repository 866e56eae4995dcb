"""The consumer of one topic: a fetcher for each shard. Fetchers reconnect on their own.

A shard that was split or merged is *sealed*, and is the *parent* of the shards that replace it. Sealed shards have
fetchers too, because they may hold messages that the application has not received. `_fetcher/ancestors.py` decides the
order in which the application receives parent and child shards.
"""

import asyncio
import logging
import math
import os
import random
import secrets
import socket
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Set
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

from magnetar.client._consumer.buffer_watch import BufferWatch
from magnetar.client._consumer.default_start import check_consumer_start
from magnetar.client._consumer.receive_queue import ReceiveQueue
from magnetar.client._consumer.start_offsets import has_key
from magnetar.client._consumer.status import ConsumerStatus
from magnetar.client._consumer.worker import TopicSlot
from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.ancestors import Ancestors, TakenEnd
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._fetcher.shard_fetcher import FetcherCore, FetcherOwner, ReaderFetcher, ShardFetcher
from magnetar.client._fetcher.stream_fetcher import StreamFetcher
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import Layout, ShardLocation
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client._transport.rpc import ADMIN_SERVICE
from magnetar.client.errors import ClusterUnavailable, InvalidArgument, MagnetarError
from magnetar.client.message import Message, MessageBatch
from magnetar.client.positions import (
    EARLIEST,
    LATEST,
    UNFINISHED,
    ReceivedShard,
    ShardPosition,
    position_before,
    start_of_subscription,
    start_position,
)
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.tasks import TaskSet
from magnetar.v1 import controls_pb2, metadata_pb2

RETIRED_MAX = 1_000

BUFFER_BYTES = 32 << 20
"""Receive buffer size of one consumer, in bytes, shared by its shards."""

FETCHER_BYTES_MIN = 2 << 20
FETCHER_MESSAGES = 1_000_000
"""The maximum number of messages that a stream consumer or reader buffers per shard.

Normally the byte limit is reached first.
"""

FIRST_EPOCH = 1
"""The epoch of the layout of a topic whose shards were never split or merged."""

HOST_CHARACTERS_MAX = 64

SEALED_S_MAX = 2.0
"""How long opening a consumer waits for sealed shards.

After that they are opened in the background, because an unavailable old shard must not block consumers.
"""

FIND_PAUSES_S = (0.0, 0.2, 0.8)
"""The pause before each lookup of an unknown shard. There are several, because a broker's layout may be stale."""

OUT_OF_REACH_S = 1.0
"""After this long without a connection to a shard, the client assumes that another consumer may have the shard."""


log = logging.getLogger("magnetar.client")


class FetcherFactory(Protocol):
    """Creates the fetcher for a shard."""

    def __call__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        *,
        messages: int,
        bytes_: int,
    ) -> ShardFetcher: ...


class TopicCore(FetcherCore, Protocol):
    """The parts of `ConsumerCore` that its topics use."""

    receive_queue: ReceiveQueue
    buffer_watch: BufferWatch | None
    behind: list[Callable[[TopicSlot], Iterable[Message]]]

    def created_messages(self) -> list[Message]: ...
    def release(self, messages: Iterable[Message]) -> None: ...
    def caught_up(self) -> None: ...


class TopicSettings(NamedTuple):
    """How one topic is consumed.

    Attributes:
        create: Whether to create a missing topic.
        prefetch: The number of messages to buffer, or None for as many as the byte limit allows.
        only: The shards that a reader reads, or None for all shards.
    """

    cluster: LinkContext[ConsumeStream]
    kind: FetcherFactory
    start: metadata_pb2.StartPosition
    create: bool
    prefetch: int | None = None
    only: frozenset[int] | None = None


class TopicConsumer:
    """Owns the fetchers of a topic's shards, and puts their batches into the consumer's receive queue.

    Args:
        status: Receives the topic's failures.
    """

    def __init__(
        self, core: TopicCore, status: ConsumerStatus, topic: str, settings: TopicSettings, letters: DeadLetters | None
    ) -> None:
        self.core = core
        self.topic = topic
        self.letters = letters
        self.consumer_name = ""
        self.awaits_pause = False
        self.status = status
        self.fetchers: dict[int, ShardFetcher] = {}
        self.starts: Mapping[int, metadata_pb2.StartPosition | None] = {}
        """A reader's start position in each shard, or None to skip the shard.

        Shards that are not listed use the consumer's `start` if they existed when the reader was opened.
        """
        self.unknown_starts: list[int] = []
        """The shards of a reader's start position that the layout lacks."""
        self.key_slot: int | None = None
        """For a reader of one key, the key's slot. Shards that cannot have the key are not read."""
        self.retired = deque[int](maxlen=RETIRED_MAX)
        """The deleted shards that are known to have belonged to the topic."""
        self._cluster, self._kind, self._start, self._create, self._prefetch, self.only = settings
        self._layout = Layout(topic, 0, ())
        self._first = self._open = frozenset[int]()
        self._ancestors = Ancestors()
        self._acknowledged_late = False
        self._unlisten: Callable[[], None] | None = None
        self._tasks = TaskSet()

    # --- lifecycle ---

    def use_fetchers(self, kind: FetcherFactory) -> None:
        """Replaces the kind of fetcher. Must be called before opening."""
        self._kind = kind

    async def open(self, check: Callable[[Layout], None]) -> None:
        """Connects to every open shard. Raises MagnetarError, or whatever `check` raises for the layout."""
        layout = await self._first_layout()
        check(layout)
        if self.unknown_starts:
            await self._cluster.layouts.check_retired(self.topic, self.unknown_starts)
        if self._start.unfinished and not layout.knows_finished:
            await check_consumer_start(self._cluster.brokers, self.topic, self.core.subscription)
        if self.letters is not None:
            await self.letters.open()
        host = socket.gethostname()[:HOST_CHARACTERS_MAX]
        self.consumer_name = f"{host}-{os.getpid()}-{secrets.token_hex(6)}"
        self._first = frozenset(shard.shard_id for shard in self._with_key(layout))
        self._adopt(layout)
        self._unlisten = self._cluster.layouts.listen(self.topic, self._adopt)
        with suppress(TimeoutError):
            async with asyncio.timeout(SEALED_S_MAX):
                await self._opened(self.fetchers.keys)
        await self._opened(lambda: self._open & self.fetchers.keys())
        self._log_start()

    async def _first_layout(self) -> Layout:
        get = partial(self._cluster.layouts.get, self.topic, timeout_s=self._cluster.timeout_s, for_reading=True)
        layout = await get(create=self._create)
        if layout.is_stale and self.core.stop_at_end:
            # This reader would end without an error, and without the shards that the layout lacks.
            return await get(create=self._create, accepts_stale=False)
        return layout

    def _log_start(self) -> None:
        """Logs where the subscription begins, if this consumer has created it."""
        if any(fetcher.created_subscription for fetcher in self.fetchers.values()):
            passed = sum(fetcher.passed_messages for fetcher in self.fetchers.values())
            where = f"after {passed:,} of the stored messages" if passed else "at the topic's oldest message"
            log.info(
                "the new subscription begins %s (topic=`%s` subscription=`%s`)",
                where, self.topic, self.core.subscription,
            )  # fmt: skip

    async def _opened(self, shards: Callable[[], Iterable[int]]) -> None:
        """Waits until the fetchers of these shards are connected, and the client knows all shards of the subscription.

        Raises MagnetarError.
        """
        while True:
            self.status.raise_failure()
            if all(self.fetchers[shard_id].opened_once for shard_id in shards()):
                epoch = max((fetcher.layout_epoch for fetcher in self.fetchers.values()), default=0)
                if epoch <= self._layout.epoch:
                    return
                await self.learn_layout(epoch)
            else:
                await self.status.change()

    @property
    def layout_epoch(self) -> int:
        return self._layout.epoch

    @property
    def has_partitions(self) -> bool:
        return self._layout.has_partitions

    @property
    def is_compacted(self) -> bool:
        return self._layout.requires_keys

    async def learn_layout(self, epoch: int) -> None:
        """Waits until the layout has at least this epoch. Raises ClusterUnavailable."""
        delays = ExponentialBackoff(random.random)
        try:
            async with asyncio.timeout(self._cluster.timeout_s):
                while self._layout.epoch < epoch:
                    try:
                        self._adopt(await self._cluster.layouts.refresh(self.topic))
                    except BrokerError as refused:
                        if refused.final:
                            raise refused.public() from None
                    if self._layout.epoch < epoch:
                        await asyncio.sleep(delays.next_s())
        except TimeoutError:
            raise ClusterUnavailable(
                f"no broker has responded with the topic's current shards (topic=`{self.topic}`)"
            ) from None

    async def find_shards(self, shards: Set[int]) -> None:
        """Looks for shards that another client has seen, which may come from a recent split. Raises MagnetarError."""
        for pause_s in FIND_PAUSES_S:
            if not shards <= self.fetchers.keys():
                await asyncio.sleep(pause_s)
                self._adopt(await self._cluster.layouts.get(self.topic, create=False))

    async def pause_subscription(self, until: float) -> None:
        """Pauses the subscription at least until this time of the event loop. Raises MagnetarError."""
        duration_ms = math.ceil(1000 * (until - asyncio.get_running_loop().time()))
        if duration_ms <= 0:
            return
        request = controls_pb2.PauseSubscriptionRequest(
            topic=self.topic, subscription=self.core.subscription, duration_ms=duration_ms, only_extends=True
        )
        await self._cluster.brokers.call(ADMIN_SERVICE + "PauseSubscription", request.SerializeToString())

    async def stop(self) -> None:
        if self._unlisten is not None:
            self._unlisten()
        for task in self._tasks:
            task.cancel()
        try:
            if self.letters is not None:
                await self.letters.stop()
        finally:
            await asyncio.gather(*(fetcher.stop() for fetcher in self.fetchers.values()))

    @property
    def subscription_fetchers(self) -> list[SubscriptionFetcher]:
        return [fetcher for fetcher in self.fetchers.values() if isinstance(fetcher, SubscriptionFetcher)]

    @property
    def open_shards(self) -> frozenset[int]:
        """The shards that accept new messages, as far as the client knows."""
        return self._open

    @property
    def open_fetchers(self) -> list[SubscriptionFetcher]:
        """The fetchers of the shards that accept new messages, as far as the client knows."""
        return [fetcher for fetcher in self.subscription_fetchers if fetcher.shard_id in self._open]

    def is_caught_up(self, shard_id: int) -> bool:
        """Returns True if the shard's broker has nothing more for this consumer now, or there is no such shard."""
        fetcher = self.fetchers.get(shard_id)
        return fetcher is None or (fetcher.is_caught_up and not self._ancestors.comes_later(shard_id))

    # --- shards ---

    def _adopt(self, layout: Layout, *, is_other_cluster: bool = False) -> None:
        same = layout.same_shards(self._layout)
        if self.key_slot is not None and layout.has_partitions != self._layout.has_partitions:
            same = False  # A topic gets partitions when a Kafka or Pulsar client first uses it.
        if layout.is_older(self._layout) and not is_other_cluster:
            return
        may_come_back = 0 < layout.created_us < self._layout.created_us
        self._layout = layout
        if same:
            return
        self._open = frozenset(shard.shard_id for shard in layout.shards if shard.open)
        read = [shard for shard in self._with_key(layout) if self._is_read(shard.shard_id)]
        self._ancestors.adopt({shard.shard_id: shard.parents for shard in read})
        for location in read:
            if location.shard_id not in self.fetchers:
                fetcher = self.fetchers[location.shard_id] = self._fetcher(location, max(1, len(self._open)))
                self._follow(fetcher, is_new=True)
                fetcher.start()
        retired = self.fetchers.keys() - {shard.shard_id for shard in read}
        self.retired.extend(retired)
        for shard_id in retired:
            fetcher = self.fetchers.pop(shard_id)
            if may_come_back and isinstance(fetcher, ReaderFetcher):
                self.starts = {**self.starts, shard_id: fetcher.start_position}
            fetcher.retire(may_come_back=may_come_back)
            if self.core.assignment is not None:
                self.core.assignment.lose(shard_id)
        if retired:
            self._continue_with(self.fetchers)
        # Wake the application, because a reader may be waiting for a shard that has now been deleted.
        self.status.changed.set()

    def _with_key(self, layout: Layout) -> list[ShardLocation]:
        return [one for one in layout.shards if self.key_slot is None or has_key(layout, one, self.key_slot)]

    def _is_read(self, shard_id: int) -> bool:
        """Returns whether the shard is read. A reader that stops at the end skips shards that appear later."""
        if self.only is not None and shard_id not in self.only:
            return False
        return self.starts.get(shard_id, self._start) is not None and (
            shard_id in self._first or not self.core.stop_at_end
        )

    def positions(self) -> dict[int, ShardPosition]:
        """Returns a reader's position in each shard.

        Every message that the application has not received is at or after these positions, or in a child of these
        shards.
        """
        found: dict[int, ShardPosition] = {}
        for shard_id, fetcher in self.fetchers.items():
            if (
                isinstance(fetcher, ReaderFetcher)
                and self.is_next(shard_id)
                and not self._ancestors.is_followed(shard_id)
            ):
                position = fetcher.position
                # After the end of a sealed shard, the shard's children may have more messages with the same keys.
                at_end = position.at_end and (fetcher.finished or not self._ancestors.has_end(shard_id))
                found[shard_id] = position._replace(at_end=at_end)
        for message in reversed(self.core.created_messages()):
            found[message.batch.shard] = position_before(message)
        return found

    def received(self) -> dict[int, ReceivedShard]:
        """Returns the position in each shard up to which a stream consumer's application has received messages."""
        waiting = {message.batch.shard for message in self.core.created_messages()}
        found: dict[int, ReceivedShard] = {}
        for shard in self._layout.shards:
            fetcher, got_all = self.fetchers.get(shard.shard_id), shard.shard_id not in waiting
            at_end = got_all and fetcher is not None and fetcher.has_given_all
            finished = got_all and self._ancestors.has_end(shard.shard_id)
            found[shard.shard_id] = ReceivedShard(shard.parents, at_end, finished)
        return found

    def may_have_had(self, shard_id: int) -> bool:
        """Returns whether the topic has this shard or may have had it. Split or merged shards are eventually
        deleted."""
        return self._layout.shard(shard_id) is not None or self._layout.epoch > FIRST_EPOCH

    async def has_had(self, shard_id: int) -> bool:
        """Like `may_have_had`, but asks a broker, which recognises the shards of another cluster."""
        if self._layout.shard(shard_id) is None and self.may_have_had(shard_id) and shard_id not in self.retired:
            try:
                await self._cluster.layouts.check_retired(self.topic, [shard_id])
            except InvalidArgument:
                return False
            self.retired.append(shard_id)
        return self.may_have_had(shard_id)

    def _fetcher(self, location: ShardLocation, shards: int) -> ShardFetcher:
        messages = FETCHER_MESSAGES if self._prefetch is None else max(1, self._prefetch // shards)
        bytes_ = self._bytes_for_each(shards)
        fetcher = self._kind(self._cluster, self.topic, location, self, messages=messages, bytes_=bytes_)
        fetcher.topic_created_us = self._layout.created_us
        return fetcher

    def replace_fetcher(self, fetcher: ShardFetcher, layout: Layout) -> None:
        if layout.created_us != self._layout.created_us:
            self._adopt(layout, is_other_cluster=True)
        shard_id = fetcher.shard_id
        if (location := self._layout.shard(shard_id)) is None:
            return  # Adopting the layout has retired the fetcher.
        self.starts = {**self.starts, shard_id: self._later_start}
        fetcher.retire()
        if self.core.assignment is not None:
            self.core.assignment.lose(shard_id)
        successor = self.fetchers[shard_id] = self._fetcher(location, max(1, len(self._open)))
        self._follow(successor, is_new=True)
        successor.start()

    def _bytes_for_each(self, shards: int) -> int:
        return max(FETCHER_BYTES_MIN, BUFFER_BYTES // shards)

    def start_of(self, fetcher: ShardFetcher) -> metadata_pb2.StartPosition:
        # A shard that appears later is a child of shards that were read, so all its messages are new. This matters only
        # for readers: the broker decides where a subscription starts in such a shard.
        is_first = fetcher.shard_id in self._first and not fetcher.opened_once
        return self.starts.get(fetcher.shard_id) or (self._start if is_first else self._later_start)

    @property
    def _later_start(self) -> metadata_pb2.StartPosition:
        """The start after opening. A subscription needs one if a restore or a failover has lost its record."""
        if not self.core.subscription:
            return start_position(EARLIEST)
        skips_history = self._start.unfinished or self._start == start_position(LATEST)
        return start_of_subscription(UNFINISHED if skips_history else EARLIEST)

    def shard_ended(self, fetcher: ShardFetcher) -> None:
        if fetcher.shard_id in self._open:
            self._tasks.spawn(self._discover_children(fetcher.shard_id))

    async def _discover_children(self, ended: int) -> None:
        """Refreshes the layout until it contains the children of the shard that ended.

        One refresh may not be enough, because a broker may respond with a stale layout. Waiting for an update is not
        enough either, because a client that uses very many topics may not get all their layouts pushed.
        """
        delays = ExponentialBackoff(random.random)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._cluster.timeout_s):
                while ended in self._open:
                    try:
                        await self._cluster.layouts.refresh(self.topic)
                    except BrokerError as refused:
                        if refused.final:
                            return
                    await asyncio.sleep(delays.next_s())

    # --- parent and child shards ---

    def took_end(self, fetcher: ShardFetcher, end: TakenEnd) -> None:
        self._continue_with(self._ancestors.took_end(fetcher.shard_id, end))

    def _continue_with(self, shards: Iterable[int]) -> None:
        """Wakes the fetchers of these shards, because the application may now have finished all their ancestors."""
        for shard_id in tuple(shards):
            fetcher = self.fetchers.get(shard_id)
            if fetcher is not None:
                self._follow(fetcher)
                fetcher.wake()

    def _follow(self, fetcher: ShardFetcher, *, is_new: bool = False) -> None:
        seeks = self._ancestors.follow(fetcher.shard_id, is_new=is_new)
        if seeks is not None and isinstance(fetcher, SubscriptionFetcher):
            fetcher.follow(seeks)

    def _unfollow(self, shards: Iterable[int]) -> None:
        for shard_id in shards:
            fetcher = self.fetchers.get(shard_id)
            if isinstance(fetcher, SubscriptionFetcher):
                fetcher.follow(None)

    def is_next(self, shard_id: int) -> bool:
        return self._ancestors.all_taken(shard_id)

    def is_current(self, shard_id: int) -> bool:
        """Returns whether the application has finished receiving the shard's ancestors, but not the shard itself."""
        return self.is_next(shard_id) and not self._ancestors.has_end(shard_id)

    def activity_changed(self, fetcher: ShardFetcher) -> None:
        if not isinstance(fetcher, StreamFetcher):
            return  # Only streams have an active consumer.
        if self.core.assignment is not None and fetcher.is_active and fetcher.shard_id in self._open:
            self.core.assignment.gain(fetcher.shard_id)
            self.status.changed.set()
        self._ancestors.opened(fetcher.shard_id, delivers=fetcher.is_active)
        if not fetcher.is_active:
            self._unfollow(self._ancestors.withdraw(fetcher.shard_id))
            self._follow(fetcher)

    def fetcher_lost(self, fetcher: ShardFetcher) -> None:
        self._ancestors.lost(fetcher.shard_id)
        if self._ancestors.may_lose(fetcher.shard_id):
            self._tasks.spawn(self._withdraw_if_out_of_reach(fetcher))
        if isinstance(fetcher, StreamFetcher) and (seeks := self._ancestors.follow_again(fetcher.shard_id)) is not None:
            fetcher.follow_at_next_open(seeks)

    async def _withdraw_if_out_of_reach(self, fetcher: ShardFetcher) -> None:
        await asyncio.sleep(OUT_OF_REACH_S)
        if not fetcher.is_open:
            self._unfollow(self._ancestors.withdraw(fetcher.shard_id))

    def caught_up(self, fetcher: ShardFetcher) -> None:
        self.core.caught_up()

    def fetcher_moved(self, fetcher: ShardFetcher) -> None:
        self._unfollow(self._ancestors.moved(fetcher.shard_id))

    def acknowledged(self, fetcher: ShardFetcher, floor: int) -> None:
        self._ancestors.acknowledged(fetcher.shard_id, floor)

    def unfinished_ancestors(self, fetcher: ShardFetcher, seeks: int) -> list[ShardFetcher]:
        firsts = self._ancestors.acknowledged_first(fetcher.shard_id, seeks)
        return [self.fetchers[shard_id] for shard_id, _ in firsts if shard_id in self.fetchers]

    def acknowledge_ancestors(self, fetcher: ShardFetcher, seeks: int) -> list[Completion]:
        firsts = self._ancestors.acknowledged_first(fetcher.shard_id, seeks)
        found = ((self.fetchers.get(shard_id), end) for shard_id, end in firsts)
        return [above.acknowledge_end(end) for above, end in found if isinstance(above, SubscriptionFetcher)]

    # --- called by fetchers ---

    def arrived(self, batch: MessageBatch) -> None:
        if self.core.wants_nothing:
            batch.source.dropped(batch, 0)
            batch.source.release(batch)
            return
        if self.core.assignment is not None:
            self.core.assignment.gain(batch.shard)
        kept = batch if self.letters is None else self._without_exhausted(self.letters, batch)
        if kept is not None:
            if self.core.buffer_watch is not None:
                self.core.buffer_watch.arrived(kept)
            self.core.receive_queue.put(kept)
            self.status.changed.set()

    def _without_exhausted(self, letters: DeadLetters, batch: MessageBatch) -> MessageBatch | None:
        """Returns the messages for the application. Messages that used up their attempts become dead letters."""
        source = batch.source
        assert isinstance(source, QueueFetcher)
        kept = letters.without_exhausted(source, batch)
        if kept is None:
            source.dropped(batch, 0)
        elif kept is not batch:
            source.passed(len(batch) - len(kept))
        return kept

    def drop_slots(self, fetcher: ShardFetcher, slots: Set[int]) -> list[MessageBatch]:
        # The queue comes first, because handler threads may meanwhile move messages from there to their worker.
        dropped = self.core.receive_queue.drop_slots(fetcher, slots)
        for behind in self.core.behind:
            for slot in slots:
                self.core.release(behind((self.topic, slot)))
        return dropped

    def acknowledged_late(self, fetcher: ShardFetcher) -> None:
        if not self._acknowledged_late:
            self._acknowledged_late = True
            log.warning(
                "a message was acknowledged out of order, after the cumulative acknowledgement of a later message "
                "had covered it: acknowledge stream messages in order, or use a queue consumer (topic=`%s` "
                "subscription=`%s`)",
                self.topic, self.core.subscription,
            )  # fmt: skip

    def fetcher_opened(self, fetcher: ShardFetcher) -> None:
        self.status.reached(fetcher)
        self.activity_changed(fetcher)
        self.status.changed.set()

    def fetcher_finished(self, fetcher: ShardFetcher) -> None:
        fetcher.abandon()
        self.status.changed.set()

    def fetcher_unreachable(self, fetcher: ShardFetcher, error: MagnetarError) -> None:
        is_opening = self.status.lifetime.over is not None
        if self._ancestors.is_fully_consumed(fetcher.shard_id) or (is_opening and fetcher.shard_id not in self._open):
            return
        self.status.unreachable(fetcher, error)

    def fetcher_failed(self, error: MagnetarError) -> None:
        self.status.fetcher_failed(error)

    def request_failed(self, error: MagnetarError) -> None:
        self.status.request_failed(error)
