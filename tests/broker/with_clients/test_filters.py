"""A subscription with a filter delivers exactly the matching messages, and the others hold nothing up."""

import asyncio
import enum
import random

import pytest

from magnetar.client import (
    EARLIEST,
    ConsumerBusy,
    DeadLetter,
    InvalidArgument,
    connect,
)
from magnetar.shard.subscriptions import filtering
from testing.broker_world import PATIENCE_S, TOPIC, eventually

PAID = {"type": ["paid", "shipped"]}
KINDS = ["stream", "queue", "key-ordered"]


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        await client.admin.topics.create(TOPIC)
        yield client


def consumer_of(client, kind="queue", subscription="mail", **options):
    if kind == "stream":
        return client.stream_consumer(TOPIC, subscription=subscription, start=EARLIEST, **options)
    ordered = kind == "key-ordered"
    return client.queue_consumer(TOPIC, subscription=subscription, start=EARLIEST, key_ordered=ordered, **options)


async def publish(client, *types, **options):
    """Publishes one message for each type. Its payload is its place in the list."""
    async with client.producer(TOPIC, **options) as producer:
        for number, kind in enumerate(types):
            producer.send_nowait(b"%d" % number, key=f"k{number % 7}", properties=kind and {"type": kind})


async def numbers(consumer, count):
    messages = [await consumer.receive() for _ in range(count)]
    await asyncio.gather(*map(consumer.ack, messages))
    return [int(message.payload) for message in messages]


async def until_empty(client, subscription="mail"):
    while (await client.admin.subscriptions.describe(TOPIC, subscription)).backlog_messages:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def swept(broker, floor, subscription="mail"):
    (shard,) = broker.served
    await shard.apply_policy()
    await eventually(lambda: shard.log.cursors[subscription].floor == floor)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("compression", ["none", "zstd"])
async def test_exactly_the_matching_messages_are_delivered(client, kind, compression):
    types = random.Random(1).choices(["paid", "shipped", "created", "unpaid", "paid ", None], k=2_000)
    await publish(client, *types, compression=compression)
    wanted = [number for number, one in enumerate(types) if one in PAID["type"]]
    async with consumer_of(client, kind, where=PAID) as consumer:
        found = await numbers(consumer, len(wanted))
        await until_empty(client)
    assert (found if kind == "stream" else sorted(found)) == wanted


@pytest.mark.parametrize("kind", KINDS)
async def test_skipping_never_acknowledges_an_earlier_match(cluster, broker, client, kind):
    await publish(client, "created", "paid", "created", "created")
    async with consumer_of(client, kind, where=PAID) as consumer:
        assert (await consumer.receive()).payload == b"1"
        await swept(broker, 1)
    await broker.stop()
    async with connect((await cluster.start_broker()).address) as other, consumer_of(other, kind) as consumer:
        assert await numbers(consumer, 1) == [1]
        await until_empty(other)


async def test_a_consumer_inherits_the_filter_and_cannot_change_it(client):
    class Kind(enum.StrEnum):
        PAID = "paid"

    await client.admin.subscriptions.create(TOPIC, "all")
    await client.admin.subscriptions.create(TOPIC, "mail", where=PAID)
    await publish(client, "created", "shipped")
    for is_open in (False, True):
        for name, where in (("mail", {"type": "paid"}), ("all", PAID)):
            with pytest.raises(ConsumerBusy, match="created with another filter"):
                await consumer_of(client, subscription=name, where=where).__aenter__()
        async with consumer_of(client, where=None if is_open else {"type": {"shipped", Kind.PAID}}) as consumer:
            assert (await consumer.receive()).payload == b"1"
    assert [one.where for one in await client.admin.subscriptions.list(TOPIC)] == [None, {"type": ("paid", "shipped")}]


async def test_a_subscription_that_is_created_again_has_only_its_new_filter(client):
    await publish(client, "created", "paid")
    for where, wanted in ((PAID, [1]), ({"type": "created"}, [0]), (None, [0, 1])):
        async with consumer_of(client, "stream", where=where) as consumer:
            assert await numbers(consumer, len(wanted)) == wanted
        await client.admin.subscriptions.delete(TOPIC, "mail")


async def test_a_subscription_without_consumers_advances_to_its_first_match(broker, client):
    await client.admin.subscriptions.create(TOPIC, "mail", where=PAID)
    await publish(client, *["created"] * 500)
    await swept(broker, 500)
    await publish(client, "created", "paid", "created")
    await swept(broker, 501)
    await client.admin.subscriptions.seek(TOPIC, "mail", EARLIEST)
    await swept(broker, 501)


async def test_skipped_messages_do_not_hold_up_the_children_of_a_split(broker, client):
    await client.admin.subscriptions.create(TOPIC, "mail", where=PAID)
    await publish(client, *["created"] * 20)
    await client.admin.topics.split(TOPIC)
    await publish(client, "created", "paid")
    async with consumer_of(client, "key-ordered") as consumer:
        assert await numbers(consumer, 1) == [1]
        await until_empty(client)


@pytest.mark.parametrize("kind", KINDS)
async def test_transactions_acknowledge_matches_between_skipped_messages(client, kind):
    await publish(client, "created", "paid", "created", "paid", "created", "paid", "created")
    for count in (2, 1):
        async with consumer_of(client, kind, where=PAID) as consumer:
            for _ in range(count):
                async with client.transaction() as transaction:
                    transaction.ack(await consumer.receive())
    await until_empty(client)


async def test_tombstones_and_redriven_dead_letters_pass(client):
    await publish(client, "created", "paid")
    async with client.producer(TOPIC) as producer:
        await producer.delete("k0")
    async with consumer_of(client, where=PAID, dead_letter=DeadLetter(after=1)) as consumer:
        paid, deleted = await consumer.receive(), await consumer.receive()
        assert deleted.deleted
        await consumer.ack(deleted)
        await consumer.nack(paid)
        await until_empty(client)
        await client.admin.topics.redrive(f"{TOPIC}.mail.dead")
        assert await numbers(consumer, 1) == [1]


async def test_a_batch_is_decoded_once_for_all_filters(broker, client, monkeypatch):
    decoded, body = [], filtering.BatchBody
    monkeypatch.setattr(filtering, "BatchBody", lambda *arguments: decoded.append(1) or body(*arguments))
    for name in "abc":
        await client.admin.subscriptions.create(TOPIC, name, where={"type": name})
    async with client.producer(TOPIC) as producer:
        await producer.send_many([b""] * 10)
    await swept(broker, 10, "c")
    assert len(decoded) == 1


@pytest.mark.parametrize(
    ("where", "problem"),
    [
        ("type=paid", "must map property names"),
        ({"count": 1}, "properties are strings"),
        ({"type": b"paid"}, "properties are strings"),
        ({"type": []}, "match no message"),
        ({"type": "\ud800"}, "valid Unicode"),
        ({"id": [str(number) for number in range(3_000)]}, "too large"),
    ],
)
async def test_an_invalid_filter_is_refused(client, where, problem):
    with pytest.raises(InvalidArgument, match=problem):
        consumer_of(client, where=where)
