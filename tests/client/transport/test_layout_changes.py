"""A topic that splits under a producer: what waits for the old shard goes to the new ones, once and in order."""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from magnetar.client import EARLIEST, LATEST, Batching, Client, ClusterUnavailable, InvalidArgument, connect
from magnetar.client._producer import router as client_shard_producers
from magnetar.client._transport.lookup import Layout
from magnetar.client.consumer import topic_consumer_of
from magnetar.client.positions import Edge
from magnetar.wire.batch import BatchHeader
from magnetar.wire.slots import slot_of
from testing.scripted_broker import SEALED, Fate, ScriptedCluster, Shard, Topic, error

KEYS = [f"k{number}" for number in range(16)]


def in_order(cluster: ScriptedCluster, shards: list[Shard]) -> dict[bytes, list[int]]:
    found: dict[bytes, list[int]] = {}
    for shard in shards:
        for payload, key in zip(shard.payloads(), shard.keys(), strict=True):
            assert key is not None
            found.setdefault(key, []).append(int(payload))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 5, 30])
@pytest.mark.parametrize("answered", [True, False])
async def test_each_message_is_stored_once_and_keys_stay_in_order_through_a_split(
    cluster: ScriptedCluster, client: Client, at: int, answered: bool
) -> None:
    topic = cluster.create("clicks")
    (parent,) = topic.shards.values()
    children: list[Shard] = []

    def split(shard: Shard, header: BatchHeader) -> Fate | object:
        if shard is parent and len(parent.log) == at:
            children.extend(cluster.split(topic, parent))
            return error("WRONG_SHARD", "split")
        return Fate.STORE if answered or shard is not parent else Fate.STORE_SILENTLY

    cluster.on_batch = split  # type: ignore[assignment]
    async with client.producer("clicks", batching=Batching(max_messages=3)) as producer:
        receipts = [producer.send_nowait(b"%d" % n, key=KEYS[n % 16]) for n in range(160)]
        ids = await asyncio.gather(*receipts)
        assert len(children) == 2
        # What is sent afterwards goes to the children, behind what waited.
        later = [await producer.send(b"%d" % n, key=KEYS[n % 16]) for n in range(160, 176)]
    stored = in_order(cluster, [parent, *children])
    assert stored == {key.encode(): list(range(number, 176, 16)) for number, key in enumerate(KEYS)}
    assert {id.shard for id in later} == {child.shard_id for child in children}
    shards = {shard.shard_id: shard for shard in [parent, *children]}
    for number, id in enumerate(ids):
        if id.offset is not None:
            shard = shards[id.shard]
            assert shard.payloads()[id.offset - shard.start] == b"%d" % number
    if answered:
        assert all(id.offset is not None for id in ids)


async def test_send_many_reports_no_failure_of_others_that_a_split_took_from_its_batch(
    cluster: ScriptedCluster, client: Client
) -> None:
    topic = cluster.create("clicks")
    (parent,) = topic.shards.values()

    def split(shard: Shard, header: BatchHeader) -> Fate | object:
        if shard is parent:
            cluster.split(topic, parent)
            return error("WRONG_SHARD", "split")
        return error("MALFORMED", "refused") if shard.first_slot else Fate.STORE

    cluster.on_batch = split  # type: ignore[assignment]
    low, high = sorted(KEYS, key=lambda key: slot_of(key.encode()))[:: len(KEYS) - 1]
    async with client.producer("clicks") as producer:
        producer.send_nowait(b"refused", key=high)
        assert [id.offset for id in await producer.send_many([b"0", b"1"], [low, low])] == [0, 1]
        with pytest.raises(InvalidArgument, match="refused"):
            await producer.flush()


async def test_messages_of_a_name_without_a_key_stay_together_whatever_is_beside_them(
    cluster: ScriptedCluster, client: Client
) -> None:
    topic = cluster.create("clicks")
    (parent,) = topic.shards.values()
    children: list[Shard] = []

    def split(shard: Shard, header: BatchHeader) -> Fate | object:
        if shard is parent:
            children.extend(cluster.split(topic, parent))
            return error("WRONG_SHARD", "split")
        return Fate.STORE

    cluster.on_batch = split  # type: ignore[assignment]
    async with client.producer("clicks", name="writer", batching=Batching(max_messages=2)) as producer:
        receipts = [producer.send_nowait(b"", key=key) for key in KEYS for key in (key, None)]
        keyless = (await asyncio.gather(*receipts))[1::2]
    assert len({id.shard for id in keyless}) == 1
    assert len(children) == 2


async def test_while_a_shard_is_sealed_and_has_no_children_messages_wait(
    cluster: ScriptedCluster, client: Client
) -> None:
    topic = cluster.create("clicks")
    (parent,) = topic.shards.values()
    async with client.producer("clicks") as producer:
        await producer.send(b"0", key="k")
        parent.state = SEALED
        topic.epoch += 1
        receipt = producer.send_nowait(b"1", key="k")
        resolves = cluster.resolves
        await cluster.until(lambda: cluster.resolves > resolves + 2)
        assert not receipt.done()
        parent.state = 1
        children = cluster.split(topic, parent)
        message_id = await receipt
        assert message_id.shard in {child.shard_id for child in children}
        assert message_id.offset == 1


async def test_a_consumer_finds_the_shards_of_a_split(cluster: ScriptedCluster, client: Client) -> None:
    topic = cluster.create("clicks")
    (parent,) = topic.shards.values()
    async with (
        client.producer("clicks") as producer,
        client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer,
    ):
        await producer.send(b"0", key="k")
        assert (await consumer.receive(timeout=5)).payload == b"0"
        children = cluster.split(topic, parent)
        await producer.send(b"1", key="k")
        message = await consumer.receive(timeout=5)
        assert message.payload == b"1"
        assert message.id.shard in {child.shard_id for child in children}


async def test_an_older_layout_changes_nothing(cluster: ScriptedCluster, client: Client) -> None:
    topic = cluster.create("clicks", shards=2)
    topic.epoch = 5
    async with client.producer("clicks") as producer:
        shard_producers = list(producer._router._row)
        topic.epoch = 4
        cluster.add_shard(topic, 0, 65535)
        refresh: Callable[[str], object] = producer._router._cluster.layouts.refresh
        await refresh("public/default/clicks")  # type: ignore[misc]
        assert producer._router._row == shard_producers


async def test_clients_go_on_in_a_topic_that_was_split_deleted_and_created_again(
    cluster: ScriptedCluster, client: Client
) -> None:
    topic = cluster.create("clicks")
    cluster.split(topic, serving(topic, "k"))
    async with (
        client.producer("clicks") as producer,
        client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer,
    ):
        again = cluster.create("clicks")
        refresh = producer._router._cluster.layouts.refresh
        await refresh(topic.name)
        message_id = await producer.send(b"0", key="k")
        assert message_id.shard == serving(again, "k").shard_id
        assert (await consumer.receive(timeout=5)).id == message_id
        cluster.split(again, serving(again, "k"))
        await refresh(topic.name)
        earlier = cluster.create("clicks")
        earlier.created_us = again.created_us - 1  # By a broker whose clock is behind.
        await refresh(topic.name)
        message_id = await producer.send(b"0", key="k")
        assert message_id.shard == serving(earlier, "k").shard_id
        cluster.topics[topic.name] = topic  # As a broker reports it that is behind.
        await refresh(topic.name)
        assert (await producer.send(b"1", key="k")).shard == message_id.shard


async def test_a_message_is_stored_once_although_a_broker_still_reports_the_deleted_topic(
    cluster: ScriptedCluster, client: Client
) -> None:
    former = cluster.create("clicks")
    async with client.producer("clicks", batching=Batching(max_messages=1)) as producer:
        again = cluster.create("clicks")
        again.created_us = former.created_us + 1
        shard_producers = producer._router
        shard_producers._adopt(Layout.of(again.layout()))
        cluster.on_batch = lambda shard, header: Fate.STORE_SILENTLY if header.previous < 0 else Fate.DROP
        sending = [asyncio.create_task(producer.send(b"%d" % number, key="k")) for number in range(2)]
        await cluster.until(lambda: len(cluster.headers) == 2)
        cluster.on_batch = store
        for topic in (former, again):
            shard_producers._adopt(Layout.of(topic.layout()))
            shard_producers._use_next()
        await asyncio.gather(*sending)
        assert serving(again, "k").payloads() == [b"0", b"1"]


async def test_no_acknowledgement_counts_as_stored_because_a_broker_reports_the_deleted_topic(
    cluster: ScriptedCluster, client: Client
) -> None:
    former = cluster.create("clicks")
    again = cluster.create("clicks")
    again.created_us = former.created_us + 1
    async with client.producer("clicks") as producer:
        await producer.send_many([b"0", b"1"])
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = [await consumer.receive(5) for _ in range(2)]
        cluster.on_ack = lambda: Fate.DROP
        unconfirmed = consumer.ack(messages[0])
        topic_consumer_of(consumer)._adopt(Layout.of(former.layout()))
        for acknowledgement in (unconfirmed, consumer.ack(messages[1])):
            with pytest.raises(ClusterUnavailable, match="the topic was recreated"):
                await acknowledgement
        cluster.on_ack = lambda: Fate.STORE
        topic_consumer_of(consumer)._adopt(Layout.of(again.layout()))
        assert (await consumer.receive(5)).payload == b"0"


async def test_what_was_acknowledged_in_a_topic_that_is_created_again_raises_nothing(
    cluster: ScriptedCluster, client: Client
) -> None:
    cluster.create("clicks")
    async with client.producer("clicks") as producer:
        await producer.send_many([b"0", b"1"])
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = [await consumer.receive(5) for _ in range(2)]
        cluster.on_ack = lambda: Fate.DROP
        unconfirmed = consumer.ack(messages[0])
        topic_consumer_of(consumer)._adopt(Layout.of(cluster.create("clicks").layout()))
        await unconfirmed
        await consumer.ack(messages[1])


@pytest.mark.parametrize("start", [EARLIEST, LATEST])
async def test_a_reader_goes_on_where_it_was_although_a_broker_reports_the_deleted_topic(
    cluster: ScriptedCluster, client: Client, start: Edge
) -> None:
    former = cluster.create("clicks")
    again = cluster.create("clicks")
    again.created_us = former.created_us + 1
    async with client.producer("clicks") as producer, client.reader("clicks", start=start) as reader:
        await producer.send(b"0")
        assert (await reader.receive(5)).payload == b"0"
        reader._core.topic_consumer._adopt(Layout.of(former.layout()))
        await producer.send(b"1")
        reader._core.topic_consumer._adopt(Layout.of(again.layout()))
        assert (await reader.receive(5)).payload == b"1"


def store(shard: Shard, header: BatchHeader) -> Fate:
    return Fate.STORE


def serving(topic: Topic, key: str) -> Shard:
    """The open shard of a key."""
    slot = slot_of(key.encode())
    return next(s for s in topic.shards.values() if s.state != SEALED and s.first_slot <= slot <= s.last_slot)


async def test_what_no_parent_stored_is_new_in_a_child_and_stays_so_when_that_is_split(
    cluster: ScriptedCluster, client: Client
) -> None:
    """Its number in the first shard must not count as one of the second shard, which stored that number meanwhile."""
    topic = cluster.create("clicks")
    parent = serving(topic, "k")
    cluster.on_batch = lambda shard, header: Fate.DROP if shard is parent else Fate.STORE_SILENTLY
    async with client.producer("clicks", batching=Batching(max_messages=1)) as producer:
        receipts = [producer.send_nowait(b"%d" % number, key="k") for number in range(2)]
        await cluster.until(lambda: len(cluster.headers) == 2)
        cluster.window_bytes = 1  # One batch at a time: the second one waits in the client.
        cluster.split(topic, parent)
        child = serving(topic, "k")
        cluster.brokers[0].cut()
        await cluster.until(lambda: len(child.log) == 1)
        cluster.on_batch = store
        cluster.split(topic, child)
        cluster.brokers[0].cut()
        await asyncio.gather(*receipts)
    assert (child.payloads(), serving(topic, "k").payloads()) == ([b"0"], [b"1"])


async def test_the_users_sequences_of_merged_shards_are_joined_in_their_order(
    cluster: ScriptedCluster, client: Client
) -> None:
    """A lower sequence behind a higher one would count as sent before, and be lost."""
    topic = cluster.create("clicks", shards=2)
    left, right = topic.shards.values()
    keys = [next(key for key in KEYS if serving(topic, key) is shard) for shard in (right, left)]
    cluster.on_batch = lambda shard, header: Fate.DROP
    async with client.producer("clicks", name="p") as producer:
        receipts = [producer.send_nowait(b"%d" % n, key=keys[n % 2], sequence=n) for n in range(6)]
        await cluster.until(lambda: {header.first_sequence for header in cluster.headers} >= {0, 1})
        cluster.on_batch = store
        child = cluster.merge(topic, left, right)
        cluster.brokers[0].cut()
        await asyncio.gather(*receipts)
    assert child.payloads() == [b"%d" % number for number in range(6)]


@pytest.fixture
async def pushing() -> AsyncIterator[ScriptedCluster]:
    """Its brokers push layouts."""
    cluster = ScriptedCluster()
    cluster.pushes = True
    await cluster.broker()
    yield cluster
    await cluster.stop()


@pytest.mark.parametrize("responses", [True, False])
async def test_a_new_layout_waits_for_the_answers_of_closed_shards_for_a_while(
    pushing: ScriptedCluster, monkeypatch: pytest.MonkeyPatch, responses: bool
) -> None:
    """What is stored in the parent would lose its offset if it moved first. Newer messages come behind it."""
    monkeypatch.setattr(client_shard_producers, "RESPONSES_S_MAX", 1000.0 if responses else 0.01)
    topic = pushing.create("clicks")
    parent = serving(topic, "k")
    pushing.on_batch = lambda shard, header: Fate.STORE_SILENTLY if shard is parent else Fate.STORE
    adopted = asyncio.Event()
    async with connect(pushing.brokers[0].address) as client, client.producer("clicks") as producer:
        first = producer.send_nowait(b"0", key="k")
        await pushing.until(lambda: len(parent.log) == 1)
        pushing.split(topic, parent)
        producer._router._cluster.layouts.listen(
            topic.name, lambda layout: adopted.set() if layout.epoch == topic.epoch else None
        )
        pushing.push(topic)
        await adopted.wait()
        second = producer.send_nowait(b"1", key="k")
        if responses:
            assert not first.done()
            pushing.response(parent)
        assert (await first).offset == (0 if responses else None)
        assert (await second).offset == 1
    assert serving(topic, "k").payloads() == [b"1"]


async def test_a_batch_that_lingers_for_a_closed_shard_does_not_open_it_again(
    cluster: ScriptedCluster, client: Client
) -> None:
    topic = cluster.create("clicks")
    async with client.producer("clicks", batching=Batching(linger=60.0)) as producer:
        receipt = producer.send_nowait(b"0", key="k")
        (closed,) = producer._router._row
        batch = closed.outbox.open
        cluster.split(topic, serving(topic, "k"))
        await producer._router._cluster.layouts.refresh(topic.name)
        closed._linger_over(batch)
        assert not closed.started
        await receipt
