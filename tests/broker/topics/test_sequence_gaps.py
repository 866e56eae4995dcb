"""A gap in sequence numbers is refused unless it is declared, and so is a number that was skipped."""

import pytest

from magnetar.client import LATEST, InvalidArgument, PartlyStored, connect
from magnetar.wire.slots import slot_of

LOW, HIGH = (next(k for k in map(str, range(99)) if slot_of(k.encode()) >> 15 == half) for half in (0, 1))


@pytest.fixture
async def client(broker):
    async with connect(broker.address) as client:
        yield client


async def run(client, *rows) -> list[int]:
    """Sends (sequence, key) pairs through a new producer, and returns the sequences that were refused."""
    refused = []
    async with client.producer("orders", name="relay", sequence_gaps=True) as producer:
        for sequence, key in rows:
            try:
                await producer.send(b"%d" % sequence, key=key, sequence=sequence)
            except InvalidArgument as error:
                refused.append(sequence if "was left out" in str(error) else error)
    return refused


async def stored(client) -> list[int]:
    async with client.reader("orders", stop=LATEST) as reader:
        return sorted([int(message.payload) async for message in reader])


@pytest.mark.parametrize("delay", [{}, {"deliver_after": 3600}], ids=["now", "scheduled"])
async def test_an_undeclared_gap_is_refused_so_that_a_late_number_is_stored(client, delay):
    await client.admin.topics.create("orders", shards=2)
    async with client.producer("orders", name="exporter") as producer:
        await producer.send(b"10", key=LOW, sequence=10)
        await producer.send(b"11", key=HIGH, sequence=11, **delay)
        with pytest.raises(InvalidArgument, match="was left out"):
            await producer.send(b"9", key=LOW, sequence=9, **delay)
    for _ in range(2):
        async with client.producer("orders", name="exporter") as producer:
            with pytest.raises(InvalidArgument, match="sequence=`13` next_sequence=`12`"):
                await producer.send(b"13", key=LOW, sequence=13, **delay)
            with pytest.raises(InvalidArgument, match="next_sequence=`12`"):
                await producer.send_many([b"13", b"14"], sequence=13, **delay)
            with pytest.raises(InvalidArgument, match="next_sequence=`12`"):
                producer.send_nowait(b"13", sequence=13, **delay)
            assert producer.pending_bytes == 0
    async with client.producer("orders", name="exporter") as producer:
        await producer.send_many([b"12", b"13"], [LOW, LOW], sequence=12)
        await producer.send(b"10", key=LOW, sequence=10)
    assert await stored(client) == ([10, 12, 13] if delay else [10, 11, 12, 13])


async def test_a_row_that_commits_late_is_refused_and_the_producer_continues(client):
    await run(client, (1, None), (3, None))
    assert await run(client, (1, None), (2, None), (3, None), (4, None)) == [2]
    assert await run(client, (6, None), (5, None)) == [5]
    async with client.producer("orders", name="relay", sequence_gaps=True) as producer:
        with pytest.raises(PartlyStored) as raised:
            await producer.send_many([b"4", b"5", b"6", b"7"], sequence=4)
    assert [id is not None for id in raised.value.ids] == [True, False, True, True]
    assert await stored(client) == [1, 3, 4, 6, 7]


async def test_sequences_in_other_shards_are_no_gaps(client):
    await client.admin.topics.create("orders", shards=2)
    rows = [(1, LOW), (2, HIGH), (3, LOW), (5, HIGH)]
    await run(client, *rows)
    assert await run(client, *rows) == []
    assert await run(client, (2, LOW), (4, HIGH)) == [4]
    assert await stored(client) == [1, 2, 3, 5]


async def test_sequences_in_a_merged_parent_are_no_gaps_for_the_next_owner_either(cluster, broker, client):
    await client.admin.topics.create("orders", shards=2)
    await run(client, (1, LOW), (3, HIGH))
    parents = [one.shard for one in (await client.admin.topics.describe("orders")).shards]
    await client.admin.topics.merge("orders", parents)
    rows = [(1, LOW), (2, LOW), (3, HIGH), (4, LOW), (6, LOW)]
    assert await run(client, *rows) == []
    await broker.stop()
    async with connect((await cluster.start_broker()).address) as other:
        assert await run(other, *rows[:4], (5, LOW)) == [5]
        assert await stored(other) == [1, 2, 3, 4, 6]
