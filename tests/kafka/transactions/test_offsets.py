"""The offsets of consumer groups in transactions."""

import asyncio
from functools import partial

import pytest

from magnetar.kafka.groups import group_shard, participant
from magnetar.kafka.groups.codec import pending_key
from magnetar.kafka.groups.pending_offsets import PendingKey
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.shard import state_table
from magnetar.wire.slots import slot_of
from testing.broker_world import eventually
from testing.kafka_client import GROUP, IncrementalClient
from testing.kafka_transactional_producer import NAME, RawProducer, retried, stable_offset

OK = ErrorCode.NONE
UNSTABLE = ErrorCode.UNSTABLE_OFFSET_COMMIT


@pytest.fixture
async def consumer(connected):
    client = await connected()
    await client.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
    return client


async def write(producer: RawProducer, offset: int, partition: int = 0, **member) -> ErrorCode:
    if producer.version == 1:
        assert await retried(producer.add_group) is OK
    return await retried(partial(producer.send_offset, offset, partition, **member))


def test_the_key_of_a_pending_offset_keeps_its_bytes():
    assert pending_key(PendingKey(bytes(range(24)), "g", 258)) == b"p" + bytes(range(24)) + b"\0\0\0\0\0\0\1\2g"


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("commit", [True, False])
async def test_an_offset_is_unstable_until_its_transaction_ends(consumer, started, version, commit):
    producer = await started(version)
    assert await consumer.commit(1) == OK
    assert await write(producer, 5) is OK
    assert await stable_offset(consumer) is UNSTABLE
    assert (await stable_offset(consumer, require_stable=False), await stable_offset(consumer, 1)) == (1, -1)
    every = await consumer.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=None, require_stable=True)
    assert [one["error_code"] for one in every["topics"][0]["partitions"]] == [UNSTABLE]
    assert await producer.end(commit=commit) is OK
    assert await stable_offset(consumer) == (5 if commit else 1)


async def test_an_offset_is_unstable_while_its_commit_is_being_written(broker, consumer, started, monkeypatch):
    producer = await started()
    assert await write(producer, 5) is OK
    shard, held = (await broker.protocols[0]._coordinator.groups(GROUP)).shard, []
    with monkeypatch.context() as patch:
        patch.setattr(shard.log, "append", held.append)
        ending = asyncio.create_task(producer.end(commit=True))
        await eventually(lambda: bool(held))
        assert await stable_offset(consumer) is UNSTABLE
    shard.log.append(*held)
    assert await ending is OK
    await eventually(lambda: not broker.transactions.coordinator.busy_count)
    assert await stable_offset(consumer) == 5


async def test_the_offset_that_was_written_last_wins(consumer, started):
    first, second = await started(name="first"), await started(name="second")
    assert await write(first, 1) is await write(second, 2) is await write(first, 1, partition=1) is OK
    assert await consumer.commit(3, partition=1) == OK
    assert await second.end(commit=True) is await first.end(commit=True) is OK
    assert [await stable_offset(consumer, partition) for partition in (0, 1)] == [2, 3]
    assert await write(first, 4) is await write(second, 5) is OK
    assert await second.end(commit=False) is await first.end(commit=True) is OK
    assert await stable_offset(consumer) == 4


async def test_only_a_current_member_of_a_classic_group_may_commit(consumer, started):
    producer = await started()
    await consumer.enter()
    old = {"member_id": consumer.member_id, "generation_id_or_member_epoch": consumer.generation}
    await consumer.join(protocols=[{"name": "other", "metadata": b""}])
    assert await write(producer, 1, **old) is ErrorCode.ILLEGAL_GENERATION
    assert await write(producer, 2, **old | {"member_id": "gone"}) is ErrorCode.UNKNOWN_MEMBER_ID
    assert await stable_offset(consumer) == -1
    assert await write(producer, 3, **old | {"generation_id_or_member_epoch": consumer.generation}) is OK
    assert await write(producer, 4, partition=1) is await producer.end(commit=True) is OK
    assert [await stable_offset(consumer, partition) for partition in (0, 1)] == [3, 4]


async def test_only_a_current_member_of_an_incremental_group_may_commit(bootstrap, consumer, started):
    producer = await started(2)
    async with IncrementalClient(bootstrap, "a") as member:
        await member.beat_until(2)
        commit = partial(write, producer, member_id="a")
        assert await commit(1, generation_id_or_member_epoch=member.generation + 1) is ErrorCode.ILLEGAL_GENERATION
        assert await commit(2, generation_id_or_member_epoch=member.generation) is OK
    assert await producer.end(commit=True) is OK
    assert await stable_offset(consumer) == 2


@pytest.mark.parametrize("commit", [True, False])
async def test_a_delayed_offset_does_not_enter_the_next_transaction(consumer, started, connected, commit):
    producer = await started()
    assert await write(producer, 1) is OK
    delayed, producer.client = producer.copy(), await connected()
    if commit:
        assert await write(producer, 2) is OK
    assert await retried(partial(producer.end, commit=commit)) is await producer.add_group() is OK
    assert await delayed.send_offset(1) is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert await producer.end(commit=True) is OK
    assert await stable_offset(consumer) == (2 if commit else -1)


async def test_pending_offsets_and_their_order_survive_the_broker(cluster, broker, consumer, started, connected):
    first, second = await started(name="first"), await started(name="second")
    assert await write(second, 1) is await write(first, 2) is await write(second, 3, partition=1) is OK
    await cluster.kill(broker)
    await cluster.end_session(broker)
    first.client = second.client = await connected(await cluster.start_broker("next", kafka_listen="127.0.0.1:0"))
    assert await retried(partial(stable_offset, first.client)) is UNSTABLE
    for producer in (first, second):
        assert await retried(partial(producer.end, commit=True)) is OK
    assert [await stable_offset(first.client, partition) for partition in (0, 1)] == [2, 3]


async def test_a_full_table_accepts_an_outcome_of_several_changes(consumer, started, monkeypatch):
    producer = await started()
    assert await write(producer, 1) is await write(producer, 2, partition=1) is OK
    monkeypatch.setattr(state_table, "KEYS_MAX", 1)
    monkeypatch.setattr(participant, "CHANGE_BYTES", 1)
    assert await producer.end(commit=True) is OK
    assert [await stable_offset(consumer, partition) for partition in (0, 1)] == [1, 2]


async def test_a_group_with_pending_offsets_does_not_expire(broker, consumer, started, monkeypatch):
    producer = await started()
    assert await consumer.commit(1) == await write(producer, 2, partition=1) == OK
    monkeypatch.setattr(group_shard, "KEEP_US", 0)
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    groups._forgets.cancel()
    groups._forget()
    assert await stable_offset(consumer) == 1


async def test_the_offsets_of_a_producer_that_died_end_with_its_timeout(broker, consumer, started):
    producer = await started(2)
    assert await write(producer, 1) is OK
    producer.client.close()
    ids = await broker.transactions.coordinator.ids(slot_of(NAME.encode()))
    record = ids.find(NAME)
    ids._tasks[record.id].cancel()
    ids._start_timeout(record, 0)
    await eventually(lambda: ids.is_settled(record.id))
    assert await stable_offset(consumer) == -1
