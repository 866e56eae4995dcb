"""Consumers and readers of a topic whose shards split and merge: the order of keys, and what is acknowledged."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from magnetar.client import EARLIEST, LATEST, Client, ClusterUnavailable, InvalidArgument, Message, MessageId, connect
from magnetar.client._consumer import topic_consumer
from magnetar.client._fetcher.assignment_task import OnShards
from magnetar.client._transport.broker_error import unavailable
from magnetar.client._transport.reconnect import SILENCE_S, ShardLink
from magnetar.client.consumer import topic_consumer_of
from magnetar.client.positions import start_position
from magnetar.v1 import broker_pb2
from testing.scripted_broker import OPEN, Fate, ScriptedBroker, ScriptedCluster, Shard, Stream, Topic, error
from testing.timeouts import outages_reported_after

KEY = "k"
"""All messages have it: their order must never change."""


@pytest.fixture
def topic(cluster: ScriptedCluster) -> Topic:
    return cluster.create("clicks")


@pytest.fixture
async def publish(client: Client, topic: Topic) -> Callable[[int, int], Awaitable[list[MessageId]]]:
    async def publish(first: int, count: int) -> list[MessageId]:
        """Messages whose payloads are numbers, each in a batch of its own."""
        async with client.producer("clicks") as producer:
            return [await producer.send(b"%d" % number, key=KEY) for number in range(first, first + count)]

    return publish


def numbers(messages: list[Message]) -> list[int]:
    return [int(message.payload) for message in messages]


async def take(consumer: object, count: int) -> list[Message]:
    return [await consumer.receive(timeout=5) for _ in range(count)]  # type: ignore[attr-defined]


def shard_of(topic: Topic, ids: list[MessageId]) -> Shard:
    """The one shard that has these messages."""
    (shard_id,) = {id.shard for id in ids}
    return topic.shards[shard_id]


@pytest.fixture
async def generations(
    cluster: ScriptedCluster, topic: Topic, publish: Callable[[int, int], Awaitable[list[MessageId]]]
) -> list[Shard]:
    """Three shards that continue each other, with 10 messages each."""
    shards = [shard_of(topic, await publish(0, 10))]
    for first in (10, 20):
        cluster.split(topic, shards[-1])
        shards.append(shard_of(topic, await publish(first, 10)))
    return shards


async def test_a_stream_that_acknowledges_nothing_gets_everything_in_order(
    client: Client, generations: list[Shard]
) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        assert numbers(await take(consumer, 30)) == list(range(30))


async def test_a_split_under_a_stream_that_acknowledges_nothing_is_followed(
    cluster: ScriptedCluster, client: Client, topic: Topic, publish: Callable[[int, int], Awaitable[list[MessageId]]]
) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        parent = shard_of(topic, await publish(0, 10))
        assert numbers(await take(consumer, 5)) == list(range(5))
        cluster.split(topic, parent)
        await publish(10, 10)
        assert numbers(await take(consumer, 15)) == list(range(5, 20))


async def test_a_stream_that_has_followed_opens_the_child_with_credit(
    client: Client, generations: list[Shard], broker: ScriptedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its user waits for that shard. Other openings get credit behind their answer."""
    with_credit: set[tuple[bool, bool]] = set()
    consume_frame = broker._consume_frame

    def note(stream: Stream, request: broker_pb2.ConsumeRequest) -> None:
        credited = {credit.handle for credit in request.credits if credit.messages}
        with_credit.update((opening.HasField("followed"), opening.handle in credited) for opening in request.open)
        consume_frame(stream, request)

    monkeypatch.setattr(broker, "_consume_frame", note)
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        await take(consumer, 30)
    assert with_credit == {(False, False), (True, True)}


async def test_a_child_at_a_connected_broker_is_opened_without_connecting(
    cluster: ScriptedCluster, client: Client, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client.producer("clicks") as producer:
        first = await producer.send(b"0", key=KEY)
        monkeypatch.delattr(ShardLink, "_connect")
        cluster.split(topic, topic.shards[first.shard])
        assert (await producer.send(b"1", key=KEY)).shard != first.shard


async def test_an_acknowledgement_is_sent_when_the_ends_of_all_ancestors_are_acknowledged_the_oldest_first(
    cluster: ScriptedCluster, client: Client, generations: list[Shard]
) -> None:
    oldest, middle, newest = generations
    floors: list[list[int]] = []

    def acked() -> Fate:
        floors.append([shard.subscriptions["s"].floor for shard in generations])
        return Fate.STORE

    cluster.on_ack = acked
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 25)
        await consumer.ack(messages[-1])
    ends = [oldest.end, middle.end]
    assert floors == [[0, 10, 20], [10, 10, 20], [10, 20, 20]]
    assert [shard.subscriptions["s"].floor for shard in generations] == [*ends, 25]
    async with client.stream_consumer("clicks", subscription="s") as consumer:
        assert numbers(await take(consumer, 5)) == list(range(25, 30))
    assert newest.subscriptions["s"].floor == 25


async def test_a_shard_that_was_always_empty_needs_no_acknowledgement(
    cluster: ScriptedCluster, client: Client, topic: Topic, publish: Callable[[int, int], Awaitable[list[MessageId]]]
) -> None:
    cluster.split(topic, topic.shards[1])
    child = shard_of(topic, await publish(0, 5))
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        await consumer.ack((await take(consumer, 5))[-1])
        assert child.subscriptions["s"].floor == 5


async def test_an_acknowledgement_that_waits_for_an_ancestor_is_stored_before_the_consumer_is_closed(
    client: Client, generations: list[Shard]
) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        consumer.ack((await take(consumer, 30))[-1])
    assert [shard.subscriptions["s"].floor for shard in generations] == [10, 20, 30]


async def test_an_acknowledgement_fails_if_that_of_an_ancestor_does(
    cluster: ScriptedCluster, client: Client, generations: list[Shard], broker: ScriptedBroker
) -> None:
    """Stored alone it would outlive that of older messages."""
    original = broker._ack

    def refuse(stream: object, ack: object) -> None:
        refused = broker_pb2.AckResult(request_id=ack.request_id, error=error("INVALID_ARGUMENT", "not that"))  # type: ignore[attr-defined]
        stream.send(broker_pb2.ConsumeResponse(acks=[refused]))  # type: ignore[attr-defined]

    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 15)
        broker._ack = refuse  # type: ignore[method-assign]
        with pytest.raises(InvalidArgument, match="not that"):
            await consumer.ack(messages[-1])
        broker._ack = original  # type: ignore[method-assign]
        assert [shard.subscriptions["s"].floor for shard in generations] == [0, 10, 20]


async def test_an_acknowledgement_outlasts_an_outage_of_an_ancestor(
    cluster: ScriptedCluster, client: Client, generations: list[Shard]
) -> None:
    oldest, middle, _ = generations
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 15)
        cluster.on_open = lambda shard: error("UNAVAILABLE") if shard is oldest else None
        cluster.on_ack = lambda: Fate.DROP  # It may arrive before the connection has ended.
        with outages_reported_after(0.5, client):
            cluster.brokers[0].cut()
            consumer.ack(messages[-1])
            while consumer._core.failure is None:
                await consumer._core.change()
        cluster.on_open, cluster.on_ack = lambda shard: None, lambda: Fate.STORE
        await cluster.until(lambda: middle.subscriptions["s"].floor == 15)
        assert oldest.subscriptions["s"].floor == 10


async def test_an_acknowledgement_fails_if_an_ancestor_was_closed_before(
    client: Client, generations: list[Shard]
) -> None:
    """A consumer closes its shards one after the other."""
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 25)
        consumer._core.topic_consumer.fetchers[generations[0].shard_id].abandon()
        with pytest.raises(ClusterUnavailable, match="was closed"):
            await consumer.ack(messages[-1])
        with pytest.raises(ClusterUnavailable, match="was closed"):
            await consumer.close()  # That of the shard between them was not awaited.
    assert [shard.subscriptions["s"].floor for shard in generations] == [0, 10, 20]


async def test_a_long_outage_of_several_ancestors_does_not_multiply_what_waits_for_them(
    cluster: ScriptedCluster, client: Client, generations: list[Shard]
) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 25)
        consumer.ack(messages[-1])
        *ancestors, newest = (consumer._core.topic_consumer.fetchers[shard.shard_id] for shard in generations)
        for fetcher in ancestors * 10:
            fetcher._timed_out(unavailable("the test lets the timeout pass"))
        assert newest._sent_first == len(ancestors)
        await cluster.until(lambda: [shard.subscriptions["s"].floor for shard in generations] == [10, 20, 25])


async def test_a_consumer_whose_parent_shard_goes_to_another_one_waits_for_it(
    cluster: ScriptedCluster,
    client: Client,
    topic: Topic,
    publish: Callable[[int, int], Awaitable[list[MessageId]]],
) -> None:
    parent = shard_of(topic, await publish(0, 10))
    cluster.split(topic, parent)
    child = shard_of(topic, await publish(10, 10))
    async with (
        connect(cluster.brokers[0].address, timeout=20) as other_client,
        client.stream_consumer("clicks", subscription="s", start=EARLIEST) as first,
        other_client.stream_consumer("clicks", subscription="s") as second,
    ):
        assert numbers(await take(first, 20)) == list(range(20))
        state = parent.subscriptions["s"]
        assert state.active is not None
        # The parent's connection breaks, that of the child does not.
        broken = state.active
        cluster.brokers[0]._detach(broken)
        gone = broker_pb2.ConsumerError(handle=broken.handle, error=error("UNAVAILABLE"))
        broken.stream.send(broker_pb2.ConsumeResponse(errors=[gone]))
        assert numbers(await take(second, 10)) == list(range(10))
        await cluster.until(lambda: child.subscriptions["s"].active not in (None, broken))
        assert numbers(await take(second, 10)) == list(range(10, 20))


async def test_a_shard_that_passes_to_another_consumer_is_read_there_before_its_child(
    cluster: ScriptedCluster, broker: ScriptedBroker, client: Client
) -> None:
    """Two consumers have taken the parents of a merge, and acknowledge nothing: one of them has to get both."""
    topic = cluster.create("halves", shards=2)
    left, right = topic.shards.values()
    async with client.producer("halves") as producer:
        for number in range(20):
            await producer.send(b"%d" % number, key=f"k{number}")
    async with (
        connect(broker.address, timeout=20) as other_client,
        client.stream_consumer("halves", subscription="s", start=EARLIEST) as first,
        other_client.stream_consumer("halves", subscription="s") as second,
    ):
        mine, others = right.subscriptions["s"].sessions
        broker.appoint(right, right.subscriptions["s"], others)
        theirs = numbers(await take(second, right.end))
        async with client.reader("halves", start=LATEST):
            pass  # It is answered on the same stream, behind the notice that the shard has another consumer.
        assert {message.id.shard for message in await take(first, left.end)} == {left.shard_id}
        merged = cluster.merge(topic, left, right)
        await first._core.topic_consumer._cluster.layouts.refresh("public/default/halves")
        async with client.producer("halves") as producer:
            await producer.send(b"20", key="k0")
        assert await first.receive_batch(timeout=0.05) == []
        assert merged.subscriptions["s"].active is None
        broker.appoint(right, right.subscriptions["s"], mine)
        assert numbers(await take(first, right.end + 1)) == [*theirs, 20]


@pytest.mark.parametrize("on_shards", [None, lambda gained, released: None])
async def test_nothing_buffered_of_a_child_is_received_once_its_parent_passed_to_another_consumer(
    cluster: ScriptedCluster,
    broker: ScriptedBroker,
    client: Client,
    topic: Topic,
    publish: Callable[[int, int], Awaitable[list[MessageId]]],
    on_shards: OnShards | None,
) -> None:
    """Also while the child cannot be opened again. Acknowledging it would acknowledge all of the parent."""
    parent = shard_of(topic, await publish(0, 10))
    cluster.split(topic, parent)
    async with client.producer("clicks") as producer:
        child = shard_of(topic, list(await producer.send_many([b"%d" % n for n in range(10, 20)], keys=[KEY] * 10)))
    async with (
        connect(broker.address, timeout=20) as other_client,
        client.stream_consumer("clicks", subscription="s", start=EARLIEST, on_shards=on_shards) as first,
        other_client.stream_consumer("clicks", subscription="s") as second,
    ):
        assert numbers(await take(first, 11)) == list(range(11))
        cluster.on_open = lambda shard: error("UNAVAILABLE") if shard is child else None
        state = parent.subscriptions["s"]
        (other,) = (session for session in state.sessions if session is not state.active)
        broker.appoint(parent, state, other)
        assert numbers(await take(second, 10)) == list(range(10))
        fetcher = topic_consumer_of(first).fetchers[parent.shard_id]
        while fetcher.is_active:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert await first.receive_batch(timeout=0.05) == []
        cluster.on_open = lambda shard: None
        assert numbers(await take(second, 10)) == list(range(10, 20))


async def test_a_seek_to_the_start_of_a_topic_delivers_all_shards_again_in_order(
    client: Client, generations: list[Shard]
) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 30)
        await consumer.ack(messages[-1])
        await consumer.seek(EARLIEST)
        consumer.ack(messages[-1])
        assert numbers(await take(consumer, 30)) == list(range(30))
    assert [shard.subscriptions["s"].seeks for shard in generations] == [1, 1, 1]


async def test_a_seek_is_sent_to_open_shards_only(
    broker: ScriptedBroker, client: Client, topic: Topic, generations: list[Shard]
) -> None:
    """A request to a sealed shard could be late, and undo the next seek."""
    asked: list[int] = []
    original = broker._seek

    def seek(stream: Stream, seek: broker_pb2.Seek) -> None:
        asked.append(stream.sessions[seek.handle].shard.state)
        original(stream, seek)

    broker._seek = seek  # type: ignore[method-assign]
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        await take(consumer, 5)
        await consumer.seek(EARLIEST)
        assert asked == [OPEN] * 3
        assert numbers(await take(consumer, 30)) == list(range(30))


async def test_after_a_seek_that_failed_everything_is_delivered_again(
    broker: ScriptedBroker, client: Client, generations: list[Shard]
) -> None:
    broker._seek = lambda stream, seek: stream.send(  # type: ignore[method-assign]
        broker_pb2.ConsumeResponse(
            acks=[broker_pb2.AckResult(request_id=seek.request_id, error=error("INVALID_ARGUMENT", "not there"))]
        )
    )
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        await take(consumer, 5)
        with pytest.raises(InvalidArgument, match="not there"):
            await consumer.seek(EARLIEST)
        assert numbers(await take(consumer, 30)) == list(range(30))


async def test_a_seek_reaches_shards_that_the_client_does_not_know_yet(
    cluster: ScriptedCluster, client: Client, topic: Topic, publish: Callable[[int, int], Awaitable[list[MessageId]]]
) -> None:
    parent = shard_of(topic, await publish(0, 3))
    cluster.split(topic, parent)
    async with client.stream_consumer("clicks", subscription="s") as consumer:
        child = next(shard for shard in topic.shards.values() if shard.state == 1)
        grandchildren = cluster.split(topic, child)
        await consumer.seek(EARLIEST)
        assert [shard.subscriptions["s"].seeks for shard in grandchildren] == [1, 1]


async def test_prefetch_is_shared_by_open_shards_only(client: Client, generations: list[Shard]) -> None:
    async with client.queue_consumer("clicks", subscription="q", start=EARLIEST, prefetch=90) as consumer:
        budgets = [fetcher._credits.messages for fetcher in topic_consumer_of(consumer).fetchers.values()]
    assert budgets == [30] * 5, "two of five shards are sealed"


async def test_messages_of_a_retired_shard_are_acknowledged_and_sought_without_effect(
    cluster: ScriptedCluster, client: Client, topic: Topic, generations: list[Shard]
) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 30)
        await consumer.ack(messages[29])
        del topic.shards[generations[0].shard_id]
        topic.epoch += 1
        await topic_consumer_of(consumer)._cluster.layouts.refresh("public/default/clicks")
        await consumer.ack(messages[0])
        await consumer.seek(messages[0].id)
        assert await consumer.receive_batch(timeout=0.01) == []


async def test_a_message_of_a_retired_shard_is_given_back_without_effect(
    cluster: ScriptedCluster, client: Client, topic: Topic, publish: Callable[[int, int], Awaitable[list[MessageId]]]
) -> None:
    """Its time to live was over while the user had it."""
    parent = shard_of(topic, await publish(0, 1))
    cluster.split(topic, parent)
    async with client.queue_consumer("clicks", subscription="q", start=EARLIEST) as queue:
        (message,) = await take(queue, 1)
        del topic.shards[parent.shard_id]
        topic.epoch += 1
        await topic_consumer_of(queue)._cluster.layouts.refresh("public/default/clicks")
        async with asyncio.timeout(5):
            await queue.nack(message)


async def test_a_seek_ends_in_a_shard_that_was_retired_before_its_turn(client: Client, topic: Topic) -> None:
    """As when one of several topics is deleted while the others are sought."""
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        (fetcher,) = consumer._core.subscription_fetchers
        fetcher.retire()
        assert fetcher.seek(start_position(EARLIEST)).ended


async def test_a_reader_with_a_stop_ends_when_the_shard_that_it_waits_for_is_deleted(
    cluster: ScriptedCluster, client: Client, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_consumer, "SEALED_S_MAX", 0.05)
    (parent,) = topic.shards.values()
    cluster.split(topic, parent)
    gone = await cluster.broker()
    cluster.move(parent, gone)
    await gone.stop()
    async with client.reader("clicks", stop=LATEST) as reader:
        reading = asyncio.create_task(reader.receive_batch())
        await asyncio.sleep(0)
        del topic.shards[parent.shard_id]
        topic.epoch += 1
        assert await asyncio.wait_for(reading, 10) == []


async def test_a_sealed_shard_that_is_unavailable_keeps_no_consumer_out(
    cluster: ScriptedCluster, client: Client, generations: list[Shard], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_consumer, "SEALED_S_MAX", 0.05)
    cluster.on_open = lambda shard: error("UNAVAILABLE") if shard is generations[0] else None
    async with client.queue_consumer("clicks", subscription="q", start=EARLIEST) as consumer:
        assert sorted(numbers(await take(consumer, 20))) == list(range(10, 30))
        cluster.on_open = lambda shard: None
        assert numbers(await take(consumer, 10)) == list(range(10))


async def test_a_reader_gets_shards_in_the_order_in_which_they_continue_each_other(
    cluster: ScriptedCluster,
    client: Client,
    topic: Topic,
    generations: list[Shard],
    publish: Callable[[int, int], Awaitable[list[MessageId]]],
) -> None:
    async with client.reader("clicks", start=EARLIEST) as reader:
        messages = await take(reader, 25)
        cluster.split(topic, generations[-1])
        await publish(30, 10)
        assert numbers(messages + await take(reader, 15)) == list(range(40))


async def test_a_reader_that_stops_at_the_end_leaves_out_shards_that_appear_later(
    cluster: ScriptedCluster,
    client: Client,
    topic: Topic,
    generations: list[Shard],
    publish: Callable[[int, int], Awaitable[list[MessageId]]],
) -> None:
    async with client.reader("clicks", start=EARLIEST, stop=LATEST) as reader:
        cluster.split(topic, generations[-1])
        await publish(30, 10)
        assert numbers([message async for message in reader]) == list(range(30))


async def test_a_reader_starts_at_a_message_between_its_ancestors_and_descendants(
    client: Client, topic: Topic, generations: list[Shard]
) -> None:
    async with client.reader("clicks", start=MessageId(generations[0].shard_id, 7)) as reader:
        assert numbers(await take(reader, 23)) == list(range(7, 30))
    with pytest.raises(InvalidArgument, match="several shards"):
        async with client.reader("clicks", start=MessageId(generations[1].shard_id, 15)):
            pass


async def test_a_reader_of_what_is_new_needs_no_sealed_shard(
    cluster: ScriptedCluster,
    client: Client,
    generations: list[Shard],
    publish: Callable[[int, int], Awaitable[list[MessageId]]],
) -> None:
    async with client.reader("clicks", start=LATEST) as reader:
        opened = {session.shard.shard_id for shard in generations for session in shard.readers}
        assert opened == {generations[-1].shard_id}
        await publish(30, 1)
        assert numbers(await take(reader, 1)) == [30]


@pytest.mark.slow
@pytest.mark.parametrize("drained", [True, False])
async def test_a_lost_shard_is_reported_only_if_the_subscription_still_needs_it(
    cluster: ScriptedCluster,
    client: Client,
    generations: list[Shard],
    monkeypatch: pytest.MonkeyPatch,
    drained: bool,
) -> None:
    monkeypatch.setattr(topic_consumer, "SEALED_S_MAX", 0.05)
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, 30)
        if drained:
            await consumer.ack(messages[-1])
    cluster.on_open = lambda shard: error("UNAVAILABLE") if shard is generations[0] else None
    async with client.stream_consumer("clicks", subscription="s") as consumer:
        with outages_reported_after(0.5, client):
            if drained:
                assert await consumer.receive_batch(timeout=SILENCE_S + 0.5) == []
            else:
                with pytest.raises(ClusterUnavailable, match=f"shard=`{generations[0].shard_id}`"):
                    await consumer.receive(timeout=5)
