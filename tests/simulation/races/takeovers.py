"""Races in the takeover of many shards, whose metadata requests travel in batches."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace

from simulation.metadata import SimulatedMetadata
from simulation.races.race import SETTLE_S, SMALL, TOPIC, Race, read, replaced

from magnetar.client import Client, ClusterUnavailable
from magnetar.metadata.backends.batching import Txn
from magnetar.metadata.store import MetadataUnavailable, Put, TxnResult

SHAPE = replace(SMALL, brokers=3)
TOPICS = [f"{TOPIC}-{number}" for number in range(48)]
FAULTY_BATCHES = 6


class BatchFaults:
    """Applies `fault` to the next `left` batches of transactions that change shards, after `spared` such batches."""

    def __init__(self, race: Race) -> None:
        self._world = race.world
        self._send = SimulatedMetadata._txn_all
        self.fault, self.spared, self.left = self.conflict, 0, 0

    async def send(self, metadata: SimulatedMetadata, txns: Sequence[Txn]) -> list[TxnResult]:
        if self.left and "/shards/" in txns[-1].operations[0].key:
            if not self.spared:
                self.left -= 1
                return await self.fault(metadata, txns)
            self.spared -= 1
        return await self._send(metadata, txns)

    async def conflict(self, metadata: SimulatedMetadata, txns: Sequence[Txn]) -> list[TxnResult]:
        """The record of the last shard is written again, so its transaction fails while the others succeed."""
        store = self._world.metadata.store
        record = await store.get(txns[-1].operations[0].key)
        await store.txn([], [Put(record.key, record.value)])
        return await self._send(metadata, txns)

    async def lose_response(self, metadata: SimulatedMetadata, txns: Sequence[Txn]) -> list[TxnResult]:
        await self.conflict(metadata, txns)
        raise MetadataUnavailable("the response was lost")

    async def crash(self, metadata: SimulatedMetadata, txns: Sequence[Txn]) -> list[TxnResult]:
        await self.conflict(metadata, txns)
        self._world.kill(metadata._process.name)
        return await asyncio.Future()


async def faults_in_batches(race: Race, client: Client) -> None:
    """In each round a broker dies or stops, and the batches that move its shards meet a conflict or another fault."""
    world, faults, sent = race.world, BatchFaults(race), []
    conflicts = faults.conflict, 0, FAULTY_BATCHES
    kills = [conflicts, (faults.lose_response, 0, FAULTY_BATCHES), (faults.crash, 0, 1), (faults.crash, 1, 1)]

    async def send(metadata: SimulatedMetadata, txns: Sequence[Txn]) -> list[TxnResult]:
        return await faults.send(metadata, txns)

    async def send_to_all() -> None:
        sent.append(b"%d" % len(sent))
        try:
            await asyncio.gather(*(producer.send(sent[-1]) for producer in producers))
        except ClusterUnavailable as error:
            race.fail(f"stuck: {error}")

    async with AsyncExitStack() as stack:
        shards = [(await client.admin.topics.create(topic)).shards[0].shard for topic in TOPICS]
        producers = [await stack.enter_async_context(client.producer(topic, timeout=40)) for topic in TOPICS]
        await send_to_all()
        for number, (fault, spared, count) in enumerate([*kills, conflicts]):
            faults.fault, faults.spared, faults.left = fault, spared, count
            victim = max(world.brokers(), key=[race.owner(shard) for shard in shards].count)
            with replaced(SimulatedMetadata, "_txn_all", send):
                if number < len(kills):
                    world.kill(victim)
                    await send_to_all()
                else:
                    await asyncio.gather(world.stop(victim), send_to_all())
            if faults.left == count:
                race.fail(f"batches: no batch met the fault of round {number}")
            for broker in world.brokers():
                if not world.hosts[broker].wanted:
                    world.start_host(broker)
            await asyncio.sleep(2 * SETTLE_S)
            await send_to_all()
    for topic in TOPICS:
        race.expect("lost", await read(client, topic), sent)


RACES = (faults_in_batches,)
