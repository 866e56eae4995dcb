"""Splits and merges shards that this broker owns. `reshard.py` describes the steps and makes the decisions.

A *reshard* is one split or merge. It replaces existing shards (the *parents*) with new shards (the *children*). Each
reshard runs in its own task, so cancelling a caller does not stop it. While it runs, its parents are not handed off,
closed or resharded by another request.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import zip_longest

import structlog

from magnetar.catalog import layout
from magnetar.catalog.errors import RETRY_AFTER_MS, not_owner, operation_refused, rpc_error_of
from magnetar.catalog.layout import CannotReshard, ReshardPlan
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import LogReleased
from magnetar.managed_log.recovery import Inheritance
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.shards import ClaimLost, ShardMetadata, ShardNotFound
from magnetar.metadata.model.keyspace import COUNTER_SHARD, Keyspace
from magnetar.metadata.model.records import LedgerRecord, Reshard, SubscriptionRecord, TopicRecord
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.metadata.txns.layouts import reshard_txn
from magnetar.metadata.txns.shards import ShardTxn
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.placement.ownership import Ownership
from magnetar.placement.resharding.reshard import (
    FIRST_EPOCH,
    EndedParent,
    InheritedState,
    NextStep,
    expected_consumers,
    inherited_state,
    new_shards,
    next_step,
)
from magnetar.placement.served_shards import CLOSE_ERRORS, CLOSE_S, Arrival, ServedShards
from magnetar.placement.transfer.hand_off_task import HandOffTask
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.shielding import shield
from magnetar.runtime.tasks import TaskSet
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.producers.inherited import ParentProducers
from magnetar.shard.producers.slot_sample import SlotSample
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.shard_subscriptions import Consumers
from magnetar.v1 import common_pb2

SPREAD_S = 1.0
"""Delay before the children of a reshard move to other brokers.

The delay lets clients first connect to the children on this broker.
"""

RESHARDS_MAX = 64
"""Maximum number of concurrent reshards."""

ACCEPTED_S = 10.0
"""Timeout for storing all previously accepted messages once producers are paused.

The timeout is generous because aborting does not help when the bookies' disks are busy. New messages would wait for
those disks anyway, and recovering the parents would add more disk work.
"""

PRODUCERS_IN_THREAD_MIN = 1_000
"""The children's state is built in a separate thread if the parents have at least this many producers.

With fewer producers, switching to a thread would only lengthen the time for which producers are paused.
"""

PAUSE_S = 2.0
"""Timeout for preparing the changes that seal the parents, and for collecting the parents' final state.

The timeout starts once the accepted messages are stored (see ACCEPTED_S), and the reshard is aborted if it expires.
Producers may be paused for longer, because they also wait while the children's state is computed and the transaction
runs.
"""

STATE_S = 2.0
"""Timeout for moving large cursor and producer state out of the parents' records, before producers are paused."""


GIVE_UP_ERRORS = (*CLOSE_ERRORS, TimeoutError, ValueError)
"""Errors after which the parents are reopened. ValueError means that the transaction is too large."""

log = structlog.get_logger("magnetar.cutter")


@dataclass(frozen=True, slots=True)
class ReshardRequest:
    """A request to split or merge shards of a topic.

    Attributes:
        shard_id: One of the parents. Its owner performs the reshard.
        plan: Computes the change from the current layout and a sample of this shard's traffic. Raises CannotReshard.
        mark: A random idempotency key. A retry has the same mark, so the request is executed only once.
        is_automatic: Whether the brokers, rather than an operator, initiated the request.
        check: Raises CannotReshard if the plan must not be carried out for the current layout.
    """

    topic: str
    shard_id: int
    plan: Callable[[TopicRecord, SlotSample], ReshardPlan]
    mark: bytes
    reason: str
    is_automatic: bool = False
    check: Callable[[TopicRecord, ReshardPlan], Awaitable[None]] | None = None


@dataclass(frozen=True, slots=True)
class ReshardResult:
    """The result of a reshard.

    Attributes:
        paused_s: How long neither the parents nor the children accepted messages. 0 if the reshard was already done or
            is only planned.
        shares: Each child's share of the traffic. Empty if unknown.
    """

    cut: Reshard
    paused_s: float = 0.0
    shares: tuple[float, ...] = ()


class _Child:
    """A shard that is being created.

    The shard is put into the OPENING state before it exists. Otherwise, when the metadata watch reported the new shard,
    this broker would try to claim a shard that it already owns.
    """

    def __init__(self, shard_id: int, ledger: LedgerRecord | None) -> None:
        self.shard_id = shard_id
        self.ledger = ledger
        self.arrival: asyncio.Future[tuple[ShardMetadata | None, Arrival]] = asyncio.get_running_loop().create_future()

    def born(self, metadata: ShardMetadata | None, arrival: Arrival) -> None:
        """Signals that the shard was created. `metadata` is None if it has to be read from the store."""
        if not self.arrival.done():
            self.arrival.set_result((metadata, arrival))

    def unborn(self) -> None:
        if not self.arrival.done():
            self.arrival.set_exception(not_owner(self.shard_id, why="the shard was not created"))


@dataclass(frozen=True, slots=True)
class _Prepared:
    order: ReshardRequest
    stored: StoredTopic
    plan: ReshardPlan
    parents: Sequence[ServedShard]
    """The parent shards, sorted by id."""
    subscriptions: Sequence[SubscriptionRecord]
    children: Sequence[_Child]
    max_shards: int

    @property
    def child_ids(self) -> list[int]:
        return [child.shard_id for child in self.children]


class _GivenUp(Exception):
    """The parents cannot be resharded, and are reopened."""


class _TooSlow(_GivenUp):
    """The bookies did not store the accepted messages in time.

    The reshard is not retried, because that would pause producers again.
    """


class ReshardTask:
    """Runs the splits and merges of one broker. `open_again` opens shards in the background."""

    def __init__(
        self,
        ownership: Ownership,
        served: ServedShards,
        topics: TopicCatalog,
        store: MetadataStore,
        keyspace: Keyspace,
        ids: IdBlocks,
        metrics: BrokerMetrics,
        now_us: Callable[[], int],
        rng: random.Random,
        hand_off_task: HandOffTask,
        is_drained: Callable[[], bool],
        open_again: Callable[[Iterable[int]], None],
    ) -> None:
        self._ownership = ownership
        self._served = served
        self._topics = topics
        self._store = store
        self._keyspace = keyspace
        self._ids = ids
        self._metrics = metrics
        self._now_us = now_us
        self._rng = rng
        self._hand_off_task = hand_off_task
        self._is_drained = is_drained
        self._open_again = open_again
        self._in_flight: dict[bytes, asyncio.Task[ReshardResult]] = {}
        self._spreading = TaskSet()

    async def stop(self) -> None:
        """Waits for the reshards in progress, and aborts any whose outcome remains unknown."""
        for spreading in self._spreading:
            spreading.cancel()
        tasks = set(self._in_flight.values())
        if tasks:
            _, stuck = await asyncio.wait(tasks, timeout=CLOSE_S)
            for task in stuck:
                task.cancel()
            await asyncio.gather(*stuck, return_exceptions=True)

    async def execute(self, order: ReshardRequest) -> ReshardResult:
        """Performs the reshard. On return, this broker serves the children.

        Parents that other brokers own are first handed off to this broker.

        Raises:
            RpcError: NOT_OWNER if another broker owns the request's shard; REFUSED, with advice on what to do instead;
                or UNAVAILABLE, in which case the caller should retry with the same idempotency key (`mark`).
        """
        if not order.mark:
            raise invalid_argument("the request has no idempotency key: set the field `mark` to random bytes")
        task = self._in_flight.get(order.mark)
        if task is None:
            if len(self._in_flight) >= RESHARDS_MAX:
                raise _try_again("too many shards are being split or merged")
            task = asyncio.create_task(self._run(order), name=f"reshard {order.topic}")
            self._in_flight[order.mark] = task
            task.add_done_callback(lambda done: self._ended(order.mark, done))
        return await shield(task)

    async def planned(self, order: ReshardRequest) -> ReshardResult:
        """Returns what `execute` would do, without ids for the children. Raises the same errors as `execute`."""
        shard = await self._open(order.shard_id)
        stored = await self._topics.read(order.topic)
        try:
            plan = order.plan(stored.record, shard.slot_sample)
            await self._checked_limit(order, stored.record, plan)
            # Only the parents on this broker are checked. The remaining parents are checked when the reshard is
            # executed.
            here = [one for parent in plan.parents if (one := self._served.get(parent.shard_id)) is not None]
            _check_usable(here)
            await self._check_size(order.topic, plan, here)
        except CannotReshard as error:
            raise operation_refused(str(error)) from None
        after = layout.resharded(stored.record, plan, [0] * len(plan.ranges), now_us=0, mark=b"", reason=order.reason)
        return ReshardResult(after.cuts[-1], shares=_traffic_fractions(shard, plan))

    def _ended(self, mark: bytes, task: asyncio.Task[ReshardResult]) -> None:
        del self._in_flight[mark]
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, since there may be no waiting caller left.

    async def _run(self, order: ReshardRequest) -> ReshardResult:
        stored = await self._topics.read(order.topic)
        done = layout.reshard_with_mark(stored.record, order.mark)
        if done is not None:
            return ReshardResult(done)
        try:
            shard = await self._open(order.shard_id)
            plan = order.plan(stored.record, shard.slot_sample)
            max_shards = await self._checked_limit(order, stored.record, plan)
            shares = _traffic_fractions(shard, plan)
            parents = await self._gather(plan)
            with self._reserved(parents):
                prepared = await self._prepare(order, stored, plan, parents, max_shards)
                return replace(await self._pause_and_reshard(prepared), shares=shares)
        except CannotReshard as error:
            raise operation_refused(str(error)) from None

    async def _checked_limit(self, order: ReshardRequest, record: TopicRecord, plan: ReshardPlan) -> int:
        """Returns the topic's limit of open shards for this reshard. Raises CannotReshard or MetadataUnavailable."""
        if order.check is not None:
            await order.check(record, plan)
        if len(plan.ranges) < len(plan.parents):
            return layout.OPEN_SHARDS_MAX
        max_shards = policy_of(record, await self._topics.policies.over(record.topic)).scaling.max_shards
        layout.check_limit(record, plan, max_shards)
        return max_shards

    async def _open(self, shard_id: int) -> ServedShard:
        """Like `ServedShards.open`, but raises a retriable error if the shard does not exist.

        On the retry, the topic's layout shows which shards replaced it.
        """
        try:
            return await self._served.open(shard_id)
        except ShardNotFound:
            raise _try_again(f"shard {shard_id} was split or merged during the request, and no longer exists") from None

    async def _gather(self, plan: ReshardPlan) -> list[ServedShard]:
        """Opens all parents on this broker. Parents on other brokers are handed off to it in order of shard id.

        The order ensures that, of several merges competing for the same shards, one gets all of them. Raises RpcError
        or a metadata store error, in which case the shards gathered so far stay here.
        """
        first, *others = sorted(parent.shard_id for parent in plan.parents)
        parents = [await self._open(first)]
        if others and self._is_drained():
            raise _try_again("this broker is being drained, and its shards are moving")
        for shard_id in others:
            try:
                await self._hand_off_task.move(
                    shard_id, self._ownership.broker_id, "the shard is being merged with its neighbour"
                )
            except RpcError as refused:
                if refused.reason != common_pb2.ERROR_REASON_INVALID_ARGUMENT:
                    raise
                # The caller did not choose the move. It fails while this broker registers again or is stopping.
                raise _try_again(f"shard {shard_id} could not be moved to its neighbour's broker") from None
            parents.append(await self._open(shard_id))
        return parents

    @contextmanager
    def _reserved(self, parents: Sequence[ServedShard]) -> Iterator[None]:
        """Reserves the parents. Raises RpcError(UNAVAILABLE) if any is being handed off or resharded, or is sealed."""
        for shard in parents:
            if shard.is_sealed:
                raise _try_again(f"shard {shard.shard_id} was split or merged meanwhile")
            if shard.is_resharding or self._hand_off_task.is_handing_off(shard.shard_id):
                doing = "a split or merge" if shard.is_resharding else "a move"
                raise _try_again(f"{doing} of shard {shard.shard_id} is in progress: try again")
        for shard in parents:
            shard.is_resharding = True
        try:
            yield
        finally:
            for shard in parents:
                shard.is_resharding = False

    # --- 1. prepare ---

    async def _prepare(
        self,
        order: ReshardRequest,
        stored: StoredTopic,
        plan: ReshardPlan,
        parents: Sequence[ServedShard],
        max_shards: int,
    ) -> _Prepared:
        """Prepares the reshard. Nothing has changed if this step fails.

        Raises CannotReshard, RpcError, or an error of the log or the metadata store.
        """
        _check_usable(parents)
        await _store_large_states(parents)
        subscriptions = await self._check_size(order.topic, plan, parents)
        children = []
        newest = parents[-1].shard_id
        for _ in plan.ranges:
            shard_id = await self._ids.next_id(COUNTER_SHARD, at_least=newest + 1)
            children.append(_Child(shard_id, await self._served.plan_ledger(stored.record, shard_id, FIRST_EPOCH)))
        # During the waits above, this broker may have lost ownership of a parent, or a parent may have gained
        # producers. Nothing is awaited between this check and the pause.
        _check_usable(parents)
        return _Prepared(order, stored, plan, parents, subscriptions, children, max_shards)

    async def _check_size(
        self, topic: str, plan: ReshardPlan, parents: Sequence[ServedShard]
    ) -> Sequence[SubscriptionRecord]:
        """Checks that the children's initial state fits into the transaction, and returns the topic's subscriptions.

        Raises CannotReshard, or an error of the log or the metadata store.
        """
        subscriptions = await self._topics.subscriptions.all(topic, hidden=True)
        await self._inherited_state(plan, [await _ended(shard) for shard in parents], subscriptions)
        return subscriptions

    async def _inherited_state(
        self, plan: ReshardPlan, parents: Sequence[EndedParent], subscriptions: Sequence[SubscriptionRecord]
    ) -> InheritedState:
        """Computes the inherited state, in a thread if it is large: ten thousand producers take half a second."""
        if sum(len(parent.producers.states) for parent in parents) < PRODUCERS_IN_THREAD_MIN:
            return inherited_state(plan, parents, subscriptions, self._now_us())
        return await asyncio.to_thread(inherited_state, plan, parents, subscriptions, self._now_us())

    # --- 2. pause, 3. commit, 4. serve ---

    async def _pause_and_reshard(self, prepared: _Prepared) -> ReshardResult:
        loop = asyncio.get_running_loop()
        kind = prepared.plan.kind.name.lower()
        for child in prepared.children:
            self._expect(child)
        began = loop.time()
        done: Reshard | None = None
        try:
            async with AsyncExitStack() as held:
                applied, seals, revision = await self._pause_and_commit(prepared, held)
                await asyncio.gather(*(_seal(*one, revision) for one in zip(prepared.parents, seals, strict=True)))
                done = applied
        except (*GIVE_UP_ERRORS, _GivenUp) as error:
            self._metrics.cuts.given_up(kind)
            log.warning(
                "shards were not split or merged",
                shards=_ids(prepared.parents),
                problem=str(error) or "the operation timed out",
            )
            problem = f"the shards were not split or merged: {error or 'the operation timed out'}"
            if isinstance(error, ValueError):
                raise operation_refused(f"{problem}; split into fewer parts, or merge fewer shards") from error
            if isinstance(error, _TooSlow):
                raise operation_refused(f"{problem}; try again when their disks are less busy") from error
            raise _try_again(problem) from error
        finally:
            if done is None:
                self._give_up(prepared)
        for child in prepared.children:
            await self._served.wait_while_busy(child.shard_id)
        paused_s = loop.time() - began
        self._metrics.cuts.done(kind, paused_s)
        facts = {"topic": prepared.order.topic, "reason": prepared.order.reason, "paused_s": round(paused_s, 4)}
        log.info("shards cut", shards=_ids(prepared.parents), children=prepared.child_ids, **facts)
        self._spreading.spawn(self._spread(prepared.child_ids), name="spread new shards")
        return ReshardResult(done, paused_s)

    async def _pause_and_commit(self, prepared: _Prepared, held: AsyncExitStack) -> tuple[Reshard, list[ShardTxn], int]:
        """Pauses the parents and commits the reshard. Nothing else changes their records until `held` is closed.

        Returns the reshard, the changes to the parents' records, and the revision. Raises the errors that
        `_pause_and_reshard` handles, which mean that the reshard was not applied or that its outcome is unknown.
        """
        for shard in prepared.parents:
            shard.pause_producers()
        try:
            async with asyncio.timeout(ACCEPTED_S):
                await asyncio.gather(*map(_finish_appends, prepared.parents))
        except TimeoutError:
            raise _TooSlow(f"bookies took more than {ACCEPTED_S:g} s to store the messages in flight") from None
        async with asyncio.timeout(PAUSE_S) as limit:
            seals = [await held.enter_async_context(shard.log.ownership.sealing()) for shard in prepared.parents]
            ended = [await _ended(shard) for shard in prepared.parents]
            limit.reschedule(None)
        try:
            inherited = await self._inherited_state(prepared.plan, ended, prepared.subscriptions)
            session = self._ownership.require_session()
        except (CannotReshard, RpcError) as error:
            raise _GivenUp(str(error)) from None
        ledgers = [child.ledger for child in prepared.children]
        topic, plan, child_ids = prepared.stored.record, prepared.plan, prepared.child_ids
        planned = new_shards(topic, plan, child_ids, ledgers, inherited, session, self._now_us())
        children = [child.creation(self._keyspace) for child in planned]
        after, done, revision = await self._transact(prepared, seals, children)
        self._topics.written(after)
        self._serve(prepared, inherited, children, revision)
        return done, seals, revision

    async def _transact(
        self, prepared: _Prepared, seals: Sequence[ShardTxn], children: Sequence[ShardTxn]
    ) -> tuple[StoredTopic, Reshard, int]:
        """Sends the transaction until its outcome is known. Raises _GivenUp.

        Returns the resulting topic, the reshard, and the transaction's revision (0 if unknown).
        """
        backoff = ExponentialBackoff(self._rng.random)
        compared, order = prepared.stored, prepared.order
        while True:
            record = layout.resharded(
                compared.record,
                prepared.plan,
                prepared.child_ids,
                now_us=self._now_us(),
                mark=order.mark,
                reason=order.reason,
            )
            txn = reshard_txn(self._keyspace, compared.mod_revision, record, seals, children)
            refused = False
            try:
                result = await self._store.txn(txn.compares, txn.operations)
                if result.succeeded:
                    return StoredTopic(record, result.revision), record.cuts[-1], result.revision
                refused = True
            except MetadataUnavailable:
                await asyncio.sleep(backoff.next_s())
            found = await self._read(order.topic, backoff)
            known, revision = (None, 0) if found is None else (found.record, found.mod_revision)
            step = next_step(prepared.plan, prepared.child_ids, compared.mod_revision, known, revision, refused=refused)
            if step is NextStep.GIVE_UP or found is None:
                raise _GivenUp("the topic, a shard or this broker's session changed concurrently")
            if step is NextStep.SERVE:
                return found, record.cuts[-1], 0
            if found.record.exclusivity != compared.record.exclusivity:  # The children have the earlier epoch.
                raise _GivenUp("the topic's exclusive producer changed concurrently")
            try:
                layout.check_limit(found.record, prepared.plan, prepared.max_shards)
            except CannotReshard as error:  # Other shards were split meanwhile.
                raise _GivenUp(str(error)) from None
            compared = found

    async def _read(self, topic: str, backoff: ExponentialBackoff) -> StoredTopic | None:
        """Reads the topic's record, retrying until the metadata store responds."""
        while True:
            try:
                return await self._topics.find(topic)
            except MetadataUnavailable:
                await asyncio.sleep(backoff.next_s())

    def _give_up(self, prepared: _Prepared) -> None:
        """Aborts the reshard.

        A transaction that was already sent may still be applied. Reopening the parents changes their records, and from
        then on that transaction can only fail.
        """
        for child in prepared.children:
            child.unborn()
        for shard in prepared.parents:
            shard.log.ownership.abandon()
            shard.release("the shard could not be split or merged")
            self._served.remove(shard)
        self._open_again(_ids(prepared.parents))

    # --- the children ---

    def _expect(self, child: _Child) -> None:
        async def arrival() -> tuple[ShardMetadata, Arrival | None]:
            metadata, arrived = await child.arrival
            if metadata is not None:
                await metadata.wait_until_copied()
                return metadata, arrived
            try:
                return await self._ownership.accept(child.shard_id, FIRST_EPOCH), arrived
            except ClaimLost:
                # This broker has a new session by now, and another broker may have claimed the shard.
                return await self._ownership.claim(child.shard_id), None

        self._served.expect(child.shard_id, arrival)

    def _serve(
        self, prepared: _Prepared, inherited: InheritedState, creations: Sequence[ShardTxn], revision: int
    ) -> None:
        consumers: Consumers = expected_consumers(
            [shard.consumers() for shard in prepared.parents], prepared.subscriptions
        )
        tables = [shard.producers for shard in prepared.parents]
        for child, state, creation in zip(prepared.children, inherited.states, creations, strict=True):
            metadata = self._ownership.created(creation, revision) if revision else None
            child.born(metadata, Arrival(Inheritance(inherited.last_time_us, (state,)), consumers, tables))

    async def _spread(self, child_ids: Sequence[int]) -> None:
        """Keeps the busiest child on this broker, and hands off the other children to their preferred brokers.

        If a hand-off fails, moving that child is left to the balancer.
        """
        await asyncio.sleep(SPREAD_S)
        children = [shard for shard in map(self._served.get, child_ids) if shard is not None and not shard.is_sealed]
        children.sort(key=lambda shard: shard.published_bytes)
        targets = [self._ownership.preferred(shard.shard_id) for shard in children[:-1]]
        if targets and not any(targets):
            targets[0] = self._ownership.successor(children[0].shard_id)
        for shard, target in zip_longest(children, targets):
            try:
                await shard.log.store_large_state()
                if target is not None:
                    await self._hand_off_task.hand_off(shard.shard_id, target, "the shard was created by a split")
            except ShardNotFound:
                continue  # The shard was resharded again and retired, or its topic was deleted.
            except Exception as error:
                if rpc_error_of(error) is None:
                    raise
                log.info(
                    "a new shard could not be moved and stays on this broker", shard=shard.shard_id, problem=str(error)
                )


def _check_usable(parents: Sequence[ServedShard]) -> None:
    """Checks that the parents can be resharded now. Raises RpcError(NOT_OWNER or UNAVAILABLE)."""
    for shard in parents:
        shard.check_served()
        if problem := shard.log.stalled_because():
            raise _try_again(f"shard {shard.shard_id} cannot store messages: {problem}")
        if shard.producers.keys is not None and shard.producers.keys.awaits_parents:
            raise _try_again(f"shard {shard.shard_id} is fetching idempotency keys from the shards that it replaced")


async def _store_large_states(parents: Sequence[ServedShard]) -> None:
    """Moves large cursor and producer state out of the parents' records and into their cursor ledgers.

    The reshard transaction also writes the parents' records. A parent that was itself created by a recent reshard still
    has its inherited state in its record, which could make the transaction too large. Raises RpcError(UNAVAILABLE) if
    bookies are missing, or LogReleased.
    """
    try:
        async with asyncio.timeout(STATE_S):
            for shard in parents:
                await shard.log.store_large_state()
    except TimeoutError:
        raise _try_again("the state of a shard could not be stored in time") from None


async def _finish_appends(shard: ServedShard) -> None:
    await shard.log.ownership.finish_appends()
    if shard.producers.keys is not None:
        # The log of a sealed shard is not replayed, so the children find the idempotency keys only in a snapshot.
        await shard.log.store_producers()


async def _seal(shard: ServedShard, part: ShardTxn, revision: int) -> None:
    """Marks the shard as sealed. It continues to be served, without producers."""
    # If another broker has claimed the shard since, that broker finds it sealed in the record.
    with suppress(LogReleased):
        await shard.log.ownership.sealed(part, revision)
        shard.end_producers()


async def _ended(shard: ServedShard) -> EndedParent:
    """Returns the state that the shard's children would inherit if it were sealed now. Raises ReadFailed."""
    table = shard.producers
    slots = shard.first_slot, shard.last_slot
    producers = ParentProducers(*slots, tuple(table.states()), table.frontiers.steps(), bool(table.keys))
    last_time_us = await shard.log.last_time_us()
    seeks = {cursor.subscription_id: cursor.seeks for cursor in shard.log.cursors.values()}
    return EndedParent(shard.log.end_offset, last_time_us, producers, seeks)


def _traffic_fractions(shard: ServedShard, plan: ReshardPlan) -> tuple[float, ...]:
    """Returns each child's fraction of the traffic after a split, or an empty result if the fractions are not known."""
    if len(plan.parents) > 1:
        return ()
    shares = shard.slot_sample.traffic_fractions([*(first for first, _ in plan.ranges), plan.ranges[-1][1] + 1])
    return tuple(shares) if any(shares) else ()


def _try_again(message: str) -> RpcError:
    return unavailable(message, retry_after_ms=RETRY_AFTER_MS)


def _ids(shards: Iterable[ServedShard]) -> list[int]:
    return [shard.shard_id for shard in shards]
