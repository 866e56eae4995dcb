"""Consumers of a stream share its shards. Each shard moves in order, and loses nothing."""

import asyncio
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, LATEST, Client, Message, StreamConsumer, connect, sync
from magnetar.placement.resharding import reshard_task
from magnetar.shard.subscriptions import assignment, assignment_task, shard_subscriptions
from magnetar.shard.subscriptions.lineage_task import LineageTask
from magnetar.v1 import admin_pb2
from testing.broker_world import PATIENCE_S, TOPIC, Calls, Cluster, eventually
from testing.consume_world import STREAM, ConsumeClient

SHARDS = 4
KEYS = 40


@pytest.fixture(autouse=True)
def settle_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assignment, "SETTLED_S", 0.02)
    monkeypatch.setattr(assignment, "BUSY_SETTLED_S", 0.02)


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC, shards=SHARDS)
        yield client


def owners(cluster: Cluster, subscription: str = "s") -> dict[int, str]:
    """The active consumer of each shard."""
    shards = {shard.shard_id: shard for broker in cluster.brokers for shard in broker.served}
    return {
        shard_id: shard.subscriptions[subscription].active_consumer
        for shard_id, shard in shards.items()
        if subscription in shard.subscriptions
    }


def knows_to_have(consumer: StreamConsumer) -> list[int]:
    return [fetcher.shard_id for fetcher in consumer._core.subscription_fetchers if fetcher.is_active]


def are_even(cluster: Cluster, consumers: int) -> bool:
    names = list(owners(cluster).values())
    counts = [names.count(name) for name in set(names)]
    return len(names) == SHARDS and len(counts) == min(consumers, SHARDS) and max(counts) - min(counts) <= 1


def stand_by(cluster: Cluster, consumers: int) -> bool:
    """All of them are attached to all shards."""
    shards = [shard for broker in cluster.brokers for shard in broker.served]
    return all(len(shard.subscriptions["s"].consumers) == consumers for shard in shards)


def stream(client: Client, **options: Any) -> StreamConsumer:
    return client.stream_consumer(TOPIC, subscription="s", start=EARLIEST, **options)


class Group:
    """Members that count the messages of each key in a cache per shard, as an application would."""

    def __init__(self) -> None:
        self.handled: dict[object, list[int]] = defaultdict(list)
        self.stored: dict[int, dict[object, int]] = defaultdict(dict)
        self.events: list[tuple[str, str, int]] = []

    def has_gained(self, name: str) -> bool:
        return any((name, "gained") == event[:2] for event in self.events)

    async def work(self, client: Client, name: str, until: Callable[[], bool]) -> None:
        caches: dict[int, dict[object, int]] = {}

        async def on_shards(gained: list[int], released: list[int]) -> None:
            for shard in released:
                self.stored[shard] = caches.pop(shard)
                self.events.append((name, "released", shard))
            await asyncio.sleep(0)
            for shard in gained:
                assert shard not in caches
                caches[shard] = dict(self.stored[shard])
                self.events.append((name, "gained", shard))

        async with stream(client, on_shards=on_shards) as consumer:
            while not until():
                for message in await consumer.receive_batch(7, timeout=0.01):
                    self.handle(caches[message.id.shard], message)
                    consumer.ack(message)

    def handle(self, cache: dict[object, int], message: Message) -> None:
        number = int(message.payload)
        assert number == cache.get(message.key, 0), "a cache lacks a message, or has one twice"
        cache[message.key] = number + 1
        self.handled[message.key].append(number)


@pytest.mark.slow
async def test_members_that_come_and_go_handle_every_message_once_and_in_order(
    cluster: Cluster, client: Client
) -> None:
    group, rounds = Group(), 30

    def all_handled() -> bool:
        return sum(map(len, group.handled.values())) >= KEYS * rounds

    async def publish() -> None:
        async with client.producer(TOPIC) as producer:
            for number in range(rounds):
                await producer.send_many([b"%d" % number] * KEYS, keys=[f"key{key}" for key in range(KEYS)])
                await asyncio.sleep(0.02)
                if number == rounds - 2:  # All members stop after the last round.
                    await eventually(lambda: group.has_gained("c"))

    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(group.work(client, "a", all_handled))
        tasks.create_task(publish())
        tasks.create_task(group.work(client, "b", lambda: all_handled() or group.has_gained("c")))
        await eventually(lambda: group.has_gained("b"))
        tasks.create_task(group.work(client, "c", all_handled))
    assert dict(group.handled) == {f"key{key}": list(range(rounds)) for key in range(KEYS)}
    assert all(map(group.has_gained, "abc"))
    released = [event for event in group.events if event[1] == "released"]
    assert 2 * len(released) == len(group.events), "leaving the block releases all"


@pytest.mark.slow
async def test_keys_keep_their_order_when_shards_are_cut_while_members_come_and_go(client: Client) -> None:
    """Also those of messages that a member had and did not acknowledge when its shard moved or was sealed."""
    handled: dict[object, list[int]] = defaultdict(list)
    rounds = 40

    def all_handled() -> bool:
        return all(len(handled[f"key{key}"]) == rounds for key in range(KEYS))

    async def work(until: Callable[[], bool]) -> None:
        async with stream(client) as consumer:
            while not until():
                messages = await consumer.receive_batch(11, timeout=0.01)
                await asyncio.sleep(0.002)
                for message in messages:
                    number, seen = int(message.payload), handled[message.key]
                    assert number <= len(seen), f"{message.key} had {len(seen)} messages before {number}"
                    if number == len(seen):
                        seen.append(number)
                    consumer.ack(message)

    async def publish() -> None:
        async with client.producer(TOPIC) as producer:
            for number in range(rounds):
                await producer.send_many([b"%d" % number] * KEYS, keys=[f"key{key}" for key in range(KEYS)])
                await asyncio.sleep(0.01)

    async def cut() -> None:
        topics = client.admin.topics
        for _ in range(3):
            shard = next(one for one in (await topics.describe(TOPIC)).shards if one.state == "OPEN")
            children = (await topics.split(TOPIC, shard=shard.shard)).children
            await topics.merge(TOPIC, [child.shard for child in children])

    async with asyncio.timeout(2 * PATIENCE_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(work(all_handled))
        tasks.create_task(publish())
        tasks.create_task(cut())
        while not all_handled():
            begun = sum(map(len, handled.values()))
            visitor = tasks.create_task(
                work(lambda begun=begun: all_handled() or sum(map(len, handled.values())) > begun + 200)
            )
            await visitor


async def test_the_shards_of_a_member_that_ends_go_to_the_others_at_once(cluster: Cluster, client: Client) -> None:
    async with stream(client), stream(client) as second:
        # One that has just given up a shard needs a moment to stand by there.
        await eventually(lambda: are_even(cluster, 2) and stand_by(cluster, 2))
        await second.close()
        assert len(set(owners(cluster).values())) == 1


async def test_a_member_whose_function_fails_at_the_end_is_closed_all_the_same(client: Client) -> None:
    def on_shards(gained: list[int], released: list[int]) -> None:
        if released:
            raise OSError("no space left for the cache")

    async with client.producer(TOPIC) as producer:
        await producer.send(b"1", key="a")
    with pytest.raises(OSError, match="no space"):
        async with stream(client, on_shards=on_shards) as failing:
            await failing.receive(PATIENCE_S)
    async with stream(client) as other:
        assert (await other.receive(PATIENCE_S)).payload == b"1"


async def test_members_keep_their_shards_when_a_broker_crashes(
    cluster: Cluster, client: Client, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_subscriptions, "RECONNECT_GRACE_S", PATIENCE_S)
    other = await cluster.start_broker("broker1")
    async with stream(client) as first, stream(client) as second, client.producer(TOPIC) as producer:
        await eventually(lambda: len(knows_to_have(first)) == len(knows_to_have(second)) == SHARDS // 2)
        before, moves = owners(cluster), other.metrics.assignment_moves._value.get()
        await cluster.kill(broker)
        await cluster.end_session(broker)
        await producer.send_many([b"x"] * KEYS, keys=[f"key{key}" for key in range(KEYS)])
        messages = []
        while len(messages) < KEYS:
            for consumer in (first, second):
                for message in await consumer.receive_batch(timeout=0.05):
                    assert before[message.id.shard] == consumer._core.topic_consumer.consumer_name
                    messages.append(message)
        assert owners(cluster) == before
        assert other.metrics.assignment_moves._value.get() == moves


async def test_what_is_not_acknowledged_in_time_comes_again_elsewhere(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(assignment_task, "FINISH_MS", 50)
    async with client.producer(TOPIC) as producer:
        await producer.send_many([b"x"] * KEYS, keys=[f"key{key}" for key in range(KEYS)])
    async with stream(client) as first:
        mine = [await first.receive() for _ in range(KEYS)]
        async with stream(client) as second:
            await eventually(lambda: are_even(cluster, 2))
            theirs, moved = set(), set()
            while len(moved) < SHARDS // 2 or theirs != {m.id for m in mine if m.id.shard in moved}:
                theirs.add((await second.receive()).id)
                moved = {id.shard for id in theirs}
            assert len(moved) == SHARDS // 2
            assert await second.receive_batch(timeout=0.01) == []
            assert await first.receive_batch(timeout=0.01) == []


async def test_a_member_that_does_not_answer_loses_its_shard(
    cluster: Cluster, client: Client, broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(assignment_task, "RELEASE_S", 0.05)
    shards = [shard.shard_id for shard in (await calls.resolve()).shards]
    async with ConsumeClient(calls) as hung:
        for handle, shard in enumerate(shards, 1):
            assert (await hung.open(shard, handle, name="s", kind=STREAM, consumer="hung")).active
        async with stream(client):
            await eventually(lambda: are_even(cluster, 2))
        assert broker.metrics.assignment_moves._value.get() == SHARDS // 2


@pytest.mark.slow
def test_a_blocking_member_is_told_in_its_own_thread(tmp_path: Any) -> None:
    from testing.forked_standalone import standalone

    with standalone() as address, sync.connect(address, timeout=PATIENCE_S) as client:
        client.admin.topics.create("clicks", shards=2)
        with client.producer("clicks") as producer:
            producer.send_many([b"x"] * KEYS, keys=[f"key{key}" for key in range(KEYS)])
        shards: set[int] = set()
        threads = set()

        def on_shards(gained: list[int], released: list[int]) -> None:
            threads.add(threading.get_ident())
            shards.difference_update(released)
            shards.update(gained)
            client.admin.topics.list()  # a blocking call

        with (
            client.stream_consumer("clicks", subscription="s", start=EARLIEST, on_shards=on_shards) as first,
            client.stream_consumer("clicks", subscription="s") as second,
        ):
            seen = []
            while len(seen) < KEYS:
                for consumer in (first, second):
                    for message in consumer.receive_batch(1, timeout=0.05):
                        if consumer is first:
                            assert message.id.shard in shards
                        seen.append(message.id)
                        consumer.ack(message)
            assert len(set(seen)) == KEYS
            while len(shards) == 2:
                first.receive_batch(timeout=0.05)
            assert threads == {threading.get_ident()}


async def test_a_member_that_waits_hears_of_a_shard_without_messages(client: Client) -> None:
    gained: list[int] = []
    async with stream(client) as first, stream(client, on_shards=lambda new, _: gained.extend(new)) as second:
        waiting = asyncio.create_task(second.receive())
        await first.close()
        await eventually(lambda: len(gained) == SHARDS)
        waiting.cancel()


async def test_a_child_shard_stays_with_its_consumer_when_it_is_handed_off(
    cluster: Cluster, broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its new owner has to read that the parent is drained. Meanwhile all consumers attach, and none is active."""
    monkeypatch.setattr(assignment, "SETTLED_S", 10 * PATIENCE_S)
    monkeypatch.setattr(reshard_task, "SPREAD_S", 10 * PATIENCE_S)
    async with connect(broker.address, timeout=PATIENCE_S) as client, AsyncExitStack() as stack:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, "keeps-the-parent", start=EARLIEST)
        async with client.producer(TOPIC) as producer:
            await producer.send(b"old")
        await client.admin.subscriptions.create(TOPIC, "s", start=LATEST)
        children = [child.shard for child in (await client.admin.topics.split(TOPIC)).children]
        first = await stack.enter_async_context(stream(client))
        await eventually(lambda: set(children) <= set(knows_to_have(first)))
        for _ in range(3):
            await stack.enter_async_context(stream(client))
        await eventually(lambda: stand_by(cluster, 4))
        other = await cluster.start_broker("other")
        await eventually(lambda: len(broker.view.brokers()) == 2)
        attached, read = asyncio.Event(), LineageTask._read

        async def read_late(task: LineageTask) -> None:
            await attached.wait()
            await read(task)

        monkeypatch.setattr(LineageTask, "_read", read_late)
        for child in children:
            request = admin_pb2.MoveShardRequest(shard_id=child, to_broker_id="other")
            await calls.admin("MoveShard", request, admin_pb2.MoveShardResponse)
        await eventually(lambda: all(other.served.get(child) and child in owners(cluster) for child in children))
        await eventually(lambda: stand_by(cluster, 4))
        assert not any(owners(cluster)[child] for child in children)
        attached.set()
        await eventually(lambda: all(owners(cluster)[child] for child in children))
        assert {owners(cluster)[child] for child in children} == {first._core.topic_consumer.consumer_name}
