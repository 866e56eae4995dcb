"""The shards that a broker serves. They are opened at first use, and closed when idle, handed off or deleted.

Their states are defined in `shard_table.py`. To open a shard, the broker claims it (records itself as the owner),
recovers and opens its log, rebuilds its producer table, and aligns its cursors with the topic's subscriptions. A shard
that another broker is about to hand off counts as opening from the moment it is expected, so that requests wait for it
on this broker.
"""

import asyncio
import gc
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import structlog

from magnetar.catalog.errors import RETRY_AFTER_MS, is_operational, rpc_error_of
from magnetar.catalog.layout import shard_of
from magnetar.catalog.placement import placement_for
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.client import LedgerError, LedgerOwnership
from magnetar.ledger.errors import NotEnoughBookies
from magnetar.managed_log.deletion import delete_shard
from magnetar.managed_log.errors import LogError, LogReleased, Released
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.owned_shard import LogParts, PlacementSource
from magnetar.managed_log.recovery import Inheritance
from magnetar.metadata.cluster.shards import (
    OutcomeUnknown,
    OwnershipLost,
    SessionEnded,
    ShardMetadata,
    ShardNotFound,
    StaleChange,
)
from magnetar.metadata.model.keyspace import COUNTER_LEDGER
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, Owner, PlacementPolicy, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError, unavailable
from magnetar.placement.dormant_shards import DormantShards
from magnetar.placement.opening_queue import OpeningQueue, Turn
from magnetar.placement.ownership import Ownership
from magnetar.placement.shard_table import ServingState, ShardTable
from magnetar.placement.trim_schedule import TrimSchedule
from magnetar.runtime.shielding import shield
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.producers.budget import ByteBudget
from magnetar.shard.producers.dedup import ProducerTable
from magnetar.shard.producers.snapshot import DamagedProducerTable
from magnetar.shard.shard import ServedShard, ShardFeature, rebuild_producers
from magnetar.shard.subscriptions.shard_subscriptions import Consumers
from magnetar.v1 import common_pb2

OPENINGS_MAX = 128
"""Maximum number of shards opened concurrently. See `opening_queue.py`."""

OPENINGS_AGAIN_MAX = 16
"""A separate concurrency limit for shards whose last attempt to open failed.

While their bookies are unavailable, each retry is slow, and these shards could otherwise use up OPENINGS_MAX.
"""

SHARDS_AT_ONCE = 32
"""Maximum number of shards that periodic work handles concurrently."""

TRIM_STEP_S = 0.002
"""The interval at which the periodic trim starts on the next shard, if it has more than SHARDS_AT_ONCE to examine.

Without it, every iteration of the event loop would trim SHARDS_AT_ONCE shards. A message needs many iterations to be
stored, so it would wait for most of the round.
"""

TRIM_SPREAD_S_MAX = 2.0
"""The longest time over which a round is spread. With many shards, the steps are shorter."""

MANY_OPENINGS = 8
"""While this many shards are being opened or wait for their turn, work that no client needs gives way."""

TRIM_DELAY_S_MAX = 60.0
"""How long the first trim of a shard gives way. A takeover closes segments, so most shards have something to delete."""

LAST_RESPONSES_S = 2.0
"""How long the deletion of a shard waits until the accepted batches are confirmed."""

CLOSE_S = 20.0
"""How long a closing shard may take to store the messages it accepted. After that, its next owner recovers it."""

BUSY_S = 5.0
"""How long a stopping broker waits for shards that are being opened or closed.

This is less than `hand_off.STOP_FIRST_S`, so that the broker has time to end its session.
"""

CLOSE_ERRORS = (LogError, LedgerError, MetadataError, OwnershipLost, SessionEnded, StaleChange, OutcomeUnknown)
"""Errors raised when a log cannot be closed. The log is abandoned, and its next owner recovers it."""

CLOSED_PER_COLLECTION = 50
"""Minimum number of closed shards that triggers a garbage collection.

A closed shard leaves about 60 KiB of old objects in reference cycles, which the garbage collector examines only once in
several hours. The broker therefore runs the collector explicitly.
"""

OPEN_PER_CLOSED = 4
"""A garbage collection waits for one closed shard per this many open shards.

A collection blocks all requests, and takes longer the more shards are in memory: about a second for a few hundred. But
the process seldom gets smaller afterwards, because the freed objects lie between others. Closed shards may therefore
add a quarter to the memory of the open ones.
"""

IDLE_PER_CLOSED = 100
"""The same ratio for idle shards, which lengthen a garbage collection much less."""

READ_TOPICS_S = 300.0
"""Interval at which topic and subscription records are read again, in case a watch dropped a change.

After a missed change, the broker could delete messages that a new policy or a new subscription should retain. It could
also keep retaining messages for a deleted subscription.
"""

SHARD_SHARE = 4
"""One shard may use at most 1/SHARD_SHARE of the broker's budget for bytes that are not stored yet."""

TRIM, APPLY_POLICY = "trim a shard", "apply a shard's policy"

log = structlog.get_logger("magnetar.served")


@dataclass(frozen=True, slots=True)
class Arrival:
    """The state that the former owner of a handed-off shard reported in addition to the records.

    A field is None if it was not reported.

    Attributes:
        parents: For a shard that this broker has just created, the producer tables of its parent shards.
    """

    inheritance: Inheritance | None
    consumers: Consumers | None
    parents: Sequence[ProducerTable] = ()


Expected = Callable[[], Awaitable[tuple[ShardMetadata, Arrival | None]]]


class ServedShards(ShardTable):
    """Opens, maintains, closes and deletes the shards of one broker.

    Args:
        address_of: Returns the address of an owner's live session, or "" if there is none.
        on_received: Called with each shard that was handed off to this broker, once the shard is served.

    Attributes:
        features: The components that are told when a shard is served, and when it is closed as idle.
        dormant: The shards that periodic work leaves out.
        take_claim: Returns the claim that a takeover has made on a shard with open ledgers, and ends that takeover.
    """

    def __init__(
        self,
        ownership: Ownership,
        topics: TopicCatalog,
        parts: LogParts,
        metrics: BrokerMetrics,
        budget: ByteBudget,
        pending_bytes_max: int,
        address_of: Callable[[Owner], str],
        on_received: Callable[[ServedShard], None],
    ) -> None:
        super().__init__()
        self._ownership = ownership
        self._topics = topics
        self._parts = parts
        self._metrics = metrics
        self._budget = budget
        self._shard_pending_bytes_max = max(1, pending_bytes_max // SHARD_SHARE)
        self._address_of = address_of
        self._on_received = on_received
        self.features: Sequence[ShardFeature] = ()
        self.take_claim: Callable[[int], ShardMetadata | None] = lambda shard_id: None
        self._openings = OpeningQueue(OPENINGS_MAX)
        self._openings_again = OpeningQueue(OPENINGS_AGAIN_MAX)
        self._failed: set[int] = set()
        self._applying: dict[ServedShard, asyncio.Task[None]] = {}
        self.dormant = DormantShards(parts.now_us)
        self._conditions: object = None
        self._trim_schedule = TrimSchedule(topics.known_layout)
        self._reads_topics_at = asyncio.get_running_loop().time() + READ_TOPICS_S
        self.is_stopping = False
        self.last_opened_at = -math.inf

    async def open(self, shard_id: int, *, preferred_or_not: bool = False, may_wait: bool = False) -> ServedShard:
        """Returns the shard, claiming and opening it if necessary.

        With `preferred_or_not`, does so even if another broker is preferred for the shard. With `may_wait`, the shards
        that other callers need are opened first. Raises RpcError(NOT_OWNER) naming the right broker,
        RpcError(UNAVAILABLE), ShardNotFound or MetadataUnavailable.
        """
        while (shard := self.get(shard_id)) is None:
            if self.is_stopping:
                raise unavailable("the broker is stopping: use another broker", retry_after_ms=RETRY_AFTER_MS)
            state, task = self.state(shard_id), self.task(shard_id)
            if state is ServingState.DELETING:
                raise unavailable(
                    f"the shard is being deleted with its topic (shard=`{shard_id}`)", retry_after_ms=RETRY_AFTER_MS
                )
            if not may_wait:
                self._hurry(shard_id)
            if task is None:
                task = self._queue_opening(shard_id, preferred_or_not=preferred_or_not, may_wait=may_wait)
            elif state is ServingState.CLOSING or preferred_or_not:
                await asyncio.wait({task})
                continue
            # If this caller is cancelled, the shard continues to open for the other callers.
            await shield(task)
        shard.used_at = asyncio.get_running_loop().time()
        return shard

    def become_served(self, shard: ServedShard) -> None:
        super().become_served(shard)
        self.dormant.opened(shard)

    def _remove(self, shard_id: int) -> None:
        if (shard := self.get(shard_id)) is not None:
            self.dormant.closed(shard)
        super()._remove(shard_id)

    def expect(self, shard_id: int, arrival: Expected) -> None:
        """Marks a closed shard as opening, and serves it when it arrives.

        `arrival` returns the shard's metadata, with an Arrival if the shard was handed off rather than claimed. It
        raises RpcError if the shard does not arrive, ShardNotFound or MetadataUnavailable.
        """
        self._begin_opening(shard_id, self._receive(arrival))

    def _queue_opening(self, shard_id: int, *, preferred_or_not: bool, may_wait: bool) -> asyncio.Task[None]:
        queue = self._openings_again if shard_id in self._failed else self._openings
        turn = queue.join(shard_id, may_wait=may_wait)
        work = self._claim_and_open(
            shard_id, turn, self.take_claim(shard_id), self.unused_epoch(shard_id), preferred_or_not
        )
        task = self._begin_opening(shard_id, work)
        task.add_done_callback(lambda _: queue.leave(shard_id, turn))
        return task

    def _hurry(self, shard_id: int) -> None:
        self._openings.hurry(shard_id)
        self._openings_again.hurry(shard_id)

    async def wait_while_busy(self, shard_id: int) -> None:
        self._hurry(shard_id)
        await super().wait_while_busy(shard_id)

    def _begin_opening(self, shard_id: int, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = self.begin(shard_id, ServingState.OPENING, work)
        task.add_done_callback(lambda done: self._opening_ended(shard_id, done))
        return task

    def _opening_ended(self, shard_id: int, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        redirected = isinstance(error, RpcError) and error.reason == common_pb2.ERROR_REASON_NOT_OWNER
        self._failed.discard(shard_id)
        if error is not None and not redirected:
            self._failed.add(shard_id)
            self._metrics.shard_load_failures.inc()
            log.warning("shard could not be opened", shard=shard_id, problem=str(error))

    async def _claim_and_open(
        self, shard_id: int, turn: Turn, metadata: ShardMetadata | None, unused_epoch: int, preferred_or_not: bool
    ) -> None:
        await turn
        # An earlier claim does not prove ownership. The transaction that closes its ledgers does, before any serving.
        if metadata is None or metadata.session != self._ownership.require_session():
            metadata = await self._ownership.claim(shard_id, preferred_or_not=preferred_or_not)
        await self._open_claimed(metadata, is_unused=unused_epoch != 0 and unused_epoch == metadata.epoch - 1)

    async def transfer_closed(self, shard_id: int, new_owner: Owner) -> None:
        """Transfers a closed shard to another broker without opening it. Raises the errors of `Ownership.transfer`."""
        await shield(self.begin(shard_id, ServingState.CLOSING, self._ownership.transfer(shard_id, new_owner)))

    async def _receive(self, arrival: Expected) -> None:
        metadata, arrived = await arrival()
        shard = await self._open_claimed(metadata, arrived)
        if arrived is not None:
            self._on_received(shard)

    async def plan_ledger(self, topic: TopicRecord, shard_id: int, epoch: int) -> LedgerRecord | None:
        """Plans a data ledger for a shard without committing anything. Returns None if there are too few bookies."""
        parts = self._parts
        ledger_id = await parts.ids.next_id(COUNTER_LEDGER, at_least=parts.ledgers.lowest_id())
        try:
            return parts.ledgers.plan(ledger_id, shard_id, LedgerPurpose.DATA, epoch, policy=self._placement(topic))
        except NotEnoughBookies:
            return None

    def _placement(self, topic: TopicRecord) -> PlacementPolicy:
        applied = policy_of(topic, self._topics.policies.known).placement
        return placement_for(topic, applied, self._parts.ledgers.replication(None).replicas)

    async def _open_claimed(
        self, metadata: ShardMetadata, arrived: Arrival | None = None, *, is_unused: bool = False
    ) -> ServedShard:
        """Opens a claimed shard.

        `is_unused` means that this broker closed it as idle and no other broker has owned it since.
        """
        try:
            topic = await self._topics.get(metadata.record.topic)
        except RpcError:
            # If the topic is marked for deletion, this broker must delete the shard, because it is now the shard's
            # owner. First check that the marked topic lists this shard, because a stale read may return an older topic
            # with the same name.
            marked = await self._topics.marked(metadata.record.topic)
            if marked is not None and shard_of(marked, metadata.shard_id) is not None:
                await delete_shard(metadata)
            raise
        try:
            shard = await self._open(metadata, topic, arrived, is_unused=is_unused)
        except (LogError, LedgerError, DamagedProducerTable) as error:
            raise unavailable(
                f"the shard cannot be opened: try again (cause=`{error}`)", retry_after_ms=RETRY_AFTER_MS
            ) from error
        shard.on_released += [partial(self._parts.tasks.forget, (shard, name)) for name in (TRIM, APPLY_POLICY)]
        for feature in self.features:
            feature.shard_served(shard, topic)
        return shard

    async def _open(
        self, metadata: ShardMetadata, topic: TopicRecord, arrived: Arrival | None, *, is_unused: bool
    ) -> ServedShard:
        shard: ServedShard | None = None
        losses: list[Released] = []

        def released(why: Released) -> None:
            losses.append(why)
            if shard is not None:
                self._released(shard, why)

        def placement() -> PlacementPolicy:
            nonlocal topic
            # If the topic is not cached because the watch missed changes, use the last known record.
            topic = self._topics.known_layout(topic.topic) or topic
            return self._placement(topic)

        shard_log = await self._open_log(metadata, arrived, released, placement)
        try:
            producers = await rebuild_producers(shard_log)
            shard = ServedShard(
                shard_log,
                producers,
                self._topics,
                self._metrics,
                self._budget,
                self._shard_pending_bytes_max,
                self._parts.now_us,
                lambda: self._ownership.session is not None,
            )
            await shard.gate.read_role()
            if arrived is None:
                await shard.adopt()
                if is_unused:
                    shard.expect_no_consumers()
                    # Expiry may have to read evicted messages from the object store, and opening must not wait for
                    # that.
                    if not shard_log.archive.has_evicted:
                        await shard.expire()
            else:
                producers.continue_from(arrived.parents)
                if arrived.consumers is not None:
                    shard.expect_consumers(arrived.consumers)
            session = self._ownership.session
            if session is not None and session != metadata.session:
                # The session was replaced while the shard was opening, so `renew` did not include this shard.
                await shard_log.ownership.renew_session(session)
        except asyncio.CancelledError:
            # The broker is stopping, and whatever blocked the opening would also block a close.
            shard_log.ownership.abandon()
            raise
        except BaseException:
            await self._close_unserved(shard_log)
            raise
        if losses or self.is_stopping:
            await self._close_unserved(shard_log)
            raise unavailable(
                "this broker lost ownership of the shard while opening it: try again", retry_after_ms=RETRY_AFTER_MS
            )
        shard.begin_grace()
        self.become_served(shard)
        self.last_opened_at = asyncio.get_running_loop().time()
        self._metrics.shard_loads.inc()
        return shard

    async def _open_log(
        self,
        metadata: ShardMetadata,
        arrived: Arrival | None,
        released: Callable[[Released], None],
        placement: PlacementSource,
    ) -> ManagedLog:
        if arrived is None:
            return await ManagedLog.open(metadata, self._parts, released, placement)
        return await ManagedLog.open_handed_off(metadata, arrived.inheritance, self._parts, released, placement)

    async def _close_unserved(self, shard_log: ManagedLog) -> None:
        """Closes a log whose shard could not be opened. If that fails, its next owner recovers it."""
        try:
            async with asyncio.timeout(CLOSE_S):
                await shard_log.ownership.close()
        except (*CLOSE_ERRORS, TimeoutError) as error:
            shard_log.ownership.abandon()
            log.warning("log was not closed", shard=shard_log.shard_id, problem=str(error))

    def _released(self, shard: ServedShard, why: Released) -> None:
        if self.remove(shard):
            self._metrics.shards_released.inc()
        log.warning("shard released", shard=shard.shard_id, topic=shard.topic, reason=why.reason)
        shard.release(why.reason, "" if why.owner is None else self._address_of(why.owner))

    # --- all shards that are served ---

    async def trim(self, leaving: Collection[str] = (), *, skip_quiet: bool = False) -> None:
        """Deletes old messages in every shard, and closes the ledgers that are open on `leaving` bookies.

        With `skip_quiet`, shards in which nothing has changed are left out of most calls (see `trim_schedule.py`),
        dormant shards out of all, and the others are spread over time (see TRIM_STEP_S).
        """
        conditions = self._parts.ledgers.bookie_states(), self._topics.policies.known
        if conditions != self._conditions:
            self._conditions = conditions
            self.dormant.wake()
        self.dormant.wake_due()
        # A shard that wakes during the reads has to wait for the next round, which reads its records first.
        awake = self.dormant.awake()
        await self._read_topics()
        awake = [shard for shard in awake if self.get(shard.shard_id) is shard]
        due = self._trim_schedule.next_round(awake, conditions) if skip_quiet else None

        async def one(shard: ServedShard) -> None:
            if due is not None and not leaving and self._trims_later(shard):
                return
            activity = shard.activity
            try:
                if leaving:
                    shard.log.leave_bookies(leaving)
                with suppress(MetadataError):  # If the policy cannot be read, the last known policy applies.
                    await shard.follow_policy()
                await shard.log.trim()
                if shard.log.record.archive or shard in self._applying:
                    self._apply_in_background(shard)
                else:
                    await shard.apply_policy()
                    self.dormant.trimmed(shard, activity)
            except LogReleased:
                return  # The shard has moved, and its new owner trims it.
            except LogError as error:
                self._metrics.keeping.trim_failures.inc()
                log.warning("trimming failed", shard=shard.shard_id, problem=str(error))

        step_s = 0.0
        if due is not None and len(due) > SHARDS_AT_ONCE and not leaving:
            step_s = min(TRIM_STEP_S, TRIM_SPREAD_S_MAX / len(due))
        await self.for_each(partial(self._supervised, TRIM, one), None if leaving else due, step_s=step_s)

    def _trims_later(self, shard: ServedShard) -> bool:
        is_new = asyncio.get_running_loop().time() - shard.taken_at < TRIM_DELAY_S_MAX
        return is_new and self.opening_count >= MANY_OPENINGS

    async def _supervised(self, name: str, act: Callable[[ServedShard], Awaitable[None]], shard: ServedShard) -> None:
        """Does one round of a shard's periodic work. Only bugs count as failures, since outages affect every shard."""
        tasks, key = self._parts.tasks, (shard, name)

        async def work() -> None:
            try:
                await act(shard)
            except Exception as error:
                if not is_operational(error):
                    raise

        await tasks.attempt_round(work, name, key, shard=shard.shard_id)
        if shard.released.is_set():
            tasks.forget(key)

    def _apply_in_background(self, shard: ServedShard) -> None:
        """Applies a shard's policy in a background task, so that a wait for the object store does not delay other
        shards.
        """
        if shard not in self._applying:
            work = partial(self._supervised, APPLY_POLICY, ServedShard.apply_policy, shard)
            task = self._applying[shard] = self._parts.tasks.spawn(work, APPLY_POLICY)
            task.add_done_callback(lambda _: self._applying.pop(shard))

    async def _read_topics(self) -> None:
        """Periodically rereads topic and subscription records, once per topic because a record may be large."""

        async def one(shard: ServedShard) -> None:
            # Without a session, the metadata store is probably unresponsive, and each read would have to time out.
            if self._ownership.session is not None:
                await self._topics.find(shard.topic)
                found = await self._topics.subscriptions.all(shard.topic, hidden=True)
                records = {record.name: record for record in found}
                cursors = [served.log.cursors.keys() for served in self.of_topic(shard.topic)]
                for name in {name for names in cursors for name in names ^ records.keys()}:
                    for callback in self._topics.on_subscription:  # Report the change as the watch would have.
                        callback(shard.topic, name, records.get(name))

        now = asyncio.get_running_loop().time()
        shards = self.dormant.take_unread()
        if now >= self._reads_topics_at:
            self._reads_topics_at = now + READ_TOPICS_S
            self.dormant.rereads += 1
            shards = self.dormant.awake()
        if shards:
            await self.for_each(one, {shard.topic: shard for shard in shards}.values())

    def free_closed(self) -> None:
        """Runs the garbage collector if enough shards have been closed."""
        tolerated = len(self) // OPEN_PER_CLOSED + self.idle_count // IDLE_PER_CLOSED
        if self.closed >= max(CLOSED_PER_COLLECTION, tolerated):
            self.closed = 0
            gc.collect()

    async def release_fenced(self) -> None:
        """Releases the shards whose ledgers another broker has fenced.

        This detects a takeover while the metadata store is unavailable.
        """

        async def one(shard: ServedShard) -> None:
            if await shard.log.ownership.ask_bookies() is LedgerOwnership.LOST and self._ownership.session is None:
                shard.log.ownership.abandon("fenced")
                self._released(shard, Released(None, "the shard was taken over"))

        await self.for_each(one)

    async def release_claimed(self, shard_id: int) -> None:
        """Releases the shard if its record names another owner. Raises MetadataUnavailable."""
        shard = self.get(shard_id)
        if shard is not None:
            with suppress(RpcError):
                await shard.check_owned()

    async def renew(self, session: Owner) -> None:
        """Writes the broker's new session into the records of its shards. Shards that others claimed are released."""

        async def one(shard: ServedShard) -> None:
            try:
                await shard.log.ownership.renew_session(session)
            except SessionEnded, LogReleased:
                return  # Either the shard was released, or this session expired too and the next session will renew it.

        await self.for_each(one)

    def begin_stop(self) -> None:
        """Prevents any further shard from being opened."""
        self.is_stopping = True
        for task in self._applying.values():
            task.cancel()

    async def close(self, hand_off: Callable[[ServedShard], Awaitable[bool]]) -> None:
        """Hands off or closes every shard, after its accepted messages have been stored and acknowledged.

        `hand_off` returns False if the hand-off could not start. The shard is then closed and left without an owner.
        """
        self.begin_stop()
        for deletion in self.tasks(ServingState.DELETING):
            deletion.cancel()  # Another broker continues the deletion.

        async def one(shard: ServedShard) -> None:
            if await hand_off(shard):
                return
            try:
                async with asyncio.timeout(CLOSE_S):
                    await shard.close()
            except (*CLOSE_ERRORS, TimeoutError) as error:
                self.abandon(shard, "the broker is stopping", error)
            self.remove(shard)

        await asyncio.gather(self.for_each(one), self._end_busy())

    async def _end_busy(self) -> None:
        """Waits up to BUSY_S for the tasks of busy shards, then cancels them.

        An opening task aborts when it sees that the broker is stopping, unless it is waiting for bookies or an
        unresponsive store.
        """
        in_flight = self.tasks()
        if in_flight:
            _, stuck = await asyncio.wait(in_flight, timeout=BUSY_S)
            for task in stuck:
                task.cancel()
            await asyncio.gather(*stuck, return_exceptions=True)

    def abandon(self, shard: ServedShard, reason: str, error: Exception) -> None:
        """Releases a shard that could not be closed. Its next owner recovers it."""
        log.warning("shard was not closed", shard=shard.shard_id, problem=str(error) or f"not within {CLOSE_S:g} s")
        self.release(shard, reason)

    def release(self, shard: ServedShard, reason: str) -> None:
        """Stops serving the shard at once, as a crash would."""
        shard.log.ownership.abandon()
        shard.release(reason)
        self.remove(shard)

    async def for_each(
        self,
        act: Callable[[ServedShard], Awaitable[None]],
        shards: Iterable[ServedShard] | None = None,
        at_once: int = SHARDS_AT_ONCE,
        *,
        step_s: float = 0.0,
    ) -> None:
        """Calls `act` on the given shards, or on all served shards. Errors are logged.

        Yields to the event loop after each shard. Most calls have nothing to wait for, so ten thousand shards would
        otherwise block the loop for half a second. The nth shard is started no earlier than n * `step_s` from now.
        """
        left = list(self if shards is None else shards)
        remaining, time = enumerate(left), asyncio.get_running_loop().time
        begin_s = time()

        async def work() -> None:
            for number, shard in remaining:
                if step_s:
                    await asyncio.sleep(begin_s + number * step_s - time())
                try:
                    await act(shard)
                except Exception as error:
                    if rpc_error_of(error) is None:
                        log.exception("periodic work on a shard failed", shard=shard.shard_id)
                await asyncio.sleep(0)

        await asyncio.gather(*(work() for _ in range(min(at_once, len(left)))))

    # --- deleting ---

    async def delete(self, shard_id: int) -> None:
        """Deletes the shard and all its ledgers. Does nothing if the shard does not exist.

        Raises RpcError(NOT_OWNER) if another broker serves the shard. That broker deletes it when it sees that the
        topic is marked for deletion.
        """
        while (task := self.task(shard_id)) is not None and self.state(shard_id) is not ServingState.DELETING:
            self._hurry(shard_id)
            await asyncio.wait({task})
        if task is None:
            task = self.begin(shard_id, ServingState.DELETING, self._delete(shard_id, self.get(shard_id)))
        await shield(task)

    async def _delete(self, shard_id: int, shard: ServedShard | None) -> None:
        try:
            if shard is not None:
                # A restore may keep the messages. Producers that got no response would store theirs a second time.
                shard.pause_producers()
                with suppress(RpcError, TimeoutError):
                    async with asyncio.timeout(LAST_RESPONSES_S):
                        await shard.wait_for_pending()
                shard.release("the topic is being deleted")
                await shard.log.ownership.delete()
            else:
                await delete_shard(await self._ownership.claim(shard_id, preferred_or_not=True))
        except ShardNotFound:
            return
