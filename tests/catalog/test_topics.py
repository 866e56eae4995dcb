"""Topics, subscriptions and producers in the metadata store."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from itertools import count

import pytest

from magnetar.catalog.companion_topics import Role
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.metadata.cluster.backup import restored
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.codec import encode_topic
from magnetar.metadata.model.keyspace import COUNTER_SHARD, Keyspace
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import (
    Anchor,
    AtOffset,
    RetentionPolicy,
    ShardState,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)
from magnetar.metadata.store import Delete, MetadataStore, MetadataUnavailable, Put
from magnetar.node.rpc import RpcError
from magnetar.v1 import common_pb2
from magnetar.wire.names import schedule_of
from testing.faulty_store import FaultyStore, lose_reply, lose_request
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("test")
TOPIC = "public/default/orders"


@pytest.fixture
async def store() -> AsyncIterator[FaultyStore]:
    async with FaultyStore(MemoryStore()) as store:
        yield store


@pytest.fixture
async def topics(store: FaultyStore) -> AsyncIterator[TopicCatalog]:
    topics = make(store)
    await topics.start()
    yield topics
    await topics.close()


def make(store: MetadataStore) -> TopicCatalog:
    return TopicCatalog(store, KEYSPACE, IdBlocks(store, KEYSPACE), lambda: 1_000)


async def run_watches() -> None:
    """Lets watches run: the store needs only turns of the loop to deliver changes."""
    for _ in range(20):
        await asyncio.sleep(0)


async def test_a_topic_and_its_shards_appear_together(store: FaultyStore, topics: TopicCatalog) -> None:
    record = await topics.create(TOPIC, 4)
    assert [shard.first_slot for shard in record.shards] == [0, 16384, 32768, 49152]
    stored = {(await store.get(KEYSPACE.topic(TOPIC))).mod_revision}  # type: ignore[union-attr]
    for shard in record.shards:
        stored.add((await store.get(KEYSPACE.shard(shard.shard_id))).create_revision)  # type: ignore[union-attr]
    assert len(stored) == 1
    assert await topics.get(TOPIC) == record


@pytest.mark.parametrize("shards", [0, 65])
async def test_a_topic_has_at_least_one_shard_and_not_too_many(topics: TopicCatalog, shards: int) -> None:
    with pytest.raises(RpcError, match="1 to 64 shards"):
        await topics.create(TOPIC, shards)


async def test_concurrent_creations_return_the_same_topic(store: FaultyStore, topics: TopicCatalog) -> None:
    others = [make(store) for _ in range(5)]
    records = await asyncio.gather(*(t.get_or_create(TOPIC) for t in [topics, *others]))
    assert len(set(records)) == 1
    with pytest.raises(RpcError, match="exists already"):
        await topics.create(TOPIC, 1)


async def test_a_missing_topic_is_never_cached(store: FaultyStore, topics: TopicCatalog) -> None:
    with pytest.raises(RpcError, match="does not exist"):
        await topics.get(TOPIC)
    await make(store).create(TOPIC, 1)
    assert (await topics.get(TOPIC)).topic == TOPIC


async def test_a_creation_whose_reply_was_lost_is_recognised(store: FaultyStore, topics: TopicCatalog) -> None:
    await topics.create("public/default/other", 1)  # takes a block of ids
    store.faults.append(lose_reply)
    assert (await topics.create(TOPIC, 2)).topic == TOPIC
    store.faults.append(lose_request)
    with pytest.raises(MetadataUnavailable):
        await topics.create("public/default/third", 2)


async def test_a_shard_of_a_recreated_topic_is_found_before_the_watch_reports_it(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    lagging = make(store)  # Its watch is never started.
    (former,) = (await topics.create(TOPIC, 1)).shards
    await topics.mark_deleting(TOPIC)
    with pytest.raises(RpcError, match="being deleted"):
        await lagging.layout_with(TOPIC, former.shard_id)
    await store.txn([], [Delete(KEYSPACE.shard(former.shard_id))])
    await topics.finish_deleting(TOPIC)
    record = await topics.create(TOPIC, 1)
    assert await lagging.layout_with(TOPIC, record.shards[0].shard_id) == record


async def test_a_cached_record_follows_the_watch(store: FaultyStore, topics: TopicCatalog) -> None:
    other = make(store)
    await other.create(TOPIC, 1)
    await run_watches()
    assert not (await topics.get(TOPIC)).deleting
    seen: list[tuple[str, TopicRecord | None]] = []
    topics.on_topic.append(lambda topic, record: seen.append((topic, record)))
    marked = await other.mark_deleting(TOPIC)
    await run_watches()
    assert [(topic, record and record.deleting) for topic, record in seen] == [(TOPIC, True)]
    with pytest.raises(RpcError, match="being deleted"):
        await topics.get(TOPIC)
    for shard in marked.shards:
        await store.txn([], [Delete(KEYSPACE.shard(shard.shard_id))])
    await other.finish_deleting(TOPIC)
    await run_watches()
    assert seen[-1] == (TOPIC, None)
    with pytest.raises(RpcError, match="does not exist"):
        await topics.get(TOPIC)


async def test_a_read_that_shows_the_past_does_not_replace_what_is_known(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    await topics.create(TOPIC, 1)
    older = store.inner.snapshot()
    changed = await topics.change(TOPIC, lambda record: replace(record, by_use=True))
    await run_watches()  # A read that the watch overtakes is not cached.
    assert await topics.read(TOPIC) == changed
    store.past[KEYSPACE.topic(TOPIC)] = older
    assert await topics.read(TOPIC) == changed
    assert await topics.get(TOPIC) == changed.record


async def test_idle_shards_are_trimmed_after_a_change_that_was_read_before_the_watch_showed_it() -> None:
    """Else a shorter retention would free no space until the topic's next use."""
    async with MemoryStore() as store:  # Its calls let no watch run.
        topics = make(store)
        await topics.start()
        shards = [shard.shard_id for shard in (await topics.create(TOPIC, 2)).shards]
        await topics.read(TOPIC)
        await run_watches()
        kept: list[object] = []
        topics.on_policy = lambda *shards_and_rules: kept.append(shards_and_rules)
        await topics.change_policy(TOPIC, lambda policy: replace(policy, keeping=RetentionPolicy(ttl_us=1)))
        await topics.read(TOPIC)
        await run_watches()
        assert kept == [(shards, RetentionRules(ttl_us=1))]
        await topics.close()


async def test_a_deletion_ends_when_the_shards_are_gone_and_deletes_all_records(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    record = await topics.create(TOPIC, 1)
    await topics.subscriptions.create(TOPIC, "audit", SubscriptionType.STREAM, Anchor.LATEST)
    await topics.producers.register(TOPIC, "p")
    assert await topics.mark_deleting(TOPIC) == await topics.mark_deleting(TOPIC)
    with pytest.raises(RpcError, match="still being deleted"):
        await topics.finish_deleting(TOPIC)
    for attempt in (
        topics.subscriptions.create(TOPIC, "late", SubscriptionType.STREAM, Anchor.LATEST),
        topics.producers.register(TOPIC, "late"),
    ):
        with pytest.raises(RpcError, match="being deleted"):
            await attempt
    with pytest.raises(RpcError, match="being deleted"):
        await topics.get_or_create(TOPIC)
    await store.txn([], [Delete(KEYSPACE.shard(record.shards[0].shard_id))])
    await topics.finish_deleting(TOPIC)
    await topics.finish_deleting(TOPIC)
    left = await store.range(KEYSPACE.root)
    assert {item.key.removeprefix(KEYSPACE.root).split("/")[0] for item in left.items} == {"ids"}


async def test_a_topic_with_more_shards_than_a_transaction_can_compare_is_deleted(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    """Cuts have left 250 shards in its layout."""
    record = await topics.create(TOPIC, 1)
    [last] = record.shards
    sealed = [replace(last, shard_id=last.shard_id + 1 + i, state=ShardState.SEALED) for i in range(249)]
    many = replace(record, shards=(*sealed, last))
    await store.txn([], [Put(KEYSPACE.topic(TOPIC), encode_topic(many))])
    await topics.mark_deleting(TOPIC)
    with pytest.raises(RpcError, match="still being deleted"):
        await topics.finish_deleting(TOPIC)
    await store.txn([], [Delete(KEYSPACE.shard(last.shard_id))])
    await topics.finish_deleting(TOPIC)
    assert await topics.find(TOPIC) is None


async def test_a_topic_remembers_whether_it_appeared_with_its_first_use(topics: TopicCatalog) -> None:
    assert not (await topics.create(TOPIC, 1)).by_use
    assert not (await topics.get_or_create(TOPIC)).by_use
    assert (await topics.get_or_create(f"{TOPIC}-2")).by_use


async def test_finishing_a_deletion_never_touches_a_new_topic_of_that_name(topics: TopicCatalog) -> None:
    record = await topics.create(TOPIC, 1)
    await topics.finish_deleting(TOPIC)
    assert await topics.marked(TOPIC) is None
    assert await topics.get(TOPIC) == record


async def test_names_are_listed_in_pages(topics: TopicCatalog) -> None:
    for name in ("public/default/a", "public/default/b", "public/other/c", "x/y/d"):
        await topics.create(name, 1)
    await topics.mark_deleting("public/default/b")
    assert await topics.page("", "", 10) == (["public/default/a", "public/other/c", "x/y/d"], False)
    assert await topics.page("", "", 2) == (["public/default/a", "public/other/c"], True)
    assert await topics.page("", "public/other/c", 2) == (["x/y/d"], False)
    assert await topics.page("public", "", 10) == (["public/default/a", "public/other/c"], False)
    assert await topics.page("public/other", "", 10) == (["public/other/c"], False)
    for prefix in ("a/b/c", "/", "..", "a/ b"):
        with pytest.raises(RpcError):
            await topics.page(prefix, "", 10)


async def test_a_subscription_gets_the_type_of_its_first_consumer(topics: TopicCatalog) -> None:
    await topics.create(TOPIC, 1)
    created = await topics.subscriptions.create(TOPIC, "s", SubscriptionType.UNDECIDED, AtOffset(5))
    opened = await topics.subscriptions.open(TOPIC, "s", SubscriptionType.QUEUE, None)
    assert (opened.type, opened.start, opened.subscription_id) == (
        SubscriptionType.QUEUE,
        AtOffset(5),
        created.subscription_id,
    )
    with pytest.raises(RpcError) as busy:
        await topics.subscriptions.open(TOPIC, "s", SubscriptionType.STREAM, Anchor.LATEST)
    assert busy.value.reason == common_pb2.ERROR_REASON_CONSUMER_BUSY
    assert await topics.subscriptions.open(TOPIC, "s", SubscriptionType.UNDECIDED, None) == opened


async def test_a_missing_subscription_is_created_only_if_a_start_is_given(topics: TopicCatalog) -> None:
    await topics.create(TOPIC, 1)
    with pytest.raises(RpcError) as missing:
        await topics.subscriptions.open(TOPIC, "s", SubscriptionType.QUEUE, None)
    assert missing.value.reason == common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND
    first = await topics.subscriptions.open(TOPIC, "s", SubscriptionType.QUEUE, Anchor.EARLIEST)
    assert await topics.subscriptions.delete(TOPIC, "s") == first
    second = await topics.subscriptions.open(TOPIC, "s", SubscriptionType.QUEUE, Anchor.EARLIEST)
    assert second.subscription_id != first.subscription_id
    assert [record.name for record in await topics.subscriptions.all(TOPIC)] == ["s"]


async def test_a_late_or_repeated_registration_does_not_take_the_name(store: FaultyStore, topics: TopicCatalog) -> None:
    await topics.create(TOPIC, 1)
    older = await topics.producers.register(TOPIC, "p", 0)
    first = older.epoch
    assert older.taken
    assert await topics.producers.register(TOPIC, "p", 0) == older._replace(taken=False)
    newer = await topics.producers.register(TOPIC, "p", first)
    assert (newer.epoch, newer.taken) == (first + 1, True)
    for of_the_older in (0, first):
        assert await topics.producers.register(TOPIC, "p", of_the_older) == newer._replace(taken=False)
    copies = await asyncio.gather(*(topics.producers.register(TOPIC, "p", first + 1) for _ in range(3)))
    assert sorted((copy.epoch - first, copy.taken) for copy in copies) == [(2, False), (2, False), (2, True)]
    # Applied without an answer: no client uses this epoch, and the next request gets the one after it.
    store.faults.append(lose_reply)
    with pytest.raises(MetadataUnavailable):
        await topics.producers.register(TOPIC, "p", first + 2)
    assert not (await topics.producers.register(TOPIC, "p", first + 2)).taken
    assert (await topics.producers.register(TOPIC, "p", first + 3))[1:] == (first + 4, True)


async def test_each_registration_of_a_producer_gets_the_next_epoch(store: FaultyStore, topics: TopicCatalog) -> None:
    await topics.create(TOPIC, 1)
    records = await asyncio.gather(*(topics.producers.register(TOPIC, "p") for _ in range(5)))
    first = min(record.epoch for record in records)
    assert sorted(record.epoch - first for record in records) == [0, 1, 2, 3, 4]
    assert len({record.producer_id for record in records}) == 1
    store.faults.append(lose_reply)
    with pytest.raises(MetadataUnavailable):
        await topics.producers.register(TOPIC, "p")
    assert (await topics.producers.register(TOPIC, "p")).epoch == first + 6
    with pytest.raises(RpcError, match="does not exist"):
        await topics.producers.register("public/default/none", "p")


async def test_a_producer_of_a_deleted_topic_does_not_count_as_the_one_that_has_its_name_in_the_new_topic(
    store: FaultyStore,
) -> None:
    """Both would send under the same epoch, and each would take the other's sequences for stored ones of its own."""
    topics = TopicCatalog(store, KEYSPACE, IdBlocks(store, KEYSPACE), count(1_000, 1_000).__next__)

    async def register(connections: int) -> list[int]:
        record = await topics.create(TOPIC, 1)
        epochs = [(await topics.producers.register(TOPIC, "p")).epoch for _ in range(connections)]
        await topics.mark_deleting(TOPIC)
        await store.txn([], [Delete(KEYSPACE.shard(record.shards[0].shard_id))])
        await topics.finish_deleting(TOPIC)
        return epochs

    assert max(await register(20)) < min(await register(1))


async def test_a_producer_whose_name_a_restored_backup_lacks_is_newer_than_before(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    """The shards remember its epochs, and would refuse lower ones."""
    await topics.create(TOPIC, 1)
    before = [(await topics.producers.register(TOPIC, "p")).epoch for _ in range(20)]
    topic = await store.get(KEYSPACE.topic(TOPIC))
    assert topic is not None
    await store.txn([], [Delete(KEYSPACE.producer(TOPIC, "p")), Put(*restored(KEYSPACE, (topic.key, topic.value)))])
    assert (await topics.producers.register(TOPIC, "p")).epoch > max(before)


SCHEDULE = Role(TopicPurpose.SCHEDULE, TOPIC)
DEAD = Role(TopicPurpose.DEAD_LETTERS, TOPIC)


async def test_a_schedule_has_the_shards_of_its_topic_and_exists_only_beside_it(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    await raise_level(store, KEYSPACE, NEWEST_LEVEL)
    with pytest.raises(RpcError, match="does not exist"):
        await topics.get_or_create(f"{TOPIC}.later", SCHEDULE)
    await topics.create(TOPIC, 20)
    assert len((await topics.get_or_create(f"{TOPIC}.later", SCHEDULE)).shards) == 16
    with pytest.raises(RpcError, match=r"must be named public/default/orders\.later"):
        await topics.get_or_create(f"{TOPIC}.soon", SCHEDULE)


async def test_no_schedule_appears_beside_a_topic_whose_deletion_has_begun(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    await raise_level(store, KEYSPACE, NEWEST_LEVEL)
    await topics.create(TOPIC, 1)
    other = make(store)

    async def delete_meanwhile(*_: object) -> int:
        topics._ids.next_id = next_id
        await other.mark_deleting(TOPIC)
        return await next_id(COUNTER_SHARD)

    next_id, topics._ids.next_id = topics._ids.next_id, delete_meanwhile
    with pytest.raises(RpcError, match="being deleted"):
        await topics.get_or_create(f"{TOPIC}.later", SCHEDULE)
    assert await topics.find(f"{TOPIC}.later") is None


async def test_a_topic_of_a_user_is_never_taken_for_a_schedule(topics: TopicCatalog) -> None:
    await topics.create(f"{TOPIC}.later", 1)
    with pytest.raises(RpcError, match="publish to a topic with another name"):
        await topics.get_or_create(f"{TOPIC}.later", SCHEDULE)


async def test_dead_letters_go_to_an_existing_topic_but_not_to_a_schedule(
    store: FaultyStore, topics: TopicCatalog
) -> None:
    dead = await topics.create(f"{TOPIC}.mailer.dead", 4)
    used = await topics.get_or_create(dead.topic, DEAD)
    assert (used.purpose, used.shards, used.policy.keeping.ttl_us) == (TopicPurpose.DEAD_LETTERS, dead.shards, 0)
    assert await topics.get_or_create(dead.topic, DEAD) == used
    await topics.create(TOPIC, 1)
    await topics.get_or_create(f"{TOPIC}.later", SCHEDULE)
    with pytest.raises(RpcError, match="choose another dead-letter topic"):
        await topics.get_or_create(f"{TOPIC}.later", DEAD)


async def test_kafka_clients_do_not_see_messages_that_are_not_due(store: FaultyStore, topics: TopicCatalog) -> None:
    await raise_level(store, KEYSPACE, NEWEST_LEVEL)
    await topics.create(TOPIC, 1)
    schedule = await topics.get_or_create(schedule_of(TOPIC), Role(TopicPurpose.SCHEDULE, TOPIC))
    with pytest.raises(RpcError, match="does not exist"):
        await topics.with_partitions(schedule.topic)
