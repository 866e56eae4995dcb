"""A replaced filter keeps the subscription's position, and consumers that name the former one keep running."""

import asyncio
import logging
import random
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from magnetar.client import EARLIEST, ConsumerBusy, OperationRefused, connect
from testing.broker_world import PATIENCE_S, TOPIC, eventually

OLD, NEW = {"type": "paid"}, {"type": ["paid", "refunded"]}
KINDS = ["stream", "queue", "key-ordered"]


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, "mail", where=OLD)
        yield client


def consumer_of(client, kind, where):
    if kind == "stream":
        return client.stream_consumer(TOPIC, subscription="mail", start=EARLIEST, where=where)
    return client.queue_consumer(TOPIC, subscription="mail", key_ordered=kind == "key-ordered", where=where)


async def publish(client, types, first=0):
    async with client.producer(TOPIC) as producer:
        for number, kind in enumerate(types, first):
            producer.send_nowait(b"%d" % number, key=f"k{number % 7}", properties={"type": kind})


@asynccontextmanager
async def worker(client, kind, where, handled):
    """Appends each message's number to `handled`, together with the worker's filter."""

    async def work():
        async for message in consumer:
            handled.append((int(message.payload), where))
            consumer.ack(message)

    async with consumer_of(client, kind, where) as consumer:
        task = asyncio.create_task(work())
        try:
            yield
        finally:
            task.cancel()


async def codes(client):
    return [cause.code for cause in await client.admin.subscriptions.explain(TOPIC, "mail")]


async def until_cause(client, code):
    while code not in await codes(client):  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_rolling_deployment_handles_each_message_once_and_in_order(client, kind):
    types = ["paid", "refunded", "paid", *random.Random(1).choices(["paid", "refunded", "created"], k=300)]
    handled = []
    async with worker(client, kind, OLD, handled), worker(client, kind, OLD, handled):
        assert await client.admin.subscriptions.set_filter(TOPIC, "mail", NEW) == {"type": ("paid",)}
        await publish(client, types[:3])
        await eventually(lambda: len(handled) == (1 if kind == "stream" else 2))
        await until_cause(client, "former-filter")
        async with worker(client, kind, NEW, handled):
            await publish(client, types[3:], 3)
            await until_cause(client, "all-acknowledged")
        await publish(client, ["paid"], len(types))
        await eventually(lambda: handled[-1] == (len(types), OLD))
    numbers = [number for number, _ in handled[:-1]]
    assert sorted(numbers) == [number for number, one in enumerate(types) if one != "created"]
    assert {types[number] for number, where in handled[:-1] if where is OLD} == {"paid"}
    for key in range(7) if kind != "queue" else ():
        assert (own := [number for number in numbers if number % 7 == key]) == sorted(own)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_new_owner_admits_the_former_filter_and_skips_nothing_for_it(cluster, broker, client, kind, caplog):
    await client.admin.subscriptions.set_filter(TOPIC, "mail", NEW)
    await publish(client, ["paid", "refunded"])
    await broker.stop()
    handled = []
    async with connect((await cluster.start_broker()).address) as other:
        async with worker(other, kind, OLD, handled):
            await eventually(lambda: handled)
            await until_cause(other, "former-filter")
            causes = await other.admin.subscriptions.explain(TOPIC, "mail")
            assert all(one.messages for one in causes if one.code == "former-filter")
        async with worker(other, kind, NEW, handled):
            await until_cause(other, "all-acknowledged")
    assert handled == [(0, OLD), (1, NEW)]
    assert caplog.text.count("filter was replaced") == 1


@pytest.mark.parametrize("kind", ["stream", "key-ordered"])
async def test_a_sealed_shard_goes_to_the_new_worker(client, kind):
    await client.admin.subscriptions.set_filter(TOPIC, "mail", NEW)
    await publish(client, ["refunded"])
    await client.admin.topics.split(TOPIC)
    await publish(client, ["paid"], 7)
    handled = []
    async with worker(client, kind, OLD, handled), worker(client, kind, NEW, handled):
        await until_cause(client, "all-acknowledged")
    assert ([number for number, _ in handled], handled[0][1]) == ([0, 7], NEW)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_rollback_needs_confirmation_and_drops_what_waited_for_new_workers(client, kind):
    set_filter, handled = client.admin.subscriptions.set_filter, []
    await set_filter(TOPIC, "mail", NEW)
    await publish(client, ["refunded", *["created"] * 6, "paid"])
    async with worker(client, kind, OLD, handled):
        await until_cause(client, "former-filter")
        with pytest.raises(OperationRefused, match="allow_drop"):
            await set_filter(TOPIC, "mail", OLD)
        await set_filter(TOPIC, "mail", OLD, allow_drop=True, dry_run=True)
        assert "former-filter" in await codes(client)
        await set_filter(TOPIC, "mail", OLD, allow_drop=True)
        await until_cause(client, "all-acknowledged")
    assert handled == [(7, OLD)]


async def test_attaching_replaces_nothing_and_only_recent_filters_are_admitted(client):
    filters = [{"type": ["paid", *map(str, range(count))]} for count in range(1, 6)]
    for where in filters:
        await client.admin.subscriptions.set_filter(TOPIC, "mail", where)
    async with AsyncExitStack() as stack:
        for where in (*filters, None):
            await stack.enter_async_context(consumer_of(client, "queue", where))
        for where in (OLD, NEW):
            with pytest.raises(ConsumerBusy, match="set-filter"):
                await stack.enter_async_context(consumer_of(client, "queue", where))
    assert len((await client.admin.subscriptions.describe(TOPIC, "mail")).where["type"]) == 6


async def test_a_stale_record_does_not_bring_the_former_filter_back(broker, client):
    await publish(client, ["paid"])
    (shard,) = broker.served
    stale = shard._applied_records["mail"]
    await client.admin.subscriptions.set_filter(TOPIC, "mail", NEW)
    await shard._follow("mail", stale)
    await publish(client, ["refunded"], 1)
    async with consumer_of(client, "stream", None) as consumer:
        assert [(await consumer.receive()).payload for _ in range(2)] == [b"0", b"1"]


async def test_an_inherited_filter_is_logged_and_explains_why_nothing_arrives(client, caplog):
    caplog.set_level(logging.INFO, "magnetar.client")
    await publish(client, ["created"] * 3)
    async with consumer_of(client, "queue", None):
        await until_cause(client, "filtered")
    assert 'subscription=`mail` filter=`{"type": ["paid"]}`' in caplog.text
    _, cause = await client.admin.subscriptions.explain(TOPIC, "mail")
    assert cause.text.endswith('its filter {"type": ["paid"]}, which has skipped at least 3')
