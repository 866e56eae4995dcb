"""Compacted topics, tombstones and table views, through the native client."""

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest

from magnetar.broker.compaction import key_drops
from magnetar.client import (
    EARLIEST,
    LATEST,
    Client,
    ClientClosed,
    DeadLetter,
    InvalidArgument,
    MessageId,
    OperationRefused,
    TopicNotFound,
    connect,
    sync,
)
from magnetar.client._admin import compaction
from magnetar.client._fetcher.table_fetcher import TableFetcher
from magnetar.managed_log import compaction_round, compactor
from magnetar.managed_log.segments.key_map import KeyMap
from testing.broker_world import PATIENCE_S, eventually
from testing.open_transaction import OpenTransaction

TOPIC = "public/default/prices"


@pytest.fixture
async def client(broker) -> AsyncIterator[Client]:
    async with connect(broker.address) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.topics.policy(TOPIC, cleanup="compact")
        await eventually(lambda: broker.topics.known_retention(TOPIC).compaction is not None)
        yield client


async def publish(client: Client, keys: str, topic: str = TOPIC) -> None:
    """Publishes one batch. A capital letter deletes the key, and a value is the message's position in the batch."""
    async with client.producer(topic) as producer:
        if not keys.islower():
            for position, key in enumerate(keys):
                await (producer.delete(key.lower()) if key.isupper() else producer.send(b"%d" % position, key=key))
        else:
            await producer.send_many([b"%d" % position for position in range(len(keys))], list(keys))


async def read(client: Client, **options) -> list[tuple[int, str]]:
    async with client.reader(TOPIC, stop=LATEST, **options) as reader:
        return [(one.id.offset, one.key.upper() if one.deleted else one.key) async for one in reader]


async def compact(client: Client) -> None:
    assert (await client.admin.topics.compact(TOPIC, wait=True)).done


async def test_the_last_message_of_each_key_stays_unchanged(client):
    async with client.producer(TOPIC) as producer:
        for number, key in enumerate("abacbd"):
            day = datetime(2020, 1, 1 + number, tzinfo=UTC)
            producer.send_nowait(b"%d" % number, key=key, properties={"n": str(number)}, event_time=day)

    async def everything():
        async with client.reader(TOPIC, stop=LATEST) as reader:
            return [(m.id, m.key, m.payload, m.properties, m.event_time, m.publish_time) async for m in reader]

    before = await everything()
    await compact(client)
    assert await everything() == before[2:]


async def test_a_tombstone_replaces_the_values_of_its_key_and_stays_for_its_retention(client):
    await publish(client, "abcAC")
    await compact(client)
    await publish(client, "b")
    await compact(client)
    assert await read(client) == [(3, "A"), (4, "C"), (5, "b")]


async def test_readers_reach_the_end_of_a_topic_in_which_nothing_is_left(client, broker):
    await client.admin.topics.policy(TOPIC, tombstone_retention=0)
    await eventually(lambda: broker.topics.known_retention(TOPIC).compaction.tombstone_retention_us == 0)
    await publish(client, "abAB")
    await compact(client)
    assert await read(client) == []
    async with client.table(TOPIC) as table:
        assert len(table) == 0
    await publish(client, "c")
    assert await read(client) == [(4, "c")]


async def test_a_reader_that_starts_at_a_removed_message_gets_the_next_one(client):
    await publish(client, "xaxxb")
    async with client.reader(TOPIC) as reader:
        first = await reader.receive()
    await asyncio.sleep(0.002)
    between = datetime.now(UTC)
    await publish(client, "xcx")
    await compact(client)
    assert await read(client, start={first.id.shard: 2}) == [(4, "b"), (6, "c"), (7, "x")]
    assert await read(client, start=between) == [(6, "c"), (7, "x")]


@pytest.mark.parametrize("kind", ["stream", "queue", "key-ordered"])
async def test_a_subscription_gets_every_message_and_after_a_seek_the_remaining_ones(client, kind, monkeypatch):
    monkeypatch.setattr(compaction, "STALLED_S", 0.05)
    options = {"subscription": "s", "start": EARLIEST}
    consumer = (
        client.stream_consumer(TOPIC, **options)
        if kind == "stream"
        else client.queue_consumer(TOPIC, key_ordered=kind != "queue", **options)
    )

    async def take(count: int) -> list[int]:
        messages = [await consumer.receive(PATIENCE_S) for _ in range(count)]
        await asyncio.gather(*(consumer.ack(message) for message in messages))
        return [message.id.offset for message in messages]

    async with consumer:
        await publish(client, "xaxbxx")
        with pytest.raises(OperationRefused, match="subscription s has not acknowledged"):
            await compact(client)
        assert await take(6) == list(range(6))
        monkeypatch.undo()
        await compact(client)
        await consumer.seek(EARLIEST)
        assert await take(3) == [1, 3, 5]
    assert (await client.admin.subscriptions.describe(TOPIC, "s")).backlog_messages == 0


async def test_a_description_shows_what_is_compacted_and_what_delays_the_rest(client):
    await publish(client, "xax")
    await compact(client)
    await client.admin.subscriptions.create(TOPIC, "s", type="queue")
    await publish(client, "b")
    (shard,) = (await client.admin.topics.describe(TOPIC)).shards
    assert (shard.compacted_to, shard.dirty_bytes > 0) == (3, True)
    assert "subscription s has not acknowledged" in shard.compaction_problem
    located = [await client.admin.subscriptions.locate(MessageId(shard.shard, offset)) for offset in range(4)]
    assert [one.stored for one in located] == [False, True, True, True]


async def test_a_value_that_is_sent_during_the_first_deletion_follows_the_tombstone(client):
    async with client.producer(TOPIC) as producer:
        calls = (
            producer.delete("a"),
            producer.send(b"", key="a"),
            producer.delete("b"),
            producer.send_many([b""], ["b"]),
        )
        await asyncio.gather(*calls)
    assert await read(client) == list(enumerate("AaBb"))


async def test_peeking_shows_no_removed_message(client):
    await publish(client, "xaxbxx")
    await compact(client)
    await client.admin.subscriptions.create(TOPIC, "s", type="queue", start=EARLIEST)
    assert [one.message.key for one in await client.admin.subscriptions.peek(TOPIC, "s")] == ["a", "b", "x"]


async def test_messages_within_the_lag_are_kept_and_supersede_nothing(client, broker):
    await client.admin.topics.policy(TOPIC, compaction_lag=3600)
    await eventually(lambda: broker.topics.known_retention(TOPIC).compaction.lag_us > 0)
    await publish(client, "aa")
    await client.admin.topics.compact(TOPIC)
    (shard,) = broker.served.of_topic(TOPIC)
    await eventually(lambda: shard.log.is_idle)
    assert "younger than the compaction lag" in (await client.admin.topics.compact(TOPIC, dry_run=True)).problem
    assert await read(client) == [(0, "a"), (1, "a")]


@pytest.mark.slow
async def test_a_broker_compacts_by_itself_when_enough_is_uncompacted(client, broker):
    async with client.producer(TOPIC) as producer:
        await producer.send_many([bytes(1000)] * 3000, [f"k{number % 100}" for number in range(3000)])
    (shard,) = broker.served.of_topic(TOPIC)
    await broker.served.trim()
    await eventually(lambda: shard.log.record.compaction.compacted_to == 3000)
    assert [offset for offset, _ in await read(client)] == list(range(2900, 3000))
    assert shard.log.backlog_bytes(0) < 110_000


async def test_a_message_without_a_key_is_rejected_and_the_producer_continues(client):
    async with client.producer(TOPIC) as producer:
        with pytest.raises(InvalidArgument, match="only messages with a key"):
            await producer.send(b"x")
        with pytest.raises(InvalidArgument, match="only messages with a key"):
            await producer.send_many([b"x", b"y"], ["a", None])
        with pytest.raises(InvalidArgument, match="a key must be str or bytes"):
            await producer.delete(None)
        await producer.send(b"x", key="")
    assert await read(client) == [(0, "")]


async def test_earlier_messages_without_a_key_are_kept(client):
    await client.admin.topics.create("earlier")
    async with client.producer("earlier") as producer:
        await producer.send_many([b"1", b"2", b"3", b"4"], [None, "a", None, "a"])
    with pytest.raises(OperationRefused, match="--cleanup compact"):
        await client.admin.topics.compact("earlier")
    await client.admin.topics.policy("earlier", cleanup="compact")
    await client.admin.topics.compact("earlier", wait=True)
    async with client.reader("earlier", stop=LATEST) as reader:
        assert [message.payload async for message in reader] == [b"1", b"3", b"4"]


async def test_a_named_producer_recognizes_duplicates_of_removed_messages_at_the_next_owner(client, cluster, broker):
    async with client.producer(TOPIC, name="p") as producer:
        await producer.send_many([b"old", b"older"], ["a", "b"], sequence=0)
    await publish(client, "ab")
    await compact(client)
    await cluster.kill(broker)
    await cluster.end_session(broker)
    async with connect((await cluster.start_broker("broker1")).address) as other:
        async with other.producer(TOPIC, name="p") as producer:
            await producer.send_many([b"old", b"older"], ["a", "b"], sequence=0)
        assert await read(other) == [(2, "a"), (3, "b")]


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ({"cleanup": "compact,delete"}, "needs a retention limit"),
        ({"cleanup": "keep"}, "cleanup must be"),
        ({"compaction_ratio": float("nan")}, "from 0 to 1"),
        ({"compaction_lag": 10, "compaction_max_lag": 5}, "would exceed the maximum"),
    ],
)
async def test_an_invalid_policy_is_rejected(client, values, problem):
    with pytest.raises(InvalidArgument, match=problem):
        await client.admin.topics.policy(TOPIC, **values)


async def test_the_cleanup_policy_is_not_inherited(client):
    with pytest.raises(InvalidArgument, match="never inherited"):
        await client.admin.namespaces.policy("public/default", cleanup="compact")


async def test_a_tombstone_stays_one_as_a_dead_letter_and_its_redriven_copy_deletes_nothing(client):
    async with client.queue_consumer(
        TOPIC, subscription="s", dead_letter=DeadLetter(after=1, topic="dead")
    ) as consumer:
        await publish(client, "A")
        await consumer.nack(await consumer.receive(PATIENCE_S))
        await publish(client, "a")
        await consumer.ack(await consumer.receive(PATIENCE_S))
        async with client.reader("dead", create=False) as letters:
            assert (await letters.receive(PATIENCE_S)).deleted
        await client.admin.topics.redrive("dead")
        again = await consumer.receive(PATIENCE_S)
        assert again.deleted
        async with client.table(TOPIC) as table:
            assert dict(table) == {"a": b"0"}
        await consumer.ack(again)
    await compact(client)
    assert await read(client) == [(1, "a")]


# --- splits and merges ---


async def open_shards(client: Client) -> list[int]:
    return [one.shard for one in (await client.admin.topics.describe(TOPIC)).shards if one.state == "OPEN"]


async def test_a_key_is_removed_from_all_ancestors_before_its_tombstone_expires(client, broker, monkeypatch):
    monkeypatch.setattr(key_drops, "PAGE_KEYS", 1)
    await client.admin.topics.policy(TOPIC, tombstone_retention=0)
    await publish(client, "abcd")
    await client.admin.topics.split(TOPIC)
    await publish(client, "b")
    await client.admin.topics.merge(TOPIC, await open_shards(client))
    await publish(client, "ABc")
    await compact(client)
    assert await read(client) == [(3, "d"), (7, "c")]


async def test_a_sealed_shard_without_messages_is_retired_and_its_readers_continue(client, broker):
    await publish(client, "ab")
    (parent,) = await open_shards(client)
    await client.admin.topics.split(TOPIC)
    await publish(client, "ab")
    await compact(client)
    await broker.served.get(parent).log.trim()
    assert broker.served.get(parent).log.is_empty
    assert sorted(key for _, key in await read(client, start={parent: 1})) == ["a", "b"]
    await broker.placement.retirement.retire_empty()
    assert [one.state for one in (await client.admin.topics.describe(TOPIC)).shards] == ["OPEN", "OPEN"]


async def test_a_shard_that_was_empty_before_it_was_split_is_retired(client, broker):
    await client.admin.topics.policy(TOPIC, tombstone_retention=0)
    await publish(client, "aA")
    await compact(client)
    assert await read(client) == []
    log = broker.served.get(*await open_shards(client)).log
    await client.admin.topics.split(TOPIC)
    log.compactor._began_s -= 60  # The next round does not have to wait.
    await log.trim()
    await eventually(lambda: log.record.compaction.is_emptied)


async def test_a_subscription_in_a_sealed_shard_delays_the_compaction_of_its_descendants(client, broker, monkeypatch):
    monkeypatch.setattr(compactor, "REQUESTED_RETRY_S", 0)
    async with client.queue_consumer(TOPIC, subscription="s", key_ordered=False) as consumer:
        await publish(client, "a")
        held = await consumer.receive(PATIENCE_S)
        await client.admin.topics.split(TOPIC)
        await publish(client, "A")
        await consumer.ack(await consumer.receive(PATIENCE_S))
        await client.admin.topics.compact(TOPIC)
        logs = [broker.served.get(shard).log for shard in await open_shards(client)]
        await eventually(lambda: any("subscription s has not" in log.compactor.problem for log in logs))
        assert [log.record.compaction.compacted_to for log in logs] == [0, 0]
        assert await read(client) == [(0, "a"), (1, "A")]
        await consumer.ack(held)
    await compact(client)
    assert await read(client) == [(1, "A")]


async def test_a_topic_that_was_split_earlier_can_be_compacted(client):
    await client.admin.topics.policy(TOPIC, cleanup="delete")
    await publish(client, "ab")
    await client.admin.topics.split(TOPIC)
    await publish(client, "a")
    await client.admin.topics.policy(TOPIC, cleanup="compact")
    await compact(client)
    assert await read(client) == [(1, "b"), (2, "a")]


# --- table views ---


async def test_a_view_has_the_last_values_and_reports_each_changed_key_once(client):
    await publish(client, "abcaB")
    async with client.table(TOPIC) as table:
        assert dict(table) == {"a": b"3", "c": b"2"}
        assert table[b"a"] == b"3"
        changes = table.changes()
        await publish(client, "ddCXe")
        await eventually(lambda: "e" in table)
    assert [change async for change in changes] == [("d", b"1"), ("c", None), ("e", b"4")]


async def test_a_view_follows_splits_of_a_topic_that_is_not_compacted(client):
    (shard,) = (await client.admin.topics.create("plain")).shards
    await publish(client, "abcd", "plain")
    async with client.table("plain") as early:
        await client.admin.topics.split("plain", shard.shard)
        await publish(client, "Abcz", "plain")
        expected = {"b": b"1", "c": b"2", "d": b"3", "z": b"3"}
        async with client.table("plain") as late:
            assert late.snapshot() == expected
        await eventually(lambda: early.snapshot() == expected)


async def test_a_view_has_a_key_that_leaves_a_sealed_shard_while_the_view_loads(client, monkeypatch):
    await publish(client, "ab")
    (parent,) = await open_shards(client)
    await client.admin.topics.split(TOPIC)
    fetchers, allowed, may_read = {}, set(), TableFetcher._may_read

    def held(fetcher: TableFetcher) -> bool:
        fetchers[fetcher.shard_id] = fetcher
        return fetcher.shard_id in allowed and may_read(fetcher)

    def allow(*shards: int) -> None:
        allowed.update(shards)
        for shard in shards:
            fetchers[shard].wake()

    monkeypatch.setattr(TableFetcher, "_may_read", held)
    loading = asyncio.create_task(client.table(TOPIC).__aenter__())
    await eventually(lambda: len(fetchers) == 3)
    await publish(client, "za")
    await compact(client)
    allow(parent)
    await eventually(lambda: fetchers[parent]._has_ended)
    assert [fetcher.caught_up_to for fetcher in fetchers.values()] == [None] * 3
    allow(*fetchers)
    assert dict(await loading) == {"a": b"1", "b": b"1", "z": b"0"}


async def test_a_view_that_outgrows_its_limit_fails_on_every_access(client):
    await publish(client, "ab")
    with pytest.raises(OperationRefused, match="raise max_bytes"):
        await client.table(TOPIC, max_bytes=200).__aenter__()
    async with client.table(TOPIC, max_bytes=400) as table:
        changes = table.changes()
        await publish(client, "c")
        with pytest.raises(OperationRefused, match="raise max_bytes"):
            await anext(changes)
        with pytest.raises(OperationRefused, match="raise max_bytes"):
            table.get("a")
    with pytest.raises(TopicNotFound):
        await client.table("missing").__aenter__()
    with pytest.raises(ClientClosed, match="async with"):
        len(client.table(TOPIC))


@pytest.mark.slow
async def test_a_view_decodes_values_with_a_schema(client):
    from pydantic import BaseModel

    class Price(BaseModel):
        cents: int

    async with client.producer(TOPIC, schema=Price) as producer:
        await producer.send_many([Price(cents=1), Price(cents=2), Price(cents=3)], ["a", "a", "b"])
        await producer.delete("b")
    await compact(client)
    async with client.table(TOPIC, schema=Price) as table:
        assert dict(table) == {"a": Price(cents=2)}


async def test_the_blocking_client_has_views_and_tombstones(client, broker):
    def use() -> list[object]:
        with sync.connect(broker.address) as blocking, blocking.producer(TOPIC) as producer:
            producer.send_many([b"1", b"2"], ["a", "b"])
            with blocking.table(TOPIC) as table:
                changes, before = table.changes(), dict(table.items())
                producer.delete("a")
                return [before, next(changes), list(table), blocking.admin.topics.compact(TOPIC, wait=True).done]

    assert await asyncio.to_thread(use) == [{"a": b"1", "b": b"2"}, ("a", None), ["b"], True]


async def test_closing_the_client_ends_the_changes_of_its_view(client, broker):
    async with connect(broker.address) as other:
        changes = (await other.table(TOPIC).__aenter__()).changes()
    assert [change async for change in changes] == []


async def test_a_subscription_is_not_blamed_for_the_messages_of_an_open_transaction(client):
    async def problem() -> str:
        return (await client.admin.topics.compact(TOPIC, dry_run=True)).problem

    async with client.producer(TOPIC) as producer:
        async with client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
            await producer.send(b"plain", key="a")
            stored = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"open", key="a"))
            assert "subscription s" in await problem()
            await consumer.ack(await consumer.receive())
        assert "open transaction" in await problem()
        await stored.commit()


async def test_a_round_does_not_pause_for_the_time_in_which_it_had_no_processor(client, monkeypatch):
    """A blocking sleep takes no CPU time, like a wait for the operating system's scheduler."""
    add, process, pauses = KeyMap.add, compaction_round.Round._process, []

    def add_slowly(keys: KeyMap, batch) -> None:
        time.sleep(0.1)
        add(keys, batch)

    async def process_and_note(one, batch, work):
        result = await process(one, batch, work)
        pauses.append(one._pause_s)
        return result

    monkeypatch.setattr(KeyMap, "add", add_slowly)
    monkeypatch.setattr(compaction_round.Round, "_process", process_and_note)
    monkeypatch.setattr(compaction_round, "SLICE_S", PATIENCE_S)
    await publish(client, "aab")
    await compact(client)
    assert 0 < pauses[0] < 0.29


async def test_why_names_compaction_unless_a_subscription_is_busy_with_later_messages(client):
    async def causes(subscription: str | None = None) -> list[str]:
        return [cause.code for cause in await client.admin.subscriptions.explain(TOPIC, subscription)]

    await publish(client, "aab")
    assert await causes() == ["no-subscription"]
    await compact(client)
    assert await causes() == ["no-subscription", "compacted"]
    await client.admin.subscriptions.create(TOPIC, "s", start=EARLIEST)
    assert await causes() == await causes("s") == ["no-consumer", "compacted"]
    async with client.stream_consumer(TOPIC, subscription="s") as consumer:
        await consumer.ack([await consumer.receive() for _ in range(2)][-1])
    assert await causes("s") == ["all-acknowledged", "compacted"]
    await publish(client, "a")
    assert await causes("s") == ["no-consumer"]
