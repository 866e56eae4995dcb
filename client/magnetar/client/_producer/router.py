"""The core of a producer: its shard producers, its identity and its budget of unconfirmed bytes.

A key hashes to one of 65,536 *slots*, and the topic's *layout* assigns a range of slots to each shard. Each shard has a
`ShardProducer`, whose *outbox* holds the unsent batches. The rules are:

1. The open shards of a layout cover each slot exactly once, and so do the shard producers. A layout that does not cover
   all slots, as happens between sealing a shard and opening its children, is ignored, and messages wait where they are.
2. Every accepted message completes: it is either stored once, or fails with an error that says whether it may have been
   stored. Only `batches_ended` releases its part of the budget.
3. When the budget is used up, senders wait. They get capacity in the order in which they asked, so a later message
   never overtakes a waiting one.
4. When shards are split or merged, their batches move to the new shards, ahead of all newer batches and in the order of
   the application's sequence numbers. The order matters because a shard discards a message as a duplicate if it has
   already stored a higher sequence number.
5. In a layout with `key_partitions`, slots find the shards of keyless messages only, and `kafka_keys.py` places keys.
"""

import asyncio
import logging
import os
import random
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache

from magnetar.client._core.epochs import take_next_epoch
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._producer.batching import Batch, Batching, PendingBatches, Properties
from magnetar.client._producer.inflight import regroup
from magnetar.client._producer.kafka_keys import KafkaPlacement
from magnetar.client._producer.outcomes import Span, unawaited_in
from magnetar.client._producer.pulsar_keys import slots_by
from magnetar.client._producer.receipts import BatchEnded
from magnetar.client._producer.shard_producer import ShardProducer
from magnetar.client._producer.throttled_timeout import wait_while_throttled
from magnetar.client._producer.topic_rules import fitted, refusal
from magnetar.client._producer.validation import MESSAGE_BYTES_MAX, too_large
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.connection import ProduceStream
from magnetar.client._transport.lookup import Layout
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client._transport.rpc import BROKER_SERVICE
from magnetar.client.errors import (
    ClientClosed,
    ClusterUnavailable,
    MagnetarError,
    NotPrimary,
    ProducerFenced,
    QueueFull,
    RetriableError,
    TopicNotFound,
)
from magnetar.rpc.message_sizes import LARGEST_COPY_BYTES, LARGEST_MESSAGE_BYTES
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire.batch import FOR_SUBSCRIPTION, KAFKA_HASH, KEY_HASH
from magnetar.wire.slots import SLOTS, slot_of

NO_EPOCH = 1 << 63
"""No name has this epoch, so a registration after it only returns the newest one."""

RESPONSES_S_MAX = 0.3
"""How long to wait for a split or merged shard to respond to the batches that were sent to it.

After that its batches move to the new shards. The new shards do not store a batch again if the old shard has stored it,
but the client does not learn the offsets of such a batch.
"""

log = logging.getLogger("magnetar.client")


class Router:
    """Routes a producer's messages to its shard producers, and limits the bytes that are unconfirmed.

    Attributes:
        producer_id: The ID by which brokers know the producer. A named producer uses the ID that is registered for its
            name. Other producers use the caller's `identity` or a random ID.
        epoch: The epoch of the newest connection with this name, or 0 if the producer has no name.
        exclusive_epoch: The epoch of the producer's exclusive access to the topic, or 0 if it has none.
        next_sequence: The next sequence number for messages that the application does not number. All shards share this
            counter.
        counted: Whether a message that the application did not number has been sent.
        keyless_slot: The slot of all keyless messages if the producer has a name or identity, so that they stay in
            order.
        pending: The unconfirmed bytes, plus the bytes granted to senders that have not resumed yet.
        waiting: The number of senders that wait for capacity, or were granted it and have not resumed yet. No other
            sender overtakes them.
        failed: The batches with failed messages whose receipts were not being awaited at the time.
        awaiting: For each running `send_many` call, the messages that it has yet to await.
        key_hash: The name of Pulsar's hash that chooses the partitions of keys, or "".
        slot_of: Returns the slot of a key. Any thread may call it.
        placement: The placement of keys, if their slots do not find their shards. It folds the results of `slot_of`.

    Args:
        schedule_of: If this topic holds the scheduled messages of another topic, that topic's name. Otherwise empty.
    """

    def __init__(
        self,
        cluster: LinkContext[ProduceStream],
        lifetime: Lifetime,
        topic: str,
        *,
        name: str,
        batching: Batching,
        codec: int,
        max_pending: int,
        rerouted: Callable[[], None],
        create: bool,
        identity: bytes = b"",
        schedule_of: str = "",
        extensions: Sequence[tuple[int, bytes]] = (),
        layout: Layout | None = None,
        key_hash: str = "",
    ) -> None:
        self.producer_id = identity
        self.epoch = 0
        self.exclusive_epoch = 0
        self.name = name
        self.codec = codec
        self.extensions = [*extensions, (KEY_HASH, key_hash.encode())] if key_hash else extensions
        self._own_extensions = self.extensions
        self.key_hash = key_hash
        self.placement: KafkaPlacement | None = None
        self.slot_of: Callable[[bytes], int] = slot_of
        self.batching = batching
        self.next_sequence = 0
        self.counted = False
        self.pending = 0
        self.max_pending = max_pending
        self.waiting = 0
        self.throttled_at = float("-inf")
        self.failed: list[Batch] = []
        self.awaiting: dict[object, list[Span]] = {}
        self._cluster = cluster
        self._lifetime = lifetime
        self._topic = topic
        self._rerouted = rerouted
        self._create = create
        self._schedule_of = schedule_of
        self._layout = Layout(topic, 0, ())
        self._known = layout
        self._next: Layout | None = None
        """A newer layout that is not used yet, because batches sent to the shards that it seals still await responses.
        """
        self._next_timer: asyncio.TimerHandle | None = None
        self._router: dict[int, ShardProducer] = {}
        self._row: list[ShardProducer] = []
        self._row_of_slot: array[int] = array("H")
        self.keyless_slot = slot_of(identity) if identity else None
        self.is_at_standby = False
        self.sends_copies = False
        """Whether the messages are copies of stored ones, so that only the broker checks their sizes."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self.has_scheduled = False
        """Whether an earlier producer with this name has opened the topic's schedule."""
        self._unlisten: Callable[[], None] | None = None
        self._fatal_error: MagnetarError | None = None
        self._has_warned_of_keys = False
        self._has_ended = False
        """Whether the producer has stopped sending for good.

        A producer that is only closing still sends its pending messages.
        """
        self._queue: deque[tuple[asyncio.Future[None], int]] = deque()
        """The senders that wait for capacity, each with the number of bytes that it needs."""

    # --- lifecycle ---

    async def open(self, *, exclusive: bool = False) -> None:
        """Ensures that the topic exists, and fences older producers with the same name. Raises MagnetarError.

        Args:
            exclusive: Whether to fence all other producers of the topic.
        """
        self._loop = asyncio.get_running_loop()
        await self._find_shards()
        if self.key_hash:
            self.slot_of = slots_by(self.key_hash, self._layout)
        self._unlisten = self._cluster.layouts.listen(self._topic, self._adopt)
        if self.name:
            await self._register()
        elif not self.producer_id:
            self.producer_id = os.urandom(16)
        if exclusive:
            await self._claim_topic()
        if self.name or exclusive:
            await self._fence_older()

    async def _get_layout(self) -> Layout:
        purpose = metadata_pb2.TOPIC_PURPOSE_SCHEDULE if self._schedule_of else 0
        return await self._cluster.layouts.get(
            self._topic,
            create=self._create,
            purpose=purpose,
            source=self._schedule_of,
            timeout_s=self._cluster.timeout_s,
        )

    async def _find_shards(self) -> None:
        """Fetches and adopts the topic's layout.

        Retries while a split in progress leaves some slots without a shard.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._cluster.timeout_s
        if self._known is not None:
            self._adopt(self._known)
            if self._row:
                return
        delays = ExponentialBackoff(random.random)
        self._adopt(await self._get_layout())
        while not self._row:
            if loop.time() >= deadline:
                raise RetriableError(f"the topic's shards are being changed, try again later (topic=`{self._topic}`)")
            await asyncio.sleep(delays.next_s())
            self._adopt(await self._get_layout())

    async def _register(self) -> None:
        """Acquires the next epoch for the producer's name."""
        problem = (
            "other producers keep taking this name: give each process a name of its own, or try again later "
            f"(producer=`{self.name}` topic=`{self._topic}`)"
        )
        registered = await take_next_epoch(self._take_epoch_after, self._cluster.timeout_s, problem)
        self.producer_id, self.epoch = registered.producer_id, registered.epoch
        self.keyless_slot = slot_of(self.producer_id)
        self.is_at_standby = registered.is_standby
        self.has_scheduled = registered.has_scheduled

    async def check_name(self) -> None:
        """Raises ProducerFenced if a newer producer has registered the name."""
        if self.name and await self.newest_epoch_of(self.name) > self.epoch:
            raise ProducerFenced(
                f"a newer producer has the same name: stop this one (producer=`{self.name}` topic=`{self._topic}`)"
            )

    async def newest_epoch_of(self, name: str) -> int:
        """Returns the newest epoch of a producer name in this topic, or 0 if no producer has had the name."""
        return (await self._take_epoch_after(NO_EPOCH, name)).epoch

    async def _take_epoch_after(self, newest_known: int, name: str = "") -> broker_pb2.RegisterProducerResponse:
        request = broker_pb2.RegisterProducerRequest(
            topic=self._topic, name=name or self.name, newest_known=newest_known
        )
        data, timeout_s = request.SerializeToString(), self._cluster.timeout_s
        response = await self._cluster.brokers.call(BROKER_SERVICE + "RegisterProducer", data, timeout_s=timeout_s)
        return broker_pb2.RegisterProducerResponse.FromString(response)

    async def _claim_topic(self) -> None:
        """Acquires the next epoch of exclusive access to the topic."""

        async def claim(newest_known: int) -> broker_pb2.ClaimTopicResponse:
            data = broker_pb2.ClaimTopicRequest(topic=self._topic, newest_known=newest_known).SerializeToString()
            response = await self._cluster.brokers.call(BROKER_SERVICE + "ClaimTopic", data, timeout_s=timeout_s)
            return broker_pb2.ClaimTopicResponse.FromString(response)

        timeout_s = self._cluster.timeout_s
        problem = f"other exclusive producers keep taking the topic over: try again later (topic=`{self._topic}`)"
        self.exclusive_epoch = (await take_next_epoch(claim, timeout_s, problem)).epoch

    async def _fence_older(self) -> None:
        """Opens the producer at every shard, after which brokers reject the producers that it replaces."""
        for shard_producer in self._row:
            shard_producer.start()
        try:
            await wait_while_throttled(self._until_opened, self._cluster.timeout_s, lambda: self.throttled_at)
        except TimeoutError:
            if held := next(
                (shard_producer.quota for shard_producer in self._row if shard_producer.quota is not None), None
            ):
                raise held.public() from None
            raise ClusterUnavailable(
                f"the producer could not be opened within {self._cluster.timeout_s:g} s, and nothing was sent "
                f"(producer=`{self.name}` topic=`{self._topic}`)"
            ) from None
        if self._fatal_error is not None:
            raise self._fatal_error

    async def _until_opened(self) -> None:
        while unopened := [shard_producer for shard_producer in self._row if not shard_producer.was_opened.is_set()]:
            unopened[0].start()
            await unopened[0].was_opened.wait()

    async def drain(self) -> None:
        """Waits until every batch that is pending now has completed."""
        batches = [batch for shard_producer in self._row for batch in shard_producer.pending()]
        for shard_producer in self._row:
            shard_producer.flush()
        for batch in batches:
            await BatchEnded(batch)

    async def stop(self) -> None:
        """Fails every incomplete batch and closes all handles."""
        if self._unlisten is not None:
            self._unlisten()
        self._forget_next()
        self._has_ended = True
        self.fail_all(
            ClusterUnavailable(
                "the producer was closed before everything was confirmed: messages may or may not be stored "
                f"(topic=`{self._topic}`)"
            )
        )
        await asyncio.gather(*(shard_producer.stop() for shard_producer in self._row))

    # --- the topic's rules ---

    def refusal(self, messages: Iterable[tuple[bytes, bytes | None, Properties | None]]) -> MagnetarError | None:
        """Returns why the broker would reject one of these messages under the last known rules, or None."""
        layout = self._next or self._layout
        return refusal(
            layout, messages, needs_keys=layout.requires_keys and FOR_SUBSCRIPTION not in dict(self.extensions)
        )

    @property
    def size_bytes_max(self) -> int:
        """The last known limit on a message. `refusal` applies a limit below the default."""
        if self.sends_copies:
            return LARGEST_COPY_BYTES
        return max(MESSAGE_BYTES_MAX, (self._next or self._layout).batch_bytes_max)

    def check_size(self, size: int) -> None:
        """Raises MessageTooLarge, and then fetches the rules in the background. Any thread may call it."""
        if size <= (limit := self.size_bytes_max):
            return
        if size > LARGEST_MESSAGE_BYTES:
            raise too_large(size, limit)
        if self._loop is not None and not self._has_ended:
            self._loop.call_soon_threadsafe(self._cluster.layouts.ask, self._topic)
        raise too_large(size, limit, f", or raise the policy of {self._topic}")

    async def is_limit_raised(self) -> bool:
        """Fetches the rules, and returns whether they allow larger messages than those that were known."""
        before = self.size_bytes_max
        if before < LARGEST_MESSAGE_BYTES:
            with suppress(MagnetarError):
                await self.refresh_rules()
        return self.size_bytes_max > before

    async def refresh_rules(self) -> None:
        """Fetches the current rules. Raises MagnetarError."""
        self._adopt(await self._cluster.layouts.get(self._topic, create=False, timeout_s=self._cluster.timeout_s))

    def check_rules(self, payload: bytes, key: bytes | None, properties: Properties | None) -> None:
        """Raises the refusal of one message, and then fetches the rules in the background in case they are outdated."""
        if (refused := self.refusal([(payload, key, properties)])) is not None:
            self._cluster.layouts.ask(self._topic)
            raise refused

    # --- routing ---

    @property
    def outboxes(self) -> list[PendingBatches]:
        """The outbox of each open shard, in slot order."""
        return [shard_producer.outbox for shard_producer in self._row]

    def outbox_for(self, slot: int) -> PendingBatches:
        """Returns the outbox for messages of this slot."""
        return self._row[self._row_of_slot[slot]].outbox

    def route(self, key: bytes) -> tuple[int, PendingBatches]:
        """Returns the slot with which a key is sent, and its outbox."""
        if self.placement is None:
            return (slot := self.slot_of(key)), self._row[self._row_of_slot[slot]].outbox
        slot, shard = self.placement.place(key)
        return slot, self._router[shard].outbox

    def outbox_of(self, shard: int) -> PendingBatches:
        """Returns the outbox of an open shard."""
        return self._router[shard].outbox

    def numbers_of(self, keys: Sequence[bytes | None], slots: array[int]) -> list[int]:
        """Returns, for each message, the index of its outbox in `outboxes`. With `placement`, it folds `slots`."""
        numbers = list(map(self._row_of_slot.__getitem__, slots))
        if self.placement is not None:
            number_of = {one.shard_id: number for number, one in enumerate(self._row)}
            for index, key in enumerate(keys):
                if key is not None:
                    slots[index], shard = self.placement.place(key)
                    numbers[index] = number_of[shard]
        return numbers

    def slot_for_keyless(self) -> int:
        """Returns the slot for the next keyless batch: random, or fixed for a producer with a name or identity.

        If the random slot's shard is not serving now, a shard that is serving is chosen instead, and the shard that was
        not serving is opened in the background.
        """
        if self.keyless_slot is not None:
            return self.keyless_slot
        slot = random.getrandbits(16)
        shard_producer = self._row[self._row_of_slot[slot]]
        if shard_producer.serves:
            return slot
        shard_producer.start()
        with_slots = (shard for shard in self._layout.shards if shard.open and shard.first_slot < SLOTS)
        serving = [shard for shard in with_slots if self._router[shard.shard_id].serves]
        if not serving:
            return slot
        shard = random.choice(serving)
        return random.randint(shard.first_slot, shard.last_slot)

    def _adopt(self, layout: Layout) -> None:
        """Switches to a new layout once the shards that it seals have responded, or after RESPONSES_S_MAX.

        Until then, new messages are still added to the outboxes of the sealed shards, behind the older messages.
        """
        if layout.is_older(self._next or self._layout) or not _covers_all_slots(layout):
            return
        if layout.key_partitions > len(layout.partition_shards):
            return  # The topic is still being created.
        if layout.same_shards(self._layout) and layout.key_partitions == self._layout.key_partitions:
            self._layout = layout
            return
        if self.key_hash and self._row:
            problem = f"the topic's partitions have changed, so keys belong in other ones (topic=`{self._topic}`)"
            unconfirmed = ClusterUnavailable(f"the message may or may not be stored, because {problem}")
            self._end(ClientClosed(f"the producer has stopped, because {problem}"), unconfirmed=unconfirmed)
            return
        self._next = layout
        still_open = {shard.shard_id for shard in layout.shards if shard.open}
        for shard_producer in self._row:
            shard_producer.closing = shard_producer.shard_id not in still_open
        if any(shard_producer.closing and shard_producer.unanswered for shard_producer in self._row):
            self._rerouted()
            if self._next_timer is None:
                self._next_timer = asyncio.get_running_loop().call_later(RESPONSES_S_MAX, self._use_next)
        else:
            self._use_next()

    def shard_responded(self) -> None:
        if self._next is not None and not any(
            shard_producer.closing and shard_producer.unanswered for shard_producer in self._row
        ):
            self._use_next()

    def _forget_next(self) -> None:
        self._next = None
        if self._next_timer is not None:
            self._next_timer.cancel()
            self._next_timer = None

    def _use_next(self) -> None:
        """Switches to the newer layout. Messages for a closed shard move to the shards that now have its slots."""
        if (layout := self._next) is None:
            return
        self._forget_next()
        former, self._layout = self._layout, layout
        self.batching = fitted(self.batching, layout)
        shards = [shard for shard in layout.shards if shard.open]
        has_placement = bool(layout.key_partitions) and not self.key_hash
        self.placement = KafkaPlacement(layout) if has_placement else None
        self.extensions = [*self._own_extensions, (KEY_HASH, KAFKA_HASH)] if has_placement else self._own_extensions
        numbered = zip(former.partition_shards, layout.partition_shards, strict=False)
        keeps_partitions = not has_placement or all(before == after for before, after in numbered)
        old = self._router
        self._router = {}
        for location in shards:
            # Another cluster may use the same shard id for other slots.
            was = former.shard(location.shard_id) or location
            has_same_slots = (was.first_slot, was.last_slot) == (location.first_slot, location.last_slot)
            known = old.pop(location.shard_id, None) if has_same_slots and keeps_partitions else None
            self._router[location.shard_id] = known or ShardProducer(self._cluster, self._topic, location, self)
        self._row = [self._router[location.shard_id] for location in shards]
        self._row_of_slot = _rows_of_slots(tuple(location.last_slot for location in shards))
        self._rerouted()
        self._move(list(old.values()), by_key=has_placement or bool(former.key_partitions))

    def _move(self, shard_producers: Sequence[ShardProducer], *, by_key: bool) -> None:
        """Moves all batches of these shard producers to the shard producers that now serve their slots.

        Batches that the application numbered are merged by sequence number. Other batches are moved one shard producer
        at a time, and get new sequence numbers when they are sent. This keeps each key in order, because all messages
        of a key were in the same shard producer.

        Args:
            by_key: Whether keys are placed again, because their slots are folded in one of the layouts.
        """

        def shard_of(slot: int) -> int:
            return self._row[self._row_of_slot[slot]].shard_id

        def place(key: bytes) -> tuple[int, int]:
            return self.placement.place(key) if self.placement else (slot := self.slot_of(key), shard_of(slot))

        moved: list[Batch] = []
        for shard_producer in shard_producers:
            for batch in shard_producer.take_all():
                parts = regroup(batch, shard_of, place if by_key else None)
                self.replaced(batch, parts)
                moved += parts
            shard_producer.abandon()
        for part in sorted(moved, key=lambda part: part.first):
            self._router[part.shard].outbox.put(part)
        for shard in {part.shard for part in moved}:
            self._router[shard].wake()

    def seal_all(self) -> None:
        """Closes the open batch of every shard to further messages, and sends it without waiting."""
        for shard_producer in self._row:
            if shard_producer.outbox.open.limit >= 0:
                shard_producer.outbox.seal()
                shard_producer.wake(at_once=True)

    def has_counted(self) -> bool:
        """Returns whether the producer has accepted a message that the application did not number."""
        waiting = (batch for shard_producer in self._row for batch in shard_producer.outbox.pending())
        return self.counted or any(batch.size and not batch.numbered for batch in waiting)

    # --- budget and outcome ---

    def has_capacity(self, cost: int) -> bool:
        """Returns whether a message of this cost may be sent now."""
        return not self.waiting and self._fits(cost)

    def _fits(self, cost: int) -> bool:
        """Returns whether the cost fits the budget.

        A message that is larger than the whole budget is allowed if nothing else is unconfirmed.
        """
        return self.pending + cost <= self.max_pending or self.pending == 0

    def check_capacity(self, cost: int) -> None:
        """Raises QueueFull if a message of this cost cannot be sent now."""
        if not self.has_capacity(cost):
            self.end_linger()
            raise QueueFull(
                "too many bytes are unconfirmed: await receipts, or use send(), which waits for capacity "
                f"(pending_bytes=`{self.pending}` max_pending_bytes=`{self.max_pending}`)"
            )

    def end_linger(self) -> None:
        """Sends lingering batches now, because they use capacity that other messages need."""
        if self.batching.linger:
            for shard_producer in self._row:
                if not shard_producer.outbox.open.due:  # A batch that is due only waits for the stream to pull it.
                    shard_producer.flush()

    async def wait_for_capacity(self, cost: int) -> None:
        """Waits for and reserves capacity, first come, first served. Raises the cause if the producer ends first.

        The caller must use the capacity before it awaits anything else, so that messages keep the order of the calls.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append((future, cost))
        self.waiting += 1
        self._admit()
        if not future.done():
            self.end_linger()
        try:
            await future
            self._lifetime.check()
        except BaseException:
            if future.done() and not future.cancelled():
                self.pending -= cost
            self._admit()
            raise
        finally:
            self.waiting -= 1

    def release_capacity(self, cost: int) -> None:
        """Returns the capacity that was reserved for a message that is not sent."""
        self.pending -= cost
        self._admit()

    def _admit(self) -> None:
        while self._queue:
            future, cost = self._queue[0]
            if not future.done():
                if self._lifetime.over is None and not self._fits(cost):
                    return
                self.pending += cost
                future.set_result(None)
            self._queue.popleft()

    def batches_ended(self, batches: Sequence[Batch]) -> None:
        for batch in batches:
            self.pending -= batch.size
            if batch.error is not None:
                if batch.listened < batch.count and not batch.tag:  # A transaction reports its own failure.
                    self.failed.append(batch)
                if batch.numbered and not self._has_ended:
                    self._end_numbered(batch.error)
        if self._queue and batches:
            self._admit()

    def sends_keys(self) -> None:
        """Called for each batch that has keys."""
        if self._layout.has_pulsar_keys and not self.key_hash and not self._has_warned_of_keys:
            self._has_warned_of_keys = True
            log.warning(
                "Pulsar's clients also publish keys to this topic, and choose other partitions for them, so a key that "
                "both publish loses its order: pass key_hash= with the hash that they use (topic=`%s`)",
                self._topic,
            )

    def replaced(self, batch: Batch, parts: Sequence[Batch]) -> None:
        self.pending += sum(part.size for part in parts) - batch.size

    @property
    def has_copies(self) -> bool:
        """Whether a shard may have messages from another cluster, whose sequence numbers it does not know."""
        return any(shard_producer.chain.gaps_above is None for shard_producer in self._row)

    def remembers(self, sequence: int) -> bool:
        return any(shard_producer.chain.remembers(sequence) for shard_producer in self._row)

    def shard_lost(self) -> None:
        """Makes the next keyless message start a new batch, for a shard that is connected.

        The open batch is not moved.
        """
        self._rerouted()
        self.shard_responded()

    def shard_failed(self, refused: BrokerError) -> None:
        error = refused.public()
        if isinstance(error, TopicNotFound) and self._outlives_topic:
            self._wait_for_topic(error)
            return
        self._fatal_error = error
        unconfirmed = error
        if isinstance(error, NotPrimary) and any(shard_producer.chain for shard_producer in self._row):
            unconfirmed = NotPrimary(f"the messages in flight may or may not be stored, and {error}", error.address)
        self._end(error, unconfirmed=unconfirmed)

    @property
    def _outlives_topic(self) -> bool:
        """Whether the producer can continue in a new topic with the same name, which would not know its epochs."""
        return not (self.name or self.exclusive_epoch or self._schedule_of or self._has_ended) and (
            self.keyless_slot is None
        )

    def _wait_for_topic(self, error: TopicNotFound) -> None:
        """Fails the pending messages of a deleted topic. The next message looks the topic up again."""
        self._forget_next()
        deleted = self._row
        self._row = [
            ShardProducer(self._cluster, self._topic, location._replace(owner=""), self)
            for location in self._layout.shards
            if location.open
        ]
        self._router = {shard_producer.shard_id: shard_producer for shard_producer in self._row}
        self._rerouted()
        for shard_producer in deleted:
            shard_producer.fail(error)
            shard_producer.abandon()

    def _end_numbered(self, cause: MagnetarError) -> None:
        """Ends the producer because a message that the application numbered has failed.

        A shard treats every sequence number below its last one as stored. If a later message were stored, the failed
        message would be lost when the application sends it again.
        """
        remedy = (
            f"open the producer again, and resend starting with the first unconfirmed message (producer=`{self.name}` "
            f"topic=`{self._topic}` cause=`{cause}`)"
        )
        self._end(
            ClientClosed(f"the producer stopped because a message with a sequence failed: {remedy}"),
            unconfirmed=ClusterUnavailable(
                f"a message with a sequence failed before this one was confirmed; this one may or may not be stored: "
                f"{remedy}"
            ),
        )

    def _end(self, reason: MagnetarError, *, unconfirmed: MagnetarError) -> None:
        """Ends the producer. Later calls raise `reason`, and pending messages fail with `unconfirmed`."""
        self._has_ended = True
        self._lifetime.fail(reason)
        self._forget_next()
        self.fail_all(unconfirmed)
        for shard_producer in self._row:
            shard_producer.abandon()

    def fail_all(self, error: MagnetarError) -> None:
        for shard_producer in self._row:
            shard_producer.fail(error)
        self._admit()

    def unseen(self) -> MagnetarError | None:
        """Returns, only once, the error of a failed message whose receipt was not awaited."""
        if not self.failed:
            return None
        failed, self.failed = self.failed, []
        claimed = unawaited_in(self.awaiting.values())
        errors = (batch.error for batch in failed if batch.listened + claimed[batch] < batch.count)
        return None if (error := next(errors, None)) is None else error.again()


@lru_cache(maxsize=16)
def _rows_of_slots(last_slots: tuple[int, ...]) -> array[int]:
    """Returns a table from slot to shard index, given the last slot of each shard.

    The table must not be modified, because all producers whose topics have the same slot ranges share it. Sharing saves
    128 KiB per producer.
    """
    rows = array("H")
    for row, last_slot in enumerate(last_slots):
        rows.extend(array("H", [row]) * (last_slot + 1 - len(rows)))
    return rows


def _covers_all_slots(layout: Layout) -> bool:
    """Returns whether the open shards cover each slot exactly once."""
    next_slot = 0
    for shard in layout.shards:
        if shard.open:
            if shard.first_slot != next_slot:
                return False
            next_slot = shard.last_slot + 1
    return next_slot == SLOTS
