"""A message with an idempotency key is stored once within its topic's window, whatever happens to the topic."""

import asyncio
import math
import pickle
import uuid
from datetime import UTC, datetime, timedelta

import pytest

from magnetar.broker_api import idempotency
from magnetar.client import (
    EARLIEST,
    LATEST,
    Batching,
    DeadLetter,
    IdempotencyKeyReused,
    InvalidArgument,
    QuotaExceeded,
    connect,
    sync,
)
from magnetar.client._producer.shard_producer import ShardProducer
from magnetar.client._transport import reconnect
from magnetar.managed_log.log import ManagedLog
from magnetar.node.rpc import unavailable
from magnetar.shard.producers import idempotency as tables
from magnetar.shard.scheduling import scheduler_task
from magnetar.v1 import broker_pb2
from testing.broker_world import PATIENCE_S, eventually, sampled

pytestmark = pytest.mark.usefixtures("deleting_finished")

TOPIC = "public/default/orders"
MINUTE_US = 60_000_000
KEYS = [f"request-{number}" for number in range(60)]


@pytest.fixture
async def client(broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC, shards=2)
        yield client


@pytest.fixture
def pass_time(cluster, monkeypatch):
    """Advances the brokers' clock, including the monotonic part that protects logs from jumps."""
    monkeypatch.setattr(ManagedLog, "age_time_us", lambda self: cluster.now_us())
    monkeypatch.setattr(idempotency, "FORGET_INTERVAL_S", 0.02)
    monkeypatch.setattr(scheduler_task, "CLOCK_CHECKED_S", 0.02)

    def advance(minutes: float) -> None:
        cluster.ahead_us += round(minutes * MINUTE_US)

    return advance


async def send(client, keys=KEYS, **options) -> list:
    """Sends a message for each idempotency key at once, through a new producer. Every other message has a key."""
    async with client.producer(TOPIC) as producer:
        return await asyncio.gather(
            *(
                producer.send(
                    one.encode(), key=one[-2:] if one[-1] in "13579" else None, idempotency_key=one, **options
                )
                for one in keys
            )
        )


async def stored(client) -> dict:
    """Returns the payloads by id."""
    async with client.reader(TOPIC, stop=LATEST) as reader:
        return {message.id: message.payload.decode() async for message in reader}


async def shards(client, state="OPEN") -> list[int]:
    found = sorted((await client.admin.topics.describe(TOPIC)).shards, key=lambda one: one.slots)
    return [one.shard for one in found if one.state == state]


async def replace(cluster, broker, name):
    await cluster.kill(broker)
    await cluster.end_session(broker)
    return await cluster.start_broker(name)


def held(broker) -> float:
    return sampled(broker.metrics.idempotency.keys, "magnetar_broker_idempotency_keys")


async def test_a_repeat_among_new_messages_returns_the_first_id_and_keeps_their_order(broker, client):
    async with client.producer(TOPIC) as producer:
        first = await producer.send(b"first", key="ann", idempotency_key="a", properties={"p": "1"})
        receipts = [
            producer.send_nowait(b"1", key="ann"),
            producer.send_nowait(b"first", key="ann", idempotency_key="a"),
            producer.send_nowait(b"2", key="ann", idempotency_key="b"),
            producer.send_nowait(b"2", key="ann", idempotency_key="b"),
            producer.send_nowait(b"3", key="ann"),
        ]
        one, again, two, two_again, three = [await receipt for receipt in receipts]
        assert (again, two_again, producer.pending_bytes) == (first, two, 0)
    assert list((await stored(client)).items()) == [(first, "first"), (one, "1"), (two, "2"), (three, "3")]
    async with client.reader(TOPIC) as reader:
        messages = [await reader.receive(), await reader.receive()]
    for some in (messages, pickle.loads(pickle.dumps(messages))):
        assert [(one.idempotency_key, one.properties) for one in some] == [("a", {"p": "1"}), (None, {})]
    assert sampled(broker.metrics.idempotency.repeats, "magnetar_broker_repeated_messages_total") == 2


async def differing(client, **options) -> list[bool]:
    """Repeats each of KEYS, every third with another payload."""
    async with client.producer(TOPIC) as producer:
        sends = (
            producer.send(
                one.encode() if number % 3 else b"", key=one[-2:] if one[-1] in "13579" else None,
                idempotency_key=one, **options,
            )
            for number, one in enumerate(KEYS)
        )  # fmt: skip
        results = await asyncio.gather(*sends, return_exceptions=True)
    return [isinstance(one, IdempotencyKeyReused) for one in results]


async def test_another_payload_is_refused_after_takeovers_and_splits(cluster, broker, client):
    await send(client)
    assert await differing(client) == [True, False, False] * 20
    assert sampled(broker.metrics.idempotency.reused, "magnetar_broker_reused_idempotency_keys_total") == 20
    for name in ("from-the-log", "from-snapshots"):
        broker = await replace(cluster, broker, name)
        async with connect(broker.address, timeout=PATIENCE_S) as other:
            assert await differing(other) == [True, False, False] * 20
            await other.admin.topics.split(TOPIC, (await shards(other))[0])
            assert await differing(other) == [True, False, False] * 20


@pytest.mark.parametrize("options", [{}, {"deliver_after": 3600}])
async def test_only_the_messages_with_another_payload_are_refused(client, options):
    await send(client, **options)
    assert await differing(client, **options) == [True, False, False] * 20


async def test_a_redelivered_handler_whose_payload_has_a_timestamp_gets_the_first_id(client):
    ids = []
    async with (
        client.queue_consumer("placed", subscription="billing") as consumer,
        client.producer("placed") as orders,
        client.producer(TOPIC) as producer,
    ):
        await orders.send(b"7")
        for time in range(2):
            order = await consumer.receive()
            try:
                ids.append(await producer.send(b"paid at %d" % time, idempotency_key=str(order.id)))
                consumer.nack(order, delay=0)
            except IdempotencyKeyReused as error:
                ids.append(pickle.loads(pickle.dumps(error)).first_id)
    assert ids == [ids[0]] * 2
    assert len(await stored(client)) == 1


@pytest.mark.parametrize("is_split", [False, True])
async def test_a_cancelled_message_cannot_be_scheduled_again_under_its_key(cluster, broker, client, is_split):
    async def schedule(through, name):
        async with through.producer(TOPIC) as producer:
            return await producer.send(b"remind", idempotency_key=name, deliver_after=3600)

    cancelled, kept = [await schedule(client, name) for name in "ab"]
    if is_split:
        await client.admin.topics.split(f"{TOPIC}.later", cancelled.shard)
        assert await schedule(client, "a") == cancelled
    async with client.producer(TOPIC) as producer:
        assert await producer.cancel(cancelled)
    for name in ("second", "third"):
        async with connect(broker.address, timeout=PATIENCE_S) as other:
            with pytest.raises(IdempotencyKeyReused, match="cancelled message") as raised:
                await schedule(other, "a")
            assert (raised.value.first_id, await schedule(other, "b")) == (cancelled, kept)
        broker = await replace(cluster, broker, name)


async def test_a_client_that_cannot_refuse_single_repeats_gets_an_error_too(client, monkeypatch):
    request = broker_pb2.OpenProducer
    monkeypatch.setattr(broker_pb2, "OpenProducer", lambda knows_refused_repeats, **fields: request(**fields))
    async with client.producer(TOPIC) as producer:
        first = await producer.send(b"1", idempotency_key="a")
        with pytest.raises(InvalidArgument, match="in the batch was already used for another payload"):
            await producer.send(b"2", idempotency_key="a")
        assert await producer.send(b"1", idempotency_key="a") == first


async def test_an_integer_or_a_uuid_is_the_same_key_as_its_text(client):
    async with client.producer(TOPIC) as producer:
        for one in (7, uuid.UUID(int=7)):
            assert await producer.send(b"", idempotency_key=one) == await producer.send(b"", idempotency_key=str(one))
    assert len(await stored(client)) == 2


async def test_a_repeat_does_not_resend_all_later_batches(client, monkeypatch):
    in_flight, next_batch = [], ShardProducer.next_batch

    def counted(self):
        in_flight.append(self.chain.batches)
        return next_batch(self)

    monkeypatch.setattr(ShardProducer, "next_batch", counted)
    async with client.producer(TOPIC, batching=Batching(max_messages=1)) as producer:
        for one in sorted(KEYS * 2):
            producer.send_nowait(one.encode(), key="ann", idempotency_key=one)
        await producer.flush()
        assert len(in_flight) < 10 * len(KEYS)
        assert list((await stored(client)).values()) == sorted(KEYS)
        in_flight.clear()
        await producer.send_many([b""] * 100, keys=["ann"] * 100)
    assert max(in_flight) > 20  # The producer speeds up again.


async def test_the_scope_is_the_topic_and_the_key(client):
    async with client.producer(TOPIC) as orders, client.producer("other") as other:
        ids = [await orders.send(b"", key=key, idempotency_key="a") for key in (None, "", "a", "-")]
        ids += [await orders.send(b"", key="", idempotency_key="aa"), await other.send(b"", idempotency_key="a")]
    assert len(set(ids)) == 6


async def test_simultaneous_sends_store_one_message_and_all_return_its_id(broker, client):
    async with connect(broker.address) as other:
        results = await asyncio.gather(send(client), send(other, KEYS[::-1]), send(other))
    assert results[0] == results[1][::-1] == results[2]
    assert await stored(client) == dict(zip(results[0], KEYS, strict=True))


async def test_a_first_message_that_never_becomes_durable_does_not_count(cluster, broker, client, monkeypatch):
    spare = await cluster.start_broker("spare")
    await eventually(lambda: len(broker.view.brokers()) == 2)
    await send(client, [])  # The lookup tells the client of the spare broker.
    appended = []
    with monkeypatch.context() as patched:
        patched.setattr(ManagedLog, "append", lambda self, batch: appended.append(self))
        async with connect(broker.address, timeout=PATIENCE_S) as dying:
            producer = await dying.producer(TOPIC).__aenter__()
            producer.send_nowait(b"lost", idempotency_key=KEYS[0])
            await eventually(lambda: bool(appended))
            await producer._stop()
        repeat = asyncio.create_task(send(client, KEYS[:1]))
        assert not (await asyncio.wait({repeat}, timeout=0.2))[0]
    [owner] = [one for one in (broker, spare) if any(shard.log is appended[0] for shard in one.served)]
    await cluster.kill(owner)
    await cluster.end_session(owner)
    [id] = await repeat
    assert await stored(client) == {id: KEYS[0]}


@pytest.mark.parametrize("ending", ["killed", "stopped"])
async def test_the_next_owner_knows_the_keys_in_the_snapshot_and_after_it(cluster, broker, client, ending):
    ids = await send(client, KEYS[:30])
    for shard in broker.served:
        await shard.log.store_producers()
    ids += await send(client, KEYS[30:])
    if ending == "stopped":
        await broker.stop()
    successor = await (replace(cluster, broker, "next") if ending == "killed" else cluster.start_broker("next"))
    async with connect(successor.address) as other:
        assert await send(other) == ids
    assert held(successor) == len(KEYS)


async def test_keys_outlive_their_messages_and_shards_through_splits_and_merges(cluster, broker, client, monkeypatch):
    monkeypatch.setattr(tables, "CHUNK_KEYS", 2)
    monkeypatch.setattr(idempotency, "PAGE_CHUNKS", 3)
    await client.admin.subscriptions.create(TOPIC, "s", type="queue", start=EARLIEST)
    ids = await send(client, KEYS[:40])
    await client.admin.topics.split(TOPIC, (await shards(client))[0], parts=3)
    ids += await send(client, KEYS[40:])
    await client.admin.topics.merge(TOPIC, (await shards(client))[1:])
    await client.admin.topics.merge(TOPIC, await shards(client))
    async with client.queue_consumer(TOPIC, subscription="s") as queue:
        await asyncio.gather(*[queue.ack(await queue.receive(PATIENCE_S)) for _ in KEYS])
    async with asyncio.timeout(PATIENCE_S):
        while await shards(client, "SEALED"):
            await broker.served.trim()
            await broker.placement.retirement.retire_empty()
    assert held(broker) == len(KEYS)
    async with connect((await replace(cluster, broker, "next")).address) as other:
        assert await send(other) == ids
        assert await stored(other) == {}


async def test_a_parent_stays_until_a_child_of_another_owner_has_its_keys(cluster, broker, client, monkeypatch):
    async def unreachable(*_):
        raise unavailable("the parent's owner does not respond")

    await client.admin.subscriptions.create(TOPIC, "s", type="queue", start=EARLIEST)
    ids, parents = await send(client), await shards(client)
    monkeypatch.setattr(broker.api.publishing.idempotency, "_ask_parent", unreachable)
    await client.admin.topics.merge(TOPIC, parents)
    async with client.queue_consumer(TOPIC, subscription="s") as queue, client.producer(TOPIC) as producer:
        await asyncio.gather(*[queue.ack(await queue.receive(PATIENCE_S)) for _ in KEYS])
        plain = await producer.send(b"plain")
    await broker.served.trim()
    await broker.placement.retirement.retire_empty()
    assert await shards(client, "SEALED") == parents
    second = await replace(cluster, broker, "second")
    await second.shard(TOPIC, parents[0])
    await cluster.start_broker("third")
    await eventually(lambda: len(second.view.brokers()) == 2)
    await second.placement.hand_off_task.move(parents[0], "third", "test")
    async with connect(second.address, timeout=PATIENCE_S) as other:
        assert await send(other) == ids
        assert await stored(other) == {plain: "plain"}


async def test_a_key_is_new_again_after_the_window(pass_time, broker, client):
    ids = await send(client)
    pass_time(9)
    assert await send(client) == ids
    newer = await send(client, ["newer"])
    pass_time(2)
    assert await send(client, ["newer"]) == newer
    assert set(second := await send(client)).isdisjoint(ids)
    assert (await client.admin.topics.policy(TOPIC, idempotency_window="1h")).idempotency_window == timedelta(hours=1)
    pass_time(59)
    assert await send(client) == second
    pass_time(2)
    await eventually(lambda: held(broker) == 0)
    with pytest.raises(InvalidArgument, match="at least a second"):
        await client.admin.topics.policy(TOPIC, idempotency_window=0)


@pytest.mark.parametrize("limit", ["SHARD_KEYS_MAX", "BROKER_KEYS_MAX"])
async def test_at_the_limit_new_keys_are_refused_and_old_ones_kept(pass_time, client, monkeypatch, limit):
    monkeypatch.setattr(idempotency, limit, 2)
    monkeypatch.setattr(idempotency, "FULL_RETRY_MS", 10)
    async with client.producer(TOPIC) as producer, client.producer(TOPIC) as hasty:
        first, _ = [await producer.send(b"", key="k", idempotency_key=one) for one in "ab"]
        with monkeypatch.context() as patched:  # The timeout expires once the broker has refused the message.
            patched.setattr(reconnect, "SILENCE_S", 0.1)
            patched.setattr(ShardProducer, "_deadline", lambda self: math.inf if self.quota is None else 0.0)
            with pytest.raises(QuotaExceeded, match=r"too many idempotency keys.*idempotency_window"):
                await hasty.send(b"", key="k", idempotency_key="c")
        assert await producer.send(b"", key="k", idempotency_key="a") == first
        await producer.send(b"plain", key="k")
        pass_time(11)
        await producer.send(b"", key="k", idempotency_key="c")
    assert len(await stored(client)) == 4


async def test_a_scheduled_message_is_a_repeat_after_its_due_time_within_the_topics_window(pass_time, client):
    await client.admin.topics.policy(TOPIC, idempotency_window="1h")
    due = datetime.now(UTC) + timedelta(seconds=0.2)
    [id] = await send(client, KEYS[:1], deliver_at=due)
    async with client.reader(TOPIC) as reader:
        message = await reader.receive(PATIENCE_S)
    assert (message.original_id, message.idempotency_key) == (id, KEYS[0])
    pass_time(30)
    assert await send(client, KEYS[:1], deliver_at=due) == [id]


async def test_dead_letters_and_redriven_messages_have_the_key_and_are_no_repeats(client):
    await send(client, KEYS[:1])
    async with client.queue_consumer(TOPIC, subscription="q", start=EARLIEST, dead_letter=DeadLetter()) as queue:
        for _ in range(2):
            await queue.dead_letter(message := await queue.receive(PATIENCE_S), "bad")
            await client.admin.topics.redrive(f"{TOPIC}.q.dead")
        assert message.idempotency_key == (await queue.receive(PATIENCE_S)).idempotency_key == KEYS[0]


async def test_a_recreated_topic_remembers_nothing(client):
    ids = await send(client)
    await client.admin.topics.delete(TOPIC)
    assert set(await send(client)).isdisjoint(ids)
    assert len(await stored(client)) == len(KEYS)


async def test_the_blocking_client_takes_idempotency_keys(broker, client):
    def send_twice():
        with sync.connect(broker.address) as blocking, blocking.producer(TOPIC) as producer:
            return [producer.send(b"", idempotency_key="a"), producer.send_nowait(b"", idempotency_key="a").result()]

    assert await asyncio.to_thread(send_twice) == 2 * list(await stored(client))


async def test_invalid_uses_are_refused(client):
    async with client.producer(TOPIC, name="n") as producer:
        for options in ({"idempotency_key": one} for one in ("", "é" * 128, 7.0, True, b"a", "\ud800")):
            with pytest.raises(InvalidArgument):
                await producer.send(b"", **options)
        for options in ({}, {"deliver_after": 60}):
            with pytest.raises(InvalidArgument, match="both a sequence and an idempotency key"):
                await producer.send(b"", sequence=1, idempotency_key="a", **options)
        with pytest.raises(InvalidArgument, match="in a transaction"):
            async with client.transaction() as tx:
                tx.send(producer, b"", idempotency_key="a")
    assert await stored(client) == {}


async def test_a_topic_without_keys_has_neither_a_table_nor_a_task(broker, client):
    async with client.producer(TOPIC) as producer:
        await producer.send_many([b""] * len(KEYS), KEYS)
    await client.admin.topics.merge(TOPIC, await shards(client))
    assert [(one.producers.keys, idempotency.KeyWork in one.work) for one in broker.served] == [(None, False)] * 3
