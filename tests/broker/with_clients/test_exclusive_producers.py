"""One producer takes a topic over, and all other producers are fenced."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest

from magnetar.client import LATEST, Client, InvalidArgument, OperationRefused, ProducerFenced, connect
from magnetar.managed_log.log import ManagedLog
from magnetar.node.rpc import RpcError
from magnetar.v1 import common_pb2
from testing.broker_world import PATIENCE_S, eventually
from testing.open_transaction import OpenTransaction

TOPIC = "public/default/ledger"
KEYS = [f"key{number}" for number in range(8)]


@pytest.fixture
async def client(broker) -> AsyncIterator[Client]:
    async with connect(broker.address) as client:
        await client.admin.topics.create(TOPIC, shards=2)
        yield client


async def stored(client: Client) -> list[bytes]:
    async with client.reader(TOPIC, stop=LATEST) as reader:
        return sorted([message.payload async for message in reader])


async def assert_fenced_at_every_shard(client: Client) -> None:
    for key in KEYS:
        with pytest.raises(ProducerFenced, match="magnetar topics share"):
            async with client.producer(TOPIC) as plain:
                await plain.send(b"intruder", key=key)


@pytest.mark.parametrize("earlier", ["shared", "exclusive"])
async def test_opening_fences_earlier_producers_before_anything_is_sent(client, earlier):
    async with client.producer(TOPIC, access=earlier) as first:
        await first.send_many([b"first"] * len(KEYS), KEYS)
        async with client.producer(TOPIC, access="exclusive") as second:
            with pytest.raises(ProducerFenced):
                await first.send(b"late", key=KEYS[0])
            await second.send(b"second")
    await assert_fenced_at_every_shard(client)
    assert await stored(client) == [b"first"] * len(KEYS) + [b"second"]
    assert (await client.admin.topics.describe(TOPIC)).exclusive


async def test_a_fenced_leader_is_told_to_stop(client):
    async with client.producer(TOPIC, access="exclusive") as old, client.producer(TOPIC, access="exclusive"):
        with pytest.raises(ProducerFenced, match="stop publishing"):
            await old.send(b"late")


async def test_a_new_leader_sees_the_outcome_of_the_transaction_that_its_predecessor_left_open(client):
    async def load() -> dict:
        async with client.table(TOPIC) as table:
            return dict(table)

    async with client.producer(TOPIC, access="exclusive") as old:
        stored = await OpenTransaction.begin(client, lambda tx: tx.send(old, b"old", key="k"))
        async with client.producer(TOPIC, access="exclusive"):
            loading = asyncio.create_task(load())
            assert not (await asyncio.wait({loading}, timeout=0.1))[0]
            await stored.commit()
            assert await loading == {"k": b"old"}


async def test_opening_waits_for_the_batches_in_flight(client, monkeypatch):
    held, append = [], ManagedLog.append
    async with client.producer(TOPIC) as plain:
        await plain.send(b"early", key="k")
        with monkeypatch.context() as patch:
            patch.setattr(ManagedLog, "append", lambda *arguments: held.append(arguments))
            receipt = plain.send_nowait(b"in flight", key="k")
            await eventually(lambda: bool(held))
        exclusive = client.producer(TOPIC, access="exclusive")
        opening = asyncio.create_task(exclusive.__aenter__())
        assert not (await asyncio.wait([opening], timeout=0.3))[0]
        append(*held[0])
        await opening
        assert await stored(client) == [b"early", b"in flight"]
        await receipt
        await exclusive.close()


async def test_the_topic_stays_exclusive_after_a_crash_and_after_splits(cluster, broker, client):
    async with client.producer(TOPIC, access="exclusive") as producer:
        await client.admin.topics.split(TOPIC, key=KEYS[0])
        await assert_fenced_at_every_shard(client)
        await producer.send_many([b"mine"] * len(KEYS), KEYS)
    await cluster.kill(broker)
    await cluster.end_session(broker)
    async with connect((await cluster.start_broker("broker1")).address) as later:
        await assert_fenced_at_every_shard(later)
        assert await stored(later) == [b"mine"] * len(KEYS)


async def test_sharing_admits_all_producers_and_fences_the_exclusive_one(client):
    async with client.producer(TOPIC, access="exclusive") as exclusive:
        assert await client.admin.topics.share(TOPIC, dry_run=True)
        await assert_fenced_at_every_shard(client)
        assert await client.admin.topics.share(TOPIC)
        assert not await client.admin.topics.share(TOPIC)
        async with client.producer(TOPIC) as plain:
            await plain.send_many([b"plain"] * len(KEYS), KEYS)
        with pytest.raises(ProducerFenced, match="no longer exclusive"):
            await exclusive.send(b"late")
    assert await stored(client) == [b"plain"] * len(KEYS)


async def test_a_delayed_request_changes_nothing(broker, client):
    records = broker.topics.exclusivity
    first = await records.claim(TOPIC, 0, lambda: None)
    async with client.producer(TOPIC, access="exclusive") as producer:
        assert (await records.claim(TOPIC, first.epoch, lambda: None)).is_outdated
        assert (await records.share(TOPIC, first.epoch)).is_outdated
        await assert_fenced_at_every_shard(client)
        await producer.send(b"still mine")


async def test_only_the_first_claim_needs_the_admin_permission(broker, client):
    def deny() -> None:
        raise RpcError(common_pb2.ERROR_REASON_NOT_AUTHORIZED, "not an admin")

    records = broker.topics.exclusivity
    with pytest.raises(RpcError, match="not an admin"):
        await records.claim(TOPIC, 0, deny)
    first = await records.claim(TOPIC, 0, lambda: None)
    assert (await records.claim(TOPIC, first.epoch, deny)).epoch > first.epoch


async def test_a_named_exclusive_producer_stores_each_number_once(client):
    for _ in range(2):
        async with client.producer(TOPIC, name="leader", access="exclusive") as producer:
            await producer.send_many([b"a", b"b"], sequence=0)
    assert await stored(client) == [b"a", b"b"]


@pytest.mark.slow
async def test_scheduled_messages_wait_until_the_topic_is_shared(client):
    async with client.producer(TOPIC, access="exclusive") as exclusive:
        with pytest.raises(InvalidArgument, match="cannot schedule"):
            await exclusive.send(b"never", deliver_after=timedelta(seconds=1))
    async with client.producer(TOPIC) as plain:
        await plain.send(b"scheduled", deliver_after=timedelta(seconds=0.1))
    async with client.reader(TOPIC) as reader:
        receiving = asyncio.create_task(anext(aiter(reader)))
        assert not (await asyncio.wait([receiving], timeout=1))[0]
        await client.admin.topics.share(TOPIC)
        assert (await asyncio.wait_for(receiving, PATIENCE_S)).payload == b"scheduled"


async def test_added_partitions_and_exclusive_access_exclude_each_other(client):
    await client.admin.topics.create("parts", partitions=2)
    async with client.producer("parts", access="exclusive"):
        with pytest.raises(OperationRefused, match="topics share"):
            await client.admin.topics.add_partitions("parts", total=3)
    await client.admin.topics.share("parts")
    await client.admin.topics.add_partitions("parts", total=3)
    with pytest.raises(OperationRefused, match="added partitions"):
        await client.producer("parts", access="exclusive").__aenter__()
