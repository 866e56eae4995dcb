"""Of two requests that contradict each other, the store applies one."""

from dataclasses import replace

import pytest

from magnetar.metadata.model.codec import decode_drained, encode_subscription, encode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Anchor, Drained, SubscriptionRecord, SubscriptionType, TopicRecord
from magnetar.metadata.store import Put
from magnetar.metadata.txns.subscriptions import drained_txn, seek_txn, sought
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("test")
TOPIC = TopicRecord("public/default/orders", 4, ())
RECORD = SubscriptionRecord(TOPIC.topic, "audit", 7, SubscriptionType.STREAM, Anchor.EARLIEST, 10, 1)
SHARD, LEFT = 12, Drained(0, b"\1")


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


async def put(store: MemoryStore, key: str, value: bytes = b"") -> int:
    return (await store.txn([], [Put(key, value)])).revision


async def written(store: MemoryStore, shard_revision: int, drained_revision: int, record: Drained) -> int:
    """The new revision of the record; 0: it was refused."""
    result = await store.txn(*drained_txn(KEYSPACE, SHARD, 7, shard_revision, drained_revision, record))
    return result.revision if result.succeeded else 0


async def test_a_replaced_owner_cannot_say_that_a_shard_is_drained(store: MemoryStore) -> None:
    shard_revision = await put(store, KEYSPACE.shard(SHARD))
    await put(store, KEYSPACE.shard(SHARD), b"claimed")
    assert not await written(store, shard_revision, 0, Drained())
    assert await store.get(KEYSPACE.drained(SHARD, 7)) is None


async def test_a_late_request_does_not_undo_that_messages_are_left_again(store: MemoryStore) -> None:
    """The owner got no answer when it wrote that nothing is left. Then the shard was sought."""
    shard_revision = await put(store, KEYSPACE.shard(SHARD))
    assert await written(store, shard_revision, 0, LEFT)
    assert not await written(store, shard_revision, 0, Drained())
    found = await store.get(KEYSPACE.drained(SHARD, 7))
    assert found is not None
    assert decode_drained(found.value) == LEFT


def test_a_seek_starts_the_subscription_over_in_the_present_layout() -> None:
    after = sought(RECORD, TOPIC, Anchor.LATEST, b"mark", 99)
    assert after == replace(RECORD, start=Anchor.LATEST, layout_epoch=4, begun_us=99, seeks=1, seek_marks=(b"mark",))


@pytest.mark.parametrize("changed", ["topic", "subscription"])
async def test_a_seek_is_refused_once_the_topic_was_cut_or_the_subscription_has_changed(
    store: MemoryStore, changed: str
) -> None:
    keys = {"topic": KEYSPACE.topic(TOPIC.topic), "subscription": KEYSPACE.subscription(TOPIC.topic, "audit")}
    values = {"topic": encode_topic(TOPIC), "subscription": encode_subscription(RECORD)}
    revisions = {kind: await put(store, keys[kind], values[kind]) for kind in keys}
    txn = seek_txn(
        KEYSPACE, revisions["subscription"], revisions["topic"], sought(RECORD, TOPIC, Anchor.EARLIEST, b"m", 1)
    )
    await put(store, keys[changed], values[changed])
    assert not (await store.txn(*txn)).succeeded
