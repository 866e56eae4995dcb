"""Fetches of many partitions, with and without a session: idle partitions cost nothing, and nothing is missed."""

import asyncio
import random
from contextlib import closing

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.partitions import fetch_sessions, fetched
from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.kafka_client import RawKafkaClient
from testing.kafka_log import partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import read_records, record_batch

COUNT = 6


class Consumer:
    """Keeps its positions, and its side of a session if it has one."""

    def __init__(self, client, *, uses_session, version=12, topic=None):
        self.client, self.version, self.topic = client, version, topic or {"topic": "orders"}
        self.positions = dict.fromkeys(range(COUNT), 0)
        self.session_id, self.epoch, self.sent = 0, 0 if uses_session else -1, {}
        self.fields = {"partition_max_bytes": 1 << 20}

    async def ask(self, **options):
        known = self.sent if self.epoch > 0 else {}
        changed = [number for number, offset in self.positions.items() if known.get(number) != offset]
        asked = [{"partition": number, "fetch_offset": self.positions[number], **self.fields} for number in changed]
        request = {
            "topics": [self.topic | {"partitions": asked}],
            "forgotten_topics_data": [self.topic | {"partitions": list(known.keys() - self.positions.keys())}],
            "session_id": self.session_id, "session_epoch": self.epoch, "max_wait_ms": 0, "min_bytes": 1,
        }  # fmt: skip
        self.sent = dict(self.positions)
        response = await self.client.ask(ApiKey.FETCH, version=self.version, **request | options)
        if response.get("session_id"):
            self.session_id, self.epoch = response["session_id"], self.epoch + 1
        return response

    async def fetch(self, **options):
        """Returns the partitions in the response by their numbers, and moves past their records."""
        response = await self.ask(**options)
        assert not response.get("error_code")
        found = {one["partition_index"]: one for topic in response["responses"] for one in topic["partitions"]}
        for number, one in found.items():
            one["records"] = [offset for offset, _ in read_records(bytes(one["records"]))]
            self.positions[number] = one["records"][-1] + 1 if one["records"] else self.positions[number]
        return found


@pytest.fixture(autouse=True)
async def shards(broker, monkeypatch):
    monkeypatch.setattr(fetched, "PARKED_MIN", 2)
    await broker.topics.create(TOPIC, COUNT, Partitions())
    return [await partition_at(broker, number) for number in range(COUNT)]


@pytest.fixture
async def raw(bootstrap):
    async with RawKafkaClient(bootstrap) as client:
        yield client


@pytest.fixture
def publish(broker):
    writer = KafkaReader(broker)
    return lambda number: writer.publish(record_batch([b"x"]), number)


@pytest.fixture
def reads(monkeypatch):
    """The partitions for which requests have done any work."""
    numbers, build = [], PartitionRead.build_response
    monkeypatch.setattr(PartitionRead, "build_response", lambda read: numbers.append(read.number) or build(read))
    return numbers


@pytest.mark.parametrize("uses_session", [False, True])
async def test_only_a_partition_with_a_new_message_is_read(raw, publish, reads, shards, uses_session):
    consumer = Consumer(raw, uses_session=uses_session)
    assert len(await consumer.fetch()) == COUNT
    reads.clear()
    assert len(await consumer.fetch()) == (0 if uses_session else COUNT)
    assert reads == []
    waiting = asyncio.create_task(consumer.fetch(max_wait_ms=20_000))
    await publish(3)
    found = await waiting
    assert (found[3]["records"], reads, len(found)) == ([0], [3], 1 if uses_session else COUNT)
    raw.close()
    await eventually(lambda: not any(shard.readers or shard.log.on_end for shard in shards))


@pytest.mark.parametrize(("version", "uses_session"), [(4, False), (7, True), (17, False), (17, True)])
@pytest.mark.slow
async def test_a_client_sees_what_a_new_connection_would_see(
    raw, bootstrap, publish, shards, monkeypatch, version, uses_session
):
    monkeypatch.setattr(fetched, "CHECK_S", 0.0)
    options = {"allow_auto_topic_creation": False, "include_topic_authorized_operations": False}
    [topic] = (await raw.ask(ApiKey.METADATA, topics=[{"name": "orders"}], **options))["topics"]
    topic = {"topic": "orders", "topic_id": topic["topic_id"]}
    rng, consumer, seen = random.Random(version), Consumer(raw, uses_session=uses_session, version=version), {}
    consumer.topic = topic
    for _ in range(40):
        number, action = rng.randrange(COUNT), rng.choice(["publish", "publish", "seek", "pause", "delete", "rest"])
        log = shards[number].log
        if action == "publish":
            await publish(number)
        elif action == "seek":
            consumer.positions[number] = rng.choice([0, log.end_offset, log.end_offset, log.end_offset + 1])
        elif action == "pause" and len(consumer.positions) > 1:
            consumer.positions.pop(number, None)
        elif action == "delete":
            await log.delete_below(log.end_offset)
        async with RawKafkaClient(bootstrap) as other:
            reference = Consumer(other, uses_session=False, version=version, topic=topic)
            reference.positions = dict(consumer.positions)
            expected = await reference.fetch()
        unchanged = {at: one | {"records": []} for at, one in seen.items() if at in consumer.positions}
        seen = (unchanged if uses_session else {}) | await consumer.fetch()
        assert seen == expected


async def test_a_shard_that_moves_away_ends_the_wait_of_a_session(raw, shards):
    consumer = Consumer(raw, uses_session=True)
    await consumer.fetch()
    await consumer.fetch()
    asyncio.get_running_loop().call_later(0.05, shards[2].release, "another broker serves the shard")
    found = await consumer.fetch(max_wait_ms=15_000)
    assert list(found) == [2]


async def test_a_client_that_loses_its_permission_gets_no_records(broker, publish, monkeypatch):
    monkeypatch.setattr(fetched, "CHECK_S", 3600.0)
    reader = KafkaReader(broker)
    await reader.fetch(0, 0)
    waiting = asyncio.create_task(reader.fetch(0, 0, max_wait_ms=20_000))
    await asyncio.sleep(0)
    reader.connection.why_refused = lambda *_: "no permission"
    reader.connection.has_permission = lambda *_: False
    await publish(1)
    assert [one.get("error_code") for one in await waiting] == [None, ErrorCode.TOPIC_AUTHORIZATION_FAILED]
    monkeypatch.setattr(fetched, "CHECK_S", 0.0)
    assert [one["error_code"] for one in await reader.fetch(0, 0)] == [ErrorCode.TOPIC_AUTHORIZATION_FAILED] * 2


async def test_full_responses_starve_no_partition_of_a_session(raw, publish):
    """KAFKA-12330: a partition whose response had only a new high watermark lost its turn."""
    consumer, served = Consumer(raw, uses_session=True), []
    for _ in range(COUNT):
        for number in range(COUNT):
            await publish(number)
        served += [number for number, one in (await consumer.fetch(max_bytes=1)).items() if one["records"]]
    assert sorted(served) == list(range(COUNT))


async def test_a_session_remembers_the_leader_epoch(raw, broker):
    """KAFKA-9338: only the first request of a session had its epoch checked."""
    consumer = Consumer(raw, uses_session=True)
    consumer.fields["current_leader_epoch"] = 99
    for _ in range(2):
        errors = [one["error_code"] for one in (await consumer.fetch()).values()]
        assert errors == [ErrorCode.UNKNOWN_LEADER_EPOCH] * COUNT


async def test_a_throttled_response_keeps_the_session_and_the_records(raw, publish, monkeypatch):
    """KAFKA-6946: a throttled response ended the session."""
    consumer = Consumer(raw, uses_session=True)
    await consumer.fetch()
    await publish(0)
    with monkeypatch.context() as patch:
        patch.setattr("magnetar.kafka.handlers.fetch._pay", lambda _, reads: reads[0].discard() or 0.001)
        response = await consumer.ask()
    assert (response["session_id"], response["throttle_time_ms"]) == (consumer.session_id, 1)
    assert (await consumer.fetch())[0]["records"] == [0]


async def test_requests_that_do_not_fit_the_session_are_refused(raw, bootstrap):
    consumer = Consumer(raw, uses_session=True)
    await consumer.fetch()
    assert (await consumer.ask(session_epoch=7))["error_code"] == ErrorCode.INVALID_FETCH_SESSION_EPOCH
    consumer.version = 13
    assert (await consumer.ask())["error_code"] == ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR
    consumer.version = 12
    async with RawKafkaClient(bootstrap) as consumer.client:
        assert (await consumer.ask())["error_code"] == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    consumer.client = raw
    assert await consumer.fetch() == {}
    closed = await consumer.ask(session_epoch=-1, topics=[], max_wait_ms=60_000)
    assert (closed["error_code"], closed["session_id"]) == (0, 0)
    assert (await consumer.ask())["error_code"] == ErrorCode.FETCH_SESSION_ID_NOT_FOUND


async def test_a_client_that_keeps_starting_sessions_evicts_no_other_session(raw, bootstrap, monkeypatch):
    """Sarama 1.26 and @platformatic/kafka 2.2 filled Kafka's cache in this way."""
    monkeypatch.setattr(fetch_sessions, "PARTITIONS_MAX", 2 * COUNT)
    consumer = Consumer(raw, uses_session=True)
    await consumer.fetch()
    async with RawKafkaClient(bootstrap) as wasteful, RawKafkaClient(bootstrap) as late:
        for _ in range(3):
            assert (await Consumer(wasteful, uses_session=True).ask())["session_id"]
        without_room = Consumer(late, uses_session=True)
        assert (len(await without_room.fetch()), without_room.session_id) == (COUNT, 0)
        assert await consumer.fetch() == {}
        consumer.positions[COUNT] = 0
        assert (await consumer.ask())["error_code"] == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
        await without_room.fetch()
        assert without_room.session_id


def confluent_consumer(bootstrap):
    from confluent_kafka import Consumer, TopicPartition

    with closing(Consumer({"bootstrap.servers": bootstrap, "group.id": "g", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition("orders", number, 0) for number in range(COUNT)])
        while True:
            message = consumer.poll(PATIENCE_S)
            yield message.partition(), message.offset()


def kafka_python_consumer(bootstrap):
    from kafka import KafkaConsumer, TopicPartition

    settings = {"auto_offset_reset": "earliest", "consumer_timeout_ms": PATIENCE_S * 1000}
    with closing(KafkaConsumer(bootstrap_servers=bootstrap, **settings)) as consumer:
        consumer.assign([TopicPartition("orders", number) for number in range(COUNT)])
        yield from ((message.partition, message.offset) for message in consumer)


def aiokafka_consumer(bootstrap):
    from aiokafka import AIOKafkaConsumer

    async def start():
        consumer = AIOKafkaConsumer("orders", bootstrap_servers=bootstrap, auto_offset_reset="earliest")
        await consumer.start()
        return consumer

    with closing(asyncio.new_event_loop()) as loop:
        consumer = loop.run_until_complete(start())
        try:
            while True:
                message = loop.run_until_complete(asyncio.wait_for(consumer.getone(), PATIENCE_S))
                yield message.partition, message.offset
        finally:
            loop.run_until_complete(consumer.stop())


@pytest.mark.slow
@pytest.mark.parametrize("library", [confluent_consumer, kafka_python_consumer, aiokafka_consumer])
async def test_real_clients_receive_each_message_and_cause_no_work_for_idle_partitions(
    broker, bootstrap, publish, reads, library
):
    messages, rng = library(bootstrap), random.Random(1)
    try:
        for step, number in enumerate([*range(COUNT), *rng.choices(range(COUNT), k=20)]):
            if step == COUNT:
                reads.clear()
            offset = await publish(number)
            assert await asyncio.to_thread(next, messages) == (number, offset)
        assert len(reads) <= 3 * 20, "reading all partitions for each message would take twice as many"
        [sessions] = broker.protocols[0]._metrics.fetch_sessions.collect()[0].samples
        assert sessions.value == (library is kafka_python_consumer)
    finally:
        await asyncio.to_thread(messages.close)
