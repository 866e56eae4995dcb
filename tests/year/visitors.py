"""Short-lived clients. Every visit uses names that were never used before, and most leave without cleaning up."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing
from datetime import UTC, datetime
from typing import Any

from simulation.features.kafka import Connection
from simulation.loop import Process
from year.cluster import AgingCluster

from magnetar.client import EARLIEST, LATEST, Backoff, Client, DeadLetter
from magnetar.gateway.core import callers
from magnetar.gateway.core.gateway import Gateway
from magnetar.gateway.core.leased_queue import QueueOptions
from magnetar.gateway.core.publishing import NewMessages
from magnetar.gateway.core.receipts import Subscription
from magnetar.gateway.settings import Settings
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.wire.pulsar import commands_pb2 as pulsar_pb
from testing.kafka_transactional_producer import RawProducer
from testing.pulsar import RawClient
from testing.record_batches import record_batch

TOPIC = "public/default/orders"
"""This topic is never deleted, so its deletion cannot clean up after the clients."""
DAY_S = 24 * 3600
WAIT_S = 30
ATTEMPTS = 50


class Visitors:
    """Each method in `all` is one kind of visit. It gets a client and a new name."""

    def __init__(self, cluster: AgingCluster) -> None:
        self._cluster = cluster
        self.gateway_process = Process("gateway")
        self.all = (
            self.native, self.kafka, self.topic, self.pulsar, self.kafka_transaction, self.through_gateway,
            self.operator,
        )  # fmt: skip

    async def prepare(self, client: Client) -> None:
        world = self._cluster.world

        async def start_gateway() -> Gateway:
            gateway, self._in_use = Gateway(Settings(world.servers)), AsyncExitStack()
            await self._in_use.enter_async_context(gateway.callers.client(""))  # A busy gateway never closes it.
            return gateway

        await client.admin.topics.create(TOPIC, partitions=1)
        await client.admin.topics.policy(
            TOPIC, retention=DAY_S, expire_subscriptions=2 * DAY_S, pulsar_deduplication="on", allow_drop=True
        )
        callers.client_for = lambda _settings, _token: world.client(self.gateway_process)
        self.gateway = await world.spawn(self.gateway_process, start_gateway(), "start")

    async def native(self, client: Client, name: str) -> None:
        async with (
            client.queue_consumer(TOPIC, subscription=name, redelivery=Backoff(0.1, 60)) as consumer,
            client.producer(TOPIC) as unnamed,
            client.producer(TOPIC, name=name) as named,
        ):
            await named.send(b"named", sequence=1)
            await unnamed.send(b"keyed", key=name, idempotency_key=name)
            async with client.transaction() as transaction:
                transaction.ack(await consumer.receive(WAIT_S))
                transaction.send(unnamed, b"committed")

    async def topic(self, client: Client, name: str) -> None:
        """Uses a topic with its schedule, its dead letters and a split, and deletes it."""
        topic = f"{name}/{name}/jobs"
        await client.admin.topics.create(topic, shards=1)
        await client.admin.topics.policy(topic, retention=DAY_S)
        async with (
            client.queue_consumer(
                topic, subscription=name, dead_letter=DeadLetter(1), redelivery=Backoff(0.1, 60)
            ) as consumer,
            client.producer(topic, name=name) as producer,
        ):
            await producer.send(b"later", deliver_after=1)
            await consumer.nack(await consumer.receive(WAIT_S))
            [shard] = (await client.admin.topics.describe(topic)).shards
            await client.admin.topics.split(topic, shard.shard)
            await producer.send(b"now")
            async with client.reader(topic, start=EARLIEST) as reader:
                await reader.receive(WAIT_S)
        while left := await client.admin.topics.list(name):
            await client.admin.topics.delete(left[0])

    async def operator(self, client: Client, name: str) -> None:
        admin = client.admin
        await admin.access.tokens.create(name, expires=datetime.fromtimestamp(time.time() + DAY_S, UTC))
        await admin.access.grant(f"token:{name}", TOPIC, "consume")
        await admin.access.revoke(f"token:{name}")
        await admin.subscriptions.create(TOPIC, name, type="stream")
        await admin.subscriptions.delete(TOPIC, name)
        async with client.producer(topic := f"public/default/{name}") as producer:
            await producer.send(b"personal")
        await admin.topics.erase(topic, wait=False)
        await admin.cluster.health()

    async def through_gateway(self, _client: Client, name: str) -> None:
        async def visit() -> None:
            queues, subscription = self.gateway.queues, Subscription("", TOPIC, name)
            await queues.pull(subscription, QueueOptions(), LATEST, 1, 0, WAIT_S)
            await self.gateway.publish("", TOPIC, NewMessages([b"one"]), name, 1)
            await self.gateway.publish(name, TOPIC, NewMessages([b"with a new token"]), "", None)
            pulled = await queues.pull(subscription, QueueOptions(), LATEST, 2, WAIT_S, WAIT_S)
            assert await queues.ack(subscription, [pulled[0][0]]) == []

        await self._cluster.world.spawn(self.gateway_process, visit(), "request")

    async def pulsar(self, _client: Client, name: str) -> None:
        def connect(host: str) -> closing[RawClient]:
            end = self._cluster.connect(self._cluster.pulsar_ports, host)
            return closing(RawClient(end.reader, end))

        topic = f"persistent://{TOPIC}-partition-0"
        with connect("broker0") as connection:
            await connection.hello()
            owner = await connection.ask("find_owner", topic=topic)
        with connect(owner.url.removeprefix("pulsar://").rpartition(":")[0]) as connection:
            await connection.hello()
            shared = pulsar_pb.Subscribe.SHARED
            await connection.ask("subscribe", topic=topic, consumer_id=0, subscription=name, type=shared)
            await connection.producer(topic, name=name)
            await connection.publish(b"pulsar")
            connection.tell("permits", consumer_id=0, count=1)
            await connection.ask("ack", consumer_id=0, ids=[(await connection.receive("delivery")).body.id])

    async def kafka(self, _client: Client, name: str) -> None:
        """An idempotent producer, and a member of a new group that commits an offset and vanishes."""
        async with AsyncExitStack() as stack:
            leader = self._kafka(stack, await self._leader(stack))
            request = {"transactional_id": None, "transaction_timeout_ms": 0}
            found = await _accepted(lambda: leader.ask(ApiKey.INIT_PRODUCER_ID, **request))
            records = record_batch([b"kafka"], producer=(found["producer_id"], found["producer_epoch"], 0))
            topics = [{"name": "orders", "partition_data": [{"index": 0, "records": [records]}]}]
            response = await leader.ask(ApiKey.PRODUCE, version=11, acks=-1, timeout_ms=15_000, topic_data=topics)
            assert not response["responses"][0]["partition_responses"][0]["error_code"], response
            ask = (await self._coordinator(stack, name, 0)).ask
            member = {"group_id": name, "group_instance_id": name, "member_id": ""}
            protocols = [{"name": "range", "metadata": b"\0\0\0\0\0\1\0\6orders\0\0\0\0"}]
            request = {"session_timeout_ms": 30_000, "rebalance_timeout_ms": 5_000, "protocol_type": "consumer"}
            joined = await _accepted(lambda: ask(ApiKey.JOIN_GROUP, version=5, protocols=protocols, **member | request))
            member["member_id"], generation = joined["member_id"], joined["generation_id"]
            await ask(ApiKey.SYNC_GROUP, version=3, generation_id=generation, assignments=[], **member)
            topics = [{"name": "orders", "partitions": [{"partition_index": 0, "committed_offset": 0}]}]
            response = await ask(
                ApiKey.OFFSET_COMMIT, version=7, generation_id_or_member_epoch=generation, topics=topics, **member
            )
            assert not response["topics"][0]["partitions"][0]["error_code"], response

    async def kafka_transaction(self, _client: Client, name: str) -> None:
        """Commits one transaction, and leaves the next one to time out."""
        async with AsyncExitStack() as stack:
            leader, coordinator = self._kafka(stack, await self._leader(stack)), await self._coordinator(stack, name, 1)
            producer = RawProducer(coordinator, name=name)

            async def ask(connection: Connection, request: Callable[[], Awaitable[ErrorCode]]) -> None:
                async def response() -> dict[str, Any]:
                    return {"error_code": await request()}

                producer.client = connection
                await _accepted(response)

            await ask(coordinator, producer.init)
            await ask(coordinator, producer.add)
            await ask(leader, lambda: producer.send("committed"))
            await ask(coordinator, lambda: producer.end(commit=True))
            await ask(coordinator, producer.add)
            await ask(leader, lambda: producer.send("abandoned"))

    def _kafka(self, stack: AsyncExitStack, host: str) -> Connection:
        return stack.enter_context(closing(Connection(host, self._cluster.connect(self._cluster.kafka_ports, host))))

    async def _leader(self, stack: AsyncExitStack) -> str:
        request = {"topics": [{"name": "orders"}], "allow_auto_topic_creation": False}
        found = await self._kafka(stack, "broker0").ask(ApiKey.METADATA, version=7, **request)
        leader = found["topics"][0]["partitions"][0]["leader_id"]
        return next(broker["host"] for broker in found["brokers"] if broker["node_id"] == leader)

    async def _coordinator(self, stack: AsyncExitStack, name: str, kind: int) -> Connection:
        first = self._kafka(stack, "broker0")
        found = await _accepted(lambda: first.ask(ApiKey.FIND_COORDINATOR, version=2, key=name, key_type=kind))
        return self._kafka(stack, found["host"])


async def _accepted(request: Callable[[], Awaitable[dict[str, Any]]]) -> dict[str, Any]:
    """Repeats a Kafka request while it is refused, as clients do while a coordinator loads."""
    for _ in range(ATTEMPTS):
        if not (response := await request())["error_code"]:
            return response
        await asyncio.sleep(0.2)
    raise AssertionError(ErrorCode(response["error_code"]).name)
