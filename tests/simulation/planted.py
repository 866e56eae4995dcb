"""Planted bugs, which show that the simulator's checks can fail.

Each replaces one function of the code under test with a version that makes a classic mistake.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from simulation import (
    planted_availability,
    planted_balancing,
    planted_combinations,
    planted_compaction,
    planted_controls,
    planted_cuts,
    planted_detection,
    planted_ensembles,
    planted_exclusive,
    planted_geo,
    planted_hosts,
    planted_idempotency,
    planted_leases,
    planted_letters,
    planted_merging,
    planted_partitions,
    planted_patterns,
    planted_pulsar,
    planted_rebuild,
    planted_returns,
    planted_schedules,
    planted_tiers,
    planted_transactions,
    planted_undo,
)

from magnetar.bookie import reads
from magnetar.bookie.admission import Fence, Remove
from magnetar.bookie.garbage_collector import Collector
from magnetar.bookie.group_commit import GroupCommit
from magnetar.bookie.handlers import BookieHandlers
from magnetar.bookie.storage.entry_store import Damaged, GroupWrites
from magnetar.ledger import writer
from magnetar.ledger.errors import LedgerLost
from magnetar.ledger.recovery import AskEntries, AskLac
from magnetar.ledger.recovery_task import RecoveryTask
from magnetar.managed_log.appender import Appender
from magnetar.managed_log.cursor_ledger import CursorLedger
from magnetar.managed_log.errors import Released
from magnetar.metadata.backends.batching import Txn
from magnetar.metadata.cluster import shards
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import CopyClaim, OperationState
from magnetar.metadata.store import Compare, MetadataUnavailable, Put
from magnetar.metadata.txns import copies
from magnetar.metadata.txns import shards as shard_txns
from magnetar.metadata.txns.copies import CopyTxn, StoredLedger, StoredTask
from magnetar.placement import served_shards
from magnetar.placement.balancing.moves_task import ShardMovesTask
from magnetar.repair.rebalance.operation_txns import StoredOperation
from magnetar.repair.rebalance.operations import RunningOperation
from magnetar.repair.rebalance.operations_task import OperationsTask
from magnetar.repair.replicator import Replicator
from magnetar.runtime.batcher import Batcher
from magnetar.shard.producers.dedup import ProducerTable
from magnetar.shard.shard import ServedShard


def recovery_without_fencing() -> None:
    drive = RecoveryTask._drive

    def planted(self: RecoveryTask, effects: Sequence[Any]) -> None:
        unfenced: list[Any] = []
        for effect in effects:
            match effect:
                case AskLac(sequence, bookie, query):
                    unfenced.append(AskLac(sequence, bookie, replace(query, fence=False)))
                case AskEntries(sequence, bookie, group):
                    unfenced.append(AskEntries(sequence, bookie, replace(group, fence=False)))
                case _:
                    unfenced.append(effect)
        drive(self, unfenced)

    RecoveryTask._drive = planted  # type: ignore[method-assign]


def fence_answered_on_arrival() -> None:
    async def planted(self: BookieHandlers, ledger_id: int, epoch: int, token: bytes) -> str:
        asyncio.get_running_loop().create_task(self._commits.control(Fence(ledger_id, epoch, token)))
        return ""

    BookieHandlers._fence = planted  # type: ignore[method-assign]


def io_error_as_provably_not() -> None:
    verified = reads.verified

    def planted(value: bytes | Damaged | None, ledger_id: int, entry_id: int) -> bytes | Damaged | None:
        found = verified(value, ledger_id, entry_id)
        return None if isinstance(found, Damaged) else found

    reads.verified = planted


def ack_before_fsync() -> None:
    async def planted(self: GroupCommit, writes: GroupWrites, size_bytes: int) -> None:
        asyncio.get_running_loop().create_task(self._store.commit(writes))

    GroupCommit._make_durable = planted  # type: ignore[method-assign]


def owner_goes_on_after_a_lost_claim() -> None:
    """It retries its change on the new owner's record. The check that refuses an old epoch is removed too."""
    shard_txns._check_change = lambda snapshot, change: None

    def planted(self: ShardMetadata, snapshot: Any) -> None:
        self._outcome_unknown = False
        if snapshot is not None:
            self._adopt(snapshot)

    ShardMetadata._lose = planted  # type: ignore[method-assign,assignment]


def dedup_table_forgotten_at_takeover() -> None:
    async def planted(shard_log: Any) -> ProducerTable:
        return ProducerTable(shard_log.end_offset)

    served_shards.rebuild_producers = planted


def cursor_deltas_answered_before_the_linking_txn() -> None:
    async def planted(self: CursorLedger) -> None:
        await self._link_next()
        new = self._open_writer(self._shard.record.next_cursor)
        self._take_waiting()
        producers = await self._producers()
        self.table.take()
        floors = self.table.floors()
        payloads, covered_offset = self._encode_snapshot(*producers)
        if not await self._add_all(new, payloads):
            new.abandon()
            await self._shard.change(self._drop_next)
            return
        self.covered_offset = covered_offset
        self.table.stored_are(floors)
        self._complete_stored()
        await self._shard.change(self._make_current)
        if self._writer is not None:
            self._writer.abandon()
        self._writer, self._broken, self._roll_requested = new, False, False

    CursorLedger._roll = planted  # type: ignore[method-assign]


def next_ledger_written_before_the_last_ack() -> None:
    async def planted(self: Appender) -> None:
        left = self._leave()
        waiting, self._in_flight = list(self._in_flight), deque()
        end = replace(self._segment_end(left.length), end_offset=self._next_offset)
        self._ending = end
        self._chain.update(self.view(self._shard.record))
        self._start(self._shard.ledgers[self._shard.record.next_ledger])
        try:
            await left.confirmed()
        except LedgerLost:
            self._shard.release(Released(None, "the ledger that was left is lost"))
            return
        self._complete(left.ledger_id, waiting)
        await self._commit_end(end, await self._closed(left))

    Appender._switch = planted  # type: ignore[method-assign]


def claim_that_compares_only_the_shard_record() -> None:
    claim_txn = shards.claim_txn

    def planted(keyspace: Any, snapshot: Any, session: Any, mark: bytes, *, from_owner_alive: bool) -> Any:
        txn = claim_txn(keyspace, snapshot, session, mark, from_owner_alive=from_owner_alive)
        txn.compares = [c for c in txn.compares if c.key == keyspace.shard(snapshot.record.shard_id)]
        return txn

    shards.claim_txn = planted


def batch_with_one_result() -> None:
    init = Batcher.__init__

    def planted(self: Any, send_one: Any, send_all: Any, new_admission: Any) -> None:
        async def first_for_all(requests: Any) -> Any:
            results = await send_all(requests)
            return [results[0]] * len(results) if isinstance(requests[0], Txn) else results

        init(self, send_one, first_for_all, new_admission)

    Batcher.__init__ = planted  # type: ignore[method-assign]


def collector_that_does_not_refuse_adds() -> None:
    async def planted(self: Collector, ledger_id: int, revision: int, holds: Sequence[Compare] = ()) -> bool:
        try:
            if not await self._is_unnamed(ledger_id, revision, holds):
                return False
        except MetadataUnavailable:
            return False
        return not (await self._commits.control(Remove(ledger_id, self._now_us()))).rejection

    Collector._delete = planted  # type: ignore[method-assign]


def copy_without_a_claim() -> None:
    finish = copies.finish

    async def planted_claim(self: Replicator, ledger: StoredLedger, task: StoredTask) -> StoredLedger:
        claimed = replace(ledger.record, copy=CopyClaim(self._bookie_id, task.task.replica_slot, b"planted"))
        return StoredLedger(claimed, ledger.revision)

    def planted_finish(keyspace: Any, ledger: StoredLedger, task: StoredTask) -> CopyTxn:
        txn = finish(keyspace, ledger, task)
        if not task.task.completes:
            txn.operations.append(Put(keyspace.index(task.task.target, task.task.ledger_id), b""))
        return txn

    Replicator._claim = planted_claim  # type: ignore[method-assign]
    copies.finish = planted_finish


def end_of_a_copy_that_drops_a_concurrent_change() -> None:
    finish = copies.finish

    def planted(keyspace: Any, ledger: StoredLedger, task: StoredTask) -> CopyTxn:
        txn = finish(keyspace, ledger, task)
        txn.compares = [c for c in txn.compares if c.key != keyspace.ledger(task.task.ledger_id)]
        return txn

    copies.finish = planted


def collector_that_trusts_a_partial_listing() -> None:
    """It takes what it got before the store fell silent for all there is."""

    async def planted(self: Collector, local: Iterable[int], *_: object, **__: object) -> list[tuple[int, int]]:
        try:
            items = (await self._metadata.range(self._index_prefix())).items
        except MetadataUnavailable:
            items = ()
        indexed = {self._keyspace.parse_index(item.key)[1] for item in items}
        return [(ledger_id, 0) for ledger_id in local if ledger_id not in indexed]

    async def planted_look(self: Collector, ledger_id: int, revision: int, holds: Sequence[Compare]) -> bool:
        return True

    Collector._unnamed = planted  # type: ignore[method-assign]
    Collector._is_unnamed = planted_look  # type: ignore[method-assign]


def move_that_is_claimed_as_it_was_planned() -> None:
    """It does not look at the racks of those who have come to stand beside it meanwhile."""

    def planted(self: Replicator, record: Any, task: Any) -> bool:
        return False

    Replicator._loses_rack = planted  # type: ignore[method-assign]


def cancelled_rebalancing_that_forgets_late_moves() -> None:
    """It ignores what became of the moves that were under way: no rollback takes them back."""
    is_finished = RunningOperation._is_finished

    def planted(self: RunningOperation, index: Any, ledger: StoredLedger | None, observed: Any) -> bool:
        return False if self.is_cancelled else is_finished(self, index, ledger, observed)

    RunningOperation._is_finished = planted  # type: ignore[method-assign]


def cancelled_rebalancing_that_is_taken_up_again() -> None:
    """Who reads an operation that has not ended takes it for one that runs, and makes its tasks."""
    held_before = OperationsTask._held

    async def planted(self: OperationsTask, stored: StoredOperation) -> Any:
        held = await held_before(self, stored)
        if held.core.operation.state is OperationState.CANCELLED:
            held.core.operation = replace(held.core.operation, state=OperationState.RUNNING)
        return held

    OperationsTask._held = planted  # type: ignore[method-assign]


def hand_off_counted_though_it_was_refused() -> None:
    async def planted(self: ShardMovesTask, move_to_make: Any, reason: str) -> None:
        """Refusals are rare in a seed, so it ignores one at each move."""

    ShardMovesTask._move = planted  # type: ignore[method-assign]


def name_opened_at_a_replaced_owner() -> None:
    async def planted(self: ServedShard) -> None:
        self.check_served()

    ServedShard.check_owned = planted  # type: ignore[method-assign]


def replacement_that_ignores_the_cap() -> None:
    """A writer replaces a failed member of a strict ledger with a bookie of any rack."""
    choose = writer.choose_replacements

    def planted(*arguments: Any, **options: Any) -> dict[int, str]:
        return choose(*arguments, **{**options, "rack_members_max": 0})

    writer.choose_replacements = planted


PLANTS: dict[str, Callable[[], None]] = {
    "recovery reads without fencing": recovery_without_fencing,
    "fencing read answered on arrival": fence_answered_on_arrival,
    "io error as provably not": io_error_as_provably_not,
    "ack before fsync": ack_before_fsync,
    "owner goes on after a lost claim": owner_goes_on_after_a_lost_claim,
    "dedup table forgotten at takeover": dedup_table_forgotten_at_takeover,
    "cursor deltas answered before the linking txn": cursor_deltas_answered_before_the_linking_txn,
    "next ledger written before the last add is acked": next_ledger_written_before_the_last_ack,
    "claim that compares only the shard record": claim_that_compares_only_the_shard_record,
    "batch with one result": batch_with_one_result,
    "collector that does not refuse adds": collector_that_does_not_refuse_adds,
    "name opened at a replaced owner": name_opened_at_a_replaced_owner,
    "copy without a claim": copy_without_a_claim,
    "end of a copy that drops a concurrent change": end_of_a_copy_that_drops_a_concurrent_change,
    "collector that trusts a partial listing": collector_that_trusts_a_partial_listing,
    "move that is claimed as it was planned": move_that_is_claimed_as_it_was_planned,
    "cancelled rebalancing that forgets late moves": cancelled_rebalancing_that_forgets_late_moves,
    "cancelled rebalancing that is taken up again": cancelled_rebalancing_that_is_taken_up_again,
    "hand-off counted though it was refused": hand_off_counted_though_it_was_refused,
    **planted_balancing.PLANTS,
    **planted_availability.PLANTS,
    **planted_detection.PLANTS,
    **planted_ensembles.PLANTS,
    **planted_hosts.PLANTS,
    **planted_cuts.PLANTS,
    **planted_merging.PLANTS,
    **planted_undo.PLANTS,
    **planted_rebuild.PLANTS,
    **planted_returns.PLANTS,
    **planted_leases.PLANTS,
    **planted_controls.PLANTS,
    **planted_pulsar.PLANTS,
    **planted_exclusive.PLANTS,
    **planted_idempotency.PLANTS,
    **planted_letters.PLANTS,
    **planted_partitions.PLANTS,
    **planted_patterns.PLANTS,
    **planted_schedules.PLANTS,
    "replacement ignores the cap": replacement_that_ignores_the_cap,
    **planted_tiers.PLANTS,
    **planted_compaction.PLANTS,
    **planted_transactions.PLANTS,
    **planted_geo.PLANTS,
    **planted_combinations.PLANTS,
}
