"""Real consumers in groups, through crashes of their coordinator and of the broker that they read from."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from confluent_kafka import Consumer
from kafka import KafkaConsumer
from kafka.errors import GroupMaxSizeReachedError

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.groups import group
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_client import GROUP, GroupClient

PARTITIONS = 4
RECORDS = 40
"""Of one round, for all partitions together."""


class Consumers:
    """Members of one group. `received`: the values that each got."""

    def __init__(self, settings):
        self.received = {}
        self._settings = settings
        self._stack = AsyncExitStack()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        await self._stack.__aexit__(*error)

    @asynccontextmanager
    async def consuming(self, name, **changes):
        consumer = AIOKafkaConsumer(
            "orders", **self._settings, group_id=GROUP, client_id=name, auto_offset_reset="earliest",
            auto_commit_interval_ms=50, session_timeout_ms=60_000, heartbeat_interval_ms=200, **changes,
        )  # fmt: skip
        await consumer.start()
        reading = asyncio.create_task(self._read(name, consumer))
        try:
            yield consumer
        finally:
            reading.cancel()
            await asyncio.wait([reading])
            await consumer.stop()

    async def _read(self, name, consumer):
        values = self.received[name] = []
        async for record in consumer:
            values.append(record.value)

    async def start(self, name):
        return await self._stack.enter_async_context(self.consuming(name))

    async def have(self, sent):
        await eventually(lambda: sent <= {value for values in self.received.values() for value in values})


async def publish(producer, begin):
    sent = {b"%d" % number for number in range(begin, begin + RECORDS)}
    async with asyncio.timeout(PATIENCE_S):
        for value in sorted(sent):
            await producer.send("orders", value, partition=int(value) % PARTITIONS)
        await producer.flush()
    return sent


async def know(broker, *clients):
    """A client that knows only brokers that are gone finds no other one."""
    port = broker.protocols[0].port
    await eventually(lambda: all(port in {one.port for one in client.cluster.brokers()} for client in clients))


async def test_consumers_share_partitions_and_survive_their_coordinator(cluster):
    broker = await cluster.start_broker("broker0", kafka_listen="127.0.0.1:0")
    await broker.topics.create("public/default/orders", PARTITIONS, Partitions())
    settings = {
        "bootstrap_servers": f"127.0.0.1:{broker.protocols[0].port}",
        "retry_backoff_ms": 20,
        "metadata_max_age_ms": 100,
    }
    async with AIOKafkaProducer(**settings) as producer, Consumers(settings) as consumers:
        sent = await publish(producer, 0)
        one = await consumers.start("one")
        await consumers.have(sent)
        two = await consumers.start("two")
        assert [len(one.assignment()), len(two.assignment())] == [2, 2]
        committed = dict.fromkeys(range(PARTITIONS), 0)
        for round in range(1, 3):
            crashed, broker = broker, await cluster.start_broker(f"broker{round}", kafka_listen="127.0.0.1:0")
            await know(broker, producer.client, one._client, two._client)
            sent |= await publish(producer, round * 1_000)
            await cluster.kill(crashed)
            await cluster.end_session(crashed)
            sent |= await publish(producer, round * 1_000 + RECORDS)
            await consumers.have(sent)
            async with GroupClient(f"127.0.0.1:{broker.protocols[0].port}") as client:
                for partition, before in committed.items():
                    committed[partition] = await client.committed(partition=partition)
                    assert committed[partition] >= before, "offsets never go back"


async def test_a_static_consumer_that_restarts_has_its_partitions_without_a_rebalance(broker, bootstrap):
    await broker.topics.create("public/default/orders", PARTITIONS, Partitions())
    async with Consumers({"bootstrap_servers": bootstrap}) as consumers:
        assignments = []
        for _ in range(2):
            async with (
                consumers.consuming("one", group_instance_id="one") as one,
                consumers.consuming("two", group_instance_id="two") as two,
            ):
                assignments.append((one.assignment(), two.assignment()))
    assert assignments[0] == assignments[1]
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    assert groups.groups[GROUP].core.generation == 2


async def test_members_that_vanish_leave_their_partition_to_a_real_consumer(client, bootstrap):
    """One was served and is silent; the connection of another one breaks while it waits to join."""
    protocols = [{"name": "roundrobin", "metadata": b"\0\1\0\0\0\1\0\6orders\0\0\0\0"}]
    short = {"session_timeout_ms": 1_000, "rebalance_timeout_ms": 1_000, "protocols": protocols}
    await client.join(**short)
    assert (await client.sync(**{client.member_id: b"all"}))["error_code"] == ErrorCode.NONE
    async with GroupClient(bootstrap) as lost:
        joining = asyncio.create_task(lost.join(**short))
        while (await client.in_group(ApiKey.HEARTBEAT))["error_code"] != ErrorCode.REBALANCE_IN_PROGRESS:
            assert not joining.done()
        lost.close()
        await asyncio.wait([joining])
    async with Consumers({"bootstrap_servers": bootstrap}) as consumers:
        consumer = await consumers.start("one")
        await eventually(lambda: len(consumer.assignment()) == 1)


async def test_a_consumer_asks_the_next_coordinator_for_its_offsets(cluster, broker, bootstrap, monkeypatch):
    """Its group moves just when it asks. librdkafka would never read the partition."""
    other = await cluster.start_broker("other", kafka_listen="127.0.0.1:0")
    await eventually(lambda: len(broker.view.brokers()) == len(other.view.brokers()) == 2)
    await broker.topics.create("public/default/orders", 1, Partitions())
    check, moved = GroupShard.check_newest, []

    async def move_before(groups):
        if not moved:
            moved.append(groups)
            source, target = (broker, other) if groups.shard in set(broker.served) else (other, broker)
            [to] = [one for one in source.view.brokers() if one.owner.broker_id == target.settings.id]
            await source.placement.hand_off_task.hand_off(groups.shard.shard_id, to, "a test")
        await check(groups)

    def read():
        consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": GROUP, "auto.offset.reset": "earliest"})
        try:
            consumer.subscribe(["orders"])
            return consumer.poll(PATIENCE_S)
        finally:
            consumer.close()

    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        await producer.send_and_wait("orders", b"1")
    monkeypatch.setattr(GroupShard, "check_newest", move_before)
    received = await asyncio.to_thread(read)
    assert moved
    assert received.error() is None
    assert received.value() == b"1"


async def test_programs_learn_that_their_group_has_no_room(client, bootstrap, monkeypatch):
    """Their clients neither hang nor try without end."""
    monkeypatch.setattr(group, "MEMBERS_MAX", 0)

    def by_librdkafka():
        consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "full"})
        try:
            consumer.subscribe(["orders"])
            return consumer.poll(PATIENCE_S).error().code()
        finally:
            consumer.close()

    def by_kafka_python():
        consumer = KafkaConsumer("orders", bootstrap_servers=bootstrap, group_id="full")
        try:
            consumer.poll(PATIENCE_S * 1_000)
        finally:
            consumer.close()

    assert await asyncio.to_thread(by_librdkafka) == ErrorCode.GROUP_MAX_SIZE_REACHED
    with pytest.raises(GroupMaxSizeReachedError):
        await asyncio.to_thread(by_kafka_python)
