"""A queue's backlog is counted by key, on request and within limits."""

import asyncio
import random
from collections import Counter

import pytest

from magnetar.broker.stats import backlog_by_key
from magnetar.client import NotAuthorized, connect
from magnetar.managed_log.errors import ReadFailed
from magnetar.v1.admin_pb2 import BacklogByKey, SlotBacklog
from magnetar.wire.slots import slot_of
from testing.broker_world import PATIENCE_S, TOPIC
from testing.open_transaction import OpenTransaction
from testing.shared_broker import shared

__all__ = ["shared"]


@pytest.fixture
async def client(broker, monkeypatch):
    monkeypatch.setattr(backlog_by_key, "STEP_S", PATIENCE_S)
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, "work", type="queue")
        yield client


async def publish(client, *batches):
    async with client.producer(TOPIC) as producer:
        for keys in batches:
            await asyncio.gather(*(producer.send(b"x", key=key) for key in keys))


async def counted(client, name="work", **options):
    return (await client.admin.subscriptions.describe(TOPIC, name, by_key=True, **options)).by_key


def by_key(found):
    return {one.key: one.messages for one in found.slots}


@pytest.mark.parametrize("seed", range(2))
async def test_the_counts_are_those_of_the_unacknowledged_messages_also_across_a_split(client, monkeypatch, seed):
    monkeypatch.setattr(backlog_by_key, "STRETCH_MESSAGES_MIN", 7)
    monkeypatch.setattr(backlog_by_key, "READ_BYTES", 2_000)
    rng, left = random.Random(seed), Counter()

    async def publish_some():
        batches = [rng.choices("abcdef", range(1, 7), k=rng.choice([1, 1, 3, 80])) for _ in range(12)]
        left.update(key for keys in batches for key in keys)
        await publish(client, *batches)

    await publish_some()
    async with client.queue_consumer(TOPIC, subscription="work") as consumer:
        done = rng.sample([await consumer.receive() for _ in range(left.total())], left.total() // 2)
        await asyncio.gather(*map(consumer.ack, done))
    left -= Counter(one.key for one in done)
    await client.admin.topics.split(TOPIC)
    await publish_some()
    found = await counted(client)
    assert (by_key(found), found.counted_messages, found.is_complete) == (left, left.total(), True)
    assert [one.messages for one in found.slots] == sorted(left.values(), reverse=True)
    assert [one.slot for one in found.slots] == [slot_of(one.key.encode()) for one in found.slots]


async def test_the_messages_of_an_aborted_transaction_are_not_counted(client):
    await publish(client, ["acme"])
    async with client.producer(TOPIC) as producer:
        stored = await OpenTransaction.begin(client, lambda transaction: transaction.send(producer, b"x", key="gone"))
        assert not (await counted(client)).is_complete
        await stored.abort()
    await publish(client, ["acme"])
    while not (found := await counted(client)).is_complete:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert by_key(found) == {"acme": 2}


async def test_only_the_largest_slots_are_named_and_keys_that_share_one_count_together(client):
    twin = next(key for number in range(10**6) if slot_of((key := f"t{number}").encode()) == slot_of(b"acme"))
    await publish(client, ["acme", twin, "acme", *(f"k{number}" for number in range(20))])
    found = await counted(client)
    assert (len(found.slots), found.counted_messages, found.is_complete) == (10, 23, True)
    assert (found.slots[0].key in ("acme", twin), found.slots[0].messages) == (True, 3)


async def test_a_partial_count_says_so_and_covers_old_and_new_messages(client, monkeypatch):
    await publish(client, *([key] for key in ["old"] * 10 + ["new"] * 10))
    for name, value in (("READ_BYTES_MAX", 500), ("READ_BYTES", 1), ("STRETCH_MESSAGES_MIN", 10)):
        monkeypatch.setattr(backlog_by_key, name, value)
    found = await counted(client)
    assert (set(by_key(found)), found.is_complete) == ({"old", "new"}, False)
    assert found.counted_messages == sum(by_key(found).values()) < 20


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_read_that_fails_or_hangs_makes_the_count_partial(broker, client, monkeypatch, hangs):
    async def read(*_, **__):
        if hangs:
            await asyncio.Event().wait()
        raise ReadFailed("no bookie responds")

    await publish(client, ["acme"])
    [shard] = broker.served
    monkeypatch.setattr(backlog_by_key, "STEP_S", 0.01)
    monkeypatch.setattr(type(shard.log), "read", read)
    assert await backlog_by_key.count_by_key(shard, "work", 1 << 20) == BacklogByKey(is_complete=False)


def test_a_slot_that_a_parent_or_child_may_have_left_out_makes_the_count_partial():
    def part(*slots):
        return BacklogByKey(slots=[SlotBacklog(slot=slot, messages=1) for slot in slots], is_complete=True)

    def is_complete(*parts, share_slots=False):
        return backlog_by_key.merged(parts, has_all_shards=True, share_slots=share_slots).is_complete

    assert is_complete(part(*range(10)), part(11))
    assert not is_complete(part(*range(10)), part(11), share_slots=True)
    assert not is_complete(part(1), None)


async def test_binary_and_missing_keys_are_told_apart_and_a_long_text_stays_a_text(client):
    await publish(client, [b"\xff"] * 3, ["a" + "é" * 500] * 2, [None])
    found = [(one.key, one.is_key_cut) for one in (await counted(client)).slots]
    assert found == [(b"\xff", False), ("a" + "é" * 127, True), (None, False)]


async def test_nothing_is_counted_without_a_request_or_for_a_stream(client):
    await client.admin.subscriptions.create(TOPIC, "audit", type="stream")
    empty = await counted(client)
    assert (empty.slots, empty.is_complete) == ((), True)
    await publish(client, ["acme"])
    assert (await client.admin.subscriptions.describe(TOPIC, "work")).by_key is None
    assert await counted(client, "audit") is None


async def test_keys_need_the_permission_to_consume_the_subscription(shared):
    await shared.admin.topics.create(TOPIC)
    await shared.admin.subscriptions.create(TOPIC, "work")
    await shared.admin.access.grant("token:producer", TOPIC, "produce")
    await shared.admin.access.grant("token:other", TOPIC, "consume", subscriptions="other")
    for holder in ("producer", "other"):
        with pytest.raises(NotAuthorized):
            await counted(await shared.native(await shared.token(holder)))
