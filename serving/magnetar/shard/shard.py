"""A shard served by this broker: its log, its producer table and its subscriptions.

The subscriptions are in `subscriptions/shard_subscriptions.py`. This module connects the three parts and makes no
decisions itself. The producer table, which detects duplicate batches, is rebuilt from the log when the shard is opened.
From then on, each group of batches that becomes durable is first added to the table and then reported to its producers.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple, Protocol

import structlog

from magnetar.catalog.errors import geo_conflict, not_owner, shard_sealed
from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.appender import PendingBatch, TaggedBatch
from magnetar.managed_log.errors import LogReleased
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.recovery import Inheritance
from magnetar.managed_log.segments.gaps import TaggedEntry
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.model.records import LedgerRecord, Owner, ShardRecord, ShardState, TopicRecord
from magnetar.node.rpc import RpcError, malformed, unavailable
from magnetar.runtime.shielding import shield
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from magnetar.shard.exclusive_access import ExclusiveAccess
from magnetar.shard.geo.identity import periodic_sequence
from magnetar.shard.geo.incoming import ORIGINS_MAX, IncomingPieces, Piece
from magnetar.shard.geo.producer_gate import ProducerGate
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.producers.budget import ByteBudget
from magnetar.shard.producers.dedup import ChainLink, LastStored, PersistedBatch, ProducerTable, StaleOpening
from magnetar.shard.producers.idempotency import KeyTable
from magnetar.shard.producers.slot_sample import SlotSample
from magnetar.shard.producers.snapshot import (
    decode_frontiers,
    decode_states,
    encode_frontiers,
    encoded_chunks,
    restore_keys,
)
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from magnetar.shard.work import AttachedWork
from magnetar.v1 import common_pb2
from magnetar.wire.batch import extensions, only_subscription, parse_header, slots
from magnetar.wire.idempotency import checksums_in, fingerprints_in
from magnetar.wire.names import LINK
from magnetar.wire.pulsar.extension import sequence_marks
from magnetar.wire.replicated import PERIODIC, Source, is_replicated, source_of
from magnetar.wire.tags import is_tag

RETURN_S = 300.0
"""How long producers have to reconnect after a shard is opened, before the broker may forget them.

If this broker's clock is ahead of the previous owner's clock, active producers appear to have been idle for a long
time. If the broker forgot them immediately, the batches that they resend would be stored twice.
"""

TRANSACTIONS_RETRY_MS = 1_000
TAKEN_RETRY_MS = 1_000

log = structlog.get_logger("magnetar.shard")


class ProducerPort(Protocol):
    """The interface through which a shard notifies a producer, which is an open handle on a stream."""

    @property
    def producer_id(self) -> bytes: ...
    @property
    def epoch(self) -> int: ...
    @property
    def opening(self) -> int: ...

    @property
    def is_scheduler(self) -> bool:
        """Whether this is a broker's producer of scheduled messages that are due."""

    def opened(self, stored: LastStored) -> None:
        """Reports that the producer is open. No batch that was sent earlier can be stored from now on."""

    def stored(self, first_sequence: int, last_sequence: int, first_offset: int, size_bytes: int) -> None:
        """Reports that a batch that was passed to the log is durable."""

    def pause(self) -> None:
        """Makes the producer drop further batches without a response. A call to `end` follows."""

    def fail(self, refused: RpcError) -> None:
        """Stops accepting batches. The client receives the responses to already pushed batches before this error."""

    def end(self, refused: RpcError) -> None:
        """Reports that no more responses will come. Pushed batches that are not yet stored have an unknown outcome."""


class NewBatch(ChainLink, Protocol):
    """The header of a batch that is appended."""

    @property
    def count(self) -> int:
        """The number of messages."""

    @property
    def first_sequence(self) -> int: ...


class Admitted(Protocol):
    """The permit of a batch (see `broker_api/admission.py`)."""

    def appended(self, size_bytes: int) -> None: ...


class Pushed(NamedTuple):
    """The context of a batch in the log's queue: its producer and sequences."""

    producer: ProducerPort
    first_sequence: int
    last_sequence: int


class ShardFeature:
    """A component of the broker that follows its shards. The broker calls its features in a fixed order."""

    def shard_served(self, shard: ServedShard, topic: TopicRecord) -> None:
        """Called before the shard gets its first request. The feature may attach work to `shard.work`."""

    def closing_idle(self, shard: ServedShard) -> None:
        """Called when an idle shard is being closed. Its work has stopped, but its log is still open."""


class ServedShard(SubscribedShard):
    """A shard that this broker has open and serves to producers, consumers and readers.

    Attributes:
        released: Set once the shard is no longer served.
        on_released: Callbacks that are called once the shard is no longer served.
        release_reason: Why the shard is no longer served.
        owner: The address of the new owner, set as soon as a hand-off begins.
        used_at: The event loop time at which a client last requested the shard or was last seen using it.
        is_resharding: Whether a split or merge is in progress. The shard is not moved or closed during that time.
        taken_at: The event loop time at which this broker took over the shard. It is -inf if this broker already owned
            the shard and only reopened it after an idle period.
        work: What features have attached to the shard.
        incoming: The replicated batches that are being stored.
        sole_producer: The producer that keeps all others from opening the shard, until it closes.
        has_native_keys: Whether a native producer has published keys since the shard was opened.
        on_settle: Callbacks that are called with a transaction's tag before its outcome is stored.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        producers: ProducerTable,
        topics: TopicCatalog,
        metrics: BrokerMetrics,
        budget: ByteBudget,
        pending_bytes_max: int,
        now_us: Callable[[], int],
        has_session: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(shard_log, topics, metrics, now_us, has_session)
        self.producers = producers
        self.tenant = self.topic.partition("/")[0]
        self.pending = ByteBudget(pending_bytes_max)
        self._access = ExclusiveAccess(shard_log, topics.exclusivity, self.pending, self._fail_producers)
        self.gate = ProducerGate(shard_log, topics, self.pending, lambda: self._open_producers)
        self.quota.pending_bytes = lambda: self.pending.used_bytes
        self.published_bytes = 0
        self.published_messages = 0
        self.published_batches = 0
        self.delivered_bytes = self.delivered_messages = self.deliveries = 0
        self.slot_sample = SlotSample()
        self.sole_producer: ProducerPort | None = None
        self.has_native_keys = False
        self._readers = 0
        self.reader_tasks: dict[DispatchTask, None] = {}
        self.used_at = self.taken_at = self.opened_at = asyncio.get_running_loop().time()
        self.released = asyncio.Event()
        self.on_released: list[Callable[[], None]] = []
        self.release_reason = ""
        self.owner = ""
        self.is_resharding = False
        self.work = AttachedWork()
        self.incoming = IncomingPieces(self._piece_stored)
        if producers.frontiers.steps() or (self.is_sealed and LINK in shard_log.cursors):
            self.expiry.copies_end = shard_log.end_offset
        self.on_settle: list[Callable[[bytes], None]] = []
        self._takes_openings = asyncio.Event()
        self._takes_openings.set()
        self._budget = budget
        self._closing = False
        self._open_producers: dict[ProducerPort, None] = {}
        self._waiting_openings: dict[int, ProducerPort] = {}
        shard_log.on_appended = self._batches_stored
        shard_log.producer_snapshot = self._producer_snapshot

    async def follow_policy(self) -> None:
        await super().follow_policy()
        self._follow_layout()
        self.gate.follow()

    def _follow_layout(self) -> None:
        topic = self._topics.known_layout(self.topic)
        if topic is not None:
            self.slot_sample.split_above = policy_of(topic, self._topics.policies.known).scaling.split_above
            if topic.partitions:
                self.log.track_native_timestamps()

    # --- producers ---

    def open_producer(self, producer: ProducerPort, exclusive_epoch: int = 0) -> None:
        """Opens a producer and fences its earlier openings.

        Calls `producer.opened` immediately, or as soon as none of the producer's batches is in flight.

        Raises:
            RpcError: A newer connection has already opened the producer, another producer has exclusive access, the
                cluster is not the namespace's primary, or the shard is sealed or released.
        """
        self.check_served()
        if self.is_sealed:
            raise shard_sealed(self.shard_id)
        if (wrong_role := self.gate.refusal(is_scheduler=producer.is_scheduler)) is not None:
            raise wrong_role
        self._access.check(exclusive_epoch)
        if self.sole_producer not in (None, producer):
            raise self._taken_error(producer)
        self._follow_layout()
        if (rules := self._topics.known_retention(self.topic)) is not None:
            # Apply the backlog quota now, without waiting for the periodic check. It may have changed, or the shard may
            # have just been opened.
            self.log.keeping = rules
        if (over_quota := self.quota.admit()) is not None:
            raise over_quota
        try:
            opened = self.producers.open(producer.producer_id, producer.epoch, producer.opening, self._now_us())
        except StaleOpening as stale:
            raise fenced(str(stale)) if stale.fenced else superseded() from None
        waiting = self._waiting_openings.pop(opened.superseded, None)
        self._open_producers[producer] = None
        self._budget.join()
        if waiting is not None:
            waiting.end(fenced() if waiting.epoch < producer.epoch else superseded())
        if opened.ready:
            producer.opened(self.producers.last_stored(producer.producer_id))
        else:
            self._waiting_openings[producer.opening] = producer

    @property
    def open_producers(self) -> Collection[ProducerPort]:
        return self._open_producers.keys()

    @property
    def exclusive_epoch(self) -> int:
        return self._access.epoch

    async def reserve_for(self, producer: ProducerPort, *, keeps_epoch: bool) -> int:
        """Closes all producers, and lets only this one open until `close_producer` is called for it.

        Returns the shard's epoch of exclusive access, which is a new and durable one unless `keeps_epoch` is true.
        Raises RpcError or LogReleased.
        """
        self.check_served()
        self._access.check(0)
        self.sole_producer = producer
        for other in list(self._open_producers):
            other.fail(self._taken_error(other))
        return self._access.epoch if keeps_epoch else await self._access.next_epoch(self._now_us())

    def _taken_error(self, other: ProducerPort) -> RpcError:
        """A scheduler has to wait. If it were fenced, it would register again without a pause."""
        problem = f"a Pulsar producer has exclusive access to the topic: close it first (topic=`{self.topic}`)"
        return unavailable(problem, retry_after_ms=TAKEN_RETRY_MS) if other.is_scheduler else fenced(problem)

    async def may_open_producers(self, exclusive_epoch: int = 0) -> None:
        """Waits until the shard has applied a change of exclusive access, and any split or merge has been decided.

        Raises RpcError or MetadataUnavailable.
        """
        if not self.is_sealed:
            with suppress(LogReleased):
                await self._access.prepare(exclusive_epoch)
            await self.gate.prepare()
        await self._takes_openings.wait()

    async def wait_for_reshard(self) -> None:
        """Waits until a split or merge that has paused the producers is decided."""
        await self._takes_openings.wait()

    async def geo_stop_producers(self) -> None:
        """Stops the producers that the namespace's current record excludes, and waits until their batches are stored.

        Raises RpcError or MetadataUnavailable.
        """
        await self.gate.stop()
        await self.check_owned()

    def pause_producers(self) -> None:
        """Drops incoming batches and makes new producers wait to open, until `end_producers` or `release` is called."""
        self._takes_openings.clear()
        for producer in list(self._open_producers):  # A producer may close when it is paused.
            producer.pause()

    def close_producer(self, producer: ProducerPort) -> None:
        """Closes a producer. Its batches in flight are still stored, but the producer is not notified."""
        if self.sole_producer is producer:
            self.sole_producer = None
        if producer not in self._open_producers:
            return
        del self._open_producers[producer]
        self.note_activity()
        self._budget.leave()
        self._waiting_openings.pop(producer.opening, None)
        self.producers.close(producer.producer_id, producer.opening)

    def push(
        self,
        producer: ProducerPort,
        header: NewBatch,
        data: bytes,
        tag: bytes = b"",
        permit: Admitted | None = None,
        fingerprints: Mapping[bytes, int] | None = None,
    ) -> None:
        """Appends a batch for which the producer table decided APPEND. With a tag, call `check_transaction` first."""
        if self.on_activity is not None:
            self.note_activity()
        self.producers.push(header)
        self.pending.take(len(data))
        self._budget.take(len(data))
        pushed = Pushed(producer, header.first_sequence, header.last)
        if fingerprints:
            assert self.producers.keys is not None
            self.producers.keys.push(pushed, fingerprints, checksums_in(data))
        if tag:
            self.log.append_tagged(TaggedBatch(data, header.count, pushed, tag))
        else:
            self.log.append(PendingBatch(data, header.count, pushed))
        if permit is not None:
            permit.appended(len(data))

    def count_delivered(self, messages: int, size_bytes: int) -> None:
        self.note_activity()
        self.delivered_bytes += size_bytes
        self.delivered_messages += messages
        self.deliveries += 1
        self._metrics.delivered_messages.inc(messages)
        self._metrics.delivered_bytes.inc(size_bytes)

    def end_producers(self) -> None:
        """Closes all producers after the shard has been sealed and every batch persisted.

        The producers continue on the child shards, which have inherited their state.
        """
        producers, self._open_producers = self._open_producers, {}
        self._waiting_openings.clear()
        keys, self.producers = self.producers.keys, ProducerTable(self.log.end_offset)
        self.producers.keys = keys  # The children fetch them.
        for producer in producers:
            self._budget.leave()
            producer.end(shard_sealed(self.shard_id))
        self._takes_openings.set()
        self._end_subscriptions()

    def forget_producers(self) -> None:
        """Forgets producers that have been idle too long.

        Shortly after the shard is opened, only producers in excess of the table's limit are forgotten.
        """
        is_new = asyncio.get_running_loop().time() - self.opened_at < RETURN_S
        self._metrics.forgotten_producers.inc(self.producers.forget(0 if is_new else self.log.age_time_us()))

    def _batches_stored(self, group: list[PendingBatch]) -> None:
        self.note_activity()
        persisted = []
        produced, messages, size_bytes = group, 0, 0
        if self.incoming.in_flight:
            produced, messages, size_bytes = self.incoming.stored(group, self.producers.frontiers)
        for batch in produced:
            producer, first, last = batch.context
            persisted.append(PersistedBatch(producer.producer_id, producer.epoch, first, last, batch.first_offset))
            messages += batch.count
            size_bytes += len(batch.data)
        end_offset = group[-1].first_offset + group[-1].count
        now_us = self._now_us()
        ready = self.producers.persisted(persisted, end_offset, now_us)
        if (keys := self.producers.keys) is not None and keys.in_flight:
            for batch in produced:
                keys.persisted(batch.context, batch.first_offset, now_us)
        if self.slot_sample.stored(now_us, len(group), size_bytes):
            self._sample_slots(group[-1].data, now_us)
        self.pending.release(size_bytes)
        self._budget.release(size_bytes)
        self.published_messages += messages
        self.published_bytes += size_bytes
        self.published_batches += len(group)
        self._metrics.published_batches.value += len(group)
        self._metrics.published_messages.value += messages
        self._metrics.published_bytes.value += size_bytes
        for batch in produced:
            producer, first, last = batch.context
            producer.stored(first, last, batch.first_offset, len(batch.data))
        for opening in ready:
            waiting = self._waiting_openings.pop(opening, None)
            if waiting is not None:
                waiting.opened(self.producers.last_stored(waiting.producer_id))
        for batch in group if len(self.log.cursors) > 1 else ():
            if name := only_subscription(batch.data, batch.count):
                self.expiry.reserve_for(name, batch.first_offset, batch.first_offset + batch.count)

    def _sample_slots(self, batch: bytes, now_us: int) -> None:
        header = parse_header(batch, check=False)
        self.slot_sample.add(slots(batch, header) if header.keyed else (), now_us)

    def _producer_snapshot(self) -> tuple[Iterable[bytes], int]:
        table = self.producers
        chunks = chain(encode_frontiers(table.frontiers.steps()), encoded_chunks(table.states()))
        return chunks if table.keys is None else chain(chunks, table.keys.encoded()), table.covered_offset

    # --- geo-replication ---

    async def store_pieces(self, pieces: Sequence[Piece], check_new: Callable[[], None]) -> bool:
        """Appends the replicated batches that the shard lacks, and waits until they and all earlier ones are durable.

        Args:
            check_new: Called before new batches are appended. It raises RpcError to refuse them.

        Returns:
            Whether the shard has all the batches. See `AppendPlan`.

        Raises:
            RpcError: The shard takes no batches, or it was released and may have stored some of them.
        """
        if not self.is_sealed:
            await self._access.prepare(0)
        await self._budget.capacity()
        await self.pending.capacity()
        while not self._takes_openings.is_set():
            await self._takes_openings.wait()
        self.check_served()
        if self.is_sealed:
            raise shard_sealed(self.shard_id)
        plan = self.incoming.plan(pieces, self.producers.frontiers)
        if plan.new:
            check_new()
            if plan.has_too_many_origins:
                raise geo_conflict(
                    f"the topic has received messages from more than {ORIGINS_MAX} recreated topics or replaced "
                    f"clusters: make that cluster the standby, and run `magnetar geo reseed {self.topic}` there"
                )
            self._access.check(0)
            self._follow_layout()
            if (rules := self._topics.known_retention(self.topic)) is not None:
                self.log.keeping = rules
            if (over_quota := self.quota.admit_replicated()) is not None:
                raise over_quota
            for batch in self.incoming.queue(plan):
                self.pending.take(len(batch.data))
                self._budget.take(len(batch.data))
                self.log.append(batch)
        await self.wait_for_pending()
        return plan.is_complete

    def _piece_stored(self, batch: PendingBatch, source: Source) -> None:
        self.expiry.copy_stored(batch.first_offset, batch.first_offset + batch.count, source.publish_time_us)
        if source.flags & PERIODIC and (sequence := periodic_sequence(self.topic, batch.data)):
            self.producers.stored_elsewhere(*sequence, self._now_us())

    async def wait_for_pending(self) -> None:
        """Waits until the accepted batches are durable. Raises RpcError(NOT_OWNER) if the shard is released first."""
        is_durable: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.pending.when_released(lambda: is_durable.set_result(not self.released.is_set()))
        if not await shield(is_durable):
            raise self.not_owner_error()

    # --- transactions ---

    def check_transaction(self, tag: bytes) -> RpcError | None:
        """Returns the error if the shard cannot take another batch of this transaction now."""
        if not (problem := self.log.transactions.why_full(tag)):
            return None
        return RpcError(
            common_pb2.ERROR_REASON_QUOTA_EXCEEDED,
            f"{problem}: wait until transactions end or old messages are deleted (topic=`{self.topic}` "
            f"shard=`{self.shard_id}`)",
            retry_after_ms=TRANSACTIONS_RETRY_MS,
        )

    def unsettled_tags(self) -> Collection[bytes]:
        """Returns the transactions that have messages or hold acknowledgements here. A released shard has none."""
        if self._closing or self.released.is_set():
            return ()
        held = [tag for cursor in self.log.cursors.values() for tag in cursor.holds]
        return dict.fromkeys([*self.log.transactions.parts, *held])

    async def settle(self, tag: bytes, committed: bool | None) -> None:
        """Stores a transaction's outcome, which is None if its coordinator has forgotten it. Durable on return.

        Raises RpcError(NOT_OWNER) or LogReleased.
        """
        self.check_served()
        for callback in list(self.on_settle):
            callback(tag)
        held, durable = self.log.settle(tag, committed)
        for name, ranges in held.items():
            if (subscription := self.subscriptions.get(name)) is not None:
                subscription.hold_ended(ranges, committed=bool(committed))
        if committed:
            self.note_consumed(name for name in held if self.log.cursors[name].floor >= self.log.end_offset)
        await shield(durable)

    # --- closing when idle ---

    @property
    def readers(self) -> int:
        """The number of readers, and of requests and coordinators that keep the shard open."""
        return self._readers

    @readers.setter
    def readers(self, count: int) -> None:
        self._readers = count
        if not count:
            self.note_activity()

    def next_round_us(self) -> int:
        """Returns when periodic work must next visit the shard if it has no activity, or 0 if it needs every round.

        Call this directly after a trim.
        """
        is_special = self.is_sealed or is_internal(self.topic) or self._topics.geo.of_topic(self.topic) is not None
        is_busy = self.is_resharding or self.unsettled_tags() or any(work.is_needed for work in self.work.values())
        if is_special or is_busy or self._subscriptions_need_rounds():
            return 0
        return self.log.next_trim_us()

    @property
    def in_use(self) -> bool:
        """Whether a client is attached, or a request, a transaction, replication or scheduling is in progress."""
        return bool(
            self._open_producers
            or self.readers
            or self.is_resharding
            or self.log.archive.is_offloading
            or self.log.is_compacting
            or self.pending.used_bytes
            or self.unsettled_tags()
            or self._subscription_changes.locked()
            or any(subscription.consumers for subscription in self.subscriptions.values())
            or any(work.is_needed for work in self.work.values())
        )

    def begin_idle_close(self) -> None:
        """Makes the idle shard reject clients from now on."""
        self._stop_accepting("the idle shard is being closed", "")

    async def close_idle(self) -> None:
        """Closes the log after `begin_idle_close`; this broker keeps the shard.

        Raises the same errors as `LogOwnership.close_idle`.
        """
        await self.log.ownership.close_idle()
        self.release(self.release_reason)

    def expect_no_consumers(self) -> None:
        """Tells the queues not to wait for consumers to reconnect, because the shard had no consumers when it was
        closed as idle.
        """
        self.taken_at = -math.inf
        self.expect_consumers({})

    # --- release ---

    def check_served(self) -> None:
        """Raises RpcError(NOT_OWNER) once the shard is released."""
        if self._closing or self.released.is_set():
            raise self.not_owner_error()

    async def check_owned(self) -> None:
        """Verifies in the metadata store that no other broker claimed the shard before this call.

        If another broker has claimed the shard, the shard is released.

        Raises:
            RpcError: NOT_OWNER, if this broker no longer serves the shard.
            MetadataUnavailable: The metadata store did not respond.
        """
        with suppress(LogReleased):
            await self.log.ownership.check_owned()
        self.check_served()

    def not_owner_error(self) -> RpcError:
        """Returns the error for requests to a released shard."""
        return not_owner(self.shard_id, self.owner, self.release_reason)

    async def close(self) -> None:
        """Stops accepting batches, stores and confirms the accepted batches, closes the log and releases the shard."""
        self._stop_accepting("the broker is stopping", "")
        await self.log.ownership.close()
        self.release(self.release_reason)

    async def hand_off(self, new_owner: Owner, address: str, ledger: LedgerRecord | None) -> Inheritance:
        """Closes the shard like `close`, but hands it off to a new owner that is expecting it.

        Clients are redirected to the new owner's address immediately, except that producers first receive the responses
        to their accepted batches. Pending acknowledgements are stored and confirmed. Raises the same errors as
        `LogOwnership.hand_off`; the shard is released in that case too.
        """
        self._stop_accepting("the shard is moving to another broker", address)
        for subscription in self.subscriptions.values():
            subscription.close(self.not_owner_error())
        inheritance = await self.log.ownership.hand_off(new_owner, ledger)
        self.release(self.release_reason, address)
        return inheritance

    def _stop_accepting(self, reason: str, address: str) -> None:
        self.release_reason = reason
        self.owner = address
        self.work.stop()
        self._fail_producers(self.not_owner_error())
        self._closing = True

    def _fail_producers(self, refused: RpcError) -> None:
        for producer in list(self._open_producers):
            producer.fail(refused)

    def release(self, reason: str, owner: str = "") -> None:
        """Closes the handles of all clients with the given reason. Batches in flight have an unknown outcome."""
        if self.released.is_set():
            return
        self.release_reason = reason
        self.owner = owner
        self.released.set()
        for callback in list(self.on_released):
            callback()
        self._takes_openings.set()
        self._drained.stop()
        self.filtering.stop()
        self.work.stop()
        refused = self.not_owner_error()
        producers, self._open_producers = self._open_producers, {}
        self._waiting_openings.clear()
        self._budget.release(self.pending.used_bytes)
        self.pending.release(self.pending.used_bytes)
        for producer in producers:
            self._budget.leave()
            producer.end(refused)
        subscriptions, self.subscriptions = self.subscriptions, {}
        for subscription in subscriptions.values():
            subscription.close(refused)


async def rebuild_producers(shard_log: ManagedLog) -> ProducerTable:
    """Rebuilds the producer table from its last snapshot and the batches stored since then.

    The same pass over the log completes the log's unsettled transactions. A sealed shard has no producers, and its
    snapshot has all its transactions and idempotency keys.
    """
    is_sealed = shard_log.record.state is ShardState.SEALED
    covered_offset = max(shard_log.producers_covered_offset, shard_log.record.start_offset)
    table = ProducerTable(shard_log.end_offset if is_sealed else covered_offset)
    for chunk in shard_log.producer_chunks:
        table.keys = restore_keys(table.keys, chunk, shard_log.shard_id, table.covered_offset)
        if not is_sealed:
            table.restore(decode_states([chunk]))
            table.frontiers.restore(decode_frontiers([chunk]))
        await asyncio.sleep(0)  # With many producers, decoding all the chunks takes seconds.
    await _replay(shard_log, table)
    await shard_log.transactions_replayed()
    return table


async def _replay(shard_log: ManagedLog, table: ProducerTable) -> None:
    while table.covered_offset < shard_log.end_offset:
        entries = await shard_log.read(table.covered_offset, uncommitted=True)
        for entry in entries:
            if isinstance(entry, TaggedEntry):
                for batch, tag in zip(entry.batches, entry.tags, strict=True):
                    if tag:
                        shard_log.transactions.replay(tag, batch.first_offset, batch.end_offset)
            replay_producers(table, entry, shard_log.record)


def replay_producers(table: ProducerTable, entry: StoredEntry, shard: ShardRecord) -> None:
    """Applies the next entry of the shard's log to a table that is being rebuilt."""
    for batch in entry.batches:
        if batch.selection:
            # A batch with a selection was appended by a broker, not by a producer, so it is not deduplicated.
            continue
        header = parse_header(batch.batch, check=False)
        if is_replicated(batch.batch):
            table.frontiers.add(source := source_of(batch.batch, header))
            if source.flags & PERIODIC and (sequence := periodic_sequence(shard.topic, batch.batch)):
                table.stored_elsewhere(*sequence, entry.publish_time_us)
            continue
        stored = PersistedBatch(
            header.producer_id, header.epoch, header.first_sequence, header.last, batch.first_offset
        )
        if batch.first_offset >= table.covered_offset and (found := fingerprints_in(batch.batch, header)):
            if table.keys is None:
                table.keys = KeyTable(shard.shard_id)
            table.keys.remember(found, batch.first_offset, entry.publish_time_us, checksums_in(batch.batch))
        for mark in sequence_marks(header.producer_id, extensions(batch.batch, header)):
            table.stored_elsewhere(*mark, entry.publish_time_us)
        table.replay(stored, batch.first_offset + header.count, entry.publish_time_us)
    table.covered_offset = max(table.covered_offset, entry.end_offset)


def check_tag(tag: bytes) -> RpcError | None:
    """Returns the error for a transaction tag in a client's request, or None if the tag may be stored."""
    if not is_tag(tag):
        return malformed(f"the transaction tag is malformed (bytes=`{len(tag)}`)")
    return None


def fenced(why: str = "a newer connection uses this producer") -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_PRODUCER_FENCED, why)


def superseded() -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_OUT_OF_ORDER,
        "another handle has opened this producer with the same epoch: open it again",
    )
