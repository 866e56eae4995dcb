"""What it costs to move many small ledgers, in calls to a metadata store that batches them as etcd's client does."""

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest
from simulation.loop import SimulatedLoop

from magnetar.metadata.backends.batching import IndependentTxns, Txn
from magnetar.metadata.model.records import CopyMove, Goal, RepairSettings
from magnetar.metadata.store import MetadataStore, absent
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.rebalance.operations_task import OperationsTask
from magnetar.repair.rebalance.requests import RebalanceRequests
from magnetar.runtime.batcher import AnyRequests, Batcher
from testing.repair_world import RepairWorld, closed_ledger

LEDGERS = 400
CALL_S = 0.002


class BatchedStore:
    """Counts calls and transactions. Each call takes CALL_S."""

    def __init__(self, store: MetadataStore) -> None:
        self.counts: Counter[str] = Counter()
        self._store = store
        self._reads = Batcher(self._one, self._all, AnyRequests)
        self._txns = Batcher(self._one, self._all, IndependentTxns)

    def __getattr__(self, name):
        return getattr(self._store, name)

    async def get(self, key):
        return (await self._reads.ask(lambda: self._store.get(key)))[0]

    async def range(self, prefix, **options):
        return (await self._reads.ask(lambda: self._store.range(prefix, **options)))[0]

    async def txn(self, compares, operations):
        self.counts["transactions"] += 1
        return (await self._txns.ask(Txn(compares, operations)))[0]

    async def _one(self, request):
        return (await self._all([request]))[0]

    async def _all(self, requests):
        self.counts["calls"] += 1
        await asyncio.sleep(CALL_S)
        return [(await (self._store.txn(*one) if isinstance(one, Txn) else one()),) for one in requests]


async def begin(world: RepairWorld, why: str, running: list[asyncio.Task[None]]) -> None:
    if why == "drain":
        await world.drain("a")
    elif why == "repair":
        await world.set_repair(RepairSettings(delay_s=0.0))
        await world.stop_bookie("a")
    else:
        runner = OperationsTask(world.store, world.keyspace, RepairMetrics.of(world.registry), now_us=lambda: 1)
        running.append(asyncio.create_task(runner.run(absent(world.keyspace.restored()))))
        requests = RebalanceRequests(world.store, world.keyspace, now_us=lambda: 1, rng=random.Random(1))
        moves = [CopyMove(number, "a", "d", 10) for number in range(1, LEDGERS + 1)]
        await requests.apply(Goal.SEGMENTS, (await world.store.range("none")).revision, moves, 1, b"m", adaptive=True)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["drain", "repair", "rebalance"])
def test_a_small_ledger_costs_a_fraction_of_a_metadata_call(tmp_path: Path, why: str) -> None:
    errors: list[object] = []
    loop = SimulatedLoop("1", errors.append)

    async def main() -> None:
        async with RepairWorld(tmp_path) as world:
            await world.start("abcd", replicate=False)
            for number in range(1, LEDGERS + 1):
                await world.put_ledger(closed_ledger(number, 2, (0, ("a", "b", "c"))))
            direct, running = world.store, list[asyncio.Task[None]]()
            world.store = batched = BatchedStore(direct)
            world.start_replicator("d")
            world.start_auditor()
            await asyncio.sleep(1)
            batched.counts.clear()
            began = loop.time()
            await begin(world, why, running)

            async def is_empty() -> bool:
                return not (await direct.range(world.keyspace.index_prefix("a"), limit=1)).items

            await world.until(is_empty, "all ledgers have moved")
            assert batched.counts["calls"] < 0.3 * LEDGERS
            assert batched.counts["transactions"] < 3.1 * LEDGERS, "one for the task, the claim and the finish"
            assert loop.time() - began < 0.5 + LEDGERS / 500
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
            world.store = direct
            for number in (1, LEDGERS // 2, LEDGERS):
                assert (await world.check_complete(number)).bookies() == {"b", "c", "d"}

    loop.run(main())
    assert not errors
