"""The steps that races have in common."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from simulation.client_port import SimulatedPort
from simulation.engine import Simulation
from simulation.geo_sites import Sites
from simulation.loop import PROCESS
from simulation.rpc import SimulatedChannel
from simulation.world import Shape

from magnetar.client import EARLIEST, LATEST, Client, Message
from magnetar.node.rpc import unavailable
from magnetar.placement.peers import ADMIN_SERVICE
from magnetar.v1 import admin_pb2
from magnetar.wire.slots import slot_of

SMALL = Shape(bookies=1, write_quorum=1, ack_quorum=1, lease_s=3.0)
TOPIC = "public/default/race"
NAME = "race"
"""The name of the subscription, and of a named producer."""
APPLICATION = "application"
"""The client process that a race kills or cuts off."""
LOW, *_, HIGH = sorted((f"k{number}" for number in range(32)), key=lambda key: slot_of(key.encode()))
"""A key in the first half of the slots, and one in the second half."""
SETTLE_S = 2.0
"""After this time, whatever nothing holds back has happened."""
BROKEN_S = 16.0
"""After this time, a client has given up a silent connection."""


class Race:
    def __init__(self, run: Simulation) -> None:
        self.world, self.site, self.fail = run.world, run.site, run.fail
        self.kafka_ports: dict[str, SimulatedPort] = {}
        if run.world.shape.has_peer:
            self.sites = Sites(run)

    def expect(self, rule: str, found: object, wanted: object) -> None:
        if found != wanted:
            self.fail(f"{rule}: the race ended with {found} instead of {wanted}")

    def application(self) -> Client:
        """Returns a client whose connections are those of APPLICATION. Use `start` for one that will be killed."""
        return self.world.client(self.world.client_process(APPLICATION))

    def start(self, work: Callable[[Client], Awaitable[object]]) -> None:
        """Runs `work` in the process APPLICATION."""

        async def run() -> None:
            async with self.world.client(process) as client:
                await work(client)

        process = self.world.client_process(APPLICATION)
        self.world.spawn(process, run(), APPLICATION)

    def cut_requests(self) -> None:
        for broker in self.world.brokers():
            self.world.network.cut(APPLICATION, broker)

    def cut_responses(self) -> None:
        for broker in self.world.brokers():
            self.world.network.cut(broker, APPLICATION)

    def heal(self) -> None:
        self.world.network.heal_all()

    def owner(self, shard: int) -> str:
        return self.world.boundaries.shard(shard).owner.broker_id

    async def move(self, shard: int, broker: str) -> None:
        world, request = self.world, admin_pb2.MoveShardRequest(shard_id=shard, to_broker_id=broker)
        channel = SimulatedChannel(world.network, PROCESS.get(), world.listeners, world.address(broker))
        await channel.unary_unary(ADMIN_SERVICE + "MoveShard")(request.SerializeToString(), timeout=BROKEN_S)
        await asyncio.sleep(SETTLE_S)


@contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, value)
    yield
    setattr(owner, name, original)


async def refuse(*_: Any) -> None:
    """Stands in for the handler of a shard that is unavailable."""
    await asyncio.sleep(0.1)
    raise unavailable("the shard is unavailable")


async def create(client: Client, shards: int = 1, **policy: Any) -> list[int]:
    """Creates TOPIC, which by default retains its messages, and returns its shards."""
    await client.admin.topics.create(TOPIC, shards=shards)
    await client.admin.topics.policy(TOPIC, **{"retention": 86_400} | policy, allow_drop=True)
    return await open_shards(client)


async def open_shards(client: Client) -> list[int]:
    return [one.shard for one in (await client.admin.topics.describe(TOPIC)).shards if one.state == "OPEN"]


async def split(client: Client) -> None:
    for shard in await open_shards(client):
        await client.admin.topics.split(TOPIC, shard)


async def publish(client: Client, *payloads: bytes, key: str = LOW) -> None:
    async with client.producer(TOPIC) as producer:
        for payload in payloads:
            await producer.send(payload, key=key)


async def read(client: Client, topic: str = TOPIC) -> list[bytes]:
    """Returns the stored payloads, without the spaces that pad some of them."""
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [message.payload.rstrip() async for message in reader]


def stream(client: Client) -> Any:
    return client.stream_consumer(TOPIC, subscription=NAME, start=EARLIEST)


def queue(client: Client, **options: Any) -> Any:
    return client.queue_consumer(TOPIC, subscription=NAME, start=EARLIEST, **options)


async def receive_all(consumer: Any) -> list[Message]:
    found: list[Message] = []
    while messages := await consumer.receive_batch(1000, timeout=SETTLE_S):
        found += messages
    return found


async def received(consumer: Any) -> list[bytes]:
    return [message.payload for message in await receive_all(consumer)]
