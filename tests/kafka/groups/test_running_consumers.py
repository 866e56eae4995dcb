"""Real consumers keep running while their partition loses its last messages and grows past their position again."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from itertools import product
from unittest.mock import patch

import aiokafka
import confluent_kafka
import kafka
import pytest

from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import eventually
from testing.geo_admin import restore_backup
from testing.geo_links import restart
from testing.geo_world import two_regions
from testing.log_world import come_back
from testing.ports import free_port

TOPIC = "public/default/orders"
REJOIN_S = 50.0
"""Longer than the session timeouts, for which a rebalance can wait if a restart has interrupted a join."""


def python_settings(address, name, mode):
    return {
        "bootstrap_servers": address, "group_id": None if mode == "assigned" else name,
        "enable_auto_commit": mode == "committing", "auto_commit_interval_ms": 200, "heartbeat_interval_ms": 200,
        "session_timeout_ms": 20_000, "auto_offset_reset": "earliest",
    }  # fmt: skip


def with_confluent(address, name, mode, values, stop):
    settings = {
        "bootstrap.servers": address, "group.id": name, "enable.auto.commit": mode in ("committing", "incremental"),
        "auto.commit.interval.ms": 200, "auto.offset.reset": "earliest", "reconnect.backoff.max.ms": 200,
    }  # fmt: skip
    settings |= {"group.protocol": "consumer"} if mode == "incremental" else {"heartbeat.interval.ms": 200}
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        if mode == "assigned":
            consumer.assign([confluent_kafka.TopicPartition("orders", 0, 0)])
        else:
            consumer.subscribe(["orders"])
        while not stop.is_set():
            values += [int(one.value()) for one in consumer.consume(100, 0.1) if not one.error()]


def with_kafka_python(address, name, mode, values, stop):
    with closing(kafka.KafkaConsumer(**python_settings(address, name, mode), reconnect_backoff_max_ms=200)) as consumer:
        if mode == "assigned":
            consumer.assign([kafka.TopicPartition("orders", 0)])
        else:
            consumer.subscribe(["orders"])
        while not stop.is_set():
            with suppress(kafka.errors.KafkaConnectionError):  # A poll can raise this while the broker is down.
                values += [int(one.value) for records in consumer.poll(100).values() for one in records]


def with_aiokafka(address, name, mode, values, stop):
    async def consume():
        async with aiokafka.AIOKafkaConsumer("orders", **python_settings(address, name, mode)) as consumer:
            while not stop.is_set():
                found = await consumer.getmany(timeout_ms=100)
                values.extend(int(one.value) for records in found.values() for one in records)

    asyncio.run(consume())


CONSUMERS = [
    *product([with_confluent, with_kafka_python, with_aiokafka], ["committing", "never-committing"]),
    *product([with_confluent, with_kafka_python], ["assigned"]),
    (with_confluent, "incremental"),
]


@asynccontextmanager
async def consuming(address):
    """Runs each of CONSUMERS in a thread and a group of its own, and yields the values that each has received."""
    received, stop, loop = {}, threading.Event(), asyncio.get_running_loop()
    with ThreadPoolExecutor(len(CONSUMERS)) as threads:
        running = []
        for consume, mode in CONSUMERS:
            name = f"{consume.__name__}-{mode}"
            received[name] = []
            running.append(loop.run_in_executor(threads, consume, address, name, mode, received[name], stop))
        try:
            yield received
        finally:
            stop.set()
            await asyncio.wait(running)
            await asyncio.gather(*running)


async def all_receive(received, numbers):
    def lacking():
        return {name: values for name, values in received.items() if not set(numbers) <= set(values)}

    try:
        with patch("testing.broker_world.PATIENCE_S", REJOIN_S):
            await eventually(lambda: not lacking())
    finally:
        assert not lacking()


async def publish(site, numbers):
    async with (await site.client()).producer(TOPIC) as producer:
        await producer.send_many([b"%d" % number for number in numbers])


def reads_held():
    """Keeps consumers from seeing the shortened log, in which their position would simply be out of range."""

    async def unavailable(_self, _request, _topic, numbers, **_options):
        return dict.fromkeys(numbers, ErrorCode.NOT_LEADER_OR_FOLLOWER)

    return patch.object(ReadablePartitions, "open", unavailable)


@pytest.fixture
async def site(tmp_path):
    async with two_regions(tmp_path) as regions:
        await restart(regions.east, crash=False, kafka_listen=f"127.0.0.1:{free_port()}")
        await (await regions.east.client()).admin.topics.create(TOPIC, partitions=1)
        await publish(regions.east, [0, 1])
        yield regions.east


async def test_no_new_message_is_skipped_after_an_accepted_loss(site):
    [shard] = site.broker.served.of_topic(TOPIC)
    shard.log._end_ledgers = lambda _: None  # A periodic check would close the damaged ledger with all its offsets.
    site.cut = {"bookie2"}
    await publish(site, [2, 3])
    come_back(site, shard.log, "bookie2")
    for name in ("bookie0", "bookie1"):
        await site.lose_disk(name)
    await eventually(lambda: all(len(one.registered()) == 3 for one in site._directories))
    async with consuming(site.broker.protocols[0].address) as received:
        await all_receive(received, range(4))
        with reads_held():
            await (await site.client()).admin.ledgers.recover(shard.log.record.segments[0].ledger_id, accept_loss=True)
            await publish(site, range(10, 15))
        await all_receive(received, range(10, 15))
    assert site.broker.served.of_topic(TOPIC)[0].log.end_offset < 9
    for name in ("with_confluent-assigned", "with_kafka_python-assigned"):
        assert received[name] == [*range(4), *range(10, 15)]


async def test_no_new_message_is_skipped_after_each_restore_of_one_backup(site):
    address = site.broker.protocols[0].address
    async with consuming(address) as received:
        await all_receive(received, [0, 1])
        past = site.store.inner.snapshot()
        [shard] = site.broker.served.of_topic(TOPIC)
        shard.log._appender.end_segment()
        await eventually(lambda: shard.log.record.segments[0].messages == 2)
        await publish(site, [2, 3])
        await all_receive(received, [2, 3])
        for skips, numbers in enumerate([range(10, 15), range(20, 28)], 1):
            with patch("magnetar.metadata.cluster.backup_task.skips", return_value=skips):
                await restore_backup(site, past)
            await publish(site, numbers)
            assert site.broker.served.of_topic(TOPIC)[0].log.end_offset == 2 + len(numbers)
            await restart(site, crash=False, kafka_listen=address)
            await all_receive(received, numbers)
    for name in ("with_confluent-assigned", "with_kafka_python-assigned"):
        assert received[name] == [*range(4), *range(10, 15), *range(20, 28)]
