"""A cluster in one process whose brokers share an object store in memory, which tests can freeze and damage."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from magnetar.broker.broker import Broker
from magnetar.broker.tier.claims import claim
from magnetar.client import EARLIEST, LATEST, Client, Message
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.tier_access import TierSettings
from magnetar.runtime.clock import wall_clock_us
from magnetar.tier.store import ObjectInfo
from testing.broker_world import PATIENCE_S, TOPIC, Cluster, eventually
from testing.memory_objects import MemoryStore

DAY_US = 86_400_000_000
URL = "file:///archive"


class Bucket(MemoryStore):
    """Reads and uploads hang while `running` is clear. `on_created` is called with the name of each new data object."""

    def __init__(self) -> None:
        super().__init__(lambda: wall_clock_us() + self.ahead_us)
        self.ahead_us = self.reads = 0
        self.running = asyncio.Event()
        self.running.set()
        self.on_created: Any = lambda name: None

    async def create(self, name: str, data: bytes) -> bool:
        await self.running.wait()
        is_new = await super().create(name, data)
        if name.endswith(".mgs"):
            self.on_created(name)
        return is_new

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        self.reads += 1
        await self.running.wait()
        return await super().read(name, start, length)

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """Lists in a random order, with repeated names, folders and the files of another program."""
        found = [one async for one in super().list(prefix)]
        extra = [one._replace(name=one.name.rpartition("/")[0] + end) for one in found for end in ("", "/Thumbs.db")]
        found += found[::2] + extra
        random.Random(len(found)).shuffle(found)
        for one in found:
            yield one

    def names(self, part: str = ".mgs") -> list[str]:
        return sorted(name for name in self.objects if part in name)

    def flip_last_byte(self, name: str) -> None:
        data, created_us = self.objects[name]
        self.objects[name] = data[:-1] + bytes([data[-1] ^ 1]), created_us


class Tiered(Cluster):
    """One bookie, one broker and a client. `buckets` has the store for each URL."""

    broker: Broker
    client: Client

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.bucket = Bucket()
        self.buckets = {URL: self.bucket}
        self.settings = TierSettings(
            poll_s=0.02, survey_s=3600, request_s=3600, open_store=lambda location: self.buckets[location.url]
        )
        self.sent: list[bytes] = []

    async def new_broker(self, *, crash: bool = False, **settings: Any) -> None:
        """Replaces the broker, and with it all caches."""
        for broker in list(self.brokers):
            await self.client.__aexit__(None, None, None)
            if crash:
                await self.kill(broker)
                await self.end_session(broker)
            else:
                self.brokers.remove(broker)
                await broker.stop()
        self.broker = await self.start_broker(
            tier_settings=replace(self.settings, **settings),
            kafka_listen="127.0.0.1:0",
            trim_interval_s=0.01,
            ensemble_size=1,
            write_quorum=1,
            ack_quorum=1,
        )
        self.client = await Client(self.broker.address, timeout=PATIENCE_S).__aenter__()

    async def log(self) -> ManagedLog:
        """Returns the log of the topic's first shard."""
        return (await self.broker.shard(TOPIC, (await self.broker.topics.get(TOPIC)).shards[0].shard_id)).log

    async def policy(self, **values: Any) -> None:
        await self.client.admin.topics.policy(TOPIC, **values, allow_drop=True)

    async def publish(self, segments: int = 1, messages: int = 2, size_bytes: int = 100) -> None:
        """Fills and closes segments, with one message in each entry."""
        async with self.client.producer(TOPIC) as producer:
            for _ in range(segments):
                for _ in range(messages):
                    self.sent.append(b"%d " % len(self.sent) + self.broker.tier._rng.randbytes(size_bytes))
                    await producer.send(self.sent[-1])
                await self.end_segments()

    async def end_segments(self) -> None:
        logs = [shard.log for shard in self.broker.served.of_topic(TOPIC)]
        for log in logs:
            log._appender.end_segment()
        await eventually(lambda: all(one.messages for log in logs for one in log.record.segments))

    async def evicted(self) -> ManagedLog:
        """Waits until the bookies have no message of the first shard, and empties the read cache."""
        log = await self.log()
        await eventually(lambda: log.record.start_offset == log.end_offset)
        log._cache.forget(log.shard_id)
        return log

    async def rounds(self, count: int = 5) -> None:
        """Gives uploads, evictions and trims several chances to run."""
        for _ in range(count):
            await self.broker.served.trim()
            await asyncio.sleep(0.005)

    async def messages(self, start: Any = EARLIEST) -> list[Message]:
        async with self.client.reader(TOPIC, start=start, stop=LATEST) as reader:
            return [message async for message in reader]

    async def read(self, start: Any = EARLIEST) -> list[bytes]:
        return [message.payload for message in await self.messages(start)]

    async def claim(self, days_later: int = 0) -> None:
        self.bucket.ahead_us += days_later * DAY_US
        await eventually(lambda: self.broker.tier.access.may_write)
        await claim(self.broker.tier.access, self.broker.tier._rng)

    async def sweep(self, days_later: int = 0) -> None:
        await self.claim(days_later)
        await self.broker.tier.sweeper.sweep()


@asynccontextmanager
async def tiered_cluster(folder: Path, *, with_store: bool = True) -> AsyncIterator[Tiered]:
    """Yields a cluster with a topic. With a store, the topic's segments are uploaded and evicted at once."""
    async with Tiered(folder) as cluster:
        await cluster.start_bookie("bookie0")
        await cluster.new_broker()
        try:
            await cluster.client.admin.topics.create(TOPIC)
            if with_store:
                await cluster.client.admin.tier.set(URL)
                await cluster.policy(retention=30 * 86_400, offload_after=0, local_retention=0)
            yield cluster
        finally:
            await cluster.client.__aexit__(None, None, None)
