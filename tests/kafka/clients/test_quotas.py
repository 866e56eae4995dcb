"""Limits as confluent-kafka experiences them. Times have lower bounds only, which hold on any machine."""

import asyncio
import random
from time import monotonic

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from magnetar.client import LATEST
from magnetar.kafka.network import pipelined_requests
from magnetar.metadata.model.limits import Scope
from magnetar.shard.limits import rates
from testing.broker_world import eventually, sampled

NAMESPACE = "public/default"
VALUES = [random.Random(number).randbytes(200) for number in range(1000)]


@pytest.fixture(autouse=True)
async def orders(native, monkeypatch) -> None:
    monkeypatch.setattr(rates, "BURST_S", 0.1)
    await native.admin.topics.create("orders", partitions=1)


def publish(bootstrap: str, **settings: object) -> list[float]:
    """Publishes VALUES, and returns the throttle times that the client was told."""
    throttles, errors = [], []
    producer = Producer(
        {"bootstrap.servers": bootstrap, "throttle_cb": throttles.append, "batch.num.messages": 50, **settings}
    )
    producer.list_topics("orders", timeout=20)
    for value in VALUES:
        producer.produce("orders", value, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(30) == 0
    assert errors == [None] * len(VALUES)
    return [event.throttle_time for event in throttles]


async def stored(native) -> list[bytes]:
    async with native.reader("orders", stop=LATEST) as reader:
        return [message.payload async for message in reader]


@pytest.mark.parametrize(
    ("limit", "settings"),
    [
        ({"publish_messages": 1000}, {}),
        ({"publish_bytes": 200_000}, {"enable.idempotence": True}),
        ({"publish_messages": 1000}, {"batch.num.messages": 1000, "linger.ms": 1000}),
    ],
)
async def test_a_producer_is_throttled_and_keeps_its_order(native, bootstrap, limit, settings) -> None:
    await native.admin.limits.namespace(NAMESPACE, **limit)
    began = monotonic()
    throttles = await asyncio.to_thread(publish, bootstrap, **settings)
    assert monotonic() - began >= 0.8
    assert 0 < max(throttles) < 1
    assert await stored(native) == VALUES


async def test_requests_that_were_sent_ahead_neither_time_out_nor_are_stored_twice(
    native, bootstrap, monkeypatch
) -> None:
    monkeypatch.setattr(pipelined_requests, "PERIOD_S_MAX", 0.7)
    await native.admin.limits.namespace(NAMESPACE, publish_messages=110)
    await asyncio.to_thread(
        publish, bootstrap, **{"socket.timeout.ms": 4000, "reconnect.backoff.max.ms": 100, "retry.backoff.max.ms": 100}
    )
    assert await stored(native) == VALUES


@pytest.mark.parametrize("limit", [{"delivery_messages": 1000}, {"delivery_bytes": 200_000}])
async def test_a_small_backlog_is_fetched_at_the_rate(native, bootstrap, limit) -> None:
    await native.admin.limits.principal("anonymous", **limit)
    assert await asyncio.to_thread(publish, bootstrap) == []
    throttles = []

    def consume() -> None:
        consumer = Consumer(
            {
                "bootstrap.servers": bootstrap,
                "group.id": "g",
                "enable.auto.commit": False,
                "throttle_cb": throttles.append,
            }
        )
        try:
            began = monotonic()
            consumer.assign([TopicPartition("orders", 0, 0)])
            for number, value in enumerate(VALUES):
                assert consumer.poll(20).value() == value
                assert monotonic() - began >= number / 1000 - 0.11
        finally:
            consumer.close()

    await asyncio.to_thread(consume)
    assert max(event.throttle_time for event in throttles) > 0


async def test_native_and_kafka_clients_share_the_connection_limit(broker, native, bootstrap) -> None:
    await native.admin.limits.namespace(NAMESPACE, connections=1)
    metric, name = broker.metrics.limits.refused_connections, "magnetar_broker_refused_connections_total"
    async with native.reader("orders"):
        publishing = asyncio.create_task(asyncio.to_thread(publish, bootstrap, **{"enable.idempotence": True}))
        await eventually(lambda: sampled(metric, name, scope="namespace", name=NAMESPACE) > 0)
        assert await stored(native) == []
    await publishing
    await eventually(lambda: not broker.accounts.limited[Scope("namespace", NAMESPACE)].connections)
    assert await stored(native) == VALUES


async def test_the_topic_limit_stops_explicit_and_automatic_creation(native, bootstrap) -> None:
    await native.admin.limits.namespace(NAMESPACE, topics=1)

    def create() -> None:
        admin = AdminClient({"bootstrap.servers": bootstrap})
        with pytest.raises(KafkaException, match="topic limit") as caught:
            admin.create_topics([NewTopic("more", 1)])["more"].result(20)
        del admin  # The traceback would keep it alive, and it would keep reconnecting.
        assert caught.value.args[0].code() == KafkaError.POLICY_VIOLATION
        found = Producer({"bootstrap.servers": bootstrap}).list_topics("more", timeout=20)
        assert found.topics["more"].error.code() == KafkaError.TOPIC_EXCEPTION

    await asyncio.to_thread(create)
    assert await native.admin.topics.list() == ["public/default/orders"]
