"""Reads rebalancing operations, and the metadata snapshots on which decisions about them are based."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import (
    DamagedRecord,
    decode_bookie,
    decode_drain,
    decode_loss,
    decode_moves,
    decode_operation,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    NEW_COPY,
    BookieRegistration,
    CopyMove,
    CopyOperation,
    CopyTask,
    Move,
    MoveState,
    Operation,
    OperationState,
    RepairSettings,
)
from magnetar.metadata.store import MetadataStore
from magnetar.metadata.txns.copies import StoredTask
from magnetar.repair.rebalance.operation_txns import StoredOperation, number
from magnetar.repair.rebalance.progress import MoveT
from magnetar.repair.rebalance.snapshot import WAITING_FOR_COPY, EncodedLedgers, LedgerSnapshot

MOVE_PAGES = 8
"""The number of pages read per request. A page of moves is at most a few hundred kilobytes."""


@dataclass(slots=True)
class BookieListing:
    """A listing of the bookies and the copy tasks.

    Attributes:
        revision: The store's revision when the listing began. Anything that changed later has a higher revision.
        sessions: The revision at which each bookie's session began.
        draining: The draining bookies, each with the operation that started its drain, or "".
    """

    revision: int
    bookies: dict[str, BookieRegistration] = field(default_factory=dict)
    sessions: dict[str, int] = field(default_factory=dict)
    draining: dict[str, str] = field(default_factory=dict)
    given_up: set[str] = field(default_factory=set)
    settings: RepairSettings = field(default_factory=RepairSettings)
    tasks: list[StoredTask] = field(default_factory=list)

    def snapshot(self) -> LedgerSnapshot:
        """Returns the listing as a LedgerSnapshot without any ledgers."""
        return LedgerSnapshot(self.revision, self.bookies, self.sessions, (), {}, self.draining)


class OperationRecords:
    """Reads the records of rebalancing. As in ClusterRecords, each call returns a complete result or raises."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)

    async def cluster(self) -> BookieListing:
        keys = self._keyspace
        found = [page async for page in listing.pages(self._store, keys.bookies_prefix())]
        cluster = BookieListing(found[0].revision)
        for item in (item for page in found for item in page.items):
            name = keys.parse_bookie(item.key)
            cluster.bookies[name] = decode_bookie(item.value)
            cluster.sessions[name] = item.create_revision
        drains = [decode_drain(item.value) async for item in self._records.under(keys.bookie_drains_prefix())]
        cluster.draining = {drain.bookie_id: drain.operation for drain in drains}
        losses = [decode_loss(item.value) async for item in self._records.under(keys.losses_prefix())]
        cluster.given_up = {loss.bookie_id for loss in losses if loss.given_up}
        cluster.settings = await self._records.repair()
        cluster.tasks = await self._records.copy_tasks()
        return cluster

    async def operations(self) -> list[StoredOperation[Operation]]:
        """Returns all operations, oldest first."""
        prefix = self._keyspace.operations_prefix()
        found = [
            StoredOperation(decode_operation(i.value), i.mod_revision, i.create_revision)
            async for i in self._records.under(prefix)
        ]
        return sorted(found, key=number)

    async def operation(self, operation_id: str) -> StoredOperation[Operation] | None:
        found = await self._store.get(self._keyspace.operation(operation_id))
        return None if found is None else StoredOperation(decode_operation(found.value), found.mod_revision)

    async def pages(self, operation_id: str) -> list[tuple[tuple[Move, ...], int]]:
        """Returns the moves of each page, together with the revision of the page's key."""
        prefix = self._keyspace.moves_prefix(operation_id)
        found = listing.items(self._store, prefix, page_keys=MOVE_PAGES)
        return [(decode_moves(item.value), item.mod_revision) async for item in found]

    async def moves(self, operation_id: str) -> list[Move]:
        return [move for moves, _ in await self.pages(operation_id) for move in moves]

    async def pending_moves(self, operations: type[Operation], moves: type[MoveT]) -> list[tuple[str, MoveT]]:
        """Returns the pending moves of the operations of this kind, each with its operation's id."""
        found: list[tuple[str, MoveT]] = []
        for stored in await self.operations():
            operation = stored.operation
            if isinstance(operation, operations) and operation.state in (OperationState.RUNNING, OperationState.PAUSED):
                name = operation.operation_id
                pending = of_kind(await self.moves(name), moves)
                found += ((name, move) for move in pending if move.state is MoveState.PENDING)
        return found

    async def copy_operations(self) -> list[StoredOperation[CopyOperation]]:
        """Returns the operations that rebalance bookies, oldest first."""
        return [
            StoredOperation(one.operation, one.revision, one.created)
            for one in await self.operations()
            if isinstance(one.operation, CopyOperation)
        ]

    async def snapshot(self, *, ledgers: Collection[int] | None = None, on: Collection[str] = ()) -> LedgerSnapshot:
        """Reads the snapshot that the planner takes as input.

        A round of automatic balancing is left out, because it is cancelled when any other work starts.

        Args:
            ledgers: If given, the snapshot needs only these ledgers, those `on` some bookies, and those that move.
        """
        cluster = await self.cluster()
        rounds = {one.operation.operation_id for one in await self.copy_operations() if one.operation.trigger}
        tasks = [one.task for one in cluster.tasks if one.task.operation not in rounds]
        busy = {task.ledger_id: WAITING_FOR_COPY for task in tasks}
        moves = {_key_of(move): move for move in (_move_of(t) for t in tasks if t.target and not t.completes)}
        for name, move in await self.pending_moves(CopyOperation, CopyMove):
            if name not in rounds:
                busy[move.ledger_id] = f"{name} moves it"
                moves.setdefault(_key_of(move), move)
        in_progress: dict[int, list[CopyMove]] = {}
        for move in moves.values():
            in_progress.setdefault(move.ledger_id, []).append(move)
        found = EncodedLedgers({one.task.ledger_id for one in cluster.tasks} - busy.keys())
        changed = await self._read_ledgers(found, None if ledgers is None else {*ledgers, *in_progress}, on)
        return replace(cluster.snapshot(), ledgers=found, changed=changed, busy=busy, in_progress=in_progress)

    async def _read_ledgers(
        self, found: EncodedLedgers, wanted: set[int] | None, on: Collection[str]
    ) -> dict[int, int]:
        """Adds the records to `found`, and returns the revisions of the wanted ledgers."""
        keys = {self._keyspace.ledger(ledger_id): ledger_id for ledger_id in wanted or ()}
        names, changed = [name.encode() for name in on], {}
        async for page in listing.pages(self._store, self._keyspace.ledgers_prefix()):
            items = page.items
            if wanted is not None:
                # A stored record contains the ids of its bookies. A false match only adds a ledger.
                items = tuple(i for i in items if i.key in keys or any(name in i.value for name in names))
                changed.update({keys[item.key]: item.mod_revision for item in items if item.key in keys})
            found.extend([item.value for item in items])
        return changed


def of_kind(moves: Sequence[Move], kind: type[MoveT]) -> list[MoveT]:
    """Returns the moves, typed as `kind`. Raises DamagedRecord if any move is of another kind."""
    found = [move for move in moves if isinstance(move, kind)]
    if len(found) != len(moves):
        raise DamagedRecord(f"a stored operation has moves of the wrong kind: expected=`{kind.__name__}`")
    return found


def _move_of(task: CopyTask) -> CopyMove:
    return CopyMove(task.ledger_id, task.replica_slot, task.target, 0)


def _key_of(move: CopyMove) -> tuple[int, str]:
    """A copy moves only once, but a ledger can get several new copies."""
    return move.ledger_id, move.target if move.source == NEW_COPY else move.source
