"""A cluster in one process whose topics were written in the past, with one segment for each hour."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

from magnetar.metadata.cluster import backup_task
from testing.broker_world import TOPIC, eventually
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore
from testing.undo_world import Undoable

HOUR_US = 3600 * 1_000_000


class Aged(Undoable):
    """The first broker does not merge, and its clock is 2,000 hours behind. The bookies have the right time."""

    async def start_bookie(self, name, settings=None, **options):
        return await super().start_bookie(name, settings, now_us=lambda: self.now_us() - self.ahead_us, **options)

    async def next_hour(self):
        await self.end_segments()
        self.ahead_us += HOUR_US

    async def write_hours(self, numbers):
        for number in numbers:
            await self.send(TOPIC, [number])
            await self.next_hour()

    async def start_broker(self, *arguments, **settings):
        return await super().start_broker(*arguments, **{"merge_segments": True, **settings})

    async def segments(self):
        return [segment for shard in (await self.admin.topics.describe(TOPIC)).shards for segment in shard.segments]

    async def to_present(self, **settings):
        """Starts a broker with the right time, and opens the topic's first shard."""
        self.ahead_us = 0
        await self.new_broker(**settings)
        return await self.log()

    async def merge(self, **settings):
        """Returns the log of the topic's first shard once its merges are done."""
        log = await self.to_present(**settings)
        await eventually(lambda: log.record.compaction.merges and not log.merger.is_busy)
        return log

    async def delete_unneeded(self):
        """Makes the bookies delete what has no record, as if they kept nothing for undo or for backups."""
        await self.admin.cluster.undo_window(period=0)
        await self.collect()

    async def store_cursors_inline(self):
        """Without kept ledgers, a backup that names a cursor ledger needs `recover` once that ledger was rolled."""
        await self.new_broker(merge_segments=False)

    async def back_up(self):
        async def snapshot(prefix):
            yield await self.store.inner.range(prefix)

        file, store = self.folder / "backup", SimpleNamespace(get=self.store.get, snapshot=snapshot)
        await backup_task.back_up(store, "test", file, version="test", now_us=self.now_us() - self.ahead_us)
        return file

    async def stop_servers(self):
        await self.moment()
        await self.client.__aexit__(None, None, None)
        await self.kill(self.broker)
        await self.stop()
        self.bookies, self._directories = {}, []

    async def restore(self, file, **options):
        self.store = FaultyStore(MemoryStore())
        await backup_task.restore(self.store, file, now_us=self.now_us(), **options)

    async def start_bookies(self, names=("bookie0", "bookie1", "bookie2")):
        for name in names:
            await self.start_bookie(name)


@asynccontextmanager
async def aged_cluster(folder, **settings):
    async with Aged(folder) as cluster:
        cluster.ahead_us = -2000 * HOUR_US
        await cluster.start_bookies()
        for bookie in cluster.bookies.values():
            await eventually(lambda bookie=bookie: bookie._registered.history_from_us)
        await cluster.new_broker(merge_segments=False, **settings)
        await cluster.admin.namespaces.policy("public/default", retention="365d")
        try:
            yield cluster
        finally:
            await cluster.client.__aexit__(None, None, None)
