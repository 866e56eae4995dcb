"""Periodic trimming examines quiet shards rarely, and any shard again as soon as something changes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from itertools import pairwise

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, connect
from magnetar.placement import served_shards
from magnetar.placement.trim_schedule import QUIET_ROUNDS_PER_INTERVAL, ROUNDS_APART_MAX
from testing.broker_world import PATIENCE_S, Cluster, eventually

TOPIC = "public/default/quiet"
SETTLING_ROUNDS = 2 * QUIET_ROUNDS_PER_INTERVAL * ROUNDS_APART_MAX


class World:
    """A broker whose rounds the test starts, and one open shard with an unacknowledged message."""

    def __init__(self, cluster: Cluster, broker: Broker, client: Client) -> None:
        self.cluster, self.broker, self.client = cluster, broker, client
        [self.shard] = broker.served.of_topic(TOPIC)
        self._trims = 0
        trim = self.shard.log.trim

        async def counted() -> int:
            self._trims += 1
            return await trim()

        self.shard.log.trim = counted  # type: ignore[method-assign]

    async def examined(self, rounds: int, leaving: tuple[str, ...] = ()) -> list[int]:
        """Runs the rounds, and returns the numbers of those that examined the shard."""
        numbers = []
        for number in range(rounds):
            before = self._trims
            await self.broker.served.trim(leaving, skip_quiet=True)
            numbers += [number] * (self._trims - before)
        return numbers

    async def settle(self) -> None:
        """Runs rounds until the shard has the longest interval and has just been examined."""
        await self.examined(SETTLING_ROUNDS)
        while not await self.examined(1):
            pass

    async def publish(self) -> None:
        async with self.client.producer(TOPIC) as producer:
            await producer.send(b"x")

    async def acknowledge(self) -> None:
        async with self.client.queue_consumer(TOPIC, subscription="s") as consumer:
            await consumer.ack(await consumer.receive())

    async def change_topic_policy(self) -> None:
        before = self.broker.topics.known_layout(TOPIC)
        await self.client.admin.topics.policy(TOPIC, retention=timedelta(days=1))
        await eventually(lambda: self.broker.topics.known_layout(TOPIC) != before)

    async def change_namespace_policy(self) -> None:
        await self.client.admin.namespaces.policy("public/default", retention=timedelta(days=1))
        await eventually(lambda: bool(self.broker.topics.policies.known))

    async def add_bookie(self) -> None:
        await self.cluster.start_bookie("another")
        await eventually(lambda: len(self.broker.served._parts.ledgers.bookie_states()) == len(self.cluster.bookies))


@pytest.fixture
async def world(cluster: Cluster) -> AsyncIterator[World]:
    broker = await cluster.start_broker(trim_interval_s=3600)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        async with client.producer(TOPIC) as producer:
            await producer.send(b"x")
        await client.admin.subscriptions.create(TOPIC, "s", type="queue", start=EARLIEST)
        yield World(cluster, broker, client)


async def test_the_interval_grows_with_the_quiet_time_up_to_a_limit(world: World) -> None:
    numbers = await world.examined(SETTLING_ROUNDS)
    for before, after in pairwise(numbers):
        assert after - before <= max(1, min(before // QUIET_ROUNDS_PER_INTERVAL, ROUNDS_APART_MAX))
    assert len(await world.examined(10 * ROUNDS_APART_MAX)) == 10


@pytest.mark.parametrize(
    "change",
    [World.publish, World.acknowledge, World.change_topic_policy, World.change_namespace_policy, World.add_bookie],
)
async def test_a_change_makes_the_next_rounds_examine_the_shard(
    world: World, change: Callable[[World], Awaitable[None]]
) -> None:
    await world.settle()
    assert await world.examined(1) == []
    await change(world)
    assert await world.examined(3) == [0, 1, 2]


async def test_no_shard_is_skipped_while_a_bookie_is_leaving(world: World) -> None:
    await world.settle()
    assert await world.examined(3, leaving=("elsewhere",)) == [0, 1, 2]


@pytest.mark.parametrize(("policy", "rounds"), [("retention", 1), ("ttl", ROUNDS_APART_MAX)])
async def test_retention_may_wait_but_a_ttl_is_checked_in_every_round(world: World, policy: str, rounds: int) -> None:
    await world.client.admin.topics.policy(TOPIC, **{policy: timedelta(days=1)}, allow_drop=True)  # type: ignore[arg-type]
    await eventually(lambda: world.broker.topics.known_retention(TOPIC) != world.shard.log.keeping)
    await world.settle()
    assert len(await world.examined(ROUNDS_APART_MAX)) == rounds


async def test_only_a_periodic_round_without_leaving_bookies_is_spread_over_time(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.client.producer("another") as producer:
        await producer.send(b"x")
    monkeypatch.setattr(served_shards, "SHARDS_AT_ONCE", 1)
    monkeypatch.setattr(served_shards, "TRIM_STEP_S", 3600)
    with monkeypatch.context() as patch:
        patch.setattr(served_shards, "TRIM_SPREAD_S_MAX", 3600)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(world.examined(1), 0.1)
        async with asyncio.timeout(PATIENCE_S):
            await world.broker.served.trim()
            assert await world.examined(1, leaving=("absent",)) == [0]
    monkeypatch.setattr(served_shards, "TRIM_SPREAD_S_MAX", 0.01)
    assert await asyncio.wait_for(world.examined(1), PATIENCE_S) == [0]
