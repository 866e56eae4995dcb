"""Checks every response of a bookie and every change in the metadata store, whether or not clients would notice.

At a bookie:

1. An entry is durable when the bookie confirms it.
2. Once the bookie has confirmed that a ledger is fenced, it stores no more entries from that ledger's writer.
3. The bookie never reports an entry that it stores as absent (PROVABLY_NOT).

In the metadata store:

4. A CLOSED ledger never changes its last entry and is never reopened. It includes every entry that was confirmed to its
   writer. A ledger's epoch never decreases.
5. A shard's epoch never decreases. A new owner has a live session. The previous owner loses the shard only if its
   session has ended, or if it gives the shard up itself.
6. Ledger copies and rebalance operations follow the rules in `copies.py`.
7. Shards that are split or merged follow the rules in `lineages.py`.
8. The rules in `racks.py` hold for strict placement.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from simulation.copies import Copies
from simulation.disk import SimulatedDisk
from simulation.lineages import Lineages
from simulation.racks import StrictRacks

from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    AddStatus,
    EntryOutcome,
    LacResult,
    ReadGroup,
    ReadResult,
)
from magnetar.metadata.model.codec import decode_drained, decode_ledger, decode_shard, decode_topic
from magnetar.metadata.model.keyspace import KeyKind, Keyspace
from magnetar.metadata.model.records import Drained, LedgerRecord, LedgerState, Owner, ShardRecord
from magnetar.metadata.store import Operation, Put
from magnetar.v1 import admin_pb2
from magnetar.wire.envelope import peek
from testing.memory_store import MemoryStore


class Boundaries:
    """See the module. `fail` ends the run."""

    def __init__(
        self, fail: Callable[[str], NoReturn], disks: dict[str, SimulatedDisk], store: MemoryStore, keyspace: Keyspace
    ) -> None:
        self._fail = fail
        self._disks = disks
        self._store = store
        self._keyspace = keyspace
        self._fenced: dict[tuple[str, int], frozenset[int]] = {}
        """Which entries stood at a bookie when it answered a fence."""
        self._confirmed: dict[int, int] = {}
        """The highest LAC that a writer of the ledger has sent."""
        self._ledgers: dict[int, LedgerRecord] = {}
        self._shards: dict[int, ShardRecord] = {}
        self._owned: dict[tuple[str, int], int] = {}
        self.takeovers: Counter[int] = Counter()
        """By shard: how often another broker claimed it because the session of its owner had ended."""
        self.on_claim: Callable[[int], None] = lambda shard: None
        """Hears of each shard whose epoch grew."""
        self.on_drained: Callable[[str, int, int, Drained], None] = lambda by, shard, subscription, record: None
        """Hears who recorded how far a subscription is in a sealed shard."""
        self.on_shard: Callable[[ShardRecord], None] = lambda record: None
        """Called with each shard record that is written."""
        self.on_rewound: Callable[[ShardRecord], None] = lambda record: self.on_shard(record)
        """Called with each shard record after a rebuild, which may have undone the last changes."""
        self.on_copied: Callable[[dict[int, ShardRecord]], None] = lambda records: None
        """Called before `on_rewound`, with the records as they were at the revision of the rebuild's source."""
        self.copies = Copies(fail, keyspace)
        self.lineages = Lineages(fail)
        self.strict: StrictRacks | None = None
        self._expected: set[tuple[int, Owner, str]] = set()
        """Shards that an owner was to pass on, and to whom: that one may claim them, should the owner be silent."""

    # --- brokers ---

    def called(self, address: str, method: str, data: bytes) -> None:
        """A broker, or an operator, calls a broker."""
        requests: Sequence[admin_pb2.ReceiveShardRequest] = ()
        if method.endswith("/ReceiveShard"):
            requests = [admin_pb2.ReceiveShardRequest.FromString(data)]
        elif method.endswith("/HandOffShards"):
            requests = admin_pb2.HandOffShardsRequest.FromString(data).receive
        for request in requests:
            source = Owner(request.source.broker_id, request.source.session)
            self._expected.add((request.shard_id, source, address.partition(":")[0]))

    # --- bookies ---

    def sent(self, item: Any) -> None:
        """A call was sent to a bookie."""
        if isinstance(item, AddGroup) and not item.recovery:
            lac = peek(item.entries[-1]).lac
            if lac > self._confirmed.get(item.ledger_id, -1):
                self._confirmed[item.ledger_id] = lac
            if self.strict is not None:
                self.strict.confirmed(item.ledger_id, lac)

    def answered(self, bookie: str, item: Any, result: Any, had: frozenset[int]) -> None:
        """A bookie answers. `had`: entries of the ledger that it had stored when it got the call."""
        if isinstance(item, AddGroup):
            self._added(bookie, item, result)
        elif isinstance(item, ReadGroup):
            self._read(bookie, item, result, had)
        else:
            self._told_lac(bookie, item, result, had)

    def _added(self, bookie: str, group: AddGroup, result: AddResult) -> None:
        if result.status is not AddStatus.OK:
            return
        stored = self._stored(bookie, group.ledger_id)
        ids = [peek(data).entry_id for data in group.entries]
        missing = [entry_id for entry_id in ids if entry_id not in stored]
        if missing:
            self._fail(f"durability: {bookie} acknowledged before it was durable: {group.ledger_id}:{missing}")
        if self.strict is not None:
            self.strict.acknowledged(bookie, group.ledger_id, ids)
        before = self._fenced.get((bookie, group.ledger_id))
        if before is not None and not group.recovery and not before.issuperset(ids):
            self._fail(f"fence: {bookie} stored an ordinary add after it was fenced: {group.ledger_id}:{ids}")

    def _read(self, bookie: str, group: ReadGroup, result: ReadResult, had: frozenset[int]) -> None:
        stored = had.intersection(self._stored(bookie, group.ledger_id))
        for number, response in enumerate(result.responses):
            if response.outcome is EntryOutcome.PROVABLY_NOT and group.first_entry + number in stored:
                self._fail(f"negative: {bookie} denies what it has: {group.ledger_id}:{group.first_entry + number}")
        if group.fence and any(response.outcome is not EntryOutcome.UNKNOWN for response in result.responses):
            self._fence(bookie, group.ledger_id)

    def _told_lac(self, bookie: str, query: Any, result: LacResult, had: frozenset[int]) -> None:
        if result.outcome is EntryOutcome.PROVABLY_NOT and had.intersection(self._stored(bookie, query.ledger_id)):
            self._fail(f"negative: {bookie} denies a ledger that it has: {query.ledger_id}")
        if query.fence and result.outcome is not EntryOutcome.UNKNOWN:
            self._fence(bookie, query.ledger_id)

    def _fence(self, bookie: str, ledger_id: int) -> None:
        if (bookie, ledger_id) not in self._fenced:
            self._fenced[bookie, ledger_id] = frozenset(self._stored(bookie, ledger_id))

    def stored(self, bookie: str, ledger_id: int) -> frozenset[int]:
        """Entries that the bookie has now."""
        return frozenset(self._stored(bookie, ledger_id))

    def _stored(self, bookie: str, ledger_id: int) -> Any:
        store = self._disks[bookie].store
        return store.durable_entries(ledger_id) if store is not None else ()

    def ledgers(self) -> list[LedgerRecord]:
        """As they were last written, deleted ones too."""
        return list(self._ledgers.values())

    def shard(self, shard_id: int) -> ShardRecord | None:
        """As it was last written."""
        return self._shards.get(shard_id)

    def owns(self, broker: str, shard_id: int) -> bool:
        """The shard is recorded as this broker's."""
        record = self._shards.get(shard_id)
        return record is not None and record.owner is not None and record.owner.broker_id == broker

    def owned(self, broker: str, shard_id: int) -> int:
        """The last epoch in which it was."""
        return self._owned.get((broker, shard_id), 0)

    def disk_lost(self, bookie: str) -> None:
        """What it had said before does not bind it."""
        for name, ledger_id in list(self._fenced):
            if name == bookie:
                del self._fenced[name, ledger_id]

    # --- metadata ---

    def applied(self, by: str, operations: Sequence[Operation]) -> None:
        """A transaction of this process was applied."""
        self.copies.applied(by, operations)
        for operation in operations:
            if not isinstance(operation, Put) or not operation.key.startswith(self._keyspace.root):
                continue
            kind, _ = self._keyspace.parse(operation.key)
            if kind in (KeyKind.SHARD_LEDGER, KeyKind.LEDGER):
                self._put_ledger(decode_ledger(operation.value))
            elif kind is KeyKind.SHARD:
                self._put_shard(by, decode_shard(operation.value))
            elif kind is KeyKind.DRAINED:
                self.on_drained(by, *self._keyspace.parse_drained(operation.key), decode_drained(operation.value))
            elif kind is KeyKind.TOPIC:
                self.lineages.put_topic(decode_topic(operation.value))
        self.lineages.check()

    def _put_ledger(self, record: LedgerRecord) -> None:
        before = self._ledgers.get(record.ledger_id)
        self._ledgers[record.ledger_id] = record
        if self.strict is not None:
            self.strict.written(record)
        if before is not None and record.epoch < before.epoch:
            self._fail(f"epoch: a ledger's epoch fell: {before} {record}")
        if before is not None and before.state is LedgerState.CLOSED:
            kept = (record.state, record.last_entry, record.length)
            if kept != (LedgerState.CLOSED, before.last_entry, before.length):
                self._fail(f"one end: a closed ledger changed: {before} {record}")
        if record.state is LedgerState.CLOSED and record.last_entry < self._confirmed.get(record.ledger_id, -1):
            self._fail(f"one end: a ledger is closed below what was confirmed: {record}")

    def _put_shard(self, by: str, record: ShardRecord) -> None:
        before = self._shards.get(record.shard_id)
        self._shards[record.shard_id] = record
        self.lineages.put(record)
        self.on_shard(record)
        if before is not None and record.epoch < before.epoch:
            self._fail(f"epoch: a shard's epoch fell: {before} {record}")
        owner, old = record.owner, None if before is None else before.owner
        if owner is not None:
            self._owned[owner.broker_id, record.shard_id] = record.epoch
        if before is not None and record.epoch > before.epoch:
            self.on_claim(record.shard_id)
        if owner is None or owner == old:
            return
        if not self._lives(owner.broker_id, owner.session):
            self._fail(f"claim: {by} gave a shard to a session that is over: shard={record.shard_id} owner={owner}")
        if old is None or by == old.broker_id or old.broker_id == owner.broker_id:
            return
        if not self._lives(old.broker_id, old.session):
            self.takeovers[record.shard_id] += 1
        elif (record.shard_id, old, by) not in self._expected:
            self._fail(f"claim: {by} took a shard from a living owner: shard={record.shard_id} {old} -> {owner}")

    def _lives(self, broker_id: str, session: int) -> bool:
        found = self._store.get(self._keyspace.broker(broker_id))
        try:
            found.send(None)
        except StopIteration as done:
            return done.value is not None and done.value.create_revision == session
        raise AssertionError("the memory store suspended")
