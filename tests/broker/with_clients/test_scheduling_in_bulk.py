"""`deliver_at` and `deliver_after` in `send_nowait` and `send_many`."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from magnetar.client import (
    LATEST,
    ClientClosed,
    ClusterUnavailable,
    InvalidArgument,
    MessageTooLarge,
    QueueFull,
    TopicNotFound,
    connect,
    sync,
)
from magnetar.client._producer.scheduled import SCHEDULED_BYTES_MAX, ScheduledSends
from magnetar.client.app import shared
from magnetar.client.testing import deliver_scheduled
from testing.broker_world import PATIENCE_S

PAYLOADS = [b"%d" % number for number in range(300)]


@pytest.fixture
async def client(broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
def first_opening_fails(monkeypatch):
    async def fail(sends):
        monkeypatch.undo()
        raise ClusterUnavailable("no broker answers")

    monkeypatch.setattr(ScheduledSends, "_open", fail)


async def stored(client, topic="jobs"):
    async with client.reader(topic, stop=LATEST) as reader:
        return [message async for message in reader]


async def test_all_three_calls_schedule_in_their_order_and_return_the_ids_of_the_schedule(client):
    options = {"properties": {"a": "1"}, "deliver_at": datetime.now(UTC) + timedelta(hours=1)}
    async with client.producer("jobs") as producer:
        held = [producer.send_nowait(payload, key="k", **options) for payload in PAYLOADS[:100]]
        assert producer.pending_bytes > 0
        ids = [await producer.send(PAYLOADS[100], key="k", **options)]
        ids += await producer.send_many(PAYLOADS[101:200], ["k"] * 99, **options)
        direct = [producer.send_nowait(payload, key="k", **options) for payload in PAYLOADS[200:]]
        await producer.flush()
        assert producer.pending_bytes == 0
        ids = [*(one.result() for one in held), *ids, *(one.result() for one in direct)]
        assert await producer.cancel(ids.pop(0))
    assert not await stored(client)
    assert await deliver_scheduled(client, "jobs") == 299
    found = [(one.payload, one.key, one.properties, one.original_id) for one in await stored(client)]
    assert found == [(payload, "k", {"a": "1"}, id) for payload, id in zip(PAYLOADS[1:], ids, strict=True)]


@pytest.mark.parametrize("form", ["blocking", "shared"])
async def test_blocking_producers_schedule_too(broker, client, form):
    def send(producer):
        futures = [producer.send_nowait(payload, deliver_after="1h") for payload in PAYLOADS[:200]]
        ids = producer.send_many(PAYLOADS[200:], deliver_after="1h")
        with pytest.raises(InvalidArgument):
            producer.send_nowait(b"", deliver_after="400d")
        return [*(future.result(PATIENCE_S) for future in futures), *ids]

    def program():
        if form == "shared":
            try:
                return send(shared(broker.address).producer("jobs"))
            finally:
                shared(broker.address).close()
        with sync.connect(broker.address) as blocking, blocking.producer("jobs") as producer:
            return send(producer)

    ids = await asyncio.to_thread(program)
    assert await deliver_scheduled(client, "jobs") == 300
    assert [(one.payload, one.original_id) for one in await stored(client)] == list(zip(PAYLOADS, ids, strict=True))


async def test_messages_that_are_due_go_directly_to_the_topic(client):
    async with client.producer("jobs") as producer:
        producer.send_nowait(b"0", deliver_after=-1)
        await producer.send_many([b"1"], deliver_after=-1)
        assert len(await producer.send_many([], deliver_after="1h")) == 0
    assert [message.payload for message in await stored(client)] == [b"0", b"1"]
    with pytest.raises(TopicNotFound):
        await client.admin.topics.describe("jobs.later")


async def test_repeated_sequences_and_idempotency_keys_are_scheduled_once(client):
    for _ in range(2):
        async with client.producer("jobs", name="app") as named, client.producer("jobs") as plain:
            named.send_nowait(b"0", sequence=0, deliver_after="1h")
            await named.send_many([b"1", b"2"], sequence=1, deliver_after="1h")
            plain.send_nowait(b"3", idempotency_key="three", deliver_after="1h")
    assert await deliver_scheduled(client, "jobs") == 4


@pytest.mark.usefixtures("first_opening_fails")
async def test_a_held_message_that_fails_is_reported_once_and_keeps_its_sequence(client):
    async with client.producer("jobs", name="app") as producer:
        producer.send_nowait(b"0", sequence=0, deliver_after="1h")
        with pytest.raises(ClusterUnavailable):
            await producer.flush()
        with pytest.raises(InvalidArgument, match="send it again first"):
            await producer.send_nowait(b"1", sequence=1, deliver_after="1h")
        producer.send_nowait(b"0", sequence=0, deliver_after="1h")
    assert await deliver_scheduled(client, "jobs") == 1


async def test_held_messages_count_against_the_limit_and_fail_when_the_producer_closes(client, monkeypatch):
    monkeypatch.setattr(ScheduledSends, "_open", lambda _: asyncio.sleep(PATIENCE_S))
    producer = await client.producer("jobs", max_pending_bytes=1000).__aenter__()
    receipt = producer.send_nowait(bytes(600), deliver_after="1h")
    with pytest.raises(QueueFull):
        producer.send_nowait(bytes(600), deliver_after="1h")
    producer._timeout_s = 0.01
    with pytest.raises(ClientClosed, match="not stored"):
        await producer.close()
    assert isinstance(receipt.exception(), ClientClosed)


@pytest.mark.slow
async def test_a_deleted_schedule_is_created_again(client):
    async with client.producer("jobs") as producer:
        await producer.send_nowait(b"cancelled", deliver_after="1h")
        await client.admin.topics.delete("jobs.later")
        await producer.send_many([b"cancelled"], deliver_after="1h")
        await client.admin.topics.delete("jobs.later")
        [first] = await asyncio.gather(producer.send_nowait(b"0", deliver_after="1h"), return_exceptions=True)
        await producer.send_nowait(b"1", deliver_after="1h")
    assert await deliver_scheduled(client, "jobs") == (1 if isinstance(first, TopicNotFound) else 2)


async def test_what_send_refuses_is_refused_before_anything_is_stored(client):
    async with client.producer("jobs") as producer, client.producer("own", access="exclusive") as exclusive:
        for sender, payload, error in (
            (producer, bytes(SCHEDULED_BYTES_MAX + 1), MessageTooLarge),
            (exclusive, b"", InvalidArgument),
        ):
            with pytest.raises(error):
                sender.send_nowait(payload, deliver_after="1h")
            with pytest.raises(error):
                await sender.send_many([b"", payload], deliver_after="1h")
        assert producer.pending_bytes == 0
    with pytest.raises(TopicNotFound):
        await client.admin.topics.describe("jobs.later")
