"""The transactions of confluent-kafka, aiokafka and kafka-python."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import suppress

import aiokafka
import confluent_kafka
import kafka
import pytest
from confluent_kafka import KafkaError, KafkaException

from magnetar.catalog.partitions import Partitions
from magnetar.client import EARLIEST, LATEST
from magnetar.kafka.protocol.apis import ApiKey
from testing.broker_world import eventually, sampled
from testing.full_size import sized
from testing.kafka_transactions import PATIENCE_S, SCENARIO, DelayingProxy, check_scenario, committed, values

GIVES_UP_MS = 1_500
"""The request timeout of the clients whose request is held back."""


class Confluent:
    Fenced = KafkaException

    def __init__(self, bootstrap: str, topic: str, timeout_ms: int = 30_000, **settings: object) -> None:
        self._topic = topic
        common = {"bootstrap.servers": bootstrap, "socket.timeout.ms": timeout_ms, "retry.backoff.ms": 10}
        self.producer = confluent_kafka.Producer(common | {"transactional.id": topic} | settings)
        consumer = confluent_kafka.Consumer({"group.id": topic, "log_level": 0})
        self._group = consumer.consumer_group_metadata()
        consumer.close()

    async def start(self) -> None:
        await asyncio.to_thread(self.producer.init_transactions, PATIENCE_S)
        await asyncio.to_thread(self.producer.list_topics, self._topic, PATIENCE_S)

    async def write(self, letter: str, offset: int) -> None:
        self.producer.begin_transaction()
        for partition in range(2):
            self.producer.produce(self._topic, f"{letter}{partition}", partition=partition)
        assert await asyncio.to_thread(self.producer.flush, PATIENCE_S) == 0
        if offset:
            offsets = [confluent_kafka.TopicPartition(self._topic, 0, offset)]
            await asyncio.to_thread(self.producer.send_offsets_to_transaction, offsets, self._group, PATIENCE_S)

    async def end(self, *, commit: bool) -> None:
        end = self.producer.commit_transaction if commit else self.producer.abort_transaction
        await asyncio.to_thread(end, PATIENCE_S)

    async def close(self) -> None:
        with suppress(KafkaException):  # A producer reports its fatal error again when it is closed.
            await asyncio.to_thread(self.producer.close)
        del self.producer


class Aiokafka:
    Fenced = aiokafka.errors.ProducerFenced

    def __init__(self, bootstrap: str, topic: str, timeout_ms: int = 30_000) -> None:
        self._topic = topic
        self.producer = aiokafka.AIOKafkaProducer(
            bootstrap_servers=bootstrap, transactional_id=topic, request_timeout_ms=timeout_ms, retry_backoff_ms=10
        )
        self.start, self.close = self.producer.start, self.producer.stop

    async def write(self, letter: str, offset: int) -> None:
        await self.producer.begin_transaction()
        for partition in range(2):
            await self.producer.send_and_wait(self._topic, f"{letter}{partition}".encode(), partition=partition)
        if offset:
            offsets = {aiokafka.TopicPartition(self._topic, 0): offset}
            await self.producer.send_offsets_to_transaction(offsets, self._topic)

    async def end(self, *, commit: bool) -> None:
        await (self.producer.commit_transaction() if commit else self.producer.abort_transaction())


class KafkaPython:
    Fenced = kafka.errors.KafkaError

    def __init__(self, bootstrap: str, topic: str) -> None:
        self._bootstrap, self._topic = bootstrap, topic

    async def start(self) -> None:
        settings = {"bootstrap_servers": self._bootstrap, "transactional_id": self._topic, "retry_backoff_ms": 10}
        self.producer = await asyncio.to_thread(kafka.KafkaProducer, **settings)
        await asyncio.to_thread(self.producer.init_transactions)

    async def write(self, letter: str, offset: int) -> None:
        await asyncio.to_thread(self._write, letter, offset)

    def _write(self, letter: str, offset: int) -> None:
        self.producer.begin_transaction()
        for partition in range(2):
            self.producer.send(self._topic, f"{letter}{partition}".encode(), partition=partition).get(PATIENCE_S)
        if offset:
            offsets = {kafka.TopicPartition(self._topic, 0): kafka.OffsetAndMetadata(offset, "", -1)}
            self.producer.send_offsets_to_transaction(offsets, self._topic)

    async def end(self, *, commit: bool) -> None:
        await asyncio.to_thread(self.producer.commit_transaction if commit else self.producer.abort_transaction)

    async def close(self) -> None:
        await asyncio.to_thread(self.producer.close, 1)


@pytest.fixture
def topic() -> str:
    return "transfers"


@pytest.fixture
async def started() -> AsyncIterator:
    """Starts a producer, and closes it after the test."""
    producers = []

    async def start(producer):
        producers.append(producer)
        await producer.start()
        return producer

    yield start
    for producer in producers:
        await producer.close()


@pytest.mark.parametrize("client", [Confluent, Aiokafka, KafkaPython])
async def test_commits_with_offsets_aborts_and_is_fenced(broker, bootstrap, native, topic, started, client):
    await broker.topics.create(f"public/default/{topic}", 2, Partitions())
    first = await started(client(bootstrap, topic))
    for offset, letter in enumerate("abc", start=1):
        await first.write(letter, offset)
        await first.end(commit=letter != "b")
    await first.write("d", 4)
    second = await started(client(bootstrap, topic))
    with pytest.raises(client.Fenced, match=r"(?i)fenced|epoch"):
        await first.end(commit=True)
    await second.write("e", 0)
    await second.end(commit=True)
    await check_scenario(bootstrap, topic)
    async with native.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        assert sorted([message.payload.decode() async for message in reader]) == SCENARIO


@pytest.mark.parametrize(
    "delayed", [ApiKey.END_TXN, ApiKey.TXN_OFFSET_COMMIT, ApiKey.PRODUCE], ids=lambda key: key.name
)
@pytest.mark.parametrize("client", [Confluent, Aiokafka])
async def test_a_delayed_request_does_not_reach_into_the_next_transaction(cluster, topic, started, client, delayed):
    """A delayed commit would commit `c`, and a delayed batch or offset of `b` would be committed with `c`."""
    commits_b = delayed is ApiKey.END_TXN
    async with DelayingProxy() as proxy:
        broker = await cluster.start_broker(kafka_listen="127.0.0.1:0", kafka_advertised_address=proxy.address)
        proxy.target = broker.protocols[0].port
        await broker.topics.create(f"public/default/{topic}", 2, Partitions())
        producer = await started(client(proxy.address, topic, GIVES_UP_MS))
        await producer.write("a", 1)
        await producer.end(commit=True)
        proxy.hold(delayed)
        await producer.write("b", 2)
        await producer.end(commit=commits_b)
        await producer.write("c", 3)
        await proxy.release()
        await producer.end(commit=not commits_b)
        letter, offset = ("b", 2) if commits_b else ("c", 3)
        assert await values(proxy.address, topic) == ["a0", f"{letter}0", "a1", f"{letter}1"]
        assert await committed(proxy.address, topic) == offset


async def test_a_transaction_that_times_out_is_aborted_and_cannot_be_committed(broker, bootstrap, topic, started):
    await broker.topics.create(f"public/default/{topic}", 2, Partitions())
    producer = await started(Confluent(bootstrap, topic, 900, **{"transaction.timeout.ms": 1_000}))
    producer.producer.begin_transaction()
    producer.producer.produce(topic, "late", partition=0)
    await asyncio.to_thread(producer.producer.flush, PATIENCE_S)
    timeouts = broker.transactions.metrics.ended["timeout"]
    await eventually(lambda: sampled(timeouts, "magnetar_broker_transactions_total") == 1)
    with pytest.raises(KafkaException):
        await producer.end(commit=True)
    assert await values(bootstrap, topic) == []


async def test_a_timeout_above_the_brokers_limit_is_rejected(bootstrap, topic, started):
    with pytest.raises(KafkaException) as raised:
        await started(Confluent(bootstrap, topic, **{"transaction.timeout.ms": 3_600_001}))
    assert raised.value.args[0].code() == KafkaError.INVALID_TRANSACTION_TIMEOUT


@pytest.mark.full_size
@pytest.mark.timeout(sized(120, 3_600))
async def test_aborts_with_batches_in_flight_do_not_disturb_later_transactions(broker, bootstrap, topic, started):
    """An abort of librdkafka hangs if a batch in flight gets a retriable error."""
    await broker.topics.create(f"public/default/{topic}", 2, Partitions())
    settings = {"batch.num.messages": 3, "linger.ms": 0}
    producer, rng = (await started(Confluent(bootstrap, topic, **settings))).producer, random.Random(1)

    def run_transactions() -> list[str]:
        kept = []
        for number in range(sized(20, 500)):
            rows = [f"{number}-{row}" for row in range(20)]
            producer.begin_transaction()
            for row in rows:
                producer.produce(topic, row, partition=rng.randrange(2))
            if rng.random() < 0.3:
                producer.commit_transaction(PATIENCE_S)
                kept += rows
            else:
                producer.flush(rng.random() * 0.05)
                producer.abort_transaction(PATIENCE_S)
        return kept

    kept = await asyncio.to_thread(run_transactions)
    assert sorted(await values(bootstrap, topic)) == sorted(kept)
