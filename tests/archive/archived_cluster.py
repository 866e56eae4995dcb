"""A cluster in one process that archives into a folder, with small segments and objects."""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Self

from magnetar.archive import open_topic
from magnetar.client import LATEST, connect
from magnetar.managed_log.tier_access import TierSettings
from magnetar.metadata.cluster.backup_task import Backup, back_up, restore
from magnetar.metadata.model.codec import decode_shard
from magnetar.metadata.model.records import ShardRecord
from magnetar.metadata.store import RangeResult
from testing.broker_world import PATIENCE_S, Cluster
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore

Row = dict[str, Any]


class ArchivedCluster(Cluster):
    """`sent` has the payloads that `publish` has sent, and `tier` is the folder of the store."""

    def __init__(self, folder: Path, segment_bytes: int = 64 << 10, part_bytes: int = 24 << 10) -> None:
        super().__init__(folder)
        self.tier = folder / "tier"
        self.sent: list[bytes] = []
        self._sizes = segment_bytes, part_bytes
        self._clients = AsyncExitStack()

    async def __aenter__(self) -> Self:
        for number in range(3):
            await self.start_bookie(f"bookie{number}")
        limits = TierSettings(str(self.tier), part_bytes=self._sizes[1], poll_s=0.02)
        self.broker = await self.start_broker(
            tier_settings=limits, segment_bytes=self._sizes[0], trim_interval_s=0.02, kafka_listen="127.0.0.1:0"
        )
        self.client = await self._clients.enter_async_context(connect(self.broker.address, timeout=PATIENCE_S))
        self.admin = self.client.admin
        return self

    async def stop(self) -> None:
        await self._clients.aclose()
        await super().stop()
        self.brokers, self.bookies, self._directories = [], {}, []

    async def create(self, topic: str = "orders", *, evicts: bool = True, **layout: int) -> None:
        """Creates a topic that is uploaded only on request."""
        await self.admin.topics.create(topic, **layout)
        await self.admin.topics.policy(topic, retention=86_400)
        if evicts:
            await self.admin.topics.policy(topic, local_retention=0)

    async def publish(self, batches: int, topic: str = "orders", size_bytes: int = 2_000) -> None:
        """Publishes batches of five messages with five keys. Each payload begins with its number."""
        async with self.client.producer(topic) as producer:
            for _ in range(batches):
                numbers = range(len(self.sent), len(self.sent) + 5)
                self.sent += [number.to_bytes(4) + random.Random(number).randbytes(size_bytes) for number in numbers]
                await producer.send_many(self.sent[-5:], list("abcde"))

    async def records(self, topic: str = "orders") -> list[ShardRecord]:
        layout = (await self.broker.topics.read(f"public/default/{topic}")).record
        return [decode_shard((await self.store.get(self.keyspace.shard(one.shard_id))).value) for one in layout.shards]

    async def evict(self, topic: str = "orders") -> None:
        """Returns when the topic's messages are only in the archive."""
        await self.admin.tier.offload(topic, wait=True)
        async with asyncio.timeout(PATIENCE_S):
            while any(one.start_offset < one.archived_below for one in await self.records(topic)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        for shard in self.broker.served:
            shard.log._cache.forget(shard.shard_id)

    def objects(self, topic: str = "orders") -> list[Path]:
        return sorted(self.tier.glob(f"*/topics/public/default/{topic}/*/*/*.mgs"))

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.tier.rglob("*") if path.is_file()}

    async def rows(self, topic: str = "orders") -> list[Row]:
        """Reads the topic through the broker."""
        async with self.client.reader(topic, stop=LATEST) as reader:
            return [row async for batch in reader.batches() for row in batch.to_arrow().to_pylist()]

    def archived_rows(self, topic: str = "orders", **options: Any) -> list[Row]:
        """Reads the topic from the store alone."""
        return open_topic(self.tier, topic).to_arrow(**options).read_all().to_pylist()

    async def back_up(self) -> None:
        past = self.store.inner.snapshot()

        class Snapshot:
            get = past.get

            async def snapshot(self, prefix: str) -> AsyncIterator[RangeResult]:
                yield await past.range(prefix)

        await back_up(Snapshot(), "test", self.folder / "backup", version="1", now_us=self.now_us())

    async def lose_metadata(self) -> None:
        """Stops all servers, and replaces the metadata store with an empty one."""
        await self.stop()
        self.store = FaultyStore(MemoryStore())

    async def restore_metadata(self, **options: Any) -> Backup:
        """Restores the backup and starts the servers."""
        restored = await restore(self.store, self.folder / "backup", now_us=self.now_us(), **options)
        await self.__aenter__()
        return restored


def payloads(rows: Iterable[Row]) -> list[bytes]:
    return [row["payload"] for row in rows]


def by_key(rows: Iterable[Row]) -> dict[bytes, list[Row]]:
    """Returns the rows of each key in order, without the shard ids, which a restore changes."""
    found = defaultdict(list)
    for row in rows:
        found[row["key"]].append({**row, "shard": None})
    return found


def flip(path: Path, position: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 1
    path.write_bytes(data)
