"""Loads, claims and changes a shard's metadata on behalf of its owner.

A shard's owner is the one broker that serves it. A broker becomes the owner by *claiming* the shard, which raises the
shard's epoch. Owners are identified by their *session*: one registration of a broker, which ends when its lease
expires.

Every change is one compare-and-set transaction (`txns/shards.py`). If the transaction does not report success:

1. If there was no response, the outcome is unknown. Wait and read the shard again until the store responds.
2. If a compare failed, read the shard again immediately.
3. If the shard record has changed and all of the shard's records match what the transaction writes, the transaction was
   applied. A claim needs one more check, because two claims by one session write identical records. Each claim stores a
   random value, its *mark*, in the `owned/` key, and was applied only if that key holds its mark.
4. If the shard record still has its old mod_revision, nothing has been applied *yet*. Send the transaction again. The
   first attempt may still be in flight, but both attempts compare the same revisions, so at most one is applied.
5. In any other case, another broker or task has written the records, so the ownership or the claim is lost.

An applied change is not used before enough bookies have copied it (`barrier.py`). Until then its outcome counts as
unknown.

A caller that is cancelled between sending and reading does not know what is stored. A later read cannot settle the
question, because the transaction may be applied after that read. ShardMetadata then rejects further changes, and the
caller must load and claim the shard again.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from enum import Enum
from types import MappingProxyType
from typing import Self, TypeVar

from magnetar.metadata.cluster.barrier import Copied, CopiedStore
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_counter, decode_ledger, decode_page
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, Keyspace
from magnetar.metadata.model.records import IDS_SKIPPED, LedgerRecord, LedgerState, Owner, Segment, ShardRecord
from magnetar.metadata.store import (
    KeyValue,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Put,
    TxnResult,
    unchanged,
)
from magnetar.metadata.txns.shards import (
    ShardChange,
    ShardSnapshot,
    ShardTxn,
    claim_txn,
    claims_together,
    commit_txn,
    first_together,
    outside_keys,
    parse_snapshot,
    shard_creation_operations,
    snapshot_after,
    wanted_values,
)
from magnetar.runtime.backoff import ExponentialBackoff

__all__ = [
    "ClaimLost",
    "OutcomeUnknown",
    "OwnershipLost",
    "PageNotFound",
    "SessionEnded",
    "ShardChange",
    "ShardMetadata",
    "ShardNotFound",
    "ShardSnapshot",
    "StaleChange",
    "read_shards",
    "shard_creation_operations",
]

CLAIM_ATTEMPTS_MAX = 10
"""The maximum number of attempts to claim a shard that appears to have no live owner."""

VERIFY_ATTEMPTS_MAX = 10
"""The maximum number of reads in an ownership check, if each read turns out to be outdated."""

READS_AT_ONCE = 64
MARK_BYTES = 16

T = TypeVar("T")


class ShardNotFound(Exception):
    """The shard does not exist."""

    def __init__(self, shard_id: int) -> None:
        super().__init__(f"no such shard: shard=`{shard_id}`")
        self.shard_id = shard_id


class PageNotFound(Exception):
    """The page of older segments does not exist: retention has deleted it."""


class ClaimLost(Exception):
    """The shard has a live owner. `owner` is None only if the session of the claiming broker has ended."""

    def __init__(self, owner: Owner | None, reason: str) -> None:
        super().__init__(f"{reason}: owner=`{_show(owner)}`")
        self.owner = owner


class SessionEnded(ClaimLost):
    """The session that should own the shard has ended."""


class OwnershipLost(Exception):
    """Another broker or task has written the shard's records. `owner` is None if the shard has none or was deleted."""

    def __init__(self, shard_id: int, owner: Owner | None, epoch: int) -> None:
        super().__init__(f"another broker owns the shard: shard=`{shard_id}` owner=`{_show(owner)}` epoch=`{epoch}`")
        self.shard_id = shard_id
        self.owner = owner
        self.epoch = epoch


class StaleChange(Exception):
    """An earlier commit has replaced the records from which the change was computed. Compute it again."""


class OutcomeUnknown(Exception):
    """An earlier change was cancelled before its outcome was known: load and claim the shard again."""


def _show(owner: Owner | None) -> str:
    return "none" if owner is None else f"{owner.broker_id}/{owner.session}"


class _Verdict(Enum):
    APPLIED = 1
    NOT_YET = 2
    FOREIGN = 3


class ShardMetadata:
    """The metadata of one shard, as used by its owner or by a broker that claims it.

    Changes are committed one at a time, in call order.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        snapshot: ShardSnapshot,
        rng: random.Random,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._snapshot = snapshot
        self._rng = rng
        self._sleep = sleep
        self._lock = asyncio.Lock()
        self._mark = b""
        self._session: Owner | None = None
        self._lost: OwnershipLost | None = None
        self.confirms_nothing = False
        """Set when the shard is about to be deleted. Changes then stop waiting at the barrier."""
        self._outcome_unknown = False

    @classmethod
    async def load(
        cls,
        store: MetadataStore,
        keyspace: Keyspace,
        shard_id: int,
        *,
        rng: random.Random | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> Self:
        """Loads the shard with one range read. Raises ShardNotFound or MetadataUnavailable."""
        snapshot = await _read_snapshot(store, keyspace, shard_id)
        if snapshot is None:
            raise ShardNotFound(shard_id)
        return cls(store, keyspace, snapshot, rng or random.Random(), sleep)

    @classmethod
    async def accept(
        cls,
        store: MetadataStore,
        keyspace: Keyspace,
        shard_id: int,
        session: Owner,
        epoch: int,
        *,
        rng: random.Random | None = None,
    ) -> Self:
        """Loads a shard that its former owner handed off to this session in this epoch. No claim is needed.

        This takes one range read. If the same session also claims the shard through another ShardMetadata object, only
        one of the two objects can commit changes.

        Raises:
            ClaimLost: The shard was not handed off to this session.
            ShardNotFound: The shard does not exist.
            MetadataUnavailable: The store did not respond.
        """
        found = await cls.load(store, keyspace, shard_id, rng=rng)
        record = found.record
        fresh = {segment.ledger_id for segment in record.segments[-1:]}
        expected = record.owner == session and record.epoch == epoch
        if not expected or not found.ledgers.keys() <= fresh or not _all_open(found.ledgers.values()):
            raise ClaimLost(record.owner, "the shard was not handed off to this session")
        await found.wait_until_copied()
        found._become_owner(session, found._rng.randbytes(MARK_BYTES), found._snapshot)
        return found

    @classmethod
    def created(
        cls, store: MetadataStore, keyspace: Keyspace, creation: ShardTxn, revision: int, *, rng: random.Random
    ) -> Self:
        """Returns the shard that `creation` created at `revision`. Its first owner needs no claim."""
        owner = creation.record.owner
        assert owner is not None
        before = ShardSnapshot(creation.record, 0, {}, {}, {})
        shard = cls(store, keyspace, before, rng, asyncio.sleep)
        shard._become_owner(owner, rng.randbytes(MARK_BYTES), snapshot_after(keyspace, before, creation, revision))
        return shard

    @classmethod
    async def claim_together(
        cls,
        store: MetadataStore,
        keyspace: Keyspace,
        snapshots: Sequence[ShardSnapshot],
        session: Owner,
        *,
        rng: random.Random,
    ) -> list[Self]:
        """Atomically claims shards from the start of the list, as many as fit into one transaction.

        Returns:
            The claimed shards, or an empty list if any of them has a live owner or has changed since it was read.

        Raises:
            MetadataUnavailable: The outcome is unknown, so read the shards again. This claim may still be in flight,
                but it can no longer be applied once the same session has claimed the shards again.
        """
        marks = [rng.randbytes(MARK_BYTES) for _ in snapshots]
        txns = [
            claim_txn(keyspace, snapshot, session, mark, from_owner_alive=False)
            for snapshot, mark in zip(snapshots, marks, strict=True)
        ]
        txns = txns[: first_together(txns)]
        result = await store.txn(*claims_together(txns))
        if not result.succeeded:
            return []
        claimed = []
        for before, mark, txn in zip(snapshots, marks, txns, strict=False):
            shard = cls(store, keyspace, before, rng, asyncio.sleep)
            shard._become_owner(session, mark, snapshot_after(keyspace, before, txn, result.revision))
            claimed.append(shard)
        return claimed

    @property
    def shard_id(self) -> int:
        return self._snapshot.record.shard_id

    @property
    def record(self) -> ShardRecord:
        return self._snapshot.record

    @property
    def revision(self) -> int:
        """The mod_revision of the record."""
        return self._snapshot.revision

    @property
    def epoch(self) -> int:
        return self._snapshot.record.epoch

    @property
    def ledgers(self) -> Mapping[int, LedgerRecord]:
        """The ledgers that are not CLOSED."""
        return MappingProxyType(self._snapshot.ledgers)

    @property
    def session(self) -> Owner:
        """The session that claimed the shard through this object."""
        assert self._session is not None, "not claimed"
        return self._session

    # Claiming.

    async def claim(
        self, session: Owner, *, from_owner_alive: bool = False, on_unknown: Callable[[], None] | None = None
    ) -> None:
        """Makes `session` the owner in a new epoch. Does nothing if an earlier call has already done so.

        Waits while the store is unavailable. Raises ClaimLost, SessionEnded or ShardNotFound.

        Args:
            from_owner_alive: Whether this is a planned hand-off, in which the recorded owner is alive and knows about
                the claim.
        """
        async with self._lock:
            self._check_outcome_known()
            if self._lost is None and self._session == session:
                return
            await self._claim(session, from_owner_alive, _Silence(self._rng, self._sleep, on_unknown))

    async def _claim(self, session: Owner, from_owner_alive: bool, silence: _Silence) -> None:
        old_owner = self.record.owner if from_owner_alive else None
        mark = self._rng.randbytes(MARK_BYTES)
        refused = 0
        while refused < CLAIM_ATTEMPTS_MAX:
            alive = old_owner is not None and self.record.owner == old_owner
            txn = claim_txn(self._keyspace, self._snapshot, session, mark, from_owner_alive=alive)
            result = await self._send(txn, silence)
            if result is not None and result.succeeded:
                self._become_owner(session, mark, snapshot_after(self._keyspace, self._snapshot, txn, result.revision))
                return
            snapshot = await silence.retry(self._read)
            if snapshot is None:
                raise ShardNotFound(self.shard_id)
            verdict = await self._classify(snapshot, txn, silence)
            if verdict is _Verdict.APPLIED and await self._is_marked(session, mark, silence):
                self._become_owner(session, mark, snapshot)
                return
            before, self._snapshot = self._snapshot, snapshot
            await self._check_claimable(before, session, old_owner, silence)
            if result is not None:
                refused += 1
                await silence.pause()
        raise ClaimLost(self.record.owner, "the shard changed too often while this broker tried to claim it")

    async def _is_marked(self, session: Owner, mark: bytes, silence: _Silence) -> bool:
        key = self._keyspace.owned(session, self.shard_id)
        found = await silence.retry(lambda: self._store.get(key))
        return found is not None and found.value == mark

    def _become_owner(self, session: Owner, mark: bytes, snapshot: ShardSnapshot) -> None:
        self._session = session
        self._mark = mark
        self._adopt(snapshot)
        self._lost = None

    async def _check_claimable(
        self, before: ShardSnapshot, session: Owner, old_owner: Owner | None, silence: _Silence
    ) -> None:
        """Raises if a retry is pointless, because the claiming session has ended or the shard has a live owner."""
        if not await self._is_alive(session, silence):
            raise SessionEnded(None, "the session of the claiming broker has expired")
        owner = self._snapshot.record.owner
        if owner is None or owner == old_owner:
            return
        if owner == session:
            if self._snapshot.record.epoch != before.record.epoch:
                raise ClaimLost(owner, "another claim of the same session was applied first")
        elif await self._is_alive(owner, silence):
            raise ClaimLost(owner, "the shard has a live owner")

    async def _is_alive(self, owner: Owner, silence: _Silence) -> bool:
        key = self._keyspace.broker(owner.broker_id)
        found = await silence.retry(lambda: self._store.get(key))
        return found is not None and found.create_revision == owner.session

    # Changing.

    async def commit(self, change: ShardChange, *, on_unknown: Callable[[], None] | None = None) -> None:
        """Applies the change durably. The shard must have been claimed first.

        While the store does not respond, this waits and retries, and calls `on_unknown` the first time.

        Raises:
            StaleChange: This commit waited for another commit that changed the same records.
            ValueError: The change contradicts the shard or has more than 100 operations.
            OwnershipLost: Another broker or task has written the shard's records.
            SessionEnded: The session of the new owner has ended.
            OutcomeUnknown: An earlier change was cancelled before its outcome was known.
        """
        base = self._snapshot
        async with self._lock:
            if self._snapshot is not base:
                change = _rebase(base, self._snapshot, change)
            await self._commit(change, on_unknown)

    async def update(
        self, compute: Callable[[], ShardChange | None], *, on_unknown: Callable[[], None] | None = None
    ) -> None:
        """Like `commit`, but calls `compute` after earlier commits finish. If it returns None, nothing changes."""
        async with self._lock:
            change = compute()
            if change is not None:
                await self._commit(change, on_unknown)

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Blocks other changes until the context exits, for a transaction that changes several shards.

        Raises OwnershipLost or OutcomeUnknown.
        """
        async with self._lock:
            self._check_outcome_known()
            if self._lost is not None:
                raise self._lost
            yield

    async def part_of_txn(self, change: ShardChange) -> ShardTxn:
        """Returns this change as part of a larger transaction. Call this only inside `held`.

        Call `adopt_part` once the transaction has been applied. Raises MetadataUnavailable, and raises ValueError in
        the same cases as `commit`.
        """
        outside = await self._read_outside(change)
        return commit_txn(self._keyspace, self._snapshot, change, outside, self._mark)

    async def adopt_part(self, part: ShardTxn, revision: int, *, on_unknown: Callable[[], None] | None = None) -> None:
        """Updates this object after the transaction containing `part` was applied. Call this only inside `held`.

        `revision` is the transaction's revision, or 0 if it was applied at an unknown revision. Raises OwnershipLost if
        another broker has since claimed the shard.
        """
        if revision:
            self._adopt(snapshot_after(self._keyspace, self._snapshot, part, revision))
            return
        silence = _Silence(self._rng, self._sleep, on_unknown)
        snapshot = await silence.retry(self._read)
        while snapshot is not None and snapshot.revision <= self._snapshot.revision:
            await silence.pause()  # The read does not show the applied transaction yet, so it is stale.
            snapshot = await silence.retry(self._read)
        if snapshot is None or (snapshot.record.owner, snapshot.record.epoch) != (self.record.owner, self.epoch):
            self._lose(snapshot)
        assert snapshot is not None
        self._adopt(snapshot)

    async def renew_session(self, session: Owner, *, on_unknown: Callable[[], None] | None = None) -> None:
        """Replaces the broker's old session with its new session in the same epoch. Raises the errors of `commit`."""
        await self.update(lambda: ShardChange(replace(self.record, owner=session)), on_unknown=on_unknown)

    async def _commit(self, change: ShardChange, on_unknown: Callable[[], None] | None) -> None:
        self._check_outcome_known()
        if self._lost is not None:
            raise self._lost
        assert self._session is not None, "a shard must be claimed before it is changed"
        silence = _Silence(self._rng, self._sleep, on_unknown)
        while True:
            outside = await silence.retry(lambda: self._read_outside(change))
            txn = commit_txn(self._keyspace, self._snapshot, change, outside, self._mark)
            result = await self._send(txn, silence)
            if result is not None and result.succeeded:
                after = snapshot_after(self._keyspace, self._snapshot, txn, result.revision)
                await self._adopt_when_copied(after, change, silence)
                break
            snapshot = await silence.retry(self._read)
            verdict = await self._classify(snapshot, txn, silence)
            if verdict is _Verdict.APPLIED:
                if snapshot is not None:
                    await self._adopt_when_copied(snapshot, change, silence)
                break
            if verdict is _Verdict.FOREIGN:
                self._lose(snapshot)
            await self._check_new_owner(change.record.owner, silence)
            if result is not None:
                await silence.pause()
        self._outcome_unknown = False
        self._become_owned_by(None if change.delete_shard else change.record.owner)

    async def _adopt_when_copied(self, after: ShardSnapshot, change: ShardChange, silence: _Silence) -> None:
        """Waits at the barrier. A change that gives the shard away leaves that to the new owner."""
        owner, quorum = after.record.owner, _ack_quorum(after.ledgers.values())
        is_own = owner is not None and owner.broker_id == self.session.broker_id
        matters = is_own and not self.confirms_nothing and (quorum or after.record.archive or self.record.archive)
        if isinstance(self._store, CopiedStore) and matters:
            relinks = quorum and (change.put_ledgers or after.record.cursor_ledger != self.record.cursor_ledger)
            self._outcome_unknown = True
            while (copied := await self._store.wait_for_copies(after.revision, quorum)) is not Copied.YES:
                if self.confirms_nothing or (copied is Copied.TOO_FEW_BOOKIES and not relinks):
                    break
                await silence.pause(unknown=True)
        self._adopt(after)

    async def wait_until_copied(self) -> None:
        """Waits at the barrier for open ledgers that another object has linked. Raises MetadataUnavailable."""
        if not isinstance(self._store, CopiedStore) or not (quorum := _ack_quorum(self.ledgers.values())):
            return
        if await self._store.wait_for_copies(self.revision, quorum) is not Copied.YES:
            raise MetadataUnavailable(f"too few bookies have copied the shard's record: shard=`{self.shard_id}`")

    def _become_owned_by(self, owner: Owner | None) -> None:
        assert self._session is not None
        if owner is not None and owner.broker_id == self._session.broker_id:
            self._session = owner
        else:
            self._lost = OwnershipLost(self.shard_id, owner, self.epoch)

    async def _check_new_owner(self, owner: Owner | None, silence: _Silence) -> None:
        if owner is not None and owner != self.record.owner and not await self._is_alive(owner, silence):
            # The outcome is now known. The transaction requires the new owner's session to be alive, and that session
            # has ended, so the transaction can no longer be applied.
            self._outcome_unknown = False
            raise SessionEnded(owner, "the session of the new owner has expired")

    def _lose(self, snapshot: ShardSnapshot | None) -> None:
        self._outcome_unknown = False
        if snapshot is None:
            self._lost = OwnershipLost(self.shard_id, None, self.epoch)
        else:
            self._lost = OwnershipLost(self.shard_id, snapshot.record.owner, snapshot.record.epoch)
        raise self._lost

    async def verify(self) -> None:
        """Raises OwnershipLost unless this broker was still the shard's owner when the call began.

        A MetadataUnavailable error says nothing about ownership.
        """
        if self._lost is not None:
            raise self._lost
        snapshot = await self._read_current()
        if snapshot is None:
            raise OwnershipLost(self.shard_id, None, self.epoch)
        record = snapshot.record
        # Compare only the broker id. A broker that lost its session can keep the shard in the same epoch under a new
        # session, and the record may not have the new session yet.
        if record.epoch != self.epoch or record.owner is None or record.owner.broker_id != self.session.broker_id:
            raise OwnershipLost(self.shard_id, record.owner, record.epoch)

    # Reading records that are not stored under the shard's prefix. All of these raise MetadataUnavailable.

    async def closed_ledger(self, ledger_id: int) -> LedgerRecord | None:
        found = await self._store.get(self._keyspace.ledger(ledger_id))
        return None if found is None else decode_ledger(found.value)

    async def closed_ledgers(self, ledger_ids: Iterable[int]) -> dict[int, LedgerRecord]:
        """Returns the closed ledgers with these ids, omitting ledgers that do not exist."""
        found = await self._get_all([self._keyspace.ledger(ledger_id) for ledger_id in ledger_ids])
        records = [decode_ledger(item.value) for item in found.values() if item is not None]
        return {record.ledger_id: record for record in records}

    async def predates_restore(self, ledger_id: int) -> bool:
        """Returns whether a restore since the ledger's creation may have lost changes. It skips many ledger ids."""
        if (exact := await self._store.get(self._keyspace.exact_since())) is not None:
            return ledger_id < decode_counter(exact.value)
        found = await self._store.get(self._keyspace.counter(COUNTER_LEDGER))
        return found is not None and decode_counter(found.value) - ledger_id >= IDS_SKIPPED

    async def page(self, number: int) -> tuple[Segment, ...]:
        """Reads one page of older segments. Raises PageNotFound."""
        found = await self._store.get(self._keyspace.page(self.shard_id, number))
        if found is None:
            raise PageNotFound(f"no such page of segments: shard=`{self.shard_id}` page=`{number}`")
        return decode_page(found.value)

    # The steps that the module docstring lists.

    def _check_outcome_known(self) -> None:
        if self._outcome_unknown:
            raise OutcomeUnknown(
                f"the outcome of a cancelled change is unknown: load the shard again: shard=`{self.shard_id}`"
            )

    def _adopt(self, snapshot: ShardSnapshot) -> None:
        self._snapshot = snapshot
        self._outcome_unknown = False

    async def _send(self, txn: ShardTxn, silence: _Silence) -> TxnResult | None:
        """Sends the transaction. If there is no response, the outcome is unknown: waits and returns None."""
        before, self._outcome_unknown = self._outcome_unknown, True
        try:
            result = await self._store.txn(txn.compares, txn.operations)
        except MetadataUnavailable:
            await silence.pause(unknown=True)
            return None
        except MetadataError, ValueError:
            self._outcome_unknown = before  # The store rejected this transaction, so it was not applied.
            raise
        self._outcome_unknown = before
        return result

    async def _read(self) -> ShardSnapshot | None:
        return await _read_snapshot(self._store, self._keyspace, self.shard_id)

    async def _read_current(self) -> ShardSnapshot | None:
        """Reads the shard, and confirms with a transaction that the read was not stale. Raises MetadataUnavailable.

        A stale read could name this broker as the owner after another broker has claimed the shard and stored messages.
        """
        for _ in range(VERIFY_ATTEMPTS_MAX):
            found = await self._read()
            if found is not None and found.record.epoch > self.epoch:
                return found  # Epochs only grow, so even a stale record proves that the shard was claimed.
            is_current = unchanged(self._keyspace.shard(self.shard_id), 0 if found is None else found.revision)
            if (await compare_with_present(self._store, self._keyspace, is_current)).succeeded:
                return found
        raise MetadataUnavailable(f"the store keeps returning an outdated record of the shard: shard=`{self.shard_id}`")

    async def _read_outside(self, change: ShardChange) -> Mapping[str, KeyValue | None]:
        return await self._get_all(outside_keys(self._keyspace, self._snapshot, change))

    async def _get_all(self, keys: list[str]) -> dict[str, KeyValue | None]:
        found: dict[str, KeyValue | None] = {}
        for start in range(0, len(keys), READS_AT_ONCE):
            some = keys[start : start + READS_AT_ONCE]
            found.update(zip(some, await asyncio.gather(*(self._store.get(key) for key in some)), strict=True))
        return found

    async def _classify(self, found: ShardSnapshot | None, txn: ShardTxn, silence: _Silence) -> _Verdict:
        """Decides from the shard, read after `txn` was sent, whether `txn` was applied."""
        wanted = wanted_values(self._keyspace.shard_prefix(self.shard_id), txn)
        if found is None:
            deleted = wanted[self._keyspace.shard(self.shard_id)] is None
            return _Verdict.APPLIED if deleted else _Verdict.FOREIGN
        if found.revision == self._snapshot.revision:
            return _Verdict.NOT_YET
        if any(found.values.get(key) != value for key, value in wanted.items()):
            return _Verdict.FOREIGN
        closed = await silence.retry(lambda: self._closed_as_wanted(txn))
        return _Verdict.APPLIED if closed else _Verdict.FOREIGN

    async def _closed_as_wanted(self, txn: ShardTxn) -> bool:
        """Returns whether the closed ledgers match what `txn` writes, ignoring moves to other bookies by repair."""
        prefix = self._keyspace.ledgers_prefix()
        for operation in txn.operations:
            if isinstance(operation, Put) and operation.key.startswith(prefix):
                found = await self._store.get(operation.key)
                wanted = decode_ledger(operation.value)
                if found is None:
                    return False
                stored = decode_ledger(found.value)
                if replace(stored, fragments=wanted.fragments, copy=wanted.copy, racks=wanted.racks) != wanted:
                    return False
        return True


async def read_shards(store: MetadataStore, keyspace: Keyspace, shard_ids: Iterable[int]) -> list[ShardSnapshot]:
    """Returns the existing shards with these ids, ordered by id. Raises MetadataUnavailable.

    Shards with neighbouring ids are fetched with one range read.
    """
    wanted: dict[str, list[int]] = {}
    for shard_id in sorted(set(shard_ids)):
        wanted.setdefault(keyspace.shard_neighbours(shard_id), []).append(shard_id)

    async def read(neighbours: str, ids: list[int]) -> list[ShardSnapshot]:
        items = (await store.range(neighbours if len(ids) > 1 else keyspace.shard_prefix(ids[0]))).items
        parts = [
            parse_snapshot(keyspace, shard_id, [item for item in items if item.key.startswith(prefix)])
            for shard_id, prefix in zip(ids, map(keyspace.shard_prefix, ids), strict=True)
        ]
        return [part for part in parts if part is not None]

    found: list[ShardSnapshot] = []
    groups = list(wanted.items())
    for start in range(0, len(groups), READS_AT_ONCE):
        some = groups[start : start + READS_AT_ONCE]
        for parts in await asyncio.gather(*(read(neighbours, ids) for neighbours, ids in some)):
            found += parts
    return found


class _Silence:
    """The backoff state of one call while the store does not respond."""

    def __init__(
        self, rng: random.Random, sleep: Callable[[float], Awaitable[None]], on_unknown: Callable[[], None] | None
    ) -> None:
        self._backoff = ExponentialBackoff(rng.random)
        self._sleep = sleep
        self._on_unknown = on_unknown

    async def pause(self, *, unknown: bool = False) -> None:
        if unknown and self._on_unknown is not None:
            on_unknown, self._on_unknown = self._on_unknown, None
            on_unknown()
        await self._sleep(self._backoff.next_s())

    async def retry(self, read: Callable[[], Awaitable[T]]) -> T:
        """Retries the read until the store responds."""
        while True:
            try:
                return await read()
            except MetadataUnavailable:
                await self.pause(unknown=True)


async def _read_snapshot(store: MetadataStore, keyspace: Keyspace, shard_id: int) -> ShardSnapshot | None:
    result = await store.range(keyspace.shard_prefix(shard_id))
    return parse_snapshot(keyspace, shard_id, result.items)


def _ack_quorum(ledgers: Iterable[LedgerRecord]) -> int:
    """Returns the highest ack quorum of the ledgers that can confirm entries, or 0 if there are none."""
    return max((ledger.ack_quorum for ledger in ledgers if ledger.state is LedgerState.OPEN), default=0)


def _all_open(ledgers: Iterable[LedgerRecord]) -> bool:
    return all(ledger.state is LedgerState.OPEN for ledger in ledgers)


def _rebase(base: ShardSnapshot, current: ShardSnapshot, change: ShardChange) -> ShardChange:
    """Adapts a change that was computed from the snapshot `base` to the newer snapshot `current`.

    Raises StaleChange if the same record has changed since `base`.
    """
    touched = [ledger.ledger_id for ledger in change.put_ledgers + change.delete_ledgers]
    stale = any(base.ledgers.get(ledger_id) != current.ledgers.get(ledger_id) for ledger_id in touched)
    if change.record == base.record and not change.delete_shard:
        change = replace(change, record=current.record)
    elif current.record != base.record:
        stale = True
    if stale:
        raise StaleChange(f"another change was committed first: shard=`{base.record.shard_id}`")
    return change
