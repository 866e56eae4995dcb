"""The transaction ids in one shard of the internal topic. The shard's owner is their coordinator.

Rules:

1. Requests for one id are handled one at a time, and each sees a durable record. A request that is cancelled during
   its write still blocks the next request until that write has ended.
2. The coordinator acts on a record only once it is durable. It then starts the timeout of an open transaction, or
   *settles* a decided transaction by sending the outcome to the *participants*, which are the transaction's shards.
3. An outcome is kept until every participant has stored it. Until then the id is not forgotten and cannot begin its
   next transaction. A participant can therefore treat a forgotten transaction as aborted.
4. A new coordinator settles the latest transaction of each id again, unless the record's list of participants has been
   cleared. The list is cleared in the background, so that a commit waits for only one write to this shard.
5. The broker keeps the shard loaded while a transaction is open or unsettled, or while a list of participants still has
   to be cleared.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice

from magnetar.node.rpc import RpcError
from magnetar.runtime.shielding import shield
from magnetar.runtime.supervisor import Work
from magnetar.shard.shard import ServedShard
from magnetar.shard.state_table import KEYS_MAX, StateLog
from magnetar.transactions.metrics import TransactionMetrics
from magnetar.transactions.records import (
    TIMEOUT,
    Participant,
    State,
    TransactionRecord,
    aborted_by_broker,
    decode_record,
    encode_record,
    is_expired,
    recovered_time_left_s,
)
from magnetar.v1 import transactions_pb2 as pb
from magnetar.wire.tags import ID_RANDOM_BYTES, new_id

SETTLE_S = 2.0
"""How long a response waits for the participants after a decision."""

RETRY_S = 1.0
CLEAR_AFTER_S = 5.0
EXPIRE_EVERY_S = 60.0
RETURN_S = 60.0
"""For this long after the shard is loaded, idle ids of Kafka producers are kept, so that the producers can return."""

RECORDS_AT_ONCE = 2_000
"""The maximum number of records that are decoded without yielding, or cleared or forgotten in one write."""


@dataclass(frozen=True, slots=True)
class CoordinatorParts:
    """What the id shards of a broker share.

    Attributes:
        settle: Sends the outcome of a transaction to a set of participants, and removes each participant from the set
            once it has stored the outcome. Returns when the set is empty.
    """

    settle: Callable[[bytes, bool, set[Participant]], Awaitable[None]]
    next_opening: Callable[[], int]
    now_us: Callable[[], int]
    rng: random.Random
    metrics: TransactionMetrics


class IdShard:
    """Stores the records of one shard's ids, aborts their transactions on timeout, and settles them.

    Attributes:
        records: The durable records, by id. Only this class changes them.
    """

    def __init__(self, shard: ServedShard, parts: CoordinatorParts) -> None:
        self.shard = shard
        self.records: dict[bytes, TransactionRecord] = {}
        self.now_us = parts.now_us
        self._parts = parts
        self._state = StateLog(shard, parts.next_opening)
        self._loop = asyncio.get_running_loop()
        self._names: dict[str, bytes] = {}
        self._locks: dict[bytes, asyncio.Lock] = {}
        self._requests: Counter[bytes] = Counter()
        self._writes: dict[bytes, asyncio.Future[None]] = {}
        self._deadlines: dict[bytes, float] = {}
        self._unsettled: dict[bytes, set[Participant]] = {}
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        """For each open or unsettled transaction, the task that times it out or settles it."""
        self._to_clear: dict[bytes, None] = {}
        self._clearing: asyncio.TimerHandle | None = None
        self._loaded_at = self._loop.time()
        self._expired_at = -math.inf
        self._has_ended = False
        self.loading = asyncio.create_task(self._load(), name=f"load transaction ids {shard.shard_id}")
        self.loading.add_done_callback(lambda done: done.cancelled() or done.exception())

    async def _load(self) -> None:
        await self._state.load()
        for count, value in enumerate(self._state.table.values(), 1):
            record = decode_record(pb.TransactionRecord.FromString(value))
            self.records[record.id] = record
            if record.name:
                self._names[record.name] = record.id
            if count % RECORDS_AT_ONCE == 0:
                await asyncio.sleep(0)
        for record in self.records.values():
            if record.state is State.OPEN:
                self._start_timeout(record, recovered_time_left_s(record, self.now_us()))
            elif record.participants:
                self._start_settling(record, record.participants)

    def end(self) -> None:
        """Stops all work, because the shard was released."""
        self._has_ended = True
        for task in (self.loading, *self._tasks.values()):
            task.cancel()
        if self._clearing is not None:
            self._clearing.cancel()

    # --- facts ---

    def find(self, name: str) -> TransactionRecord | None:
        """Returns the record of a Kafka producer's transactional.id."""
        return self.records.get(self._names.get(name, b""))

    def busy(self) -> list[TransactionRecord]:
        """Returns the records of the transactions that are open or unsettled."""
        return [self.records[transaction_id] for transaction_id in (*self._deadlines, *self._unsettled)]

    def is_settled(self, transaction_id: bytes) -> bool:
        """Returns whether the id may begin its next transaction."""
        return transaction_id not in self._deadlines and transaction_id not in self._unsettled

    def unsettled(self, transaction_id: bytes) -> frozenset[Participant]:
        """Returns the participants that have not stored an outcome of the id's latest transaction."""
        if transaction_id in self._deadlines:
            return self.records[transaction_id].participants
        return frozenset(self._unsettled.get(transaction_id, ()))

    def time_left_s(self, transaction_id: bytes) -> float:
        """Returns the time until the id's open transaction is aborted, or 0."""
        return max(0.0, self._deadlines.get(transaction_id, -math.inf) - self._loop.time())

    async def wait_settled(self, transaction_id: bytes, timeout_s: float = SETTLE_S) -> bool:
        """Waits until the id's decided transaction is settled, and returns whether it is."""
        if transaction_id in self._unsettled and (task := self._tasks.get(transaction_id)) is not None:
            await asyncio.wait({task}, timeout=timeout_s)
        return self.is_settled(transaction_id)

    async def check_newest(self) -> None:
        """Verifies that this broker still owns the shard. Raises RpcError.

        Call it before sending a response for which nothing was written, because a write would have detected a new
        owner. Without this check, a replaced coordinator could report an id that is still in use as forgotten.
        """
        await self.shard.confirm_owner()
        self.shard.check_served()

    # --- changes ---

    def new_id(self, slot: int) -> bytes:
        return new_id(slot, self._parts.rng.randbytes(ID_RANDOM_BYTES))

    @asynccontextmanager
    async def locked(self, transaction_id: bytes) -> AsyncIterator[TransactionRecord | None]:
        """Locks the id against other requests, and yields its record. Raises RpcError if the shard was released."""
        self._requests[transaction_id] += 1
        try:
            async with self._locks.setdefault(transaction_id, asyncio.Lock()):
                if (write := self._writes.get(transaction_id)) is not None:
                    await asyncio.wait({write})
                self.shard.check_served()
                yield self.records.get(transaction_id)
        finally:
            self._requests[transaction_id] -= 1
            if not self._requests[transaction_id]:
                del self._requests[transaction_id], self._locks[transaction_id]

    @asynccontextmanager
    async def locked_name(self, name: str) -> AsyncIterator[tuple[bytes, TransactionRecord | None]]:
        """Like `locked`, for a transactional.id.

        An unknown name gets a new id. That id is kept only if the caller stores a record for it.

        The id is random, so that a name that was forgotten and is used again does not repeat its earlier tags.
        """
        transaction_id = self._names.setdefault(name, self.new_id(self.shard.first_slot))
        try:
            async with self.locked(transaction_id) as record:
                yield transaction_id, record
        finally:
            self._drop_name(name, transaction_id)

    def _drop_name(self, name: str, transaction_id: bytes) -> None:
        if not any(transaction_id in known for known in (self.records, self._requests, self._writes)):
            self._names.pop(name, None)

    async def store(self, record: TransactionRecord) -> None:
        """Stores the record of a locked id. It is durable on return.

        Raises:
            RpcError: The record may or may not be stored.
        """
        before = self.records.get(record.id)
        if before is None:
            self._forget_idle()
        elif record.number != before.number:
            assert self.is_settled(record.id), "the record would forget an outcome that a participant still needs"
        else:
            assert not before.is_decided or record.state is before.state, "a decision is final"
        await shield(self._put({record.id: replace(record, used_us=self.now_us())}))

    async def forget(self, transaction_id: bytes) -> None:
        """Deletes the record of a locked id whose transaction is settled. Raises RpcError."""
        assert self.is_settled(transaction_id)
        await shield(self._put({transaction_id: None}))

    def _put(self, changes: Mapping[bytes, TransactionRecord | None]) -> asyncio.Future[None]:
        write = self._state.put(
            {key: None if one is None else encode_record(one).SerializeToString() for key, one in changes.items()}
        )
        self._writes.update(dict.fromkeys(changes, write))
        write.add_done_callback(partial(self._written, changes))
        return write

    def _written(self, changes: Mapping[bytes, TransactionRecord | None], write: asyncio.Future[None]) -> None:
        for transaction_id, record in changes.items():
            del self._writes[transaction_id]
            if write.exception() is not None:
                continue  # A write fails only if the shard is released, and `locked` then admits no more requests.
            if record is None:
                self._drop_name(self.records.pop(transaction_id).name, transaction_id)
            else:
                before, self.records[transaction_id] = self.records.get(transaction_id), record
                self._follow(record, before if before is not None and before.number == record.number else None)

    # --- what follows from a record ---

    def _follow(self, record: TransactionRecord, before: TransactionRecord | None) -> None:
        """Acts on a durable record. `before` is the previous record of the same transaction, if there is one."""
        if record.state is State.OPEN and before is None:
            self._start_timeout(record, record.timeout_ms / 1000)
        elif record.is_decided and (before is None or not before.is_decided):
            self._parts.metrics.ended[record.reported_cause or record.state.name.lower()].inc()
            self._deadlines.pop(record.id, None)
            if (timeout := self._tasks.pop(record.id, None)) is not None:
                timeout.cancel()
            self._start_settling(record, record.participants)
        elif record.is_decided and before is not None:
            self._start_settling(record, record.participants - before.participants)

    def _spawn(self, transaction_id: bytes, work: Work, name: str) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            self.shard.readers -= 1
            if self._tasks.get(transaction_id) is task:
                del self._tasks[transaction_id]

        if self._has_ended:
            return
        self.shard.readers += 1
        self._tasks[transaction_id] = self.shard.log.tasks.keep_running(work, name, transaction=transaction_id.hex())
        self._tasks[transaction_id].add_done_callback(ended)

    def _start_timeout(self, record: TransactionRecord, wait_s: float) -> None:
        self._deadlines[record.id] = self._loop.time() + wait_s
        self._spawn(record.id, partial(self._time_out, record.id), "time out a transaction")

    async def _time_out(self, transaction_id: bytes) -> None:
        """Aborts the transaction at its deadline. Any decision cancels this task."""
        await asyncio.sleep(self._deadlines[transaction_id] - self._loop.time())
        while True:
            with suppress(RpcError):
                async with self.locked(transaction_id) as record:
                    assert record is not None
                    await self.store(aborted_by_broker(record, TIMEOUT))
            await asyncio.sleep(RETRY_S)

    def _start_settling(self, record: TransactionRecord, participants: frozenset[Participant]) -> None:
        if record.id in self._unsettled:
            self._unsettled[record.id] |= participants
        elif participants:
            self._unsettled[record.id] = set(participants)
            self._spawn(record.id, partial(self._settle, record), "settle a transaction")

    async def _settle(self, record: TransactionRecord) -> None:
        began, is_committed = self._loop.time(), record.state is State.COMMITTED
        await self._parts.settle(record.tag, is_committed, self._unsettled[record.id])
        del self._unsettled[record.id]
        if is_committed:
            self._parts.metrics.commit_seconds.observe(self._loop.time() - began)
        self._to_clear[record.id] = None
        if self._clearing is None:
            self.shard.readers += 1
            self._clearing = self._loop.call_later(CLEAR_AFTER_S, self._clear_settled)

    # --- upkeep ---

    def _is_idle(self, transaction_id: bytes) -> bool:
        is_in_use = transaction_id in self._requests or transaction_id in self._writes
        return not is_in_use and self.is_settled(transaction_id)

    def _clear_settled(self) -> None:
        """Removes the participants from the records of settled transactions.

        If that write fails, the next coordinator settles these transactions again.
        """
        cleared = {}
        for transaction_id in list(islice(self._to_clear, RECORDS_AT_ONCE)):
            del self._to_clear[transaction_id]
            if (record := self.records.get(transaction_id)) is not None and self._is_idle(transaction_id):
                cleared[transaction_id] = replace(record, participants=frozenset())
        self._clearing = self._loop.call_later(RETRY_S, self._clear_settled) if self._to_clear else None
        if self._clearing is None:
            self.shard.readers -= 1
        if cleared:
            with suppress(RpcError):
                self._put(cleared)

    def _forget_idle(self) -> None:
        """Deletes ids that have been idle for too long.

        This runs when an id is created, because only new ids make the table grow.
        """
        now, now_us = self._loop.time(), self.shard.log.age_time_us()
        if now < self._expired_at + EXPIRE_EVERY_S:
            return
        is_crowded, spares_named = len(self.records) >= KEYS_MAX, now < self._loaded_at + RETURN_S
        expired = (
            record.id
            for record in self.records.values()
            if is_expired(record, now_us, is_crowded=is_crowded)
            and not (record.name and spares_named)
            and self._is_idle(record.id)
        )
        deleted: dict[bytes, TransactionRecord | None] = dict.fromkeys(islice(expired, RECORDS_AT_ONCE))
        if len(deleted) < RECORDS_AT_ONCE:
            self._expired_at = now
        if deleted:
            self._put(deleted)
