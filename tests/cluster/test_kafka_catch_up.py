"""Kafka consumers that start at the beginning of a topic, many at once, whose messages are on bookies only."""

import time
from collections.abc import Iterator
from random import Random

import pytest
from cluster.harness import Cluster
from confluent_kafka import KafkaError, Message, Producer

from magnetar.client.sync import Client
from testing.full_size import sized
from testing.kafka_catch_up import read_at_once

TOPIC = "history"
VALUE_BYTES = 100_000
MESSAGES = sized(1_000, 40_000)
"""100 MB, or 4 GB."""
CONSUMERS = 10
CACHE_BYTES = 1 << 20
"""Of the broker."""
FLUSH_S = 120.0
BLOCK = Random(1).randbytes(2 * VALUE_BYTES)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"broker": {"cache_bytes": CACHE_BYTES}}
    with Cluster(tmp_path_factory.mktemp("cluster"), brokers=1, settings=settings, kafka=True) as cluster:
        yield cluster


def value_at(offset: int) -> bytes:
    """No two are equal, and none can be compressed."""
    begin = offset % VALUE_BYTES
    return b"%d " % offset + BLOCK[begin : begin + VALUE_BYTES]


def publish(bootstrap: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "linger.ms": 0})
    stored: list[int] = []

    def reported(error: KafkaError | None, message: Message) -> None:
        assert error is None, error
        stored.append(message.offset())

    for number in range(MESSAGES):
        producer.produce(TOPIC, value_at(number), partition=0, on_delivery=reported)
        while len(producer) > 500:
            producer.poll(0.1)
    assert producer.flush(FLUSH_S) == 0
    assert stored == list(range(MESSAGES))


def read_bytes(cluster: Cluster) -> float:
    """From bookies."""
    return sum(cluster.metric(bookie, "magnetar_bookie_read_bytes_total") for bookie in cluster.bookies)


@pytest.mark.long
@pytest.mark.full_size
@pytest.mark.timeout(sized(300, 7_200))
def test_each_of_many_consumers_gets_every_message_as_it_was_published(cluster: Cluster, client: Client) -> None:
    client.admin.topics.create(TOPIC, partitions=1)
    began = time.monotonic()
    publish(cluster.kafka_servers)
    published = time.monotonic()
    read_before = read_bytes(cluster)
    read_at_once(cluster.kafka_servers, TOPIC, CONSUMERS, MESSAGES, value_at)
    megabytes = MESSAGES * VALUE_BYTES / 1e6
    print(f"\n{megabytes:,.0f} MB published in {published - began:.0f} s,", end=" ")
    print(f"read by {CONSUMERS} consumers in {time.monotonic() - published:.0f} s")
    assert read_bytes(cluster) - read_before > 0.9 * MESSAGES * VALUE_BYTES
