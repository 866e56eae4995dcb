"""Idle shards: closed, kept, opened again, and taken over without being opened."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import Any

import pytest

from magnetar.broker.broker import Broker
from magnetar.managed_log.ownership import LogOwnership
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import Owner, ShardRecord
from magnetar.metadata.store import Put
from magnetar.placement import served_shards
from magnetar.placement.cluster_view import preferred_broker
from magnetar.placement.shard_table import ServingState
from magnetar.placement.transfer import drainer
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2, metadata_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, Cluster, ProduceClient, batch, eventually
from testing.consume_world import EARLIEST, ConsumeClient

pytestmark = pytest.mark.usefixtures("deleting_finished")

Connect = Callable[[Broker], Calls]
QUEUE = metadata_pb2.SUBSCRIPTION_TYPE_QUEUE


class Authorizer:
    """A call that waits before it is made until it is let through."""

    def __init__(self, call: Callable[..., Awaitable[Any]]) -> None:
        self.reached, self.let_through = asyncio.Event(), asyncio.Event()
        self._call = call

    async def __call__(self, *arguments: Any, **named: Any) -> Any:
        self.reached.set()
        await self.let_through.wait()
        return await self._call(*arguments, **named)


def called(target: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Set when this method is called. The call then runs until it has to wait, before any other task does."""
    event, method = asyncio.Event(), getattr(target, name)

    async def call(*arguments: Any, **named: Any) -> Any:
        event.set()
        return await method(*arguments, **named)

    monkeypatch.setattr(target, name, call)
    return event


class World:
    """Brokers that close no idle shards on their own during a test, and a topic with shards."""

    def __init__(self, cluster: Cluster, brokers: list[Broker], shards: list[int]) -> None:
        self.cluster = cluster
        self.brokers = brokers
        self.shards = shards

    @property
    def broker(self) -> Broker:
        return self.brokers[0]

    @property
    def shard_id(self) -> int:
        return self.shards[0]

    async def record(self, shard_id: int | None = None) -> ShardRecord:
        found = await ShardMetadata.load(self.cluster.store, KEYSPACE, shard_id or self.shard_id)
        return found.record

    def preferred_by(self, broker: Broker) -> list[int]:
        names = [one.settings.id for one in self.brokers]
        return [shard for shard in self.shards if preferred_broker(shard, names) == broker.settings.id]


async def close_unused(broker: Broker) -> None:
    await broker.idle_shards.close_unused(0.0, broker.placement.hand_off_task.is_handing_off)
    broker.served.check()


async def start(cluster: Cluster, connect: Connect, brokers: int, shards: int) -> World:
    started = [await cluster.start_broker(f"broker{number}") for number in range(brokers)]
    await eventually(lambda: all(len(broker.view.brokers()) == brokers for broker in started))
    topic = await connect(started[0]).create_topic(shards=shards)
    return World(cluster, started, [shard.shard_id for shard in topic.shards])


@pytest.fixture
async def world(cluster: Cluster, connect: Connect) -> World:
    return await start(cluster, connect, brokers=1, shards=1)


@pytest.fixture
async def pair(cluster: Cluster, connect: Connect) -> World:
    return await start(cluster, connect, brokers=2, shards=16)


async def publish(calls: Calls, shard: int, first: int, count: int) -> None:
    async with ProduceClient(calls) as producer:
        assert (await producer.open(shard)).last_sequence == first - 1
        slot = await slot_of(calls, shard)
        await producer.publish(*(batch(first + i, first + i - 1, slot=slot) for i in range(count)))
        assert [offset for _, _, _, offset in await producer.responses(count)] == list(range(first, first + count))


async def slot_of(calls: Calls, shard: int) -> int:
    return next(one.first_slot for one in (await calls.resolve()).shards if one.shard_id == shard)


# --- one broker ---


async def test_other_tasks_run_between_the_shards_of_periodic_work(world: World) -> None:
    """Ten thousand of them without a pause would take half a second."""
    acted = 0

    async def act(_shard: ServedShard) -> None:
        nonlocal acted
        acted += 1

    work = asyncio.ensure_future(world.broker.served.for_each(act, [None] * 200))  # type: ignore[list-item]
    seen = [0]
    while not work.done():
        await asyncio.sleep(0)
        seen.append(acted)
    assert acted == 200
    assert max(after - before for before, after in pairwise(seen)) <= served_shards.SHARDS_AT_ONCE


async def test_an_unused_shard_is_closed_and_kept_and_opened_by_the_next_client(world: World, connect: Connect) -> None:
    broker, shard, calls = world.broker, world.shard_id, connect(world.broker)
    await publish(calls, shard, 0, 5)
    async with ConsumeClient(calls) as consumer:
        await consumer.open(shard, name="jobs", kind=QUEUE)
        await consumer.offsets(5, batch_size=1)
        await consumer.ack((0, 2), request_id=7)
    served = broker.served.get(shard)
    assert served is not None
    await eventually(lambda: not served.in_use)
    await close_unused(broker)
    assert broker.served.idle == [shard]
    assert len(broker.served) == 0
    assert (await world.record()).owner == broker.ownership.session
    assert not (await ShardMetadata.load(world.cluster.store, KEYSPACE, shard)).ledgers
    # The sweep does not open it.
    await broker.changes.sweep()
    assert len(broker.served) == 0
    assert [one.owner for one in (await calls.resolve()).shards] == [broker.address]
    await publish(calls, shard, 5, 2)
    assert not broker.served.idle
    async with ConsumeClient(calls) as consumer:
        await consumer.open(shard, name="jobs", kind=QUEUE)
        # It had no consumers when it was closed, so the queue waits for none.
        subscription = broker.served.get(shard).subscriptions["jobs"]  # type: ignore[union-attr]
        assert not subscription.in_grace_period
        assert await consumer.offsets(5, batch_size=1) == [2, 3, 4, 5, 6]


async def test_a_shard_with_a_client_is_not_closed_as_idle(world: World, connect: Connect) -> None:
    broker, shard, calls = world.broker, world.shard_id, connect(world.broker)
    served = await broker.shard(TOPIC, shard)

    async def stays() -> None:
        await close_unused(broker)
        assert broker.served.get(shard) is served

    async with ProduceClient(calls) as producer:
        await producer.open(shard)
        await stays()
    await eventually(lambda: not served.in_use)
    async with ConsumeClient(calls) as consumer:
        await consumer.open(shard, name="s")
        await stays()
    await eventually(lambda: not served.in_use)
    async with ConsumeClient(calls) as reader:
        await reader.open_reader(shard, start=EARLIEST)
        await stays()
    await eventually(lambda: not served.in_use)
    # A client that requested it a moment ago may use it soon.
    await broker.shard(TOPIC, shard)
    await broker.idle_shards.close_unused(60.0, broker.placement.hand_off_task.is_handing_off)
    assert broker.served.get(shard) is served
    await broker.idle_shards.close_unused(0.0, lambda shard_id: shard_id == shard)
    assert broker.served.get(shard) is served
    await close_unused(broker)
    assert broker.served.get(shard) is None


async def being_closed(world: World, monkeypatch: pytest.MonkeyPatch) -> tuple[Authorizer, asyncio.Task[None]]:
    """The shard is being closed, and waits."""
    served = await world.broker.shard(TOPIC, world.shard_id)
    gate = Authorizer(served.log.ownership.close_idle)
    monkeypatch.setattr(served.log.ownership, "close_idle", gate)
    closing = asyncio.create_task(close_unused(world.broker))
    await gate.reached.wait()
    return gate, closing


async def test_a_request_while_a_shard_is_being_closed_waits_and_is_served(
    world: World, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate, closing = await being_closed(world, monkeypatch)
    requested = called(world.broker.served, "open", monkeypatch)
    publishing = asyncio.create_task(publish(connect(world.broker), world.shard_id, 0, 3))
    await requested.wait()
    gate.let_through.set()
    async with asyncio.timeout(PATIENCE_S):
        await publishing
    await closing
    assert (await world.record()).epoch == 2


async def test_a_cancelled_request_stops_neither_the_closing_nor_the_opening_that_others_wait_for(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker, shard = world.broker, world.shard_id
    gate, closing = await being_closed(world, monkeypatch)
    claim = Authorizer(broker.ownership.claim)
    monkeypatch.setattr(broker.ownership, "claim", claim)
    requests = [asyncio.create_task(broker.served.open(shard)) for _ in range(3)]
    await asyncio.sleep(0)
    requests[0].cancel()
    gate.let_through.set()
    await claim.reached.wait()
    # The second one has begun to open the shard.
    assert broker.served.state(shard) is ServingState.OPENING
    requests[1].cancel()
    await asyncio.sleep(0)
    claim.let_through.set()
    assert await requests[2] is broker.served.get(shard)
    await closing
    assert (await world.record()).epoch == 2
    broker.served.check()


async def test_a_topic_is_deleted_while_its_shard_is_being_opened(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker, shard = world.broker, world.shard_id
    gate = Authorizer(broker.topics.subscriptions.all)
    monkeypatch.setattr(broker.topics.subscriptions, "all", gate)
    opening = asyncio.create_task(broker.served.open(shard))
    await gate.reached.wait()
    requested = called(broker.served, "delete", monkeypatch)
    deleting = asyncio.create_task(broker.delete_topic(TOPIC))
    await requested.wait()
    assert broker.served.state(shard) is ServingState.OPENING
    gate.let_through.set()
    served = await opening
    await deleting
    assert served.released.is_set()
    assert broker.served.state(shard) is None
    assert not (await world.cluster.store.range(KEYSPACE.shards_prefix())).items


async def test_a_shard_that_cannot_be_closed_is_recovered_for_the_next_request(
    world: World, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker, shard = world.broker, world.shard_id
    await publish(connect(broker), shard, 0, 3)
    served = broker.served.get(shard)
    assert served is not None
    await eventually(lambda: not served.in_use)
    monkeypatch.setattr("magnetar.placement.idle_shards.CLOSE_S", 0.05)
    gate = Authorizer(served.log.ownership.close_idle)
    monkeypatch.setattr(served.log.ownership, "close_idle", gate)
    await close_unused(broker)
    assert (broker.served.get(shard), broker.served.idle) == (None, [])
    await publish(connect(broker), shard, 3, 2)


async def test_a_topic_is_deleted_while_its_shard_is_being_closed(
    world: World, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate, closing = await being_closed(world, monkeypatch)
    requested = called(world.broker.served, "delete", monkeypatch)
    deleting = asyncio.create_task(world.broker.delete_topic(TOPIC))
    await requested.wait()
    gate.let_through.set()
    await asyncio.gather(deleting, closing)
    assert not (await world.cluster.store.range(KEYSPACE.shards_prefix())).items


async def test_idle_shards_of_a_lost_session_are_claimed_again(world: World, connect: Connect) -> None:
    broker, shard = world.broker, world.shard_id
    await publish(connect(broker), shard, 0, 3)
    await eventually(lambda: not broker.served.get(shard).in_use)  # type: ignore[union-attr]
    await close_unused(broker)
    first = broker.ownership.session
    await world.cluster.end_session(broker)
    await eventually(lambda: broker.ownership.session not in (None, first))
    # The record names the old session: the new one claims it as any broker's that is gone.
    await eventually(lambda: shard in broker.served.idle)
    assert (await world.record()).owner == broker.ownership.session
    await publish(connect(broker), shard, 3, 1)


@pytest.mark.parametrize("is_closing", [False, True])
async def test_an_idle_shard_is_trimmed_when_a_subscription_is_deleted(
    world: World, connect: Connect, monkeypatch: pytest.MonkeyPatch, is_closing: bool
) -> None:
    broker, shard, calls = world.broker, world.shard_id, connect(world.broker)
    for name in ("kept", "dropped"):
        request = admin_pb2.CreateSubscriptionRequest(topic=TOPIC, subscription=name, type=QUEUE)
        request.start.earliest = True
        await calls.admin("CreateSubscription", request, admin_pb2.CreateSubscriptionResponse)
    await publish(calls, shard, 0, 3)
    async with ConsumeClient(calls) as consumer:
        await consumer.open(shard, name="kept", kind=QUEUE)
        await consumer.offsets(3, batch_size=1)
        await consumer.ack((0, 3), request_id=7)
    served = broker.served.get(shard)
    assert served is not None
    await eventually(lambda: not served.in_use)
    gate, seen = Authorizer(served.close_idle), asyncio.Event()
    monkeypatch.setattr(served, "close_idle", gate)
    closing = asyncio.create_task(close_unused(broker))
    await gate.reached.wait()
    if not is_closing:
        gate.let_through.set()
        await closing
    assert len((await world.record()).segments) == 1
    broker.topics.on_subscription.append(lambda *_: seen.set())
    await broker.topics.subscriptions.delete(TOPIC, "dropped")
    await seen.wait()
    gate.let_through.set()
    await closing
    async with asyncio.timeout(PATIENCE_S):
        while (await world.record()).segments:
            await broker.served.trim()  # Another trim may be under way: then this one does nothing.
            await asyncio.sleep(0.001)


async def test_a_broker_that_stops_does_not_wait_to_close_a_shard_whose_opening_it_has_cancelled(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What holds up the opening would hold up the closing, too."""
    reached, closed = asyncio.Event(), []

    async def adopt(_shard: ServedShard) -> None:
        reached.set()
        await asyncio.Event().wait()

    async def close(log: LogOwnership) -> None:
        closed.append(log)

    monkeypatch.setattr(ServedShard, "adopt", adopt)
    monkeypatch.setattr(LogOwnership, "close", close)
    monkeypatch.setattr(served_shards, "BUSY_S", 0.01)
    opening = asyncio.create_task(world.broker.served.open(world.shard_id))
    await reached.wait()
    world.cluster.brokers.remove(world.broker)
    await world.broker.stop()
    await asyncio.gather(opening, return_exceptions=True)
    assert not closed


async def test_an_idle_shard_is_opened_when_its_messages_were_kept_long_enough(
    cluster: Cluster, connect: Connect
) -> None:
    broker = await cluster.start_broker("broker0", default_retention_s=0.0)
    [shard] = [one.shard_id for one in (await connect(broker).create_topic()).shards]
    await publish(connect(broker), shard, 0, 3)
    await eventually(lambda: not broker.served.get(shard).in_use)  # type: ignore[union-attr]
    await close_unused(broker)
    await broker.idle_shards.open_due()
    assert broker.served.get(shard) is not None
    await broker.served.trim()
    await close_unused(broker)
    # Nothing is left that could be too old.
    await broker.idle_shards.open_due()
    assert broker.served.idle == [shard]


# --- two brokers ---


async def test_shards_of_a_crashed_broker_are_claimed_together_unopened_and_those_in_use_first(
    pair: World, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.brokers
    mine = pair.preferred_by(a)
    for shard in mine:
        await publish(connect(a), shard, 0, 2)
    await eventually(lambda: not any(shard.in_use for shard in a.served))
    await close_unused(a)
    busy = mine[-1]
    await publish(connect(a), busy, 2, 1)
    await pair.cluster.kill(a)
    claims: list[list[int]] = []
    claim = b.ownership.claim_together

    async def claim_and_tell(shards: Any) -> list[ShardMetadata]:
        claims.append([snapshot.record.shard_id for snapshot in shards])
        return await claim(shards)

    monkeypatch.setattr(b.ownership, "claim_together", claim_and_tell)
    before = pair.cluster.store.requests
    await pair.cluster.end_session(a)
    await eventually(lambda: set(mine) <= set(b.served.idle))
    assert pair.cluster.store.requests - before <= 3 * len(mine)
    assert [sorted(shards) for shards in claims] == [sorted(mine)]
    assert claims[0][0] == busy
    assert len(b.served) == 0
    for shard in mine:
        assert (await pair.record(shard)).owner == b.ownership.session
        await publish(connect(b), shard, 3 if shard == busy else 2, 1)


async def test_a_damaged_record_keeps_no_other_shard_from_being_claimed(pair: World) -> None:
    a, b = pair.brokers
    mine = pair.preferred_by(a)
    for shard in mine:
        await a.shard(TOPIC, shard)
    await pair.cluster.kill(a)
    await pair.cluster.store.txn([], [Put(KEYSPACE.shard(mine[0]), b"junk")])
    await pair.cluster.end_session(a)
    await eventually(lambda: set(mine[1:]) <= set(b.served.idle))


async def test_a_request_during_a_group_claim_opens_its_shard_and_the_others_are_still_claimed(
    pair: World, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.brokers
    mine = pair.preferred_by(a)
    for shard in mine:
        await a.shard(TOPIC, shard)
    await pair.cluster.kill(a)
    gate = Authorizer(b.ownership.claim_together)
    monkeypatch.setattr(b.ownership, "claim_together", gate)
    await pair.cluster.end_session(a)
    await gate.reached.wait()
    wanted: ServedShard = await b.shard(TOPIC, mine[0])
    gate.let_through.set()
    await eventually(lambda: set(mine[1:]) <= set(b.served.idle))
    assert b.served.get(mine[0]) is wanted
    assert (await pair.record(mine[0])).epoch == wanted.log.record.epoch
    await publish(connect(b), mine[0], 0, 1)


async def test_an_idle_shard_is_handed_off_and_deleted_by_any_broker(pair: World, connect: Connect) -> None:
    a, b = pair.brokers
    shard = pair.preferred_by(a)[0]
    await publish(connect(a), shard, 0, 2)
    await eventually(lambda: not a.served.get(shard).in_use)  # type: ignore[union-attr]
    await close_unused(a)
    move = admin_pb2.MoveShardRequest(shard_id=shard, to_broker_id=b.settings.id)
    await connect(b).admin("MoveShard", move, admin_pb2.MoveShardResponse)
    assert shard not in a.served.idle
    await publish(connect(b), shard, 2, 1)
    await eventually(lambda: not b.served.get(shard).in_use)  # type: ignore[union-attr]
    await close_unused(b)
    assert shard in b.served.idle
    request = admin_pb2.DeleteTopicRequest(topic=TOPIC)
    await connect(a).admin("DeleteTopic", request, admin_pb2.DeleteTopicResponse)
    assert not (await pair.cluster.store.range(KEYSPACE.shards_prefix())).items


async def test_a_subscription_is_deleted_while_an_idle_shard_is_handed_off(
    pair: World, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its messages would stay until the new owner opens the shard for another reason, up to a day later."""
    a, b = pair.brokers
    shard, calls = pair.preferred_by(a)[0], connect(a)
    request = admin_pb2.CreateSubscriptionRequest(topic=TOPIC, subscription="dropped", type=QUEUE)
    request.start.earliest = True
    await calls.admin("CreateSubscription", request, admin_pb2.CreateSubscriptionResponse)
    await publish(calls, shard, 0, 2)
    await eventually(lambda: not a.served.get(shard).in_use)  # type: ignore[union-attr]
    await close_unused(a)
    gate, seen = Authorizer(a.ownership.transfer), [asyncio.Event(), asyncio.Event()]
    monkeypatch.setattr(a.ownership, "transfer", gate)
    move = admin_pb2.MoveShardRequest(shard_id=shard, to_broker_id=b.settings.id)
    moving = asyncio.create_task(calls.admin("MoveShard", move, admin_pb2.MoveShardResponse))
    await gate.reached.wait()
    for broker, event in zip(pair.brokers, seen, strict=True):
        broker.topics.on_subscription.append(lambda *_, event=event: event.set())
    await a.topics.subscriptions.delete(TOPIC, "dropped")
    await asyncio.gather(*(event.wait() for event in seen))
    gate.let_through.set()
    await moving
    await eventually(lambda: (served := b.served.get(shard)) is not None and not served.log.cursors)


async def test_a_shard_that_is_idle_by_mistake_is_still_taken_over(pair: World) -> None:
    a, b = pair.brokers
    shard = pair.preferred_by(a)[0]
    await a.shard(TOPIC, shard)
    b.served.become_idle(shard, revisit_us=0, unused_epoch=1)
    await pair.cluster.kill(a)
    await pair.cluster.end_session(a)
    await eventually(lambda: b.view.recorded_owner(shard) == b.ownership.session)
    await eventually(lambda: shard in b.served.idle)
    assert b.served.unused_epoch(shard) == 0


async def test_another_brokers_claim_of_an_idle_shard_is_noticed(pair: World) -> None:
    a, b = pair.brokers
    shard = pair.preferred_by(a)[0]
    await a.shard(TOPIC, shard)
    await close_unused(a)
    session = a.ownership.session
    assert isinstance(session, Owner)
    # As a target does that finds the owner silent.
    await b.ownership.claim_from(shard, session)
    await eventually(lambda: shard not in a.served.idle)
    record = await pair.record(shard)
    assert (record.owner, record.epoch) == (b.ownership.session, 2)


async def test_idle_shards_of_a_broker_that_stops_for_long_are_handed_off_meanwhile(
    pair: World, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drainer, "IDLE_KEPT_S", 0.0)
    stopping, other = pair.brokers
    idle, busy, *_ = pair.preferred_by(stopping)
    for shard in (idle, busy):
        await publish(connect(stopping), shard, 0, 1)
    await eventually(lambda: not stopping.served.get(idle).in_use)
    await stopping.idle_shards.close_unused(0.0, lambda shard: shard != idle)
    hand_off = Authorizer(stopping.placement._hand_off)
    monkeypatch.setattr(stopping.placement, "_hand_off", hand_off)
    pair.cluster.brokers.remove(stopping)
    end = asyncio.create_task(stopping.stop())
    await hand_off.reached.wait()
    await eventually(lambda: other.view.recorded_owner(idle) == other.ownership.session)
    await publish(connect(other), idle, 1, 1)
    hand_off.let_through.set()
    await end
    await publish(connect(other), busy, 1, 1)
