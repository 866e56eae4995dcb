"""The transactions that cut shards and retire them: what they compare, and how large they are."""

import pytest

from magnetar.metadata.model.codec import decode_topic, encode_broker, encode_ledger, encode_shard, encode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    BrokerRegistration,
    CopyReason,
    CopyTask,
    Fragment,
    LayoutShard,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Owner,
    Segment,
    ShardRecord,
    ShardState,
    TopicRecord,
)
from magnetar.metadata.store import OPERATIONS_MAX, Delete, Put, TxnResult
from magnetar.metadata.txns.layouts import LayoutTxn, NewShard, reshard_txn, retire_txn
from magnetar.metadata.txns.shards import ShardChange, ShardSnapshot, ShardTxn, commit_txn, parse_snapshot
from testing.memory_store import MemoryStore

TOPIC = "a/b/c"
KEYS = Keyspace("test")
BOOKIES = ("v", "w", "x", "y", "z")


def ledger(ledger_id: int, shard_id: int, state: LedgerState = LedgerState.OPEN) -> LedgerRecord:
    return LedgerRecord(
        ledger_id, shard_id, LedgerPurpose.DATA, state, 1, b"token", 3, 2, (Fragment(0, BOOKIES),), last_entry=3
    )


class Topic:
    """A topic whose shards have an open ledger and one linked ahead, in a store."""

    def __init__(self, *parents: int) -> None:
        self.store = MemoryStore()
        self.parents = parents
        self.owner = Owner("b", 0)
        self.revision = 0
        self.record = TopicRecord(TOPIC, 1, tuple(LayoutShard(one, 0, 9, ShardState.OPEN) for one in parents))

    async def begin(self) -> None:
        session = await self.store.txn([], [Put(KEYS.broker("b"), encode_broker(BrokerRegistration("b", "")))])
        self.owner = Owner("b", session.revision)
        self.revision = (await self.store.txn([], [Put(KEYS.topic(TOPIC), encode_topic(self.record))])).revision
        for one in self.parents:
            record = ShardRecord(
                one,
                TOPIC,
                ShardState.OPEN,
                1,
                self.owner,
                0,
                9,
                segments=(Segment(one * 10, 0),),
                next_ledger=one * 10 + 1,
            )
            linked = [ledger(one * 10, one), ledger(one * 10 + 1, one)]
            puts = [Put(KEYS.shard_ledger(one, each.ledger_id), encode_ledger(each)) for each in linked]
            await self.store.txn([], [Put(KEYS.shard(one), encode_shard(record)), *puts])

    async def snapshot(self, shard_id: int) -> ShardSnapshot:
        found = parse_snapshot(KEYS, shard_id, (await self.store.range(KEYS.shard_prefix(shard_id))).items)
        assert found is not None
        return found

    async def seal(self, shard_id: int) -> ShardTxn:
        snapshot = await self.snapshot(shard_id)
        data, ahead = (snapshot.ledgers[shard_id * 10 + i] for i in (0, 1))
        sealed = ShardRecord(
            shard_id, TOPIC, ShardState.SEALED, 1, self.owner, 0, 9, segments=(Segment(data.ledger_id, 0, 1, 4, 40),)
        )
        copies = tuple(
            CopyTask(data.ledger_id, slot, slot, CopyReason.UNREPLICATED, created_us=5)
            for slot in BOOKIES[: len(BOOKIES) - 1]
        )
        change = ShardChange(
            sealed, put_ledgers=(data.with_state(LedgerState.CLOSED),), delete_ledgers=(ahead,), put_copies=copies
        )
        return commit_txn(KEYS, snapshot, change, {}, b"")

    def child(self, shard_id: int) -> NewShard:
        record = ShardRecord(
            shard_id, TOPIC, ShardState.OPEN, 1, self.owner, 0, 9, self.parents, 4, (Segment(shard_id * 10, 4),)
        )
        return NewShard(record, ledger(shard_id * 10, shard_id))

    async def cut(self, *children: int) -> LayoutTxn:
        after = TopicRecord(TOPIC, 2, tuple(LayoutShard(one, 0, 9, ShardState.OPEN) for one in children))
        parents = [await self.seal(one) for one in self.parents]
        return reshard_txn(KEYS, self.revision, after, parents, [self.child(one).creation(KEYS) for one in children])

    async def send(self, txn: LayoutTxn) -> TxnResult:
        return await self.store.txn(txn.compares, txn.operations)


@pytest.mark.parametrize(("parents", "children"), [((1,), tuple(range(2, 10))), ((1, 2, 3, 4), (5,))])
async def test_the_largest_cuts_fit_into_one_transaction(parents: tuple[int, ...], children: tuple[int, ...]) -> None:
    topic = Topic(*parents)
    await topic.begin()
    txn = await topic.cut(*children)
    assert len(txn.operations) <= OPERATIONS_MAX
    assert (await topic.send(txn)).succeeded
    for one in parents:
        after = await topic.snapshot(one)
        assert (after.record.state, after.ledgers) == (ShardState.SEALED, {})
    for one in children:
        born = await topic.snapshot(one)
        assert (born.record.owner, list(born.ledgers)) == (topic.owner, [one * 10])
        assert await topic.store.get(KEYS.owned(topic.owner, one)) is not None
        assert len((await topic.store.range(KEYS.index_prefix("v"))).items) >= len(children)


@pytest.mark.parametrize("changed", ["topic", "parent", "parent's ledger", "child", "session"])
async def test_a_cut_is_refused_if_any_record_has_changed(changed: str) -> None:
    topic = Topic(1)
    await topic.begin()
    txn = await topic.cut(2, 3)
    key = {
        "topic": KEYS.topic(TOPIC),
        "parent": KEYS.shard(1),
        "parent's ledger": KEYS.shard_ledger(1, 11),
        "child": KEYS.shard(3),
        "session": KEYS.broker("b"),
    }[changed]
    found = await topic.store.get(key)
    if changed == "session":
        await topic.store.txn([], [Delete(key)])
    await topic.store.txn([], [Put(key, b"" if found is None else found.value)])
    assert not (await topic.send(txn)).succeeded
    stored = await topic.store.get(KEYS.topic(TOPIC))
    assert stored is not None
    assert decode_topic(stored.value).layout_epoch == 1


async def test_a_retired_shard_goes_with_what_subscriptions_noted_about_it() -> None:
    topic = Topic(1)
    await topic.begin()
    done = await topic.send(await topic.cut(2))
    await topic.store.txn([], [Put(KEYS.drained(1, 5), b""), Put(KEYS.drained(10, 5), b"")])
    snapshot = await topic.snapshot(1)
    closed = await topic.store.get(KEYS.ledger(10))
    gone = ShardChange(snapshot.record, delete_ledgers=(ledger(10, 1),), delete_shard=True)
    deletion = commit_txn(KEYS, snapshot, gone, {KEYS.ledger(10): closed}, b"")
    after = TopicRecord(TOPIC, 3, (LayoutShard(2, 0, 9, ShardState.OPEN),))
    assert (await topic.send(retire_txn(KEYS, done.revision, after, deletion))).succeeded
    assert await topic.store.get(KEYS.shard(1)) is None
    left = (await topic.store.range(KEYS.drained_prefix())).items
    assert [item.key for item in left] == [KEYS.drained(10, 5)]
