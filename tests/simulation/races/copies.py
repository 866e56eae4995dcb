"""Races in the moves of a closed ledger's replicas. `simulation/copies.py` checks each change of its record."""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

from simulation import rebalancing
from simulation.features.cluster import RACKS
from simulation.gates import Gate
from simulation.metadata import SimulatedMetadata
from simulation.races.race import (
    SETTLE_S,
    TOPIC,
    Race,
    create,
    publish,
    replaced,
)
from simulation.repair import Workers
from simulation.world import Shape

from magnetar.bookie.garbage_collector import Collector
from magnetar.client import (
    Client,
)
from magnetar.metadata.model.codec import decode_ledger
from magnetar.metadata.model.records import CopyReason, CopyTask
from magnetar.metadata.store import MetadataUnavailable
from magnetar.metadata.txns.copies import StoredLedger, create_task
from magnetar.repair.rebalance.operations_task import OperationsTask
from magnetar.repair.replicator import Replicator

SHAPE = Shape(bookies=len(RACKS), racks=RACKS, ack_quorum=3, lease_s=3.0, gc_interval_s=1.0)
MEMBERS, SPARES = ("bookie0", "bookie1", "bookie2"), ("bookie3", "bookie4")
"""Each member has its own rack. The spares share another rack."""


async def _closed_ledger(race: Race, client: Client) -> int:
    """Returns a closed ledger with one entry on MEMBERS, and starts the replicators."""
    world = race.world
    for name in SPARES:
        await world.stop(name)
    await asyncio.sleep(SETTLE_S)
    (shard,) = await create(client)
    await publish(client, b"copied")
    await world.stop(race.owner(shard))
    for name in SPARES:
        world.start_host(name)
    if world.with_workers is None:
        Workers(world, world.bookies())
    await asyncio.sleep(SETTLE_S)
    return world.boundaries.shard(shard).segments[0].ledger_id


async def _order_move(race: Race, ledger: int, source: str, target: str) -> None:
    world = race.world
    found = await world.metadata.store.get(world.keyspace.ledger(ledger))
    task = CopyTask(ledger, source, target, CopyReason.REBALANCE, operation="simulated")
    txn = create_task(world.keyspace, StoredLedger(decode_ledger(found.value), found.mod_revision), task)
    assert (await world.metadata.store.txn(txn.compares, txn.operations)).succeeded
    world.boundaries.applied("operator", txn.operations)


async def _check_replicas(race: Race, ledger: int) -> None:
    boundaries = race.world.boundaries
    await race.site.until(lambda: boundaries.copies.tasks)
    await asyncio.sleep(SETTLE_S)
    for name in sorted(boundaries.copies.ledgers[ledger].bookies()):
        if not boundaries.stored(name, ledger):
            race.fail(f"copies: the record of ledger {ledger} names {name}, which has deleted its entries")


async def move_back_during_collection(race: Race, client: Client) -> None:
    """A replica returns to a bookie whose collector has just decided to delete it."""
    ledger = await _closed_ledger(race, client)
    decided = Gate(Collector, "_is_unnamed", after=True, only=lambda _, ledger_id, *__: ledger_id == ledger)
    await _order_move(race, ledger, MEMBERS[0], SPARES[0])
    await decided.reached()
    await _order_move(race, ledger, SPARES[0], MEMBERS[0])
    await asyncio.sleep(SETTLE_S)
    decided.open()
    await _check_replicas(race, ledger)


async def collect_without_listing(race: Race, client: Client) -> None:
    """The metadata store responds to everything but listings."""

    async def time_out(*_: Any, **__: Any) -> None:
        await asyncio.sleep(1.0)
        raise MetadataUnavailable("the listing timed out")

    ledger = await _closed_ledger(race, client)
    with replaced(SimulatedMetadata, "range", time_out):
        await asyncio.sleep(2 * SETTLE_S)
    await _check_replicas(race, ledger)


async def delete_during_move(race: Race, client: Client) -> None:
    """A ledger is deleted between the last entry of its copy and the transaction that ends the copy."""
    ledger, ledgers = await _closed_ledger(race, client), race.world.boundaries.copies.ledgers
    copied = Gate(Replicator, "_finish")
    await _order_move(race, ledger, MEMBERS[0], SPARES[0])
    await copied.reached()
    await client.admin.topics.delete(TOPIC)
    await race.site.until(lambda: ledgers.get(ledger))
    copied.open()
    await asyncio.sleep(SETTLE_S)
    if ledger in ledgers:
        race.fail(f"copies: the record of a deleted ledger has returned: {ledgers[ledger]}")


async def two_moves_to_one_rack(race: Race, client: Client) -> None:
    """Either of two moves keeps three racks, but both together would not."""
    ledger = await _closed_ledger(race, client)
    for source, target in zip(MEMBERS, SPARES, strict=False):
        await _order_move(race, ledger, source, target)
    await _check_replicas(race, ledger)


async def cancel_after_move(race: Race, client: Client) -> None:
    """A rebalancing is cancelled when a move has ended, and the operation has not yet recorded that."""
    world, rebalance = race.world, client.admin.rebalance
    world.with_workers = partial(rebalancing.Workers.start, world)  # The spares get them when they start again.
    await _closed_ledger(race, client)
    copied = Gate(Replicator, "_finish")
    await rebalance.apply(replace(await rebalance.plan(drain=MEMBERS[:1]), drain=()), throttle="auto")
    await copied.reached()
    next_pass, copies = Gate(OperationsTask, "_pass"), world.boundaries.copies
    await next_pass.reached()
    copied.open()
    await race.site.until(lambda: copies.tasks)
    (name,) = copies.operations
    await rebalance.cancel(name)
    next_pass.open()
    await race.site.until(lambda: not copies.operations[name].ended_us)


RACES = (
    move_back_during_collection,
    collect_without_listing,
    delete_during_move,
    two_moves_to_one_rack,
    cancel_after_move,
)
