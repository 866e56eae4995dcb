"""A backlog of single messages is read in slices: with little work for each, and with the same result as without."""

import asyncio
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from magnetar.bookie import reads
from magnetar.client import EARLIEST, LATEST, Batching, connect
from magnetar.managed_log.segments import span
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_reader import KafkaReader
from testing.pulsar_consumers import EXCLUSIVE, SHARED, TOPIC, RawConsumer
from testing.record_batches import KafkaRecord, record_batch

ENTRIES = 400
SERVERS = {"bookies", "serving", "proto"}


def log_of(broker):
    [shard] = broker.served.of_topic(TOPIC)
    return shard.log


def empty_cache(broker):
    log_of(broker)._cache.forget(log_of(broker).shard_id)


@contextmanager
def calls_for_each_entry():
    """Yields a counter that gets the calls per entry of Magnetar's functions, by their folder and name.

    It leaves out functions with few calls, because timers call those more often on a slow machine.
    """
    calls, result = Counter(), Counter()

    def count(frame, event, _):
        if event == "call":
            calls[frame.f_code] += 1

    sys.setprofile(count)
    try:
        yield result
    finally:
        sys.setprofile(None)
    root = Path(reads.__file__).parents[3]
    for code, number in calls.items():
        path = Path(code.co_filename)
        if number >= ENTRIES and "magnetar" in path.parts[len(root.parts) :] and path.is_relative_to(root):
            result[path.relative_to(root).parts[0], code.co_qualname] += number // ENTRIES


def total(calls, *folders):
    return sum(number for (folder, _), number in calls.items() if folder in folders)


async def test_a_kafka_backlog_costs_few_calls_for_each_entry(broker, native):
    await native.admin.topics.create(TOPIC, partitions=1)
    kafka, records = KafkaReader(broker), record_batch([b"job"])
    for _ in range(ENTRIES):
        await kafka.publish(records, topic="t")
    empty_cache(broker)
    with calls_for_each_entry() as calls:
        found = await kafka.read(topic="t")
    assert [offset for offset, _ in found] == list(range(ENTRIES))
    assert total(calls, "bookies") == 0, calls
    assert total(calls, *SERVERS) == 0, calls


@pytest.mark.parametrize("kind", [EXCLUSIVE, SHARED])
async def test_a_pulsar_backlog_costs_few_calls_for_each_entry(broker, producer, consume, kind):
    for number in range(ENTRIES):
        await producer.publish(b"%d" % number, number)
    empty_cache(broker)
    with calls_for_each_entry() as calls:
        taken = await (await consume(kind)).take(ENTRIES)
    assert [one.values for one in taken] == [[b"%d" % number] for number in range(ENTRIES)]
    calls = {key: number for key, number in calls.items() if key[1].partition(".")[0] not in TEST_CLIENT}
    assert 0 < total(calls, *SERVERS) <= 10, calls


TEST_CLIENT = {"FrameReader", "parse_frame", "_sized"}
"""The test's client decodes frames with these parts of the broker."""


@pytest.mark.parametrize(
    ("method", "options", "serving_max"),
    [
        ("stream_consumer", {}, 0),
        ("queue_consumer", {"prefetch": 2 * ENTRIES, "key_ordered": False}, 0),
        ("queue_consumer", {"prefetch": 2 * ENTRIES, "key_ordered": True}, 2),
    ],
)
async def test_a_native_backlog_costs_few_calls_for_each_entry(broker, native, method, options, serving_max):
    async with native.producer(TOPIC) as producer:
        for number in range(ENTRIES):
            await producer.send(b"%d" % number, key=str(number))
    empty_cache(broker)
    with calls_for_each_entry() as calls:
        async with getattr(native, method)(TOPIC, subscription="s", start=EARLIEST, **options) as consumer:
            for number in range(ENTRIES):
                message = await consumer.receive(PATIENCE_S)
                assert message.payload == b"%d" % number
                consumer.ack(message)
    assert total(calls, "serving") <= serving_max, calls
    assert 0 < total(calls, "client", *SERVERS) <= 30, calls


class AbortError(Exception):
    pass


async def publish_mixed(rng, broker, native, pulsar):
    """Publishes stretches of single messages with each protocol, and between them batches that end a slice."""
    kafka, sequence = KafkaReader(broker), 0
    async with native.producer(TOPIC, batching=Batching(max_messages=4)) as producer:
        for kind in rng.sample(["kafka", "pulsar", "native"] * 3, 9):
            for _ in range(rng.randrange(17, 30)):
                value, key = rng.randbytes(rng.choice([1, 30, 30, 30, 3_000])), str(rng.randrange(400))
                if kind == "kafka":
                    await kafka.publish(record_batch([KafkaRecord(value, key=key.encode())]), topic="t")
                elif kind == "pulsar":
                    await pulsar.publish(value, sequence := sequence + 1, key=key.encode())
                else:
                    await producer.send(value, key=key, properties={"type": rng.choice("aaaaaaab")})
            await producer.send_many([rng.randbytes(rng.choice([5, 70_000]))] * 3, keys=["x", "y", "z"])
            with suppress(AbortError):
                async with native.transaction() as transaction:
                    transaction.send(producer, b"in a transaction", key=str(rng.randrange(400)))
                    if rng.random() < 0.5:
                        raise AbortError
    await eventually(lambda: log_of(broker).stable_offset == log_of(broker).end_offset)


def described(message):
    return message.id.offset, message.payload, message.key, message.properties, message.publish_time, message.deleted


async def read_everything(broker, native, consume, name):
    """Returns what each kind of consumer receives from the bookies."""
    seen, kafka = {}, KafkaReader(broker)
    empty_cache(broker)
    async with native.reader(TOPIC, stop=LATEST) as reader:
        seen["reader"] = messages = [described(message) async for message in reader]
    wanted = {"all": (None, messages), "filtered": ({"type": "a"}, [m for m in messages if m[3].get("type") == "a"])}
    for label, (where, expected) in wanted.items():
        empty_cache(broker)
        async with native.queue_consumer(
            TOPIC, subscription=name + label, start=EARLIEST, where=where, key_ordered=False
        ) as queue:
            assert [described(await queue.receive(PATIENCE_S)) for _ in expected] == expected
    for offset, limit in ((0, 1 << 20), (0, 9_000), (31, 2_000), (77, 100_000), (140, 1 << 20)):
        empty_cache(broker)
        [partition] = await kafka.fetch(offset, topic="t", partition_bytes=limit)
        seen["kafka", offset, limit] = b"".join(partition["records"])
    empty_cache(broker)
    consumer, frames = await consume(subscription=name), []
    while sum(len(values) for _, _, values in frames) < len(messages):
        [one] = await consumer.take(1)
        frames.append((one.body.SerializeToString(), bytes(one.content), one.values))
    assert [value for _, _, values in frames for value in values] == [message[1] for message in messages]
    return seen | {"pulsar": frames}


@pytest.mark.parametrize(
    ("seed", "ensemble_size", "is_compacted"),
    [
        (1, 2, False),
        (2, 3, True),
        *(pytest.param(n, 2 + n % 2, n % 3 == 0, marks=pytest.mark.long) for n in range(3, 9)),
    ],
)
async def test_a_mixed_backlog_is_the_same_without_slices(
    cluster, dial, monkeypatch, seed, ensemble_size, is_compacted
):
    broker = await cluster.start_broker(
        pulsar_listen="127.0.0.1:0", ensemble_size=ensemble_size, write_quorum=2, ack_quorum=2
    )
    async with connect(broker.address) as native, asyncio.timeout(4 * PATIENCE_S):
        await native.admin.topics.create(TOPIC, partitions=1)
        pulsar = await dial(broker)
        await pulsar.producer("t-partition-0")
        await publish_mixed(Random(seed), broker, native, pulsar)
        if is_compacted:
            await native.admin.topics.policy(TOPIC, cleanup="compact")
            await eventually(lambda: broker.topics.known_retention(TOPIC).compaction is not None)
            assert (await native.admin.topics.compact(TOPIC, wait=True)).done

        async def subscribe(subscription):
            return await RawConsumer(await dial(broker), topic="t-partition-0", subscription=subscription).open()

        bulk = await read_everything(broker, native, subscribe, "bulk")
        monkeypatch.setattr(reads, "count_intact", lambda *_: 0)
        monkeypatch.setattr(span, "SLICE_ROWS_MAX", 1)
        monkeypatch.setattr("magnetar.client.message.decode_single", lambda _: None)
        assert await read_everything(broker, native, subscribe, "single") == bulk


async def test_a_delayed_message_in_a_slice_waits(broker, producer, consume):
    for number in range(9):
        await producer.publish(b"%d" % number, number, deliver_at_ms=(1 << 44) * (number == 4))
    assert await (await consume(SHARED)).values(8) == [b"%d" % number for number in range(9) if number != 4]
