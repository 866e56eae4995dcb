"""Tests compaction in depth.

The clients write and delete a few keys, consume, seek, redrive, abort transactions
and open table views. In most seeds an operator splits and merges shards. `compacted_log.py` checks each rewrite.
At the end, readers, table views and Kafka fetches must get the last values.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from aiokafka.record.memory_records import MemoryRecords
from simulation import world as worlds
from simulation.checkers import check_storage
from simulation.compacted_log import ABORTED, CompactedLog
from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.features.resharding import reshard
from simulation.loop import Process
from simulation.moments import OF_COMPACTION, OF_CUTS
from simulation.workload import KEPT, Actor

from magnetar.broker import broker
from magnetar.broker.compaction import key_drops
from magnetar.client import EARLIEST, LATEST, Client, InvalidArgument, OperationRefused, TransactionAborted
from magnetar.client._fetcher.table_fetcher import TableFetcher
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.managed_log import compaction_round
from magnetar.managed_log.segments import chain
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.settings import LogSettings
from magnetar.wire import sparse

WRITERS, KEYS = 2, 5
MAP_KEYS = 4
RETENTION_S = 12.0
"""Under `compact,delete`."""
RESHARD_SEEDS = 0.7
STALL_S = 8.0
"""Some table views request nothing for up to this long after they have opened a shard."""

Table = dict[str, bytes]


class CompactionDrills(Feature):
    """`writes` has the values that were sent for each key, in order. None stands for a tombstone."""

    name = "compaction-drills"
    needs = ("cluster",)
    calls = 300

    def attach(self) -> None:
        self.world = world = self.run.world
        workload, rng = self.run.site.workload, self.rng
        self.policy: dict[str, Any] = {
            "cleanup": rng.choice(["compact"] * 4 + ["compact,delete"]),
            "retention": RETENTION_S,
            "compaction_lag": rng.choice([0, 0, 3]),
            "compaction_ratio": rng.choice([0, 0.3]),
            "tombstone_retention": rng.choice([2, 6]),
        }
        self.expires = self.policy["cleanup"] != "compact"
        self.stored = CompactedLog(world, KEPT, self.policy, self.fail)
        self.writes: dict[str, list[bytes | None]] = defaultdict(list)
        self.confirmed: dict[str, int] = {}
        self.received: set[tuple[int, int]] = set()
        self.stall_s = STALL_S
        self._shrink_limits()
        workload.scene = replace(workload.scene, pause_s=rng.choice([0.3, 0.8]))
        self.reshards = rng.random() < RESHARD_SEEDS
        world.moments.changes += OF_COMPACTION * 8 + (OF_CUTS if self.reshards else ())

    def actors(self, site: Site) -> list[Life]:
        roles = [self._write] * WRITERS + [self._consume, self._seek, self._view, self._view, self._operate]
        if self.run.seed % 3 == 0:
            roles.append(self._abort)
        if self.reshards:
            roles.append(partial(reshard, [KEPT], 4.0))
        return roles

    def _shrink_limits(self) -> None:
        world, rng = self.world, self.rng
        world.shape = replace(
            world.shape, segment_bytes=rng.choice([2 << 10, 16 << 10]), trim_interval_s=rng.choice([0.3, 1])
        )
        worlds.LogSettings = partial(
            LogSettings, compaction_keys=rng.choice([MAP_KEYS, 100]), compaction_dirty_bytes=1, compaction_interval_s=1
        )
        chain.SEGMENTS_PER_PAGE = rng.choice([2, 256])
        compaction_round.ENTRY_BYTES = rng.choice([300, 1 << 20])
        compaction_round.BYTES_PER_S = rng.choice([5e3, 20e6])
        sparse._DIVIDER = bytes(rng.choice([1, 32]))
        cache_bytes = rng.choice([4 << 10, 1 << 20])
        broker.ReadCache = lambda _: ReadCache(cache_bytes)
        key_drops.PAGE_KEYS = rng.choice([1, 10_000])
        may_read = TableFetcher._may_read

        def stalling(fetcher: Any) -> bool:
            if not hasattr(fetcher, "reads_at"):
                stall_s = rng.choice([0, self.stall_s * rng.random()])
                fetcher.reads_at = world.loop.time() + stall_s
                world.loop.call_later(stall_s + 0.001, fetcher.wake)
            return world.loop.time() >= fetcher.reads_at and may_read(fetcher)

        TableFetcher._may_read = stalling

    @property
    def facts(self) -> str:
        rewrites = sum(record.compaction.rewrites for record in self.stored.records.values())
        emptied = sum(record.compaction.is_emptied for record in self.stored.records.values())
        aborted = sum(one.value == ABORTED for found in self.stored.history.values() for one in found.values())
        shards = f"shards={len(self.stored.records)} emptied={emptied} aborted={aborted}"
        return f"{self.policy} {shards} rewrites={rewrites} removed={self.stored.removed} purged={self.stored.purged}"

    async def prepare(self) -> None:
        async def create(client: Client) -> None:
            await client.admin.topics.create(KEPT, shards=self.rng.choice([1, 2]))
            await client.admin.topics.policy(KEPT, **self.policy, allow_drop=True)
            await client.admin.subscriptions.create(KEPT, "all", type="queue", start=EARLIEST)
            await client.admin.subscriptions.create(KEPT, "seeks", type="stream", start=EARLIEST)

        await self.run.site.call(create)

    # --- the clients ---

    async def _send(self, producer: Any, key: str, *, deletes: bool) -> None:
        writes = self.writes[key]
        number = len(writes)
        writes.append(value := None if deletes else f"{key} {number} ".encode() + bytes(self.rng.choice([0, 300])))
        await (producer.delete(key) if value is None else producer.send(value, key=key, properties={"n": str(number)}))
        self.confirmed[key] = max(number, self.confirmed.get(key, 0))

    async def _write(self, actor: Actor, client: Client) -> None:
        """Sends several keys at once, so that they share batches. The name fences the writer's earlier lives."""
        keys = [f"{actor.name} key {number}" + " is long" * (number % 2) for number in range(KEYS)]
        async with client.producer(KEPT, name=actor.name, compression=actor.rng.choice(["none", "zstd"])) as producer:
            while actor.take():
                chosen = actor.rng.sample(keys[: actor.rng.randint(1, KEYS)] * 2, 2) + actor.rng.sample(keys, 1)
                sends = (self._send(producer, key, deletes=actor.rng.random() < 0.3) for key in dict.fromkeys(chosen))
                await asyncio.gather(*sends)
                await actor.pause()

    async def _consume(self, actor: Actor, client: Client) -> None:
        async with client.queue_consumer(KEPT, subscription="all", key_ordered=self.run.seed % 2 == 0) as consumer:
            while actor.take():
                await self._receive(consumer)
                await actor.pause()

    async def _receive(self, consumer: Any) -> int:
        messages = await consumer.receive_batch(100, timeout=1.0)
        for message in messages:
            if message.key is None or message.payload == ABORTED:
                self.fail(f"placeholder: a consumer received a removed or aborted message: {message.id}")
            if consumer.subscription == "all":
                self.received.add((message.id.shard, message.id.offset))
            consumer.ack(message)
        return len(messages)

    async def _seek(self, actor: Actor, client: Client) -> None:
        """Rewinds its subscription, mostly when a rewrite has just begun."""
        async with client.stream_consumer(KEPT, subscription="seeks") as consumer:
            while actor.take():
                await self._receive(consumer)
                if actor.rng.random() < 0.15:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(3):
                            await self.world.moments.next("compaction", applied=False)
                    await consumer.seek(EARLIEST)
                await actor.pause()

    async def _view(self, actor: Actor, client: Client) -> None:
        if not actor.take():
            return
        before = dict(self.confirmed)
        with suppress(OperationRefused):  # A view that stalls for longer than the tombstone retention gives up.
            async with client.table(KEPT) as view:
                for _ in range(actor.rng.randrange(1, 4)):
                    self._check_view(view.snapshot(), before)
                    await actor.pause()

    def _check_view(self, table: Table, confirmed: dict[str, int]) -> None:
        """Checks that the table is at least as new as these confirmed writes."""
        for key, number in confirmed.items():
            if table.get(key) not in self.writes[key][number:] and not (self.expires and key not in table):
                self.fail(f"view: it lacks a write from before it was opened: {key!r} {table.get(key)!r}")

    async def _operate(self, actor: Actor, client: Client) -> None:
        if not actor.take():
            return
        choice = actor.rng.random()
        if choice < 0.4:
            await client.admin.topics.compact(KEPT)
        elif choice < 0.6 and self.writes:
            async with client._redriver(KEPT, "redriver", "all") as producer:
                await producer.send(b"redriven", key=actor.rng.choice(sorted(self.writes)))

    async def _abort(self, actor: Actor, client: Client) -> None:
        """Stores a message in a transaction that fails, because the topic rejects its other message."""
        if not actor.take() or not self.confirmed:
            return
        async with client.producer(KEPT) as producer, client.producer(KEPT) as keyless:
            with suppress(InvalidArgument, TransactionAborted):
                async with client.transaction(timeout=3) as transaction:
                    transaction.send(producer, ABORTED, key=actor.rng.choice(sorted(self.writes)))
                    transaction.send(keyless, ABORTED)
                self.fail("keyless: a compacted topic accepted a message without a key")

    async def _split_all(self, client: Client) -> None:
        for shard in (await client.admin.topics.describe(KEPT)).shards:
            if self.reshards and shard.state == "OPEN" and self.rng.random() < 0.8:
                await client.admin.topics.split(KEPT, shard.shard)

    # --- the end ---

    async def verify(self) -> None:
        self.stall_s = 0
        await self.run.site.call(self._drain)
        await self.run.site.call(self._check_reads)
        if not self.expires and not self.world.clock_spread_s():
            await self.run.site.call(self._outlast_a_tombstone)
        await asyncio.sleep(3)
        await check_storage(self.world, self.run.site.oracle)

    async def _drain(self, client: Client) -> None:
        """Overwrites the keys whose last write has an unknown outcome, and acknowledges everything."""
        for name in sorted({key.split()[0] for key in self.writes}):
            async with client.producer(KEPT, name=name) as producer:
                for key, writes in self.writes.items():
                    if key.startswith(name) and self.confirmed.get(key) != len(writes) - 1:
                        await self._send(producer, key, deletes=False)
        async with (
            client.queue_consumer(KEPT, subscription="all", key_ordered=self.run.seed % 2 == 0) as everything,
            client.stream_consumer(KEPT, subscription="seeks") as seeking,
        ):
            await seeking.seek(EARLIEST)
            for name, consumer in (("all", everything), ("seeks", seeking)):
                while await self._receive(consumer) or (await self._backlog(client, name)):
                    pass
        for name in ("all", "seeks"):
            await client.admin.subscriptions.delete(KEPT, name)

    async def _backlog(self, client: Client, name: str) -> int:
        return (await client.admin.subscriptions.describe(KEPT, name)).backlog_messages

    async def _compact(self, client: Client) -> None:
        try:
            await client.admin.topics.compact(KEPT, wait=True)
        except OperationRefused as error:
            if not self.world.clock_spread_s():  # Brokers compact nothing while they do not trust their clocks.
                self.fail(f"liveness: {error}")

    def _check_table(self, what: str, table: Table) -> None:
        expected = {key: writes[-1] for key, writes in self.writes.items() if writes[-1] is not None}
        if table != expected and not (self.expires and table.items() <= expected.items()):
            wrong = sorted(key for key in {*table, *expected} if table.get(key) != expected.get(key))
            self.fail(f"{what}: it does not have the last values: {[(key, table.get(key)) for key in wrong]}")

    async def _check_reads(self, client: Client) -> None:
        await self._compact(client)
        for shard, messages in self.stored.history.items():
            expected = [offset for offset, message in messages.items() if message.value != ABORTED]
            if missed := [offset for offset in expected if (shard, offset) not in self.received]:
                self.fail(f"skipped: a subscription did not get these messages: shard={shard} offsets={missed}")
        with suppress(InvalidArgument if self.expires else ()):  # Retention can overtake the reader.
            async with client.reader(KEPT, stop=LATEST) as reader:
                messages = [message async for message in reader]
            last = {message.key: None if message.deleted else message.payload for message in messages}
            if len(last) < len(messages) and not self.world.clock_spread_s():
                self.fail(f"read: it has removed messages: {len(messages)} messages for {len(last)} keys")
            self._check_table("read", {key: value for key, value in last.items() if value is not None})
        async with client.table(KEPT) as view:
            self._check_table("view", view.snapshot())

    async def _outlast_a_tombstone(self, client: Client) -> None:
        """Deletes a key while a view is cut off, until the tombstone is gone. Kafka fetches precede and follow that."""
        world, converted = self.world, ConvertedBatches()
        cut_off, retention_s = Process("viewer"), self.policy["tombstone_retention"]
        await asyncio.sleep(2 * retention_s)
        await self._compact(client)
        self.stored.slack_s = 0.5
        async with client.producer(KEPT) as producer:
            await asyncio.gather(*(self._send(producer, f"last {number}", deletes=False) for number in range(8)))
            await self._check_fetch(client, converted)
            loaded, healed = world.loop.create_future(), world.loop.create_future()
            viewing = world.spawn(cut_off, self._keep_viewing(cut_off, loaded, healed), "viewer")
            await loaded
            for name in world.brokers():
                world.network.cut(cut_off.name, name)
                world.network.cut(name, cut_off.name)
            await asyncio.sleep(20)  # The view's connections break meanwhile.
            await client.admin.subscriptions.create(KEPT, "late", type="queue")
            if self.rng.random() < 0.5:
                await self._split_all(client)
            await asyncio.gather(*(self._send(producer, f"last {number}", deletes=True) for number in (2, 3, 5)))
            if self.rng.random() < 0.5:  # The shards that have the tombstones become empty, and are retired.
                await self._split_all(client)
                live = [key for key, writes in self.writes.items() if writes[-1] is not None]
                await asyncio.gather(*(self._send(producer, key, deletes=False) for key in live))
        await asyncio.sleep(2 * retention_s)
        await client.admin.subscriptions.delete(KEPT, "late")
        for _ in range(2):
            await self._compact(client)
            await asyncio.sleep(2 * retention_s)
        if left := [one for found in self.stored.present.values() for one in found.values() if one.value is None]:
            self.fail(f"liveness: expired tombstones stay: {left}")
        for name in world.brokers():
            world.network.heal(cut_off.name, name)
            world.network.heal(name, cut_off.name)
        healed.set_result(None)
        await viewing
        await self._check_fetch(client, converted)
        await self._check_retired(client)

    async def _check_retired(self, client: Client) -> None:
        """Checks that no sealed shard stays without a reason."""
        listed = {one.shard: one for one in (await client.admin.topics.describe(KEPT)).shards}
        for shard, one in listed.items():
            has_parents = not listed.keys().isdisjoint(self.stored.records[shard].parents)
            if one.state != "OPEN" and not has_parents and not self.stored.present[shard]:
                self.fail(f"liveness: a sealed shard without messages stays: {self.stored.records[shard]}")

    async def _keep_viewing(self, process: Process, loaded: asyncio.Future[None], healed: asyncio.Future[None]) -> None:
        async with self.world.client(process) as client, client.table(KEPT) as view:
            loaded.set_result(None)
            await healed
            await asyncio.sleep(20)
            self._check_table("reconnected view", view.snapshot())

    async def _check_fetch(self, client: Client, converted: ConvertedBatches) -> None:
        if not self.reshards:  # Kafka clients cannot use a topic that was split or merged.
            self._check_table("fetch", await fetch_table(self.world, client, KEPT, converted))


async def fetch_table(world: worlds.World, client: Client, topic: str, converted: ConvertedBatches) -> Table:
    """Reads the topic as the Kafka port does, and decodes the records with a Kafka client's parser."""
    table: dict[str, bytes | None] = {}

    async def fetch(shard: Any) -> None:
        read = PartitionRead(0, shard, shard.log.start_offset, 1 << 30)
        while read.has_more:
            await read.read(1 << 30, converted, needs_one=True)
        records = MemoryRecords(b"".join(read.build_response()["records"]))
        while (batch := records.next_batch()) is not None:
            table.update({} if batch.is_control_batch else {one.key.decode(): one.value for one in batch})

    async with client.reader(topic, start=LATEST, create=False):  # This opens idle shards.
        for host in [world.hosts[name] for name in world.brokers()]:
            for shard in list(host.running.served.of_topic(topic)):
                await world.spawn(host.process, fetch(shard), "fetch")
    return {key: value for key, value in table.items() if value is not None}
