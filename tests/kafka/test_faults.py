"""Connections that break and shards that move, under real producers: each record is stored once and in order."""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from confluent_kafka import KafkaError, Message, Producer

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.network import connection as link_module
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.requests import RequestHeader, written_response
from magnetar.shard.producers.dedup import ProducerTable
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.full_size import sized
from testing.kafka_log import partition_at, records_in

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker
    from magnetar.shard.shard import ServedShard

RECORDS = 3_000
CUTS = sized(30, 1_000)
BETWEEN_CUTS = 100
"""Records: more than a batch has."""
PARTITIONS = 16
STANDSTILL_S = sized(0.0, 60.0)
"""Beyond the time after which a client repeats what it has sent."""


async def publish(bootstrap: str, on_progress: Callable[[int], None], records: int = RECORDS) -> list[int]:
    """The offset of each record as it was reported."""
    async with AIOKafkaProducer(
        bootstrap_servers=bootstrap, enable_idempotence=True, max_batch_size=500, retry_backoff_ms=1
    ) as producer:
        sent = []
        for number in range(records):
            sent.append(await producer.send("orders", b"%d" % number))
            on_progress(number)
        return [(await one).offset for one in sent]


async def read(bootstrap: str) -> list[tuple[int, int]]:
    """Offset and value of each record, as a consumer without a group gets them meanwhile."""
    partition = TopicPartition("orders", 0)
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, enable_auto_commit=False, retry_backoff_ms=1) as consumer:
        consumer.assign([partition])
        await consumer.seek_to_beginning(partition)
        found = [await consumer.getone() for _ in range(RECORDS)]
        [begin] = (await consumer.beginning_offsets([partition])).values()
        [end] = (await consumer.end_offsets([partition])).values()
        assert (begin, end, await consumer.position(partition)) == (0, RECORDS, RECORDS)
        return [(record.offset, int(record.value)) for record in found]


@pytest.mark.full_size
@pytest.mark.timeout(sized(120, 3_600))
async def test_connections_that_break_before_the_answer_double_nothing(broker: Broker, bootstrap, monkeypatch):
    """Each is cut when a batch is stored and not answered, so the client sends this batch again."""
    records = (CUTS + 1) * BETWEEN_CUTS
    due = BETWEEN_CUTS
    persisted = ProducerTable.persisted

    def cut_then(table, batches, end_offset, now_us):
        nonlocal due
        if end_offset >= due and due <= CUTS * BETWEEN_CUTS:
            due += BETWEEN_CUTS
            for link in list(broker.protocols[0]._connections):
                link.disconnect("the test breaks it")
        return persisted(table, batches, end_offset, now_us)

    monkeypatch.setattr(ProducerTable, "persisted", cut_then)
    offsets = await publish(bootstrap, lambda number: None, records)
    (duplicates,) = broker.metrics.duplicate_batches.collect()
    assert duplicates.samples[0].value == CUTS
    assert offsets == list(range(records))
    shard = await partition_at(broker)
    assert [int(record.value) for record in await records_in(shard)] == list(range(records))


@pytest.fixture
def errors(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """That clients which publish and read are answered."""
    found: set[int] = set()

    def written(header: RequestHeader, response: dict[str, Any]) -> list[Any]:
        if header.key in (ApiKey.PRODUCE, ApiKey.FETCH):
            parts = "partition_responses" if header.key == ApiKey.PRODUCE else "partitions"
            found.update(part.get("error_code", 0) for topic in response["responses"] for part in topic[parts])
        return written_response(header, response)

    monkeypatch.setattr(link_module, "written_response", written)
    return found


async def test_a_shard_that_moves_between_brokers_stores_and_delivers_each_record_once(
    cluster, broker, bootstrap, errors
):
    """The producer keeps its first epoch: a new one would mean that it has lost track of what is stored.

    Clients learn only that the shard has moved: some never come back after other errors.
    """
    other = await cluster.start_broker("other", kafka_listen="127.0.0.1:0")
    await eventually(lambda: len(broker.view.brokers()) == 2)
    sent = 0

    def count(number: int) -> None:
        nonlocal sent
        sent = number

    async def serving() -> ServedShard:
        found: list[ServedShard] = []

        def is_served() -> bool:
            found[:] = (shard for one in (broker, other) for shard in one.served if shard.topic == TOPIC)
            return len(found) == 1

        await eventually(is_served)
        return found[0]

    async def move_often() -> None:
        for due in range(100, RECORDS, 300):
            await eventually(lambda due=due: sent >= due)
            shard = await serving()
            source, target = (broker, other) if shard in set(broker.served) else (other, broker)
            [to] = [one for one in source.view.brokers() if one.owner.broker_id == target.settings.id]
            await source.placement.hand_off_task.hand_off(shard.shard_id, to, "a test")

    await broker.topics.create(TOPIC, 1, Partitions())
    reading, moving = asyncio.create_task(read(bootstrap)), asyncio.create_task(move_often())
    offsets = await publish(bootstrap, count)
    await moving
    assert await reading == [(number, number) for number in range(RECORDS)]
    assert offsets == list(range(RECORDS))
    shard = await serving()
    assert [int(record.value) for record in await records_in(shard)] == list(range(RECORDS))
    assert {state.epoch for state in shard.producers.states()} == {0}
    assert errors - {ErrorCode.NOT_LEADER_OR_FOLLOWER} == {ErrorCode.NONE}


class LibrdkafkaPublisher:
    """Publishes numbers to all partitions in turns. `reported`: how many are stored, as far as it knows."""

    def __init__(self, bootstrap: str, **settings: int) -> None:
        settings |= {"enable.idempotence": 1, "topic.metadata.refresh.interval.ms": 100, "retry.backoff.ms": 10}
        self._producer = Producer({"bootstrap.servers": bootstrap, "reconnect.backoff.max.ms": 100, **settings})
        self.reported = 0

    def publish(self) -> None:
        for number in range(RECORDS):
            self._producer.produce("orders", b"%d" % number, partition=number % PARTITIONS, on_delivery=self._report)
            self._producer.poll(0.001 if number % 10 == 0 else 0)
        assert self._producer.flush(PATIENCE_S + STANDSTILL_S) == 0

    def find(self, port: int) -> None:
        """Returns when it knows this broker: a client cannot go on if all that it knows are gone."""
        while all(one.port != port for one in self._producer.list_topics(timeout=PATIENCE_S).brokers.values()):
            time.sleep(0.01)

    def _report(self, error: KafkaError | None, _message: Message) -> None:
        assert error is None, error
        self.reported += 1


async def test_crashes_of_brokers_double_nothing_and_keep_the_epoch(cluster, broker, bootstrap):
    """librdkafka takes a batch that is called out of order for the end of its epoch, in all partitions."""
    await broker.topics.create(TOPIC, PARTITIONS, Partitions())
    publisher = LibrdkafkaPublisher(bootstrap)
    publishing = asyncio.create_task(asyncio.to_thread(publisher.publish))
    for crash in range(1, 3):
        crashed, broker = broker, await cluster.start_broker(f"broker{crash}", kafka_listen="127.0.0.1:0")
        await asyncio.to_thread(publisher.find, broker.protocols[0].port)
        await eventually(lambda due=crash * RECORDS // 4: publisher.reported >= due)
        await cluster.kill(crashed)
        await cluster.end_session(crashed)
    await publishing
    await check_stored_once(broker, publisher)


@pytest.mark.full_size
@pytest.mark.timeout(sized(120, 600))
async def test_disks_that_stand_still_double_nothing(cluster, broker, bootstrap):
    """Meanwhile the client repeats what the log has, and does not know whether that is stored."""

    def repeated() -> float:
        (metric,) = broker.metrics.duplicate_batches.collect()
        return metric.samples[0].value

    await broker.topics.create(TOPIC, PARTITIONS, Partitions())
    for number in range(PARTITIONS):
        await partition_at(broker, number)
    cluster.disk.clear()
    publisher = LibrdkafkaPublisher(bootstrap, **{"request.timeout.ms": 1000})
    publishing = asyncio.create_task(asyncio.to_thread(publisher.publish))
    await eventually(lambda: repeated() >= PARTITIONS)
    await asyncio.sleep(STANDSTILL_S)
    cluster.disk.set()
    await publishing
    await check_stored_once(broker, publisher)


async def check_stored_once(broker: Broker, publisher: LibrdkafkaPublisher) -> None:
    assert publisher.reported == RECORDS
    for number in range(PARTITIONS):
        shard = await partition_at(broker, number)
        assert [int(record.value) for record in await records_in(shard)] == list(range(number, RECORDS, PARTITIONS))
        assert {state.epoch for state in shard.producers.states()} == {0}
