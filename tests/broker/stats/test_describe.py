"""Descriptions of ledgers that change while they are read."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from magnetar.broker.stats.describe import oldest_age_s
from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import encode_ledger
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Fragment, LedgerPurpose, LedgerRecord, LedgerState, SubscriptionType
from magnetar.metadata.store import Delete, Put
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("magnetar")
OPEN = LedgerRecord(
    ledger_id=5, shard_id=1, purpose=LedgerPurpose.DATA, state=LedgerState.OPEN, epoch=1, token=b"token-0123456789",
    write_quorum=3, ack_quorum=2, fragments=(Fragment(0, ("a", "b", "c")),),
)  # fmt: skip


async def test_a_ledger_that_is_closed_while_it_is_looked_for_is_found() -> None:
    async with FaultyStore(MemoryStore()) as store:

        async def close(key: str) -> None:
            """Right after the ledger was looked up among the closed ones."""
            if key == KEYSPACE.ledger(5):
                store.after_get = None
                closed = encode_ledger(replace(OPEN, state=LedgerState.CLOSED, last_entry=0, length=1))
                await store.txn([], [Delete(KEYSPACE.shard_ledger(1, 5)), Put(KEYSPACE.ledger(5), closed)])

        store.after_get = close
        await store.txn([], [Put(KEYSPACE.shard_ledger(1, 5), encode_ledger(OPEN))])
        found = await ClusterRecords(store, KEYSPACE).ledger(5)
        assert found is not None
        assert found[0].state is LedgerState.CLOSED
        assert await ClusterRecords(store, KEYSPACE).ledger(6) is None


class TrimmedMeanwhile:
    """A log whose first ten messages are trimmed while the time of the first is read."""

    start_offset, end_offset = 0, 20

    def __init__(self, cursor: Any) -> None:
        self.cursors = {"s": cursor}
        self.archive = SimpleNamespace(is_cold=lambda offset: False)

    async def publish_time_of(self, offset: int) -> int:
        if offset < 10:
            self.start_offset = 10
            raise OffsetTrimmed(offset, 10)
        return offset * 1_000_000


async def test_the_oldest_message_may_be_trimmed_while_its_age_is_read() -> None:
    cursor = Cursor("s", 1, SubscriptionType.QUEUE, floor=0)
    shard: Any = SimpleNamespace(log=TrimmedMeanwhile(cursor))
    assert await oldest_age_s("s", shard, 60_000_000) == 50.0
