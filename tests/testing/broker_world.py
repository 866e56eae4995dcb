"""A cluster in one process, and clients that speak the raw protocol."""

import asyncio
import time
from array import array
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar

import grpc
import grpc.aio
import pytest
from google.protobuf.message import Message
from prometheus_client import CollectorRegistry

from magnetar.ledger.transport.bookie_directory import BookieDirectory
from magnetar.native.handshake import CLIENT_FEATURE
from magnetar.node.authorization import Authorizer
from magnetar.node.settings import BrokerSettings
from magnetar.rpc.channel import error_of
from magnetar.v1 import admin_pb2, broker_pb2, common_pb2
from magnetar.wire.batch import Columns, encode_batch
from magnetar.wire.slots import slots_of
from testing.bookie_cluster import KEYSPACE, BookieCluster

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker
    from magnetar.node.tls import ServerCertificate

TOPIC = "public/default/orders"
PATIENCE_S = 20.0

ResponseT = TypeVar("ResponseT", bound=Message)


class Cluster(BookieCluster):
    """Bookies, and the brokers that a test starts. `ahead_us`: of the brokers' clock, before that of clients."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.ahead_us = 0
        self.peer_transport: Any = None
        self.brokers: list[Broker] = []
        self._directories: list[BookieDirectory] = []

    def now_us(self) -> int:
        return time.time_ns() // 1000 + self.ahead_us

    async def start_broker(
        self,
        name: str = "broker0",
        *,
        registry: CollectorRegistry | None = None,
        authorizer: Authorizer | None = None,
        encrypted: ServerCertificate | None = None,
        tier_settings: Any = None,
        **settings: Any,
    ) -> Broker:
        from magnetar.broker.broker import Broker
        from magnetar.kafka.server import KafkaServer
        from magnetar.roles.schedule_client import schedule_client

        directory = self.new_directory()
        await directory.start()
        self._directories.append(directory)
        merged = {"id": name, "cluster": "test", "listen": "127.0.0.1:0", "pending_bytes": 64 << 20, **settings}
        merged.setdefault("clock_tolerance_s", 0)  # Tests let time pass by moving the clock.
        merged.setdefault("failure_detection", False)  # Tests choose when the session of a killed broker ends.
        merged.setdefault("merge_segments", False)  # After a jump of the clock, merges would race with the test.
        context = encrypted and encrypted.login_context
        protocols = [KafkaServer(self.store, KEYSPACE, None, context)] if "kafka_listen" in settings else []
        if "pulsar_listen" in settings:
            from magnetar.pulsar.server import PulsarServer

            protocols.append(PulsarServer(registry, encrypted))
        broker = await Broker.start(
            BrokerSettings(**merged),
            self.store,
            KEYSPACE,
            directory,
            registry=registry,
            now_us=self.now_us,
            authorizer=authorizer,
            schedule_target=schedule_client,
            tier_settings=tier_settings,
            peer_transport=self.peer_transport,
            encrypted=encrypted,
            protocols=protocols,
        )
        self.brokers.append(broker)
        return broker

    async def stop(self) -> None:
        self.heal()
        for broker in self.brokers:
            await broker.stop()
        for directory in self._directories:
            await directory.stop()
        await super().stop()

    async def kill(self, broker: Broker) -> None:
        """As SIGKILL does: connections break, nothing is written or released, and its session stands until it ends."""
        self.brokers.remove(broker)
        registration = broker.ownership._registration
        assert registration is not None
        assert registration._keeper is not None
        tasks = {
            registration._keeper,
            *broker.tasks,
            *broker.served.tasks(),
            *broker.placement.hand_off_task.tasks(),
        }
        for task in tasks:
            task.cancel()
        for protocol in broker.protocols:
            await protocol.stop()
        await broker.placement.takeovers.stop()
        await broker.transactions.stop()
        await broker.geo.stop()
        for shard in broker.served:
            shard.log.ownership.abandon("killed")
            for subscription in shard.subscriptions.values():
                subscription._task.stop()
            shard.work.stop()
        if broker.schedules.target is not None:
            await broker.schedules.target.close()
        await broker.ports.close(0)
        await broker.view.close()
        await broker.access.close()
        await broker.topics.close()
        await broker.peers.close()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def end_session(self, broker: Broker) -> None:
        """What the store does when it has not heard of a broker for a lease's time."""
        key = await self.store.get(KEYSPACE.broker(broker.settings.id))
        assert key is not None
        await self.store.inner.revoke_lease(key.lease_id)


class Calls:
    """Calls of one broker with one answer."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel

    async def raw(self, service: str, method: str, data: bytes) -> bytes:
        response: bytes = await self.channel.unary_unary(f"/magnetar.v1.{service}/{method}")(data)
        return response

    async def resolve(self, topic: str = TOPIC, create: bool = True, **role: Any) -> broker_pb2.Layout:
        request = broker_pb2.ResolveRequest(topic=topic, create=create, **role)
        return broker_pb2.ResolveResponse.FromString(
            await self.raw("BrokerService", "Resolve", request.SerializeToString())
        ).layout

    async def register(self, name: str, topic: str = TOPIC) -> broker_pb2.RegisterProducerResponse:
        request = broker_pb2.RegisterProducerRequest(topic=topic, name=name)
        return broker_pb2.RegisterProducerResponse.FromString(
            await self.raw("BrokerService", "RegisterProducer", request.SerializeToString())
        )

    async def admin(self, method: str, request: Message, response: type[ResponseT]) -> ResponseT:
        return response.FromString(await self.raw("AdminService", method, request.SerializeToString()))

    async def create_topic(
        self, topic: str = TOPIC, shards: int = 1, partitions: int = 0
    ) -> admin_pb2.TopicDescription:
        request = admin_pb2.CreateTopicRequest(topic=topic, shards=0 if partitions else shards, partitions=partitions)
        return (await self.admin("CreateTopic", request, admin_pb2.CreateTopicResponse)).topic

    async def describe_topic(self, topic: str = TOPIC) -> admin_pb2.TopicDescription:
        request = admin_pb2.DescribeTopicRequest(topic=topic)
        return (await self.admin("DescribeTopic", request, admin_pb2.DescribeTopicResponse)).topic


class Stream:
    """A Produce or Consume stream, greeted when entered. It receives whole batches, not parts."""

    def __init__(self, calls: Calls, method: str, request: type[Message], response: type[Any]) -> None:
        self._call = calls.channel.stream_stream(f"/magnetar.v1.BrokerService/{method}")()
        self._request = request
        self._response = response

    async def __aenter__(self) -> Self:
        await self.send(hello=common_pb2.Hello(protocol_min=2, protocol_max=2, name="test", features=[CLIENT_FEATURE]))
        self.hello: common_pb2.HelloReply = (await self.receive()).hello
        assert self.hello.protocol == 2
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._call.cancel()

    async def send(self, **frame: Any) -> None:
        await self._call.write(self._request(**frame).SerializeToString())

    async def send_raw(self, data: bytes) -> None:
        await self._call.write(data)

    async def done(self) -> None:
        await self._call.done_writing()

    async def receive(self) -> Any:
        """The next frame; None at the end."""
        async with asyncio.timeout(PATIENCE_S):
            data = await self._call.read()
        return None if data is grpc.aio.EOF else self._response.FromString(data)


class ProduceClient(Stream):
    """A Produce stream. Answers are kept by kind until they are asked for."""

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls, "Produce", broker_pb2.ProduceRequest, broker_pb2.ProduceResponse)
        self.stored: list[tuple[int, int, int, int]] = []
        self.errors: list[broker_pb2.ProducerError] = []
        self.opened: list[broker_pb2.ProducerOpened] = []

    async def open(
        self, shard_id: int, handle: int = 1, producer_id: bytes = b"p" * 16, epoch: int = 0, name: str = ""
    ) -> broker_pb2.ProducerOpened:
        await self.send_open(shard_id, handle, producer_id, epoch, name)
        await self.until(lambda: bool(self.opened or self.errors))
        assert self.opened, self.errors
        return self.opened.pop(0)

    async def send_open(
        self,
        shard_id: int,
        handle: int = 1,
        producer_id: bytes = b"p" * 16,
        epoch: int = 0,
        name: str = "",
        topic: str = TOPIC,
    ) -> None:
        await self.send(
            open=broker_pb2.OpenProducer(
                handle=handle, topic=topic, shard_id=shard_id, producer_id=producer_id, epoch=epoch, name=name
            )
        )

    async def publish(self, *batches: bytes, handle: int = 1) -> None:
        await self.send(batches=broker_pb2.ProduceBatches(handles=[handle] * len(batches), batches=batches))

    async def responses(self, count: int) -> list[tuple[int, int, int, int]]:
        """What is reported as stored next: handle, first and last sequence, first offset."""
        await self.until(lambda: len(self.stored) >= count or bool(self.errors))
        assert len(self.stored) >= count, self.errors
        taken, self.stored = self.stored[:count], self.stored[count:]
        return taken

    async def error(self) -> broker_pb2.ProducerError:
        await self.until(lambda: bool(self.errors))
        return self.errors.pop(0)

    async def until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            frame = await self.receive()
            assert frame is not None, "the stream ended"
            assert not frame.HasField("error"), frame.error
            self.opened.extend(frame.opened)
            s = frame.stored
            self.stored.extend(zip(s.handles, s.first_sequences, s.last_sequences, s.first_offsets, strict=True))
            self.errors.extend(frame.errors)


def batch(
    last: int,
    previous: int = -1,
    count: int = 1,
    *,
    producer_id: bytes = b"p" * 16,
    epoch: int = 0,
    keys: list[bytes] | None = None,
    size: int = 10,
    slot: int = 0,
) -> bytes:
    """A batch of messages that say their sequence."""
    payloads = [str(last - count + 1 + i).encode().ljust(size, b".") for i in range(count)]
    slots: array[int] | None = None if keys is None else slots_of(keys)
    columns = Columns(payloads, None if keys is None else list(keys))
    return encode_batch(
        columns, producer_id=producer_id, epoch=epoch, previous=previous, last=last, slots=slots, slot=slot
    )


async def refusal(call: Awaitable[Any]) -> common_pb2.Error:
    """The error that a call with one answer ends with."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = error_of(caught.value)
    assert error is not None, caught.value
    return error


def sampled(metric: Any, name: str, /, **labels: str) -> float:
    """The value that Prometheus gets of a metric under this name."""
    [value] = [one.value for one in metric.collect()[0].samples if (one.name, one.labels) == (name, labels)]
    return value


async def eventually(holds: Callable[[], bool]) -> None:
    """Lets the loop turn until it holds."""
    began = time.monotonic()
    async with asyncio.timeout(PATIENCE_S):
        while not holds():  # noqa: ASYNC110  # what is waited for happens in tasks of the cluster
            await asyncio.sleep(0.001 if time.monotonic() - began < 0.25 else 0.005)
