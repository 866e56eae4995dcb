"""A cluster in one process whose bookies keep the history of the metadata, and with it deleted data."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime

from magnetar.bookie.metadata_copy.rebuilding import Options, Sources, rebuild
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.client import LATEST, Client
from magnetar.metadata.cluster.linearizable import compare_with_present
from testing.broker_world import PATIENCE_S, eventually
from testing.faulty_store import FaultyStore
from testing.memory_copy_store import MemoryCopyStore
from testing.memory_store import MemoryStore
from testing.tier_world import Tiered


class Undoable(Tiered):
    """Three bookies, one broker and a client. `late_us` moves the clock of the bookies forward."""

    def __init__(self, folder):
        super().__init__(folder)
        self.copies = defaultdict(MemoryCopyStore)
        self.late_us = 0

    @property
    def admin(self):
        return self.client.admin

    async def start_bookie(self, name, settings=None, **options):
        options = {"copy": self.copies[name], "now_us": lambda: self.now_us() + self.late_us, **options}
        return await super().start_bookie(name, settings, **options)

    async def restart_bookie(self, name, **settings):
        await self.bookies.pop(name).stop()
        return await self.start_bookie(name, settings)

    async def new_broker(self, *, crash=False, **settings):
        for broker in list(self.brokers):
            await self.client.__aexit__(None, None, None)
            if crash:
                await self.kill(broker)
                await self.end_session(broker)
            else:
                self.brokers.remove(broker)
                await broker.stop()
        tier = replace(self.settings)
        self.broker = await self.start_broker(tier_settings=tier, trim_interval_s=0.02, **settings)
        self.client = await Client(self.broker.address, timeout=PATIENCE_S).__aenter__()

    async def rebuild(self, **options):
        """Loses the metadata store, rebuilds it from the bookies' copies, and starts all servers again."""
        await self.moment()
        await self.client.__aexit__(None, None, None)
        await self.kill(self.broker)
        await self.stop()
        names, self.bookies, self._directories = list(self.bookies), {}, []
        self.store = FaultyStore(MemoryStore())
        sources = Sources(names, lambda name: CopyService(name, self.copies[name]), lambda _: "")
        await rebuild(self.store, sources, Options(has_servers=False, **options), now_us=self.now_us())
        for name in names:
            await self.start_bookie(name)
        await self.moment()
        await self.new_broker()

    async def moment(self):
        """Returns a time after all earlier changes, and before all later ones."""
        revision = (await compare_with_present(self.store, self.keyspace)).revision
        for bookie in self.bookies.values():
            assert await bookie.copy_follower.wait_for(revision, PATIENCE_S) >= revision
        await asyncio.sleep(0.002)
        time = datetime.now(UTC)
        await asyncio.sleep(0.002)
        return time

    async def send(self, topic, numbers, key=None, **options):
        """Publishes each number in an entry of its own."""
        async with self.client.producer(topic) as producer:
            for number in numbers:
                await producer.send(b"%d" % number, key=key or f"k{number % 7}", **options)

    async def roll(self, topic):
        logs = [shard.log for shard in self.broker.served.of_topic(f"public/default/{topic}")]
        for log in logs:
            log._appender.end_segment()
        await eventually(lambda: all(one.messages for log in logs for one in log.record.segments))

    async def numbers(self, topic):
        async with self.client.reader(topic, stop=LATEST) as reader:
            return [int(message.payload) async for message in reader]

    async def backlog(self, topic, subscription, count):
        """Consumes the subscription, which must have exactly this many messages."""
        found = []
        async with self.client.queue_consumer(topic, subscription=subscription) as queue:
            with suppress(TimeoutError):
                while True:
                    message = await queue.receive(timeout=PATIENCE_S if len(found) < count else 0.1)
                    found.append(int(message.payload))
                    await queue.ack(message)
        return found

    async def trimmed(self, topic):
        """Waits until the topic has no segment left."""
        async with asyncio.timeout(PATIENCE_S):
            while any(shard.segments for shard in (await self.admin.topics.describe(topic)).shards):
                await self.rounds(1)

    async def collect(self):
        for bookie in list(self.bookies.values()):
            await bookie.collect()

    async def stored(self, name="bookie0"):
        return {facts.ledger_id for facts in await self.bookies[name].handlers.ledgers()}


@asynccontextmanager
async def undoable_cluster(folder, **settings):
    async with Undoable(folder) as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        for bookie in cluster.bookies.values():
            await eventually(lambda bookie=bookie: bookie._registered.history_from_us)
        await cluster.new_broker(**settings)
        try:
            yield cluster
        finally:
            await cluster.client.__aexit__(None, None, None)
