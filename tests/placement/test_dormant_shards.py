"""Open shards in which nothing happens cost no periodic work, and wake in time for everything that concerns them."""

import sys
from collections import Counter
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import EARLIEST, connect
from magnetar.metadata.model.records import Anchor, SubscriptionType
from magnetar.placement import dormant_shards, served_shards
from magnetar.placement.balancing import loads
from magnetar.runtime.supervisor import Supervisor
from testing.broker_world import TOPIC, eventually

pytestmark = pytest.mark.usefixtures("deleting_finished")

HOUR_US = 3600 * 1_000_000
ROUNDS_MAX = 20
BROKER_CODE = tuple(f"magnetar/{name}/" for name in ("broker", "broker_api", "placement", "shard", "managed_log"))


class World:
    """A broker whose periodic work runs only when the test says so."""

    def __init__(self, cluster):
        self.cluster, self.registry, self.periodic = cluster, CollectorRegistry(), []

    async def round(self):
        await self.broker._trim_round()
        await eventually(lambda: all(shard.log.is_idle for shard in self.broker.served))

    async def settle(self):
        for _ in range(ROUNDS_MAX):
            await self.round()
            if not self.broker.served.dormant.awake():
                return
        raise AssertionError("a shard stays awake")

    async def minute(self):
        for interval_s, work in self.periodic:
            for _ in range(max(1, round(60 / interval_s))):
                await work()

    def set_ahead(self, ahead_us):
        """Lets time pass. An open log ignores a jump of the clock alone."""
        for shard in self.broker.served:
            time_us, at_s = shard.log._delay_time
            shard.log._delay_time = time_us + ahead_us - self.cluster.ahead_us, at_s
        self.cluster.ahead_us = ahead_us

    async def publish(self, topic=TOPIC):
        async with self.client.producer(topic) as producer:
            await producer.send(b"x" * 100)

    async def subscribe(self, topic=TOPIC):
        await self.broker.topics.get_or_create(topic)
        async with self.client.queue_consumer(topic, subscription="s", start=EARLIEST):
            pass

    async def backlog(self):
        await self.broker.lag_task.measure()
        labels = {"topic": TOPIC, "subscription": "s"}
        return self.registry.get_sample_value("magnetar_subscription_backlog_messages", labels) or 0

    @property
    def log(self):
        return self.broker.served.of_topic(TOPIC)[0].log


@pytest.fixture
async def world(cluster, monkeypatch):
    def every(tasks, interval_s, work, name, *, at_once=False):
        if name != "scale topics":  # The elected broker looks at all topics with several shards, open or not.
            world.periodic.append((interval_s, work))
        return repeat(tasks, 1e9, work, name)

    world, repeat = World(cluster), Supervisor.every
    monkeypatch.setattr(Supervisor, "every", every)
    monkeypatch.setattr(dormant_shards, "QUIET_S", 0.0)
    world.broker = await cluster.start_broker(registry=world.registry, lease_s=600, rest_after_s=1e6)
    async with connect(world.broker.address) as world.client:
        yield world


async def test_the_work_of_an_idle_minute_does_not_grow_with_the_open_shards(world, monkeypatch):
    def count(frame, event, _argument):
        if event == "call" and any(name in frame.f_code.co_filename for name in BROKER_CODE):
            calls[-1][frame.f_code.co_qualname] += 1

    monkeypatch.setattr(served_shards, "READ_TOPICS_S", 0.0)
    monkeypatch.setattr(loads, "HALF_LIFE_S", 1e-9)  # The traffic of the setup is forgotten at once.
    monkeypatch.setattr(loads, "SAMPLE_S_MIN", 0.0)
    monkeypatch.setattr(loads, "RECENT_S", 0.0)
    world.broker.served._reads_topics_at = 0.0
    calls = []
    async with AsyncExitStack() as stack:
        for name, shards in (("few", 2), ("many", 30)):
            await world.client.admin.topics.create(name, shards=shards)
            await world.client.admin.topics.policy(name, ttl=timedelta(days=1), retention=timedelta(days=1))
            consumer = await stack.enter_async_context(world.client.queue_consumer(name, subscription="s"))
            producer = await stack.enter_async_context(world.client.producer(name))
            for key in range(shards):
                await producer.send(b"", key=str(key))
                await consumer.ack(await consumer.receive())
            await world.settle()
            await world.minute()
            calls.append(Counter())
            sys.setprofile(count)
            try:
                await world.minute()
            finally:
                sys.setprofile(None)
        assert len(world.broker.served.dormant) == 32
    few, many = calls
    # Timers of the broker add a few calls at random. One call per shard and minute would exceed this allowance.
    assert {name: more for name, more in (many - few).items() if more >= 30} == {}


async def test_the_backlog_is_right_whichever_shards_are_dormant(world):
    await world.client.admin.topics.create(TOPIC, shards=2)
    await world.subscribe()
    async with world.client.producer(TOPIC) as producer:
        for key in range(10):
            await producer.send(b"", key=str(key))
        await world.settle()
        assert await world.backlog() == 10
        await producer.send(b"", key="0")
        assert len(world.broker.served.dormant) == 1
        assert await world.backlog() == 11
    await world.settle()
    assert await world.backlog() == 11
    assert [one.messages for one in (await world.broker.lag_task.unattended()).subscriptions] == [11]
    async with world.client.queue_consumer(TOPIC, subscription="s") as consumer:
        for _ in range(11):
            await consumer.ack(await consumer.receive())
    assert await world.backlog() == 0


async def test_a_segment_rolls_over_and_retention_ends_in_the_round_in_which_they_are_due(world):
    await world.publish()
    await world.client.admin.topics.policy(TOPIC, retention=timedelta(hours=5))
    await world.subscribe()
    await world.log.ack("s", floor=1)
    for hours, messages_in_segments in ((0.9, [0]), (1.01, [1]), (4.9, [1]), (5.01, [])):
        await world.settle()
        world.set_ahead(int(hours * HOUR_US))
        await world.round()
        assert [segment.messages for segment in world.log.record.segments] == messages_in_segments, hours


@pytest.mark.parametrize("scope", ["topics", "namespaces"])
async def test_a_new_ttl_wakes_a_shard_which_stays_awake_until_its_backlog_has_expired(world, scope):
    await world.subscribe()
    await world.publish()
    await world.settle()
    name = TOPIC if scope == "topics" else "public/default"
    await getattr(world.client.admin, scope).policy(name, ttl=timedelta(minutes=1), allow_drop=True)
    await eventually(lambda: world.broker.topics.known_retention(TOPIC).ttl_us > 0)
    world.broker.served.of_topic(TOPIC)[0].expect_consumers({})
    for _ in range(ROUNDS_MAX):
        await world.round()
    assert (await world.backlog(), len(world.broker.served.dormant)) == (1, 0)
    world.set_ahead(HOUR_US // 30)
    await world.round()
    assert await world.backlog() == 0
    await world.settle()


async def test_a_shard_is_closed_once_its_last_client_has_been_gone_long_enough(world, monkeypatch):
    async with world.client.queue_consumer(TOPIC, subscription="s"):
        await world.settle()
    await eventually(lambda: bool(world.broker.served.dormant.awake()))
    monkeypatch.setitem(vars(world.broker.settings), "rest_after_s", 3600)
    await world.settle()
    world.broker.served.of_topic(TOPIC)[0].used_at -= 3600
    world.set_ahead(HOUR_US)
    await world.round()
    assert (len(world.broker.served), world.broker.served.idle_count) == (0, 1)


async def test_records_that_a_watch_missed_are_read_when_a_shard_wakes(world, monkeypatch):
    await world.publish()
    await world.settle()
    world.broker.served._reads_topics_at = 0.0
    await world.round()
    reported = []
    monkeypatch.setattr(world.broker.topics, "on_subscription", [lambda topic, name, record: reported.append(name)])
    await world.broker.topics.subscriptions.create(TOPIC, "missed", SubscriptionType.QUEUE, Anchor.EARLIEST)
    await eventually(lambda: reported == ["missed"])
    await world.publish()
    await world.round()
    assert reported == ["missed", "missed"]


async def test_the_load_of_a_woken_shard_has_only_its_new_traffic(world, monkeypatch):
    monkeypatch.setattr(loads, "HALF_LIFE_S", 1e-9)
    monkeypatch.setattr(loads, "SAMPLE_S_MIN", 0.0)
    balance = world.broker.placement.balance_task
    await world.publish()
    await world.settle()
    for _ in range(3):
        await balance.measure()
    world.broker.served.dormant.wake()
    assert balance.own_loads() == []
    await world.publish()
    assert len(balance.own_loads()) == 1
