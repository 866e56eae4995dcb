"""Clients of one topic. Each yields a function that completes one step of its work, such as a confirmed publish."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import confluent_kafka
from cluster.harness import Cluster

from magnetar.client import EARLIEST, LATEST, connect
from testing.gateway_world import gateway_for, ok

TOPIC = "pauses"
BACKLOG = [bytes(128 << 10)] * 32
POLL_S = 0.05
KAFKA_TIMEOUTS = {
    "socket.timeout.ms": 3000,
    "socket.connection.setup.timeout.ms": 3000,
    "topic.metadata.refresh.interval.ms": 3000,
}
"""A frozen broker closes no connection, and with the defaults librdkafka waits a minute for its response."""

Steps = AsyncIterator[Callable[[], Awaitable[object]]]


async def producer(cluster: Cluster, _group: str) -> Steps:
    async with connect(cluster.servers) as client, client.producer(TOPIC) as opened:
        yield partial(opened.send, b"x")


async def consumer(kind: str, cluster: Cluster, _group: str) -> Steps:
    async def step() -> None:
        await asyncio.gather(*map(opened.ack, await opened.receive_batch()))

    async with (
        connect(cluster.servers) as client,
        getattr(client, kind)(TOPIC, subscription=kind, start=LATEST) as opened,
    ):
        yield step


async def backlog_reader(cluster: Cluster, _group: str) -> Steps:
    async def step() -> None:
        async with client.reader(TOPIC, start=EARLIEST) as reader:
            for _ in BACKLOG:
                await reader.receive()

    async with connect(cluster.servers) as client:
        yield step


async def gateway(cluster: Cluster, _group: str) -> Steps:
    async def step() -> None:
        await caller.publish(b"x")
        ok(await caller.on_queue("ack", *await caller.pull(max_messages=1000)))

    async with gateway_for(cluster.servers, TOPIC) as caller:
        yield step


async def kafka_producer(cluster: Cluster, _group: str) -> Steps:
    async def step() -> None:
        errors: list[Any] = []
        opened.produce(TOPIC, b"x", partition=0, on_delivery=lambda error, _: errors.append(error))
        while not errors:
            await asyncio.to_thread(opened.poll, POLL_S)
        assert errors == [None], errors

    opened = confluent_kafka.Producer(_kafka_settings(cluster) | {"enable.idempotence": True, "linger.ms": 0})
    yield step


async def kafka_group(cluster: Cluster, group: str) -> Steps:
    def commit_some() -> bool:
        with suppress(confluent_kafka.KafkaException):  # The group may be moving to another coordinator.
            return bool(opened.consume(1000, POLL_S) and opened.commit(asynchronous=False))
        return False

    async def step() -> None:
        while not await in_thread(commit_some):
            pass

    opened = confluent_kafka.Consumer(_kafka_settings(cluster) | {"group.id": group, "enable.auto.commit": False})
    opened.subscribe([TOPIC])
    with ThreadPoolExecutor(1) as thread:
        in_thread = partial(asyncio.get_running_loop().run_in_executor, thread)
        try:
            yield step
        finally:
            await in_thread(opened.close)


def _kafka_settings(cluster: Cluster) -> dict[str, Any]:
    return {"bootstrap.servers": cluster.kafka_servers, "log_level": 0} | KAFKA_TIMEOUTS


CLIENTS = {
    "Producer": asynccontextmanager(producer),
    "Consumer": asynccontextmanager(partial(consumer, "stream_consumer")),
    "Worker": asynccontextmanager(partial(consumer, "queue_consumer")),
    "Backlog": asynccontextmanager(backlog_reader),
    "Gateway": asynccontextmanager(gateway),
    "Kafka producer": asynccontextmanager(kafka_producer),
    "Kafka group": asynccontextmanager(kafka_group),
}
