"""Single messages of a backlog arrive together, and the application sees each in its own batch."""

import pickle
from datetime import UTC, datetime

import pytest

from magnetar.client import EARLIEST, LATEST, connect
from magnetar.client._transport import connection
from testing.broker_world import PATIENCE_S

COUNT = 12


@pytest.fixture
async def client(broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("jobs", shards=1)
        async with client.producer("jobs") as producer:
            for n in range(COUNT):
                event_time = datetime(2020, 1, n + 1, tzinfo=UTC) if n % 2 else None
                await producer.send(b"%d" % n, key=f"k{n}", properties={"n": str(n)}, event_time=event_time)
        yield client


def queue(client, **options):
    return client.queue_consumer("jobs", subscription="q", start=EARLIEST, prefetch=100, **options)


async def take(consumer, count=COUNT):
    return [await consumer.receive(PATIENCE_S) for _ in range(count)]


def described(message):
    batch = message.batch
    own = message.id.offset, message.payload, message.key, message.properties, message.event_time, message.publish_time
    columns = list(batch.offsets), batch.payloads, batch.keys, batch.properties, batch.event_times, batch.publish_time
    return own, message.original_id, message.index, columns, batch.to_arrow().to_pylist()


async def test_joined_messages_look_like_those_that_a_client_without_slices_gets(broker, client, monkeypatch):
    async with client.reader("jobs", stop=LATEST) as reader, queue(client) as consumer:
        read, queued = [message async for message in reader], await take(consumer)
    assert all(message._batch._is_joined for message in read + queued)
    monkeypatch.setattr(connection, "FEATURES", tuple(set(connection.FEATURES) - {"slices"}))
    async with connect(broker.address) as former, former.reader("jobs", stop=LATEST) as reader:
        expected = [message async for message in reader]
    assert not any(message._batch._is_joined for message in expected)
    for messages in (read, queued, pickle.loads(pickle.dumps(queued))):
        assert list(map(described, messages)) == list(map(described, expected))
    batches = pickle.loads(pickle.dumps([message.batch for message in queued]))
    assert [described(message) for batch in batches for message in batch] == list(map(described, expected))


async def test_batches_have_one_publish_time_each_and_can_be_acknowledged(client):
    async with queue(client) as consumer:
        seen = [(await consumer.receive(PATIENCE_S)).payload]
        async for batch in consumer.batches():
            [payload] = batch.payloads
            seen.append(payload)
            await consumer.ack(batch)
            if len(seen) == COUNT:
                break
    assert seen == [b"%d" % n for n in range(COUNT)]
    async with queue(client) as consumer:
        assert [message.payload for message in await consumer.receive_batch(timeout=PATIENCE_S)] == [b"0"]


async def test_the_next_consumer_gets_the_returned_messages_together_and_with_their_counts(client):
    async with queue(client, key_ordered=False) as consumer:
        messages = await take(consumer)
        for message in messages[::2]:
            await consumer.ack(message)
        await consumer.nack(messages[3], delay=0)
        [again] = await take(consumer, 1)
        assert (again.payload, again.redelivery_count) == (b"3", 1)
        await consumer.ack(messages[3])  # The earlier delivery must not acknowledge the later one.
        await consumer.nack(again, delay=0)
        await take(consumer, 1)
    async with queue(client, key_ordered=False) as consumer:
        left = await take(consumer, COUNT // 2)
    assert [message.id.offset for message in left] == list(range(1, COUNT, 2))
    assert all(message._batch._is_joined for message in left)
    counts = [message.redelivery_count for message in left]
    assert counts == [message.batch.redelivery_count(0) for message in left]
    assert counts[1] == counts[0] + 2 == counts[2] + 2
