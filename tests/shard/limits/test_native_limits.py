"""Limits as the client library experiences them. Times have lower bounds only, which hold on any machine."""

import asyncio
import random
from contextlib import AsyncExitStack
from time import monotonic

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.stats import rate_shares
from magnetar.client import EARLIEST, LATEST, Batching, InvalidArgument, OperationRefused, connect
from magnetar.metadata.model.limits import Scope
from magnetar.node.scrapes import Scrapes
from magnetar.shard.limits import held_responses, pacer, rates
from magnetar.shard.metrics import LimitMetrics
from magnetar.v1 import broker_pb2
from testing.broker_world import batch, eventually, sampled

NAMESPACE = "public/default"
SCOPE = Scope("namespace", NAMESPACE)
BURST_S = 0.05
PAYLOADS = [random.Random(number).randbytes(100) for number in range(300)]
SCOPES = pytest.mark.parametrize(("scope", "name"), [("namespace", NAMESPACE), ("principal", "anonymous")])


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(rates, "BURST_S", BURST_S)
    monkeypatch.setattr(held_responses, "NOTICE_S", 0.05)
    monkeypatch.setattr(pacer, "RECHECK_S", 0.05)
    monkeypatch.setattr(rate_shares, "INTERVAL_S", 0.05)


@pytest.fixture
async def client(broker):
    async with connect(broker.address) as client:
        yield client


async def publish(client, topic="orders", payloads=PAYLOADS):
    async with client.producer(topic) as producer:
        return await producer.send_many(payloads, keys=[str(n % 7) for n in range(len(payloads))])


async def read(client, topic="orders"):
    async with client.reader(topic, stop=LATEST) as reader:
        return [message.payload async for message in reader]


def consumer_of(client, kind):
    if kind == "reader":
        return client.reader("orders")
    if kind == "stream":
        return client.stream_consumer("orders", subscription="s", start=EARLIEST)
    return client.queue_consumer("orders", subscription="s", start=EARLIEST, key_ordered=kind == "key-ordered")


async def until_throttled(broker, direction):
    await eventually(
        lambda: SCOPE in broker.accounts.limited and broker.accounts.limited[SCOPE].meters[direction].debt_s > 0
    )


# --- policies ---


async def test_limits_are_inherited_overridden_and_removed(client) -> None:
    limits = client.admin.limits
    await limits.namespace("*", topics=5, connections=7)
    own = await limits.namespace("a/b", topics=0, publish_bytes=1000)
    assert (own.topics, own.connections, own.publish_bytes, own.delivery_bytes) == (0, 7, 1000, 0)
    assert [own.sources[name] for name in ("topics", "connections", "delivery_bytes")] == [
        "namespace",
        "cluster",
        "default",
    ]
    assert (await limits.namespace("a/b", topics=9, dry_run=True)).topics == 9
    assert await limits.namespace("a/b") == own
    assert (await limits.namespace("a/b", unset=["topics", "publish_bytes"])).topics == 5
    await limits.principal("user:https://id/ü%2F", topics=1)
    assert [one.name for one in await limits.list()] == ["*", "user:https://id/ü%2F"]


async def test_invalid_limits_are_rejected(client) -> None:
    for values in ({"topics": -1}, {"topics": 1.5}, {"topics": True}, {"rate": 1}, {"topics": 1, "unset": "topics"}):
        with pytest.raises(InvalidArgument):
            await client.admin.limits.namespace("a/b", **values)
    with pytest.raises(InvalidArgument, match="token:NAME"):
        await client.admin.limits.principal("bob", topics=1)
    with pytest.raises(InvalidArgument, match="patterns"):
        await client.admin.limits.principal("token:*", topics=1)


async def test_rates_and_sizes_are_accepted_as_the_command_line_prints_them(client) -> None:
    limits = await client.admin.limits.namespace("a/b", publish_bytes="10MB/s", delivery_messages="5000/s")
    assert (limits.publish_bytes, limits.delivery_messages) == (10_000_000, 5000)
    policy = await client.admin.namespaces.policy("a/b", quota_bytes="2GiB", retention_bytes="1kB", split_above="8MB/s")
    assert (policy.quota_bytes, policy.retention_bytes, policy.split_above) == (2 << 30, 1000, 8_000_000)
    with pytest.raises(InvalidArgument, match=r"publish_bytes.*bits"):
        await client.admin.limits.namespace("a/b", publish_bytes="10Mb/s")


async def test_clients_without_limits_leave_nothing_behind(broker, client) -> None:
    await publish(client)
    assert await read(client) == PAYLOADS
    assert not broker.accounts.any_limited.is_set()
    await eventually(lambda: not broker.accounts._accounts and not broker.accounts._throttles)


def test_metrics_do_not_reveal_the_names_of_isolated_tenants() -> None:
    registry = CollectorRegistry()
    LimitMetrics(registry).add("namespace", "secret/plans")
    assert b"secret" in Scrapes().exposition(registry)
    assert b"secret" not in Scrapes(None, lambda: True, lambda: True).exposition(registry)


# --- publishing ---


@SCOPES
@pytest.mark.parametrize("limit", [{"publish_messages": 2000}, {"publish_bytes": 200_000}])
async def test_topics_share_a_publish_rate_and_keep_their_order(broker, client, scope, name, limit) -> None:
    await getattr(client.admin.limits, scope)(name, **limit)
    began = monotonic()
    await asyncio.gather(publish(client, "a"), publish(client, "b"))
    took_s = monotonic() - began
    assert took_s >= 0.29 - BURST_S
    assert await read(client, "a") == await read(client, "b") == PAYLOADS
    broker.accounts.measure(1)
    metric = broker.metrics.limits.throttled_seconds
    counted_s = sampled(metric, "magnetar_broker_throttled_seconds_total", scope=scope, name=name, direction="publish")
    assert 0.09 < counted_s <= took_s


@pytest.mark.slow
async def test_a_throttled_producer_times_out_neither_while_sending_nor_while_closing(client) -> None:
    await publish(client, payloads=[b"opens the shard"])
    await client.admin.limits.namespace(NAMESPACE, publish_messages=120)
    began = monotonic()
    async with client.producer("orders", timeout=1) as producer:
        receipts = [producer.send_nowait(payload) for payload in PAYLOADS]
    assert monotonic() - began > 2
    assert [(await receipt).offset for receipt in receipts] == list(range(1, 301))


async def test_a_throttled_producer_blocks_no_other_namespace_and_resumes_without_its_limit(broker, client) -> None:
    async with client.producer("orders") as producer:
        await producer.send(b"before the limit")
        await client.admin.limits.namespace(NAMESPACE, publish_messages=1)
        sending = asyncio.create_task(producer.send_many(PAYLOADS))
        await until_throttled(broker, "publish")
        await publish(client, "public/other/orders")
        assert not sending.done()
        await client.admin.limits.namespace(NAMESPACE, unset="publish_messages")
        await asyncio.wait_for(sending, 20)


async def abandon_batch(broker, calls, produce, messages):
    """Stores a batch through a new producer, and closes that producer without waiting for the response."""
    async with produce() as stream:
        await stream.open((await calls.resolve()).shards[0].shard_id)
        await stream.publish(batch(messages - 1, count=messages))
        await until_throttled(broker, "publish")
        await stream.send(close=broker_pb2.CloseProducer(handle=1))
        await eventually(lambda: not broker.accounts.limited[SCOPE].connections)


async def test_producers_that_never_wait_for_a_response_cannot_exceed_the_rate(broker, client, calls, produce) -> None:
    await client.admin.limits.namespace(NAMESPACE, publish_messages=1)
    await abandon_batch(broker, calls, produce, 1000)
    async with produce() as stream:
        await stream.send_open((await calls.resolve()).shards[0].shard_id)
        for _ in range(3):
            frame = await stream.receive()
            assert not frame.opened
            assert frame.windows[0].throttled
        await publish(client, "public/other/orders")
        await client.admin.limits.namespace(NAMESPACE, unset="publish_messages")
        await stream.until(lambda: bool(stream.opened))


@pytest.mark.slow
@pytest.mark.parametrize("name", [None, "importer"])
async def test_a_producer_that_waits_for_an_abandoned_batch_does_not_time_out(
    broker, client, calls, produce, name
) -> None:
    await client.admin.limits.namespace(NAMESPACE, publish_messages=1)
    await abandon_batch(broker, calls, produce, 1000)

    async def send():
        async with client.producer("orders", name=name, timeout=2) as producer:
            return await producer.send(b"after the wait")

    sending = asyncio.create_task(send())
    await asyncio.wait([sending], timeout=3)
    assert not sending.done()
    await client.admin.limits.namespace(NAMESPACE, unset="publish_messages")
    assert (await sending).offset == 1000


async def test_held_responses_precede_duplicates_and_errors(client, calls, produce) -> None:
    await client.admin.limits.namespace(NAMESPACE, publish_messages=1)
    async with produce() as stream:
        await stream.open((await calls.resolve()).shards[0].shard_id)
        await stream.publish(batch(99, count=100), batch(199, 99, count=100))
        assert (await stream.receive()).windows[0].throttled
        await stream.publish(batch(99, count=100), b"malformed")
        await stream.error()
        assert stream.stored[0] == (1, 0, 99, 0)
        assert sorted(stream.stored[1:]) == [(1, 0, 99, 0), (1, 100, 199, 100)]


async def test_a_backlog_quota_does_not_lift_the_publish_rate(broker, client) -> None:
    await client.admin.topics.create("orders")
    await client.admin.topics.policy("orders", quota_bytes=2000)
    await client.admin.limits.namespace(NAMESPACE, publish_messages=1)
    batching = Batching(max_bytes=4000)
    async with consumer_of(client, "stream") as consumer, client.producer("orders", batching=batching) as producer:
        receipts = [producer.send_nowait(payload) for payload in PAYLOADS[:60]]
        received = await consumer.receive_batch(timeout=20)
        await consumer.ack_up_to(received[-1])
        early = await consumer.receive_batch(timeout=0.6)
        await client.admin.limits.namespace(NAMESPACE, publish_messages=0)
        await client.admin.topics.policy("orders", quota_bytes=0)
        assert not early
    assert [(await receipt).offset for receipt in receipts] == list(range(60))


async def test_a_split_while_responses_are_held_stores_each_message_once(broker, client) -> None:
    await client.admin.limits.namespace(NAMESPACE, publish_messages=1)
    sending = asyncio.create_task(publish(client))
    await until_throttled(broker, "publish")
    [shard] = broker.served
    await client.admin.topics.split("orders", shard=shard.shard_id)
    await client.admin.limits.namespace(NAMESPACE, publish_messages=0)
    await sending
    assert sorted(await read(client)) == sorted(PAYLOADS)


async def test_brokers_divide_a_rate_by_demand(cluster, broker, client) -> None:
    other = await cluster.start_broker("broker1")
    await client.admin.topics.create("orders", shards=32)
    await client.admin.limits.namespace(NAMESPACE, publish_messages=2)

    def shares():
        return [one.meters["publish"].messages.rate for b in (broker, other) for one in b.accounts.limited.values()]

    async with client.producer("orders") as producer:
        sending = asyncio.create_task(producer.send_many(PAYLOADS, keys=PAYLOADS))
        await eventually(lambda: shares() == [1, 1])
        await client.admin.limits.namespace(NAMESPACE, publish_messages=0)
        await sending


# --- delivery ---


@pytest.mark.parametrize("kind", ["reader", "stream", "queue", "key-ordered"])
@pytest.mark.parametrize("limit", [{"delivery_messages": 1000}, {"delivery_bytes": 100_000}])
async def test_a_backlog_of_one_batch_is_delivered_at_the_rate_and_in_order(client, kind, limit) -> None:
    await publish(client)
    await client.admin.limits.namespace(NAMESPACE, **limit)
    began = monotonic()
    async with consumer_of(client, kind) as consumer:
        for number, payload in enumerate(PAYLOADS):
            message = await consumer.receive(timeout=20)
            assert message.payload == payload
            assert monotonic() - began >= number / 1000 - BURST_S - 0.005
            if kind != "reader":
                consumer.ack(message)


@pytest.mark.parametrize("kind", ["stream", "queue", "key-ordered"])
async def test_a_consumer_continues_in_the_middle_of_a_batch_after_reconnecting(broker, client, kind) -> None:
    await publish(client)
    await client.admin.limits.namespace(NAMESPACE, delivery_messages=1)
    async with consumer_of(client, kind) as consumer:
        assert (await consumer.receive(timeout=20)).payload == PAYLOADS[0]
        async with asyncio.timeout(20):
            while not (causes := await client.admin.subscriptions.explain("orders", "s")):
                pass  # There is no cause at the moment at which the broker checks the rate again.
        assert "rate-limit" in str(causes)
        for stream in list(broker.authorizer.streams):
            stream.start_over("connect again")
        await client.admin.limits.namespace(NAMESPACE, delivery_messages=3000)
        for payload in PAYLOADS[1:]:
            message = await consumer.receive(timeout=20)
            assert message.payload == payload
            consumer.ack(message)


# --- connections ---


@SCOPES
async def test_a_connection_counts_once_and_one_too_many_is_rejected(broker, client, scope, name) -> None:
    async with connect(broker.address) as second:
        async with client.producer("orders") as producer:
            await producer.send(b"x")
            await getattr(second.admin.limits, scope)(name, connections=1)
            assert await read(client) == [b"x"]
            async with AsyncExitStack() as stack:
                uses = publish(second), read(second), stack.enter_async_context(consumer_of(second, "queue"))
                for error in await asyncio.gather(*uses, return_exceptions=True):
                    assert isinstance(error, OperationRefused)
                    assert f"the {scope} has reached its connection limit" in str(error)
            assert await second.admin.subscriptions.list("orders") == []
        assert await read(second) == [b"x"]


async def test_a_running_consumer_that_reconnects_waits_for_a_free_connection(broker, client) -> None:
    def refusals():
        metric = broker.metrics.limits.refused_connections
        return sampled(metric, "magnetar_broker_refused_connections_total", scope="namespace", name=NAMESPACE)

    async with consumer_of(client, "stream") as consumer:
        streams = list(broker.authorizer.streams)
        async with connect(broker.address) as second, second.reader("orders"):
            await client.admin.limits.namespace(NAMESPACE, connections=1)
            for stream in streams:
                stream.start_over("connect again")
            await eventually(lambda: refusals() > 3)
            await publish(second, payloads=[b"x"])
        assert (await consumer.receive(timeout=20)).payload == b"x"


async def test_a_running_producer_waits_for_a_free_connection_after_a_split(broker, client) -> None:
    def refusals():
        metric = broker.metrics.limits.refused_connections
        return sampled(metric, "magnetar_broker_refused_connections_total", scope="namespace", name=NAMESPACE)

    async with client.producer("orders") as producer:
        first = await producer.send(b"before")
        async with connect(broker.address) as second, second.reader("other", create=True):
            await client.admin.limits.namespace(NAMESPACE, connections=1)
            await client.admin.topics.split("orders", shard=first.shard)
            sending = asyncio.create_task(producer.send(b"after"))
            await eventually(lambda: sending.done() or refusals() > 3)
        await sending
    assert await read(client) == [b"before", b"after"]


async def test_scheduled_messages_need_no_connection_or_topic_of_their_own(client) -> None:
    await client.admin.limits.namespace(NAMESPACE, connections=1, topics=1)
    async with consumer_of(client, "stream") as consumer, client.producer("orders") as producer:
        await producer.send(b"x", deliver_after=0.1)
        assert (await consumer.receive(timeout=20)).payload == b"x"


# --- topics ---


@SCOPES
async def test_concurrent_brokers_create_exactly_as_many_topics_as_allowed(cluster, client, scope, name) -> None:
    await getattr(client.admin.limits, scope)("*", topics=5)
    async with connect((await cluster.start_broker("broker1")).address) as second:
        creations = [(client, second)[n % 2].admin.topics.create(f"t{n}") for n in range(12)]
        results = await asyncio.gather(*creations, return_exceptions=True)
    assert [type(result) for result in results if isinstance(result, Exception)] == [OperationRefused] * 7
    topics = await client.admin.topics.list()
    assert len(topics) == 5
    with pytest.raises(OperationRefused, match=f"{scope}=`{name}` topics=`5` limit=`5`"):
        await publish(client, "by-use")
    with pytest.raises(OperationRefused, match="topic limit"):
        await client.admin.topics.create("planned", dry_run=True)
    await publish(client, topics[0])
    await client.admin.topics.delete(topics[0])
    await asyncio.gather(publish(client, "by-use"), publish(client, "by-use"))
